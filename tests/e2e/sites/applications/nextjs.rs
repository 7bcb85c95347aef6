//! A production build of the Next.js application in `nextjs/`, behind `preset = "nextjs"`.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use harness::{
    clients::cache_status::CacheStatus,
    external::browser::Page,
    nodes::{
        cluster::Cluster,
        process::{Process, eventually, free_port},
    },
};
use site::preset::Preset;

use super::{browser_at, cluster_for};
use crate::{hit, installed, text};

/// The cookie of draft mode is `Secure`. Over plain HTTP, browsers accept that only from `localhost`.
const HOST: &str = "app.localhost";
const HEADERS: &[(&str, &str)] = &[("host", HOST)];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Next.js and a browser"]
async fn static_pages_navigations_and_assets_are_hits() {
    let (_server, cluster) = start().await;
    for edge in &cluster.edges {
        let mut page = browser_at(edge).await;
        let navigate = async || navigate_from_cache(&mut page).await;
        eventually("a navigation is a hit", navigate).await.unwrap();
        assert_eq!(page.errors().await.unwrap(), [""; 0]);

        // The router's response for the same path must not replace the page.
        let about = hit(edge, "/about", HEADERS).await;
        assert!(about.text().contains("<h1>The published text</h1>"));
        // Next.js sends `s-maxage=31536000`, so a page would outlive the next deployment.
        let status = about.cache_status();
        assert!(matches!(status.ttl, Some(..=60)), "{status:?}");

        let script = "document.querySelector('script[src]').getAttribute('src')";
        let script = page.evaluate(script).await.unwrap();
        let status = hit(edge, script.as_str().unwrap(), HEADERS).await;
        let status = status.cache_status();
        assert!(status.ttl > Some(30_000_000), "{script}: {status:?}");
        page.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Next.js and a browser"]
async fn drafts_and_dynamic_pages_stay_private() {
    let (_server, cluster) = start().await;
    let mut editor = browser_at(&cluster.edges[0]).await;
    // The caches are empty in the first round, and have the published page in the second.
    for _ in 0..2 {
        editor.open(&format!("http://{HOST}/draft")).await.unwrap();
        editor.wait_for_text(&["The draft text"]).await.unwrap();
        for (link, heading) in [("Home", "The home page"), ("About", "The draft text")] {
            editor.click(link).await.unwrap();
            editor.wait_for_text(&[heading]).await.unwrap();
        }
        for edge in &cluster.edges {
            let about = edge.get_with("/about", HEADERS).await.unwrap();
            assert!(about.text().contains("The published text"));
            hit(edge, "/about", HEADERS).await;
        }
    }
    editor.close().await.unwrap();

    for user in ["alice", "bob"] {
        let headers = [("host", HOST), ("cookie", &format!("user={user}"))];
        let account = cluster.edges[0].get_with("/account", &headers).await;
        let account = account.unwrap().text();
        assert!(account.contains(&format!("Account of {user}")), "{account}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: Next.js"]
async fn a_page_behind_middleware_and_its_data_stay_private() {
    let (_server, cluster) = start().await;
    let id = std::fs::read_to_string(build().join(".next/BUILD_ID")).unwrap();
    let member = [("host", HOST), ("cookie", "session=1")];
    for path in ["/members", &format!("/_next/data/{id}/members.json")] {
        for edge in &cluster.edges {
            let page = edge.get_with(path, &member).await.unwrap().text();
            assert!(page.contains("For members only"), "{page}");
        }
        for edge in &cluster.edges {
            let status = edge.get_with(path, HEADERS).await.unwrap().status;
            assert_eq!(status, 307, "{path}");
        }
    }
    let data = format!("/_next/data/{id}/price.json");
    for headers in [HEADERS, &member] {
        let status = hit(&cluster.edges[0], &data, headers).await.cache_status();
        assert!(matches!(status.ttl, Some(..=60)), "{status:?}");
    }
}

fn build() -> PathBuf {
    let build = std::env::var_os("TESTS_NEXTJS").map(PathBuf::from);
    build.expect("this test needs a Next.js build: set TESTS_NEXTJS, as `.ci/applications` does")
}

async fn start() -> (Process, Cluster) {
    let build = build();
    let next = build.join("node_modules/next/dist/bin/next");
    let port = free_port();
    let port_flag = format!("--port={port}");
    let args = [
        text(&next),
        "start",
        text(&build),
        "--hostname=127.0.0.1",
        &port_flag,
    ];
    let env = [("NEXT_TELEMETRY_DISABLED", "1")];
    let server = Process::start("next", &installed("node"), &args, &env).unwrap();
    (server, cluster_for(Preset::Nextjs, HOST, port).await)
}

/// Follows a link from the home page. Fails unless the router loads the page, and only from the edge's cache.
async fn navigate_from_cache(page: &mut Page) -> Result<()> {
    page.open(&format!("http://{HOST}/")).await?;
    page.wait_for_text(&["The home page"]).await?;
    page.click("About").await?;
    page.wait_for_text(&["The published text"]).await?;
    let loaded = "performance.getEntriesByType('navigation')[0].name";
    let loaded = page.evaluate(loaded).await?;
    ensure!(
        loaded == format!("http://{HOST}/"),
        "the browser loaded {loaded}"
    );
    let statuses =
        "responses.filter(({url}) => url.includes('/about?_rsc=')).map(({status}) => status)";
    let statuses = page.evaluate(statuses).await?;
    let statuses = statuses.as_array().context("not a list")?;
    let is_hit =
        |status: &serde_json::Value| CacheStatus::parse(status.as_str().unwrap_or_default()).hit;
    ensure!(
        !statuses.is_empty() && statuses.iter().all(is_hit),
        "{statuses:?}"
    );
    Ok(())
}
