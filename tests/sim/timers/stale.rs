//! How long a request for an expired page waits for the origin.

use std::time::Duration;

use anyhow::{Result, ensure};
use harness::doubles::origin::{MockResponse, Script};
use tokio::time::sleep;

use super::world::{EDGE, EDGES, SECOND, get, lasted, origin, with_cluster, with_one_edge};

const STALE_WAIT: Duration = Duration::from_secs(5);
/// The delay of a slow origin.
const SLOW: Duration = Duration::from_secs(6);

fn page(body: &str, control: &str) -> MockResponse {
    MockResponse::bytes(body.to_owned())
        .header("cache-control", control)
        .header("etag", format!("\"{body}\""))
}

/// Has `edge` store `path`, and waits until a lifetime of two seconds has ended.
async fn store_and_expire(edge: &str, path: &str) -> Result<()> {
    get(edge, path).await?;
    sleep(3 * SECOND).await;
    Ok(())
}

#[test]
fn one_slow_url_does_not_shorten_the_wait_for_others() {
    with_one_edge("", async || {
        let origin = origin().await?;
        for path in ["/slow", "/other"] {
            origin.route(path, page("old", "max-age=2"));
            store_and_expire(EDGE, path).await?;
        }
        origin.route("/slow", Script::Silence);
        let (response, took) = get(EDGE, "/slow").await?;
        ensure!(response.text() == "old");
        lasted(took, STALE_WAIT)?;

        let late = page("new", "max-age=2").head_after(STALE_WAIT - SECOND);
        origin.route("/other", late);
        ensure!(get(EDGE, "/other").await?.0.text() == "new");
        Ok(())
    });
}

#[test]
fn long_polls_neither_repeat_a_message_nor_wait_for_each_other() {
    with_one_edge("stale_if_error = '1d'", async || {
        let origin = origin().await?;
        origin.route("/poll", page("first", "max-age=0"));
        store_and_expire(EDGE, "/poll").await?;
        origin.route("/poll", page("second", "max-age=0").head_after(SLOW));
        let polls = tokio::try_join!(get(EDGE, "/poll"), get(EDGE, "/poll"))?;
        for (response, took) in <[_; 2]>::from(polls) {
            ensure!(response.text() == "second");
            lasted(took, SLOW)?;
        }
        let requests = origin.received("/poll");
        ensure!(requests.len() == 3, "{requests:?}");
        let is_stored = requests[1].header("if-none-match").is_some();
        ensure!(is_stored, "{requests:?}");
        Ok(())
    });
}

#[test]
fn a_stale_404_does_not_replace_a_slow_page() {
    with_one_edge("", async || {
        let origin = origin().await?;
        origin.route("/report", page("missing", "max-age=2").with_status(404));
        store_and_expire(EDGE, "/report").await?;
        origin.route("/report", page("ready", "max-age=2").head_after(SLOW));
        ensure!(get(EDGE, "/report").await?.0.text() == "ready");
        Ok(())
    });
}

/// One of the edges is the shield of each path, and the other asks it.
#[test]
fn nobody_waits_for_an_origin_that_refuses_connections() {
    with_cluster("shield = 'cluster'", async || {
        let origin = origin().await?;
        origin.route("/page", page("old", "max-age=2"));
        for edge in EDGES {
            store_and_expire(edge, "/page").await?;
        }
        drop(origin);
        for edge in EDGES {
            let (stale, took) = get(edge, "/page").await?;
            ensure!(stale.text() == "old");
            lasted(took, Duration::ZERO)?;
            let (missing, took) = get(edge, "/missing").await?;
            ensure!(missing.status == 502, "{}", missing.text());
            lasted(took, Duration::ZERO)?;
        }
        Ok(())
    });
}
