//! An upgrade from `826e80f2`: its nodes and connectors serve beside the present ones, and what its defaults have cached
//! by mistake is not served.

use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::Plan,
        process::{Binaries, Release},
    },
};
use site::rules::RangeMiss;

use super::{EDGES, Service, earlier_cluster, late_0_2::upgrade_a_tunnel, upgrade_all};
use crate::{hit, http::applications::credentials::file};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn upgraded_edges_keep_public_objects_and_drop_wrong_guesses() {
    let (service, origin) = Service::start().await;
    origin.route("/lasting", MockResponse::bytes("lasting").max_age(3600));
    origin.route("/logo.png", file("image/png", "logo"));
    let mistakes = [
        (
            "/token",
            "",
            MockResponse::bytes("old").header("etag", "\"1\""),
        ),
        (
            "/paid.zip",
            "?expires=1&md5=a",
            file("application/zip", "old"),
        ),
        ("/init.mp4", "", file("video/mp4", "old")),
        ("/consent", "", file("text/html", "old")),
    ];
    let plan = Plan::new(EDGES, &origin.url()).site(|site| site.shield = None);
    let mut cluster = earlier_cluster(Release::V0_3, plan, |_| ()).await;
    for (path, query, response) in &mistakes {
        for response in [response.clone(), MockResponse::status(503)] {
            origin.route(path, response);
            for edge in &cluster.edges {
                let target = format!("{path}{query}");
                let response = edge
                    .get_with(&target, &[("cookie", "CookieConsent=yes")])
                    .await;
                assert_eq!(response.unwrap().text(), "old", "{path}");
            }
        }
    }
    for edge in &cluster.edges {
        hit(edge, "/lasting", &[]).await;
        hit(edge, "/logo.png", &[]).await;
    }
    let lasting_requests = origin.received("/lasting").len();
    let logo_requests = origin.received("/logo.png").len();

    upgrade_all(&mut cluster, &service, async |edge| {
        for (path, query, _) in &mistakes {
            let response = edge.get(&format!("{path}{query}")).await.unwrap();
            assert!(response.status >= 500, "{path}");
        }
        assert_eq!(hit(edge, "/lasting", &[]).await.text(), "lasting");
        assert_eq!(hit(edge, "/logo.png", &[]).await.text(), "logo");
    })
    .await;
    assert_eq!(origin.received("/lasting").len(), lasting_requests);
    let revalidations = origin.received("/logo.png").split_off(logo_requests);
    assert!(!revalidations.is_empty());
    assert!(
        revalidations
            .iter()
            .all(|seen| seen.header("if-modified-since").is_some())
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn tokens_and_connectors_work_across_the_upgrade() {
    upgrade_a_tunnel(Release::V0_3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_stored_part_serves_its_ranges_after_the_upgrade() {
    let origin = Origin::start().await.unwrap();
    let file = MockResponse::bytes("0123456789").max_age(3600);
    origin.route("/file", file.header("etag", "\"1\""));
    let plan = Plan::standalone(&origin.url()).site(|site| site.range_miss = Some(RangeMiss::Part));
    let mut cluster = plan.prepare().await.unwrap();
    let edge = &mut cluster.edges[0];
    edge.run_with(&Release::V0_3.binaries());
    edge.start().await.unwrap();
    hit(edge, "/file", &[("range", "bytes=2-6")]).await;
    edge.terminate().await.unwrap();
    edge.run_with(Binaries::find().await.unwrap());
    edge.start().await.unwrap();

    for (range, body, requests) in [("bytes=3-5", "345", 1), ("bytes=5-8", "5678", 3)] {
        let response = edge.get_with("/file", &[("range", range)]).await.unwrap();
        assert_eq!((response.status, &*response.text()), (206, body));
        assert_eq!(origin.received("/file").len(), requests, "{range}");
    }
    assert_eq!(edge.get("/file").await.unwrap().text(), "0123456789");
}
