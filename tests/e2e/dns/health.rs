//! Edges leave the responses when they die, cannot be reached, drain, or run out of traffic.

use harness::{doubles::origin::MockResponse, pattern::Pattern};
use tokio::net::TcpListener;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn dead_and_unreachable_edges_leave_dns_without_a_control_plane() {
    let mut steered = Steered::prepare(free_port(), Plan::short_timeouts).await;
    // The firewalls of the edges' HTTPS ports.
    let mut ports = Vec::new();
    for index in 0..3 {
        let port = TcpListener::bind((steered.address(index), free_port()))
            .await
            .unwrap();
        let advertised = port.local_addr().unwrap().to_string();
        steered.cluster.edges[index]
            .configure("advertise", "https", advertised)
            .unwrap();
        ports.push(Some(port));
    }
    steered.start().await;
    steered.prints("nodes drain edge-1", &["is drained"]).await;
    steered.expect(1, &[1]).await;
    steered.prints("nodes resume edge-1", &["is back"]).await;
    steered.expect(1, &[0]).await;

    ports[0] = None;
    steered.expect(0, &[1]).await;
    steered
        .prints(
            "doctor",
            &["edge-1 is not reachable at", "from the name server"],
        )
        .await;
    steered
        .cluster
        .control
        .as_mut()
        .unwrap()
        .kill9()
        .await
        .unwrap();
    steered.cluster.edges[1].kill9().await.unwrap();
    steered.expect(0, &[2]).await;
    // All edges look dead now.
    steered.cluster.edges[2].process().freeze();
    steered.expect(0, &[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_counts_across_restarts_and_an_edge_over_its_allowance_leaves_dns() {
    let mut steered = Steered::prepare(free_port(), |plan| plan).await;
    steered.cluster.edges[0]
        .configure("traffic", "allowance", "100MB")
        .unwrap();
    steered.origin.route(
        "/big",
        MockResponse::pattern(&Pattern::new(1, 10_000_000)).max_age(600),
    );
    steered.start().await;
    let download = async |steered: &Steered, times| {
        for _ in 0..times {
            assert_eq!(
                steered.cluster.edges[0].get("/big").await.unwrap().status,
                200
            );
        }
    };
    download(&steered, 5).await;
    steered.cluster.edges[0].terminate().await.unwrap();
    steered.cluster.edges[0].start().await.unwrap();
    let used = steered.cluster.edges[0]
        .metric("edge_traffic_used_bytes", &[])
        .await
        .unwrap();
    assert!(
        (60e6..80e6).contains(&used),
        "{used}: five responses, and one fetch from the origin"
    );
    download(&steered, 4).await;
    steered
        .prints(
            "dns",
            &["edge-1 spent", "edge-1 has used up its traffic allowance"],
        )
        .await;
    steered.expect(1, &[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs curl")]
async fn name_servers_learn_the_round_trips_of_visitors_unless_the_site_hides_them() {
    let mut steered = Steered::prepare(free_port(), |plan| {
        plan.site(|site| site.tls = Some("internal".into()))
            .control_setting("origins", "allow_private", true)
    })
    .await;
    steered.start().await;
    let control = steered.cluster.control.as_ref().unwrap();
    let hidden = serde_json::json!({
        "name": "hidden", "hosts": ["hidden.test"], "origins": [steered.origin.url()], "tls": "internal",
        "privacy": {"client_address": "none"},
    });
    let put = control
        .send(http::Method::PUT, "/v1/sites/hidden", &[], &hidden)
        .await
        .unwrap();
    assert!(put.status < 300, "{}", put.text());
    let visit = async |host: &str, edge: usize, visitor: u8| {
        let port = steered.https_port;
        let to = steered.address(edge);
        let from = steered.host(visitor);
        let line =
            format!("-sk --interface {from} --resolve {host}:{port}:{to} https://{host}:{port}/a");
        run_program(&installed("curl"), &words(&line)).await
    };
    for visitor in 100..130 {
        eventually("a visit", async || visit("hidden.test", 1, visitor).await)
            .await
            .unwrap();
    }
    let is_measured = async || {
        for visitor in 100..116 {
            visit("site.test", 2, visitor).await?;
        }
        let found = control
            .get_admin(&format!("/v1/dns/explain?client={}", steered.host(9)))
            .await?
            .json()?;
        ensure!(found["candidates"][2]["measured_ms"].is_number(), "{found}");
        Ok(found)
    };
    let found = eventually("the edge is measured", is_measured)
        .await
        .unwrap();
    assert!(found["candidates"][1]["measured_ms"].is_null(), "{found}");
}
