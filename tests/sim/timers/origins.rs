//! A site's timeouts for its origin, and the interval of its health checks.

use std::time::Duration;

use anyhow::{Result, ensure};
use harness::doubles::origin::{MockResponse, Script};
use tokio::time::sleep;

use super::world::{EDGE, EDGES, SECOND, get, lasted, origin, with_cluster, with_one_edge};
use crate::hosts::{SimResponse, metric};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a response that stops after the first byte of its body.
fn stalled(control: &str) -> Script {
    let start =
        format!("HTTP/1.1 200 OK\r\ncache-control: {control}\r\ncontent-length: 9\r\n\r\na");
    Script::Parts(vec![(Duration::ZERO, start.into())])
}

fn has_timed_out(response: &SimResponse, setting: &str) -> Result<()> {
    let text = response.text();
    ensure!(response.status == 504 && text.contains(setting), "{text}");
    Ok(())
}

#[test]
fn a_silent_origin_is_given_up_after_a_minute_and_nothing_is_cached() {
    with_one_edge("", async || {
        let origin = origin().await?;
        origin.route("/silent", Script::Silence);
        origin.route("/stalled", stalled("max-age=600"));
        let (silent, stalled) = tokio::try_join!(get(EDGE, "/silent"), get(EDGE, "/stalled"))?;
        has_timed_out(&silent.0, "first_byte_timeout")?;
        ensure!(silent.0.cache_status().node == EDGE);
        lasted(silent.1, MINUTE)?;
        ensure!(stalled.0.body.is_err(), "the body is not aborted");
        lasted(stalled.1, MINUTE)?;
        for path in ["/silent", "/stalled"] {
            origin.route(path, MockResponse::bytes("recovered").max_age(600));
            ensure!(get(EDGE, path).await?.0.text() == "recovered", "{path}");
        }
        Ok(())
    });
}

#[test]
fn a_connection_to_the_origin_may_take_three_seconds() {
    let keys = "rule = [{ path = '/', origins = ['http://edge-2:80'] }]\nshield = 'none'";
    with_cluster(keys, async || {
        turmoil::hold(EDGE, "edge-2");
        let (response, took) = get(EDGE, "/").await?;
        has_timed_out(&response, "connect_timeout")?;
        lasted(took, 3 * SECOND)
    });
}

#[test]
fn a_path_has_its_own_timeouts_also_through_a_shield() {
    let keys = "shield = 'cluster'\nfirst_byte_timeout = '1s'\nbetween_bytes_timeout = '1h'\n\
                rule = [{ path = '/slow/', first_byte_timeout = '1h' }, \
                { path = '/slow/stalled', between_bytes_timeout = '1s' }]";
    with_cluster(keys, async || {
        let origin = origin().await?;
        origin.route("/silent", Script::Silence);
        origin.route("/slow/stalled", stalled("no-store"));
        // Longer than a fill through a shield may take with the site's timeouts.
        let late = MockResponse::bytes("late").head_after(15 * SECOND);
        origin.route("/slow/a", late.max_age(600));
        let [one, other] = EDGES;
        let slow = tokio::try_join!(get(one, "/slow/a"), get(other, "/slow/a"))?;
        ensure!(slow.0.0.text() == "late" && slow.1.0.text() == "late");
        for edge in EDGES {
            let (stalled, took) = get(edge, "/slow/stalled").await?;
            ensure!(stalled.body.is_err(), "the body is not aborted");
            lasted(took, SECOND)?;
            let (silent, took) = get(edge, "/silent").await?;
            has_timed_out(&silent, "first_byte_timeout")?;
            lasted(took, SECOND)?;
        }
        Ok(())
    });
}

#[test]
fn a_request_that_waited_five_seconds_in_the_queue_gets_503_or_a_stale_object() {
    with_one_edge("origin_concurrency = 1", async || {
        let origin = origin().await?;
        let control = "max-age=2, stale-if-error=600";
        origin.route(
            "/old",
            MockResponse::bytes("old").header("cache-control", control),
        );
        origin.route("/slow", MockResponse::bytes("slow").head_after(20 * SECOND));
        get(EDGE, "/old").await?;
        let waiting = async {
            sleep(3 * SECOND).await;
            let (refused, took) = get(EDGE, "/new").await?;
            ensure!(refused.status == 503 && refused.headers["retry-after"] == "5");
            ensure!(refused.cache_status().detail.as_deref() == Some("overloaded"));
            lasted(took, 5 * SECOND)?;
            ensure!(get(EDGE, "/old").await?.0.text() == "old");
            Ok(())
        };
        let ((slow, _), ()) = tokio::try_join!(get(EDGE, "/slow"), waiting)?;
        ensure!(slow.text() == "slow");
        let series = "edge_shed_total{reason=\"origin-queue-timeout\"";
        ensure!(metric(EDGE, series).await? == 2);
        ensure!(origin.received("/old").len() == 1);
        Ok(())
    });
}

#[test]
fn health_checks_keep_their_interval_within_a_tenth() {
    with_one_edge(
        "health = { path = '/health', interval = '1s' }",
        async || {
            let origin = origin().await?;
            origin.route("/health", MockResponse::bytes("well"));
            sleep(20 * SECOND).await;
            let checks = origin.received("/health").len();
            ensure!((17..=23).contains(&checks), "{checks} checks");
            Ok(())
        },
    );
}
