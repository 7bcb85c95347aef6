//! An upgrade from `618e0ebb`: its nodes and connectors serve beside the present ones, and what it has cached for
//! requests with credentials is not served.

use harness::{
    doubles::origin::{Framing, MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Plan},
        process::{Binaries, Release},
    },
};

use super::{EDGES, Service, earlier_cluster, late_0_2::upgrade_a_tunnel, upgrade};
use crate::{
    hit,
    http::{
        applications::{
            credentials::file,
            members::{own_file, visitor},
        },
        head_requests::head,
    },
    sites::rules::apply_rules,
};

const ANN: (&str, &str) = ("cookie", "ann=1");
const RELOAD: (&str, &str) = ("cache-control", "no-cache");
/// Responses that no earlier mistake can have changed.
const PUBLIC: [&str; 3] = ["/lasting", "/app.js", "/logo.png"];

/// Has the edges of 0.4.0 store each kind of wrong response.
async fn cache_mistakes(origin: &Origin, cluster: &Cluster) {
    origin.route_by("/file", |seen| own_file(seen, "public, max-age=0").into());
    origin.route_by("/account", |seen| {
        let page = own_file(seen, "private");
        page.header("surrogate-control", "max-age=3600").into()
    });
    origin.route_by("/page", |seen| {
        let page = file("text/html", "page").max_age(3600);
        page.header("x-user", visitor(seen)).into()
    });
    origin.route(
        "/cart",
        file("image/png", "old").header("vary", "x-api-key"),
    );
    origin.route("/token", MockResponse::bytes("old").header("etag", "\"1\""));
    let chunked = |body| {
        let page = MockResponse::bytes(body).max_age(3600);
        page.framing(Framing::Chunked)
    };
    origin.route("/news", chunked("old"));
    for edge in &cluster.edges {
        edge.get_with("/file", &[ANN]).await.unwrap();
        hit(edge, "/account", &[ANN]).await;
        hit(edge, "/cart", &[("x-api-key", "1")]).await;
        hit(edge, "/page", &[]).await;
        hit(edge, "/news", &[]).await;
        edge.get("/token").await.unwrap();
    }
    origin.route("/cart", MockResponse::status(401));
    origin.route("/token", MockResponse::status(429));
    origin.route("/news", chunked("new"));
    for edge in &cluster.edges {
        edge.get_with("/page", &[ANN, RELOAD]).await.unwrap();
        assert_eq!(head(edge, "/news", &[RELOAD]).await.status, 200);
        assert_eq!(edge.get("/file").await.unwrap().text(), "ann");
        assert_eq!(edge.get("/token").await.unwrap().text(), "old");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs TESTS_RELEASES")]
async fn upgraded_edges_keep_public_objects_and_drop_what_members_left() {
    let present = Binaries::find().await.unwrap();
    let (service, origin) = Service::start().await;
    origin.route("/lasting", MockResponse::bytes("public").max_age(3600));
    origin.route("/app.js", file("text/javascript", "public").max_age(3600));
    origin.route("/logo.png", file("image/png", "public"));
    let plan = Plan::new(EDGES, &origin.url()).site(|site| {
        site.shield = None;
        apply_rules(site, "stale_if_error = '1d'");
    });
    let mut cluster = earlier_cluster(Release::V0_4, plan, |_| ()).await;
    cache_mistakes(&origin, &cluster).await;
    for edge in &cluster.edges {
        for path in PUBLIC {
            hit(edge, path, &[]).await;
        }
    }
    let public_requests = PUBLIC.map(|path| origin.received(path).len());

    let mut visitors = service.start_visitors(&cluster).await;
    for (step, id) in ["edge-1", "control", "edge-2", "edge-3"].iter().enumerate() {
        upgrade(&mut cluster, &service, id, present).await;
        service.renew(cluster.control()).await;
        cluster.settled().await.unwrap();
        for edge in &cluster.edges[..step.max(1)] {
            let get = async |path| edge.get(path).await.unwrap();
            let context = format!("{} after {id}", edge.id);
            assert_eq!(get("/file").await.text(), "guest", "{context}");
            assert_eq!(get("/account").await.text(), "guest", "{context}");
            assert_eq!(
                get("/page").await.header("x-user"),
                Some("guest"),
                "{context}"
            );
            assert_eq!(get("/token").await.status, 429, "{context}");
            assert_eq!(get("/news").await.text(), "new", "{context}");
            let cart = edge.get_with("/cart", &[("x-api-key", "1")]).await;
            assert_eq!(cart.unwrap().status, 401, "{context}");
            for path in PUBLIC {
                assert_eq!(hit(edge, path, &[ANN]).await.text(), "public");
            }
        }
    }
    visitors.shutdown().await;
    service.has_not_failed();
    assert_eq!(
        PUBLIC.map(|path| origin.received(path).len()),
        public_requests
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs TESTS_RELEASES")]
async fn tokens_and_connectors_work_across_the_upgrade() {
    upgrade_a_tunnel(Release::V0_4).await;
}
