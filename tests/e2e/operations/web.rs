//! The control room, tested in a browser with clicks and keyboard input. The page must show what the edges really do.

mod edges;
mod requests;
mod sessions;
mod settings;
mod sites;
mod views;

use std::path::Path;

use anyhow::{Result, ensure};
use harness::{
    external::browser::Page,
    nodes::{cluster::Node, process::eventually},
};
use serde_json::{Value, json};

use crate::security::tokens::create_token;

/// Untrusted text that would become an element if the page parsed it as HTML.
const HOSTILE: &str = "<marquee>\"a'=1</marquee>";

/// Creates the first token and signs in with it. Returns the page and the token.
async fn signed_in(control: &Node, chromium: &Path) -> (Page, String) {
    let token = create_token(control, &["--name", "ops", "--role", "admin"], None).await;
    (sign_in_with(control, chromium, &token).await, token)
}

async fn sign_in_with(control: &Node, chromium: &Path, token: &str) -> Page {
    let mut page = Page::start(chromium).await.unwrap();
    page.open(&control.url("/")).await.unwrap();
    page.fill("Your token", token).await.unwrap();
    page.press("Enter").await.unwrap();
    page.wait_for_text(&["ops", "Live"]).await.unwrap();
    page
}

/// Asserts that there are no console errors, no injected elements and no cross-origin resources.
async fn assert_page_clean(page: &mut Page) {
    assert_eq!(page.errors().await.unwrap(), Vec::<String>::new());
    let made = page.evaluate("document.querySelector('marquee') !== null");
    assert_eq!(made.await.unwrap(), false, "text was rendered as HTML");
    let foreign = "performance.getEntriesByType('resource').map((one) => one.name).filter((url) => new \
        URL(url).origin !== location.origin)";
    assert_eq!(page.evaluate(foreign).await.unwrap(), json!([]));
}

/// Navigates with a two-key shortcut. The keys must arrive in quick succession, which may take several attempts on a
/// busy machine.
async fn go(page: &mut Page, keys: &str) {
    let place = "location.hash";
    let before = page.evaluate(place).await.unwrap();
    eventually(&format!("{keys} leads to another view"), async || {
        page.type_text(keys).await?;
        let now = page.evaluate(place).await?;
        ensure!(now != before, "{now}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Opens a view and waits until its content stops changing.
async fn show(page: &mut Page, control: &Node, view: &str) -> Result<()> {
    page.open(&control.url(&format!("/{view}"))).await?;
    let state = "[document.querySelector('h1') !== null && !document.querySelector('.bone'), \
        document.body.innerText.length]";
    let mut before = Value::Null;
    eventually(&format!("{view} has finished rendering"), async || {
        tokio::time::sleep(crate::SECOND / 4).await;
        let now = page.evaluate(state).await?;
        let is_still = now[0] == true && now == before;
        before = now;
        ensure!(is_still, "{before}");
        Ok(())
    })
    .await
}
