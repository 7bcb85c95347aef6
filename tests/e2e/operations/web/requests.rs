//! The Requests page, and the question before a harmful change.

use std::path::PathBuf;

use anyhow::ensure;
use harness::{
    clients::client::Client, doubles::origin::MockResponse, external::browser::Page,
    nodes::process::eventually,
};
use serde_json::json;

use super::{HOSTILE, assert_page_clean, show, signed_in};
use crate::{
    installed,
    operations::{
        preview::{USERS, visited},
        requests::{CHROME, serve, site_with, visit},
    },
    sites::registry::HOST,
};

/// Writes a screenshot to `TESTS_PICTURES`, if that is set.
async fn picture(page: &mut Page, name: &str, width: u32) {
    if let Some(directory) = std::env::var_os("TESTS_PICTURES").map(PathBuf::from) {
        let file = directory.join(format!("{name}-{width}.png"));
        std::fs::write(file, page.screenshot().await.unwrap()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn a_403_and_an_uncached_path_are_explained_in_three_clicks_each() {
    let chromium = installed("chromium");
    let (origin, cluster) = visited(2).await;
    let control = cluster.control.as_ref().unwrap();
    origin.route(
        "/cart",
        MockResponse::bytes("a")
            .max_age(60)
            .header("set-cookie", "id=1"),
    );
    let access = json!([{"action": "deny", "paths": ["/.env"]}, {"action": "deny", "addresses": ["127.0.0.8/30"]},
        {"action": "login", "paths": ["/private/"], "users": USERS}]);
    serve(&cluster, &site_with(&origin, json!({"access": access}))).await;
    let visitor = Client::bound_to([127, 0, 0, 9].into());
    let headers = [("host", HOST), ("user-agent", CHROME)];
    let refused = async || {
        visitor
            .get_with(&cluster.edges[0].url("/about/"), &headers)
            .await
    };
    assert_eq!(refused().await.unwrap().status, 403);
    for edge in cluster.edges.iter().cycle().take(9) {
        visit(edge, "/cart", CHROME).await;
    }
    visit(&cluster.edges[1], "/.env", HOSTILE).await;
    let (mut page, _) = signed_in(control, &chromium).await;

    for width in [1440, 390] {
        page.set_viewport(width, false).await.unwrap();
        show(&mut page, control, "#/").await.unwrap();
        page.click("Requests").await.unwrap();
        page.wait_for_text(&["19 requests", "<marquee>"])
            .await
            .unwrap();
        picture(&mut page, "requests", width).await;
        page.fill("Address", "127.0.0.9").await.unwrap();
        page.press("Enter").await.unwrap();
        page.wait_for_text(&["1 request", "403, access rule 2", "127.0.0.8/30"])
            .await
            .unwrap();
        picture(&mut page, "requests-of-visitor", width).await;
        page.click("Explain").await.unwrap();
        page.wait_for_text(&["This request is refused", "rule 2 of site api"])
            .await
            .unwrap();
        picture(&mut page, "explain-visitor", width).await;

        show(&mut page, control, "#/").await.unwrap();
        page.click("Requests").await.unwrap();
        page.click("Not cached").await.unwrap();
        page.wait_for_text(&["17 requests", "had Set-Cookie"])
            .await
            .unwrap();
        let busiest = page
            .evaluate("document.querySelector('tbody th').textContent")
            .await;
        assert_eq!(busiest.unwrap(), "api.test/cart");
        picture(&mut page, "requests-uncached", width).await;
        page.click("Explain").await.unwrap();
        page.wait_for_text(&["Not cached on any edge", "had Set-Cookie"])
            .await
            .unwrap();
        assert_page_clean(&mut page).await;
    }

    page.click("Add this rule").await.unwrap();
    page.wait_for_text(&["The rule for /cart was added"])
        .await
        .unwrap();
    page.click("Save").await.unwrap();
    page.click("Save anyway").await.unwrap();
    page.wait_for_text(&["Site api saved"]).await.unwrap();
    eventually("the page is cached", async || {
        let response = cluster.edges[0].get_with("/cart", &headers).await?;
        ensure!(
            response
                .header("cache-status")
                .is_some_and(|status| status.contains("hit"))
        );
        Ok(())
    })
    .await
    .unwrap();

    show(&mut page, control, "#/requests?address=127.0.0.9")
        .await
        .unwrap();
    page.click("Allow").await.unwrap();
    page.click("Save").await.unwrap();
    page.wait_for_text(&["Site api saved", "no longer get 403"])
        .await
        .unwrap();
    let allowed = eventually("the visitor is served", async || {
        ensure!(refused().await?.status == 200);
        Ok(())
    });
    allowed.await.unwrap();
    let private = cluster.edges[0].url("/private/");
    assert_eq!(
        visitor.get_with(&private, &headers).await.unwrap().status,
        401
    );
    page.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a browser"]
async fn save_asks_before_a_harmful_change() {
    let chromium = installed("chromium");
    let (_origin, cluster) = visited(1).await;
    let control = cluster.control.as_ref().unwrap();
    let edge = &cluster.edges[0];
    visit(edge, "/", HOSTILE).await;
    let (mut page, _) = signed_in(control, &chromium).await;
    show(&mut page, control, "#/requests").await.unwrap();
    page.click("Block").await.unwrap();
    for width in [1440, 390] {
        page.set_viewport(width, false).await.unwrap();
        page.click("Save").await.unwrap();
        let question = [
            "would harm visitors",
            "would get 403 from access rule 1",
            "from Chrome",
            "<marquee>",
        ];
        page.wait_for_text(&question).await.unwrap();
        picture(&mut page, "question", width).await;
        assert_page_clean(&mut page).await;
        page.click("Cancel").await.unwrap();
        assert_eq!(visit(edge, "/", CHROME).await, 200);
    }
    page.click("Save").await.unwrap();
    page.click("Save anyway").await.unwrap();
    page.wait_for_text(&["Site api saved", "Live on the edge"])
        .await
        .unwrap();
    assert_eq!(visit(edge, "/", CHROME).await, 403);
    page.close().await.unwrap();
}
