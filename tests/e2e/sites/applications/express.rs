//! The Express application in `express/`. `sendFile` sends `Cache-Control: public, max-age=0` by default, and an `ETag`
//! from the file's size and time.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use harness::{
    clients::client::{Client, Response},
    nodes::{
        cluster::{Cluster, Node},
        process::{Process, free_port},
    },
};
use site::preset::Preset;
use tempfile::TempDir;

use super::{cluster_with, fixture, with_defaults_and_app};
use crate::{hit, installed, text};

const MEMBERS: [&str; 4] = ["ann", "bob", "eve", "joe"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Express"]
async fn members_get_their_own_files_although_the_validators_collide() {
    with_defaults_and_app(async |preset| {
        let app = App::start(preset).await;
        let mut validators = Vec::new();
        for edge in &app.cluster.edges {
            for member in MEMBERS {
                let file = get_as(member, edge, "/download").await?;
                let body = file.text();
                ensure!(
                    body == format!("The file of {member}"),
                    "{member} got {body:?}"
                );
                validators.push(file.header("etag").context("no ETag")?.to_owned());
            }
            let status = edge.get("/download").await?.status;
            ensure!(status == 401, "a guest got {status}");
        }
        validators.dedup();
        ensure!(validators.len() == 1, "no collision: {validators:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Express"]
async fn a_header_of_a_members_304_reaches_only_that_member() {
    with_defaults_and_app(async |preset| {
        let app = App::start(preset).await;
        for edge in &app.cluster.edges {
            let first = edge.get("/handbook").await?;
            let etag = first.header("etag").context("no ETag")?;
            for member in MEMBERS {
                let cookie = format!("member={member}");
                let conditional = [("cookie", &*cookie), ("if-none-match", etag)];
                let full = get_as(member, edge, "/handbook").await?;
                let unchanged = edge.get_with("/handbook", &conditional).await?;
                ensure!(full.text() == "The handbook" && unchanged.status == 304);
                for other in &app.cluster.edges {
                    let guest = other.get("/handbook").await?;
                    let name = guest.header("x-member");
                    ensure!(name.is_none(), "a guest got the header of {name:?}");
                    ensure!(guest.text() == "The handbook");
                }
                for response in [full, unchanged] {
                    let name = response.header("x-member");
                    let status = response.status;
                    ensure!(name == Some(member), "{member} got {status} with {name:?}");
                }
            }
        }
        ensure!(app.responses().await?.contains(&"/handbook 304".to_owned()));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Express"]
async fn members_get_hits_on_static_files_with_one_origin_request() {
    with_defaults_and_app(async |preset| {
        let app = App::start(preset).await;
        let path = "/assets/app.js";
        for edge in &app.cluster.edges {
            hit(edge, path, &[("cookie", "member=ann")]).await;
            for member in MEMBERS {
                let script = get_as(member, edge, path).await?;
                let status = script.cache_status();
                ensure!(status.hit, "{member}: {status:?}");
                ensure!(script.text() == "console.log(\"app\");");
            }
        }
        let mut responses = app.responses().await?;
        responses.retain(|line| line.starts_with(path));
        ensure!(responses.len() == 1, "{responses:?}");
        Ok(())
    })
    .await;
}

/// Express behind a cluster.
struct App {
    cluster: Cluster,
    port: u16,
    _server: Process,
    _files: TempDir,
}

impl App {
    async fn start(preset: Option<Preset>) -> Self {
        let prefix = std::env::var_os("TESTS_EXPRESS").map(PathBuf::from);
        let prefix =
            prefix.expect("this test needs Express: set TESTS_EXPRESS, as `.ci/applications` does");
        let modules = prefix.join("node_modules");
        let files = tempfile::tempdir().unwrap();
        let port = free_port();
        let script = fixture("express/server.js");
        let args = [text(&script), &port.to_string(), text(files.path())];
        let env = [("NODE_PATH", text(&modules))];
        let server = Process::start("express", &installed("node"), &args, &env).unwrap();
        Self {
            cluster: cluster_with(port, |site| site.preset = preset).await,
            port,
            _server: server,
            _files: files,
        }
    }

    /// Returns the path and the status of each response that Express has sent.
    async fn responses(&self) -> Result<Vec<String>> {
        let url = format!("http://127.0.0.1:{}/responses", self.port);
        let list = Client::new().get(&url).await?.json()?;
        Ok(serde_json::from_value(list)?)
    }
}

async fn get_as(member: &str, edge: &Node, path: &str) -> Result<Response> {
    let cookie = format!("member={member}");
    edge.get_with(path, &[("cookie", &cookie)]).await
}
