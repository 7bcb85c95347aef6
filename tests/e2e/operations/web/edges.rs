//! Edge pages: actions in the UI take effect on the edges, and the UI shows their state.

use anyhow::{Context, Result, bail, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin},
    external::browser::Page,
    nodes::process::{eventually, free_port, run},
};
use http::Method;
use serde_json::json;

use super::{HOSTILE, assert_page_clean, go, show, signed_in};
use crate::{installed, security::tokens::call, sites::registry};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn a_purge_shows_the_receipt_of_each_edge() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("a").max_age(600));
    let cluster = registry::cluster(3, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    for edge in &cluster.edges {
        crate::stored(edge, "/page").await;
    }
    let (mut page, token) = signed_in(control, &chromium).await;

    go(&mut page, "gp").await;
    page.fill("URLs, prefixes or tags", "/page").await.unwrap();
    page.wait_for_text(&["URL", "on all hosts of site"])
        .await
        .unwrap();
    page.click("Purge").await.unwrap();
    page.wait_for_text(&["Purged everywhere after", "edge-1", "edge-2", "edge-3"])
        .await
        .unwrap();
    for edge in &cluster.edges {
        let status = edge.get("/page").await.unwrap().cache_status();
        assert!(!status.hit, "{}: {status:?}", edge.id);
    }

    // Input is not parsed as HTML, in the form or in the log.
    page.fill("URLs, prefixes or tags", HOSTILE).await.unwrap();
    page.wait_for_text(&["Tag"]).await.unwrap();
    page.press("Control+Enter").await.unwrap();
    page.wait_for_text(&[HOSTILE, "Purged everywhere after"])
        .await
        .unwrap();

    // Purging a whole site requires typing its name.
    page.click("Purge everything").await.unwrap();
    page.wait_for_text(&["Type site to confirm"]).await.unwrap();
    let last = async || -> Result<u64> {
        let log = control.get_admin("/v1/purges").await?.json()?;
        log["head"].as_u64().context("no end of the log")
    };
    let before = last().await.unwrap();
    page.press("Control+Enter").await.unwrap();
    assert_eq!(last().await.unwrap(), before);
    page.click("The origin gets every request").await.unwrap();
    page.type_text("site\n").await.unwrap();
    eventually("the whole site is purged", async || {
        ensure!(last().await? > before, "not yet");
        Ok(())
    })
    .await
    .unwrap();
    page.wait_for_text(&["everything", "Purged everywhere after"])
        .await
        .unwrap();

    // The change log also shows the receipts, although they arrive after the entry was created.
    page.click("More").await.unwrap();
    page.click("Changes").await.unwrap();
    page.wait_for_text(&["Who did what, and when"])
        .await
        .unwrap();
    let sale = json!({"site": "site", "tags": ["sale"]});
    let purge = call(control, Method::POST, "/v1/purges", Some(&token), &sale);
    assert_eq!(purge.await.status, 200);
    let entry = "[...document.querySelectorAll('.log li')].find((one) => one.innerText.includes('sale'))?.innerText";
    eventually("the page shows all receipts", async || {
        let noted = page.evaluate(entry).await?;
        let has_all = noted
            .as_str()
            .is_some_and(|text| text.contains("3 of 3 edges"));
        ensure!(has_all, "{noted}");
        Ok(())
    })
    .await
    .unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn the_edge_list_and_the_map_show_a_crash_and_a_restart() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("a").max_age(600));
    let mut cluster = registry::cluster(2, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, _) = signed_in(control, &chromium).await;

    // The Explain page shows each edge's cache state.
    crate::stored(&cluster.edges[0], "/page").await;
    go(&mut page, "gx").await;
    page.fill("URL", "http://site.test/page").await.unwrap();
    page.press("Enter").await.unwrap();
    page.wait_for_text(&["edge-1", "edge-2", "in memory"])
        .await
        .unwrap();

    page.click("Edges").await.unwrap();
    page.wait_for_text(&["edge-1", "edge-2", "ready", "127.0.0.1"])
        .await
        .unwrap();
    page.wait_for_no_text(&["down"]).await.unwrap();
    let rate =
        "document.querySelector('[href$=\"edge-2\"]').closest('tr').innerText.includes('/s')";
    eventually("the edge shows traffic", async || {
        cluster.edges[1].get("/page").await?;
        ensure!(page.evaluate(rate).await? == true);
        Ok(())
    })
    .await
    .unwrap();
    cluster.edges[1].kill9().await.unwrap();
    page.wait_for_text(&["down"]).await.unwrap();
    assert_eq!(page.evaluate(rate).await.unwrap(), false);

    // The map's largest marker is the edge that is down.
    page.click("Overview").await.unwrap();
    let largest = "{ const size = (spot) => spot.querySelector('.dot').offsetWidth;
        const [first, second] = [...document.querySelectorAll('.spot')].sort((a, b) => size(b) - size(a));
        second && size(first) > size(second) ? first.ariaLabel : null }";
    eventually("the map shows the edge as down", async || {
        let label = page.evaluate(largest).await?;
        ensure!(label == "edge-2, down", "{label}");
        Ok(())
    })
    .await
    .unwrap();
    page.click("Edges").await.unwrap();
    page.wait_for_text(&["Local time"]).await.unwrap();
    page.click("edge-2").await.unwrap();
    page.wait_for_text(&["Peers are unavailable while this edge is down."])
        .await
        .unwrap();
    page.click("Edges").await.unwrap();
    cluster.edges[1].start().await.unwrap();
    page.wait_for_no_text(&["down"]).await.unwrap();
    page.wait_for_text(&["edge-2"]).await.unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn a_machine_joins_with_an_invitation_from_the_page() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(1, &origin).await;
    let (mut page, _) = signed_in(cluster.control.as_ref().unwrap(), &chromium).await;
    let dir = tempfile::tempdir().unwrap();
    let join = async |command: &str| {
        let command = command
            .strip_suffix(" && systemctl enable --now edge-node")
            .unwrap();
        let ports = ["http", "peer", "gossip", "admin"]
            .map(|listener| format!("--{listener} 127.0.0.1:{}", free_port()));
        let line = format!(
            "{command} --id fra-9 --config {0}/edge.toml --data-dir {0}/data {1}",
            dir.path().display(),
            ports.join(" ")
        );
        let args: Vec<_> = line.split(' ').skip(1).collect();
        run(&cluster.edges[0].binary, &args, &[]).await.unwrap()
    };
    let invite = async |page: &mut Page| {
        page.click("Create the invitation").await.unwrap();
        page.wait_for_text(&["edge-node join cdnjoin_", "Waiting for 1 machine"])
            .await
            .unwrap();
        let command = page.evaluate("document.querySelector('.secret').textContent");
        command.await.unwrap().as_str().unwrap().to_owned()
    };

    page.click("Edges").await.unwrap();
    page.click("Invite an edge").await.unwrap();
    let withdrawn = invite(&mut page).await;
    page.click("Withdraw").await.unwrap();
    let command = invite(&mut page).await;
    let (status, output) = join(&withdrawn).await;
    assert!(
        !status.success() && output.contains("withdrawn"),
        "{output}"
    );
    let (status, output) = join(&command).await;
    assert!(status.success(), "{output}");
    page.wait_for_text(&["fra-9 has joined from 127.0.0.1"])
        .await
        .unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

/// Actions in the UI take effect on the edges.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn an_edge_is_drained_and_returned_to_service_and_pages_are_warmed() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("a").max_age(600));
    let cluster = registry::cluster(2, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    let (mut page, _) = signed_in(control, &chromium).await;
    let readyz_returns = async |status: u16| {
        eventually("the edge reports its readiness", async || {
            let ready = edge.get_admin("/readyz").await?;
            ensure!(ready.status == status, "{}", ready.text());
            Ok(())
        })
        .await
        .unwrap();
    };

    show(&mut page, control, "#/edges/edge-1").await.unwrap();
    page.wait_for_text(&["Peers, best first", "Round trip", "System"])
        .await
        .unwrap();
    page.click("Drain").await.unwrap();
    page.click("Move its traffic to other edges?")
        .await
        .unwrap();
    page.wait_for_text(&["is drained"]).await.unwrap();
    readyz_returns(503).await;
    page.click("Return to service").await.unwrap();
    page.wait_for_text(&["is back in service"]).await.unwrap();
    readyz_returns(200).await;

    go(&mut page, "gw").await;
    page.fill("URLs to prefetch", "/page").await.unwrap();
    page.click("Start").await.unwrap();
    page.wait_for_text(&["site: 1 URL", "2 of 2 copies cached"])
        .await
        .unwrap();
    let before = origin.requests();
    for edge in &cluster.edges {
        assert_eq!(edge.get("/page").await.unwrap().text(), "a");
    }
    assert_eq!(origin.requests(), before, "the page is already cached");
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

/// This is the only test that enables animations.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn peer_transfers_are_animated_on_the_map() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("a").max_age(600));
    let cluster = registry::cluster(2, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let (mut page, _) = signed_in(control, &chromium).await;
    page.animate().await.unwrap();
    page.wait_for_text(&["Busiest sites"]).await.unwrap();
    // The second edge requests pages that the first has had time to announce.
    let mut pages = 0;
    let behind = 100;
    eventually("a transfer is animated", async || {
        pages += 1;
        let [first, second] = &cluster.edges[..] else {
            bail!("there are two edges")
        };
        first.get(&format!("/page?{pages}")).await?;
        if pages > behind {
            second.get(&format!("/page?{}", pages - behind)).await?;
        }
        let flying = page.evaluate("document.querySelector('.flying')?.childElementCount");
        let flying = flying.await?;
        ensure!(flying.as_u64() > Some(0), "{flying}");
        Ok(())
    })
    .await
    .unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}
