//! Session expiry and renewal, the first token, and tokens with limited roles.

use anyhow::ensure;
use certificate::authority::Authority;
use harness::{
    doubles::origin::{MockResponse, Origin},
    external::browser::Page,
    nodes::{cluster::Plan, process::eventually},
};
use http::Method;
use runtime::clock::Clock;
use serde_json::{Value, json};

use super::{assert_page_clean, go, show, sign_in_with, signed_in};
use crate::{
    installed,
    security::tokens::{call, create_token},
    sites::registry,
    started,
};

/// Sessions do not survive a restart of the control plane.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn the_page_reports_a_control_plane_outage_and_recovers() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    let mut cluster = registry::cluster(1, &origin).await;
    let (mut page, token) = signed_in(cluster.control(), &chromium).await;
    page.click("Edges").await.unwrap();
    page.wait_for_text(&["edge-1", "ready"]).await.unwrap();
    assert_page_clean(&mut page).await;

    cluster.control().terminate().await.unwrap();
    page.wait_for_text(&[
        "No connection to the control plane since",
        "Offline",
        "edge-1",
    ])
    .await
    .unwrap();
    cluster.control().start().await.unwrap();
    page.wait_for_text(&["Your token"]).await.unwrap();
    page.wait_for_no_text(&["No connection to the control plane"])
        .await
        .unwrap();
    page.fill("Your token", "cdn_x").await.unwrap();
    page.press("Enter").await.unwrap();
    page.wait_for_text(&["nknown token"]).await.unwrap();
    page.fill("Your token", &token).await.unwrap();
    page.press("Enter").await.unwrap();
    // Back on the previous page.
    page.wait_for_text(&["edge-1", "ready", "Live"])
        .await
        .unwrap();
    // The browser itself logs the failed connections, and the stream request rejected for the old session.
    let errors = page.errors().await.unwrap();
    let is_due = |error: &String| error.contains("net::ERR_") || error.contains("/v1/live");
    assert!(errors.iter().all(is_due), "{errors:#?}");
    page.close().await.unwrap();
}

/// A secret is shown only once, so the page must stay open even if the session was based on the old secret.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs chromium")]
async fn the_first_token_is_created_and_rotated_in_the_ui() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    let cluster = registry::cluster(1, &origin).await;
    let control = cluster.control.as_ref().unwrap();
    let mut page = Page::start(&chromium).await.unwrap();
    page.open(&control.url("/#/tokens")).await.unwrap();
    page.wait_for_text(&[
        "None yet",
        "Anyone who can reach this port can read",
        "Live",
    ])
    .await
    .unwrap();
    page.fill("Name", "ops").await.unwrap();
    page.click("Create the token").await.unwrap();
    page.wait_for_text(&["Secret for ops"]).await.unwrap();
    eventually("the page shows the token's name", async || {
        let name = page.evaluate("document.getElementById('me').textContent");
        let name = name.await?;
        ensure!(name == "ops", "{name}");
        Ok(())
    })
    .await
    .unwrap();

    // A stream that was opened without a token stops carrying traffic figures once a token exists.
    page.click("Overview").await.unwrap();
    page.wait_for_text(&["Busiest sites"]).await.unwrap();
    let pulse = "import('/live.js').then(({tell}) => tell('pulse', {at: Date.now()}))";
    page.evaluate(pulse).await.unwrap();

    go(&mut page, "gk").await;
    page.wait_for_text(&["1 token"]).await.unwrap();
    page.click("Change").await.unwrap();
    page.select_option("The current secret expires", "immediately")
        .await
        .unwrap();
    page.click("Rotate secret").await.unwrap();
    page.wait_for_text(&["The old secret expires immediately"])
        .await
        .unwrap();
    let secret = page.evaluate("document.querySelector('.secret').textContent");
    let secret = secret.await.unwrap();
    let known = call(
        control,
        Method::GET,
        "/v1/tokens",
        secret.as_str(),
        &Value::Null,
    );
    assert_eq!(known.await.status, 200);
    page.click("Edges").await.unwrap();
    page.wait_for_text(&["edge-1"]).await.unwrap();

    // A new certificate appears without a reload.
    go(&mut page, "gt").await;
    page.wait_for_text(&["Upload a certificate"]).await.unwrap();
    let now = Clock::system().now();
    let authority = Authority::generate("x", now);
    let shop = authority.issue(&["shop.test".to_owned()], now).unwrap();
    let body = json!({"certificate": shop.chain(), "key": shop.key()});
    let path = "/v1/certificates/shop";
    let put = call(control, Method::PUT, path, secret.as_str(), &body).await;
    assert_eq!(put.status, 201, "{}", put.text());
    page.wait_for_text(&["shop.test"]).await.unwrap();
    assert_page_clean(&mut page).await;
    page.close().await.unwrap();
}

/// Tokens with limited roles see their pages without errors.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn pages_work_with_read_and_purge_tokens() {
    let chromium = installed("chromium");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("a").max_age(600));
    let mut plan = Plan::new(2, &origin.url());
    plan.regions = vec![plan.regions[0]; 2];
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let admin = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    let reads = ["--name", "ops-eyes", "--role", "read"];
    let purges = ["--name", "ops-cms", "--role", "purge", "--site", "site"];
    for (role, may_see_traffic) in [(&reads[..], true), (&purges, false)] {
        let token = create_token(control, role, Some(&admin)).await;
        let mut page = sign_in_with(control, &chromium, &token).await;
        for view in ["#/", "#/sites/site", "#/edges/edge-1", "#/sites"] {
            show(&mut page, control, view).await.unwrap();
            assert_page_clean(&mut page).await;
        }
        if !may_see_traffic {
            page.wait_for_no_text(&["no traffic"]).await.unwrap();
        }
        show(&mut page, control, "#/edges").await.unwrap();
        if may_see_traffic {
            for _ in 0..30 {
                cluster.edges[0].get("/page").await.unwrap();
            }
            page.wait_for_text(&["2 edges, "]).await.unwrap();
            page.wait_for_no_text(&["2 edges, 0/s"]).await.unwrap();
        } else {
            page.wait_for_text(&["2 edges"]).await.unwrap();
            page.wait_for_no_text(&["/s"]).await.unwrap();
        }
        assert_page_clean(&mut page).await;
        page.close().await.unwrap();
    }
}
