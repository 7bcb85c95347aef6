//! Runs every example in `docs/rules.md` and `docs/access.md` against a table of requests: as a miss and as a hit, over
//! HTTP/1.1 and HTTP/2, at a standalone edge and at each edge of a cluster with a shield.

mod applications;
mod cache_headers;
mod cases;
mod recipes;

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use harness::{
    doubles::origin::{MockResponse, Origin, ReceivedRequest, Script},
    nodes::{
        cluster::{Node, Plan},
        process::eventually,
    },
};
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use toml::{Table, Value};

use self::cases::{CASES, FILES};
use crate::started;

const PAGES: [&str; 2] = [
    include_str!("../../../docs/rules.md"),
    include_str!("../../../docs/access.md"),
];

/// Returns the code blocks of a language, each with the heading above it.
fn blocks(language: &str) -> Vec<(&'static str, &'static str)> {
    let sections = PAGES.iter().flat_map(|page| page.split("\n## "));
    let fence = format!("```{language}\n");
    let mut blocks = Vec::new();
    for section in sections {
        let heading = section.lines().next().unwrap();
        let code = section.split(&fence).skip(1);
        blocks.extend(code.map(|rest| (heading, rest.split("```").next().unwrap())));
    }
    blocks
}

/// Starts an origin that echoes each request. Paths with `gone` or `broken` are errors, and those with `silent` have no
/// lifetime. An upgrade is accepted, and echoed in a header.
async fn echo(name: &'static str) -> Origin {
    let respond = move |seen: &ReceivedRequest| {
        if let Some(protocol) = seen.header("upgrade") {
            let head = format!(
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n\
                 x-echo: {name} got {}\r\n\r\n",
                seen.target
            );
            return Script::Raw(head.into());
        }
        let headers = seen.headers.iter();
        let headers: String = headers
            .map(|(name, value)| format!(">{name}: {value};\n"))
            .collect();
        let body = format!("{name} got {} {};\n{headers}", seen.method, seen.target);
        let status = [("gone", 404), ("broken", 500)]
            .into_iter()
            .find(|(word, _)| seen.path().contains(word));
        let response = MockResponse::bytes(body)
            .with_status(status.map_or(200, |(_, status)| status))
            .header("server", "echo")
            .header("access-control-allow-origin", "https://origin.test");
        if seen.path().contains("silent") {
            response.into()
        } else {
            response
                .header("cache-control", "public, max-age=600")
                .into()
        }
    };
    Origin::start_by((Ipv4Addr::LOCALHOST, 0).into(), respond)
        .await
        .unwrap()
}

/// Returns one site for each case and domain. Each domain has its own cache keys and counters.
fn sites(dir: &Path, [main, api]: [&Origin; 2], domains: &[String]) -> Value {
    let mut sites = Vec::new();
    let examples = blocks("toml");
    for (domain, (index, case)) in domains
        .iter()
        .flat_map(|d| CASES.iter().enumerate().map(move |case| (d, case)))
    {
        let domain = format!("case{index}.{domain}");
        let example = examples.iter().find(|(heading, _)| *heading == case.name);
        let redirects = format!("{domain}.redirects");
        let (_, list) = blocks("text")
            .into_iter()
            .find(|(heading, _)| *heading == "Redirects")
            .unwrap();
        fs::write(dir.join(&redirects), list.replace("example.com", &domain)).unwrap();
        let rules = (example.map_or(case.rules, |(_, rules)| rules))
            .replace("www.example.com", &format!("www.{domain}"))
            .replace("http://10.0.0.7:8080", &api.url())
            .replace("_redirects", &redirects)
            .replace("/etc/cdn/api-files/", "@DIR@")
            .replace("{ file = \"", "{ file = \"@DIR@")
            .replace("@DIR@", &format!("{}/", dir.display()));
        let text = format!(
            "[[site]]\nname = '{domain}'\nhosts = ['{domain}', '*.{domain}']\norigins = ['{}']\nshield = 'cluster'\n{rules}",
            main.url()
        );
        sites.push(text.parse::<Table>().unwrap()["site"][0].clone());
    }
    sites.into()
}

/// Sends a request on a new connection. Returns the status, the headers and the body as text.
async fn send(
    edge: SocketAddr,
    is_http2: bool,
    domain: &str,
    (line, headers): (&str, &str),
) -> Result<String> {
    let (method, target) = line.split_once(' ').unwrap();
    let (subdomain, target) = target.split_at(target.find('/').unwrap());
    let mut request = http::Request::builder().method(method);
    request = if is_http2 {
        request.uri(format!("http://{subdomain}{domain}{target}"))
    } else {
        request
            .uri(target)
            .header("host", format!("{subdomain}{domain}"))
    };
    for (name, value) in headers
        .split(" & ")
        .filter_map(|header| header.split_once(": "))
    {
        request = request.header(name, value);
    }
    let request = request.body(Empty::<Bytes>::new())?;
    let stream = TokioIo::new(TcpStream::connect(edge).await?);
    let response = if is_http2 {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    } else {
        let (mut sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        sender.send_request(request).await?
    };
    let (parts, body) = response.into_parts();
    let mut text = format!("={}\n", parts.status.as_u16());
    for (name, value) in &parts.headers {
        text.push_str(&format!("<{name}: {};\n", value.to_str()?));
    }
    let body = body.collect().await?.to_bytes();
    Ok((text + &String::from_utf8_lossy(&body)).replace(domain, "example.com"))
}

/// Runs the rows of a case, and returns how many responses came through a shield.
async fn run_rows(edge: &Node, is_http2: bool, domain: &str, rows: &str) -> usize {
    let mut shielded = 0;
    for row in rows.lines().map(str::trim).filter(|row| !row.is_empty()) {
        let [line, headers, expected] = row.split('|').map(str::trim).collect::<Vec<_>>()[..]
        else {
            panic!("not a row: {row}");
        };
        let check = |text: &str| {
            for word in expected.split("  ").filter(|word| *word != "cached") {
                let (word, is_wanted) = word
                    .strip_prefix('!')
                    .map_or((word, true), |word| (word, false));
                assert_eq!(
                    text.contains(word),
                    is_wanted,
                    "{word}\n{row}\nat {domain}:\n{text}"
                );
            }
        };
        let first = send(edge.http, is_http2, domain, (line, headers))
            .await
            .unwrap();
        check(&first);
        shielded += usize::from(first.contains("detail=\"home:"));
        for is_http2 in [false, true]
            .into_iter()
            .filter(|_| expected.contains("cached"))
        {
            let hit = eventually(row, async || {
                let text = send(edge.http, is_http2, domain, (line, headers)).await?;
                check(&text);
                ensure!(text.contains("; hit"), "{text}");
                Ok(())
            });
            hit.await.unwrap();
        }
    }
    shielded
}

#[test]
fn every_example_has_a_case() {
    let headings: Vec<_> = blocks("toml")
        .into_iter()
        .map(|(heading, _)| heading)
        .collect();
    let from_docs = CASES.iter().filter(|case| case.rules.is_empty());
    assert_eq!(
        headings,
        from_docs.map(|case| case.name).collect::<Vec<_>>()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_apply_to_hits_and_misses_in_each_protocol_and_through_a_shield() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in FILES {
        fs::write(dir.path().join(name), text).unwrap();
    }
    let main = echo("main").await;
    let api = echo("api").await;
    let domains: Vec<_> = (0..6).map(|run| format!("run{run}.test")).collect();
    let sites = sites(dir.path(), [&main, &api], &domains);
    let trusting = |plan: Plan| plan.edge_setting("listen", "trusted_proxies", vec!["127.0.0.1"]);

    let mut alone = trusting(Plan::standalone(&main.url()));
    alone.edge_settings.insert("site".into(), sites.clone());
    let mut cluster = trusting(Plan::new(2, &main.url())).prepare().await.unwrap();
    let mut config = cluster.control().read_config().unwrap();
    // A cluster has a command for maintenance.
    let mut sites = sites.as_array().unwrap().clone();
    sites.retain(|site| site.get("maintenance").is_none());
    config.insert("site".into(), sites.into());
    cluster.control().write_config(&config).unwrap();
    let (alone, result) = tokio::join!(started(alone), cluster.start());
    result.unwrap();
    cluster.settled().await.unwrap();

    let edges = [&alone.edges[0], &cluster.edges[0], &cluster.edges[1]];
    let runs = domains.iter().enumerate().map(async |(run, domain)| {
        let mut shielded = 0;
        for (index, case) in CASES.iter().enumerate() {
            if run < 2 || !case.name.starts_with("Maintenance") {
                let domain = format!("case{index}.{domain}");
                shielded += run_rows(edges[run / 2], run % 2 == 1, &domain, case.rows).await;
            }
        }
        shielded
    });
    let shielded: usize = join_all(runs).await.into_iter().sum();
    assert!(shielded > 10, "{shielded}");
}
