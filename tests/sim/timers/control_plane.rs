//! How soon edges follow the control plane, and what they serve without it.

use std::time::Duration;

use anyhow::{Result, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::JSON,
};
use http::{Method, Request};
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::world::{
    API, CONTROL, EDGE, EDGES, SECOND, TESTER, get, origin, ready, sees_its_peer, until,
    with_cluster, with_starting_cluster,
};
use crate::hosts::{SimResponse, admin, send};

const API_HOST: &str = "api.test";
const PURGE_LIMIT: Duration = Duration::from_secs(30);

async fn call(method: Method, path: &str, body: &Value) -> Result<Value> {
    let request = Request::builder().method(method).uri(path);
    let request = request.header("host", "127.0.0.1").header(JSON.0, JSON.1);
    let request = request.body(Full::from(body.to_string()))?;
    let response = send(API, request).await?;
    ensure!(response.status.is_success(), "{}", response.text());
    Ok(serde_json::from_slice(&response.body?)?)
}

async fn get_api(edge: &str) -> Result<SimResponse> {
    let request = Request::get("/film").header("host", API_HOST);
    send(&format!("{edge}:8080"), request.body(Full::default())?).await
}

#[test]
fn a_change_of_a_site_reaches_every_edge_within_a_second() {
    with_cluster("", async || {
        let origin = origin().await?;
        origin.route("/film", MockResponse::bytes("film").max_age(600));
        let site = json!({"hosts": [API_HOST], "origins": [format!("http://{TESTER}:80")]});
        let with = |key: &str, value| {
            let mut site = site.clone();
            site[key] = value;
            site
        };
        let ttls = (1..10).map(|seconds| with("default_ttl", json!(format!("{seconds}s"))));
        let denied = with("access", json!([{"action": "deny"}]));
        let takedown = json!([{"prefix": "/film", "reason": "court order 7", "by": "legal"}]);
        for (method, bodies, status) in [
            (Method::PUT, vec![site.clone()], 200),
            // After many changes in a row, the last one wins.
            (Method::PUT, ttls.chain([denied]).collect(), 403),
            (Method::PUT, vec![with("takedown", takedown)], 451),
            (Method::DELETE, vec![Value::Null], 421),
        ] {
            for body in bodies {
                call(method.clone(), "/v1/sites/api", &body).await?;
            }
            sleep(SECOND).await;
            for edge in EDGES {
                let found = get_api(edge).await?.status;
                ensure!(found == status, "{edge}: {found}, not {status}");
            }
        }
        Ok(())
    });
}

/// Stores the old `/a` and `/b` on [`EDGE`], cuts it off from all nodes, and purges `/a`. Returns when it was cut off.
async fn miss_a_purge(origin: &Origin) -> Result<Instant> {
    for version in ["old", "new"] {
        for path in ["/a", "/b"] {
            origin.route(path, MockResponse::bytes(version).max_age(600));
            get(EDGE, path).await?;
        }
    }
    let cut_at = Instant::now();
    for node in [CONTROL, EDGES[1]] {
        turmoil::hold(EDGE, node);
    }
    let purge = json!({"site": "site", "urls": ["/a"]});
    let status = call(Method::POST, "/v1/purges", &purge).await?;
    ensure!(status["complete"] == false, "{status}");
    Ok(cut_at)
}

#[test]
fn a_disconnected_edge_serves_for_a_while_and_catches_up_on_reconnecting() {
    with_cluster("shield = 'none'", async || {
        let origin = origin().await?;
        miss_a_purge(&origin).await?;
        ensure!(get(EDGE, "/a").await?.0.text() == "old");
        for node in [CONTROL, EDGES[1]] {
            turmoil::release(EDGE, node);
        }
        until(async || {
            ensure!(get(EDGE, "/a").await?.0.text() == "new");
            Ok(())
        })
        .await?;
        let (other, _) = get(EDGE, "/b").await?;
        ensure!(other.cache_status().hit && other.text() == "old");
        Ok(())
    });
}

#[test]
fn an_edge_that_is_disconnected_for_half_a_minute_goes_to_the_origin_first() {
    with_cluster("shield = 'none'", async || {
        let origin = origin().await?;
        let cut_at = miss_a_purge(&origin).await?;
        // Its last contact was shortly before the cut.
        for (after, expected) in [(PURGE_LIMIT - 3 * SECOND, "old"), (PURGE_LIMIT, "new")] {
            sleep_until(cut_at + after).await;
            ensure!(get(EDGE, "/a").await?.0.text() == expected, "{after:?}");
        }
        let explained = admin(EDGE, "/explain?url=http://site.test/a").await?;
        let doubt = explained["purges"]["doubt"].as_str().unwrap_or_default();
        ensure!(doubt.starts_with("cut off"), "{explained}");
        Ok(())
    });
}

/// The control plane has reported a single edge, which would be a majority by itself.
#[test]
fn a_disconnected_edge_counts_an_edge_that_joined_after_the_control_planes_last_report() {
    with_starting_cluster("shield = 'none'", async || {
        let origin = origin().await?;
        turmoil::hold(EDGES[1], CONTROL);
        ready(EDGE).await?;
        sleep(5 * SECOND).await;
        turmoil::hold(EDGE, CONTROL);
        turmoil::release(EDGES[1], CONTROL);
        sees_its_peer(EDGE).await?;
        let cut_at = miss_a_purge(&origin).await?;
        sleep_until(cut_at + PURGE_LIMIT).await;
        ensure!(get(EDGE, "/a").await?.0.text() == "new");
        Ok(())
    });
}
