//! The Django application in `django/`. Pages that use the session have `Vary: Cookie` and no `Cache-Control`.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Context, Result, ensure};
use harness::{
    clients::client::{Client, Response},
    nodes::{
        cluster::{Cluster, HOST, Node},
        process::{Process, free_port},
    },
};
use http::{Method, header::SET_COOKIE};
use site::{preset::Preset, rules::PathRule};
use tempfile::TempDir;

use super::{cluster_with, fixture, with_defaults_and_app};
use crate::text;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Django"]
async fn a_cart_is_current_and_ends_with_the_session() {
    with_each_configuration(fill_carts_and_log_out).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Django"]
async fn a_file_response_reaches_only_its_owner_and_only_until_the_logout() {
    with_each_configuration(download_invoices_and_log_out).await;
}

/// Runs a scenario with default settings and with `preset = "app"`, each without and with a `ttl` rule.
async fn with_each_configuration(scenario: impl AsyncFn(&[Node]) -> Result<()>) {
    with_defaults_and_app(async |preset| {
        let ttl = toml::from_str("path = '/'\nttl = '5m'")?;
        for (name, rules) in [("without rules", vec![]), ("with a ttl rule", vec![ttl])] {
            let shop = Shop::start(preset, rules).await;
            scenario(&shop.cluster.edges).await.context(name)?;
        }
        Ok(())
    })
    .await;
}

/// Adds an item through each edge, and checks both members' carts at all edges after each step.
async fn fill_carts_and_log_out(edges: &[Node]) -> Result<()> {
    let ann = Session::log_in(&edges[0], "ann").await?;
    let bob = Session::log_in(&edges[1], "bob").await?;
    ann.expect_page(edges, "/cart/", "ann has 0 items").await?;
    for (edge, count) in edges.iter().zip(1..) {
        ann.post(edge, "/add/", "", 204).await?;
        let cart = format!("ann has {count} items");
        ann.expect_page(edges, "/cart/", &cart).await?;
        bob.expect_page(edges, "/cart/", "bob has 0 items").await?;
        Session::default().expect_login(edges, "/cart/").await?;
    }
    ann.post(&edges[2], "/logout/", "", 302).await?;
    ann.expect_login(edges, "/cart/").await?;
    bob.expect_page(edges, "/cart/", "bob has 0 items").await
}

async fn download_invoices_and_log_out(edges: &[Node]) -> Result<()> {
    let ann = Session::log_in(&edges[0], "ann").await?;
    let bob = Session::log_in(&edges[1], "bob").await?;
    ann.expect_page(edges, "/invoice/", "The invoice of ann")
        .await?;
    bob.expect_page(edges, "/invoice/", "The invoice of bob")
        .await?;
    Session::default().expect_login(edges, "/invoice/").await?;

    ann.post(&edges[2], "/logout/", "", 302).await?;
    ann.expect_login(edges, "/invoice/").await?;
    bob.expect_page(edges, "/invoice/", "The invoice of bob")
        .await
}

/// Django behind a cluster.
struct Shop {
    cluster: Cluster,
    _server: Process,
    _files: TempDir,
}

impl Shop {
    async fn start(preset: Option<Preset>, rules: Vec<PathRule>) -> Self {
        let python = std::env::var_os("TESTS_DJANGO").map(PathBuf::from);
        let python = python.expect(
            "this test needs a Python with Django: set TESTS_DJANGO, as `.ci/applications` does",
        );
        let files = tempfile::tempdir().unwrap();
        let port = free_port();
        let script = fixture("django/shop.py");
        let args = [text(&script), &port.to_string(), text(files.path())];
        let server = Process::start("django", &python, &args, &[]).unwrap();
        let cluster = cluster_with(port, |site| {
            site.preset = preset;
            site.rule = rules;
        });
        Self {
            cluster: cluster.await,
            _server: server,
            _files: files,
        }
    }
}

/// A visitor's cookies. They are kept after a logout, as a stolen copy would be.
#[derive(Default)]
struct Session {
    cookies: BTreeMap<String, String>,
}

impl Session {
    async fn log_in(edge: &Node, name: &str) -> Result<Self> {
        let mut session = Self::default();
        session.store_cookies(&edge.get("/login/").await?)?;
        let form = format!("username={name}&password=a-password");
        let response = session.post(edge, "/login/", &form, 302).await?;
        session.store_cookies(&response)?;
        Ok(session)
    }

    /// Checks that every edge responds with this body.
    async fn expect_page(&self, edges: &[Node], path: &str, expected: &str) -> Result<()> {
        for edge in edges {
            let body = self.get(edge, path).await?.text();
            ensure!(body == expected, "{}: {body:?}, not {expected:?}", edge.id);
        }
        Ok(())
    }

    /// Checks that every edge redirects to the login page.
    async fn expect_login(&self, edges: &[Node], path: &str) -> Result<()> {
        for edge in edges {
            let response = self.get(edge, path).await?;
            let body = response.text();
            ensure!(
                response.status == 302,
                "{}: {body:?} without a session",
                edge.id
            );
        }
        Ok(())
    }

    async fn get(&self, edge: &Node, path: &str) -> Result<Response> {
        if self.cookies.is_empty() {
            return edge.get(path).await;
        }
        edge.get_with(path, &[("cookie", &self.cookie_header())])
            .await
    }

    /// Submits a form with the CSRF token, and checks the status of the response.
    async fn post(&self, edge: &Node, path: &str, form: &str, status: u16) -> Result<Response> {
        let token = self.cookies.get("csrftoken").context("no CSRF cookie")?;
        let headers = [
            ("host", HOST),
            ("cookie", &self.cookie_header()),
            ("x-csrftoken", token),
            ("content-type", "application/x-www-form-urlencoded"),
        ];
        let url = edge.url(path);
        let body = form.to_owned().into();
        let response = Client::new()
            .send(Method::POST, &url, &headers, body)
            .await?;
        ensure!(response.status == status, "{path}: {}", response.status);
        Ok(response)
    }

    fn store_cookies(&mut self, response: &Response) -> Result<()> {
        for line in response.headers.get_all(SET_COOKIE) {
            let pair = line.to_str()?.split(';').next().unwrap_or_default();
            let (name, value) = pair.split_once('=').context("invalid Set-Cookie")?;
            self.cookies.insert(name.to_owned(), value.to_owned());
        }
        Ok(())
    }

    fn cookie_header(&self) -> String {
        let pairs = self
            .cookies
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        Vec::from_iter(pairs).join("; ")
    }
}
