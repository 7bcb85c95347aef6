//! An upgrade from `618e0ebb`: its nodes and connectors serve beside the present ones, and what it has cached for
//! requests with credentials is not served.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use harness::{
    doubles::origin::{Framing, MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Node, Plan},
        process::{Release, checkout},
    },
};

use super::{EDGES, Service, earlier_cluster, late_0_2::upgrade_a_tunnel, upgrade_all};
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
/// The time at which the saved cache was filled, in Unix seconds: 2100-01-01, because a test's clock only moves forward.
const SAVED_AT: Duration = Duration::from_secs(4_102_444_800);

fn plan(plan: Plan) -> Plan {
    plan.site(|site| {
        site.shield = None;
        apply_rules(site, "stale_if_error = '1d'");
    })
}

fn chunked(body: &'static str) -> MockResponse {
    let page = MockResponse::bytes(body).max_age(3600);
    page.framing(Framing::Chunked)
}

/// Routes the responses that edges of 0.4.0 store.
fn route_first_responses(origin: &Origin) {
    origin.route("/lasting", MockResponse::bytes("public").max_age(3600));
    origin.route("/app.js", file("text/javascript", "public").max_age(3600));
    origin.route("/logo.png", file("image/png", "public"));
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
    origin.route("/news", chunked("old"));
}

/// Replaces those that change afterwards.
fn route_later_responses(origin: &Origin) {
    origin.route("/cart", MockResponse::status(401));
    origin.route("/token", MockResponse::status(429));
    origin.route("/news", chunked("new"));
}

/// Has the edges of 0.4.0 store public objects, and each kind of wrong response.
async fn cache_mistakes(origin: &Origin, cluster: &Cluster) {
    route_first_responses(origin);
    for edge in &cluster.edges {
        for path in PUBLIC {
            hit(edge, path, &[]).await;
        }
        edge.get_with("/file", &[ANN]).await.unwrap();
        hit(edge, "/account", &[ANN]).await;
        hit(edge, "/cart", &[("x-api-key", "1")]).await;
        hit(edge, "/page", &[]).await;
        hit(edge, "/news", &[]).await;
        edge.get("/token").await.unwrap();
    }
    route_later_responses(origin);
    for edge in &cluster.edges {
        edge.get_with("/page", &[ANN, RELOAD]).await.unwrap();
        assert_eq!(head(edge, "/news", &[RELOAD]).await.status, 200);
        assert_eq!(edge.get("/file").await.unwrap().text(), "ann");
        assert_eq!(edge.get("/token").await.unwrap().text(), "old");
    }
}

async fn serves_only_the_public_objects(edge: &Node) {
    let get = async |path| edge.get(path).await.unwrap();
    assert_eq!(get("/file").await.text(), "guest");
    assert_eq!(get("/account").await.text(), "guest");
    assert_eq!(get("/page").await.header("x-user"), Some("guest"));
    assert_eq!(get("/token").await.status, 429);
    assert_eq!(get("/news").await.text(), "new");
    let cart = edge.get_with("/cart", &[("x-api-key", "1")]).await;
    assert_eq!(cart.unwrap().status, 401);
    for path in PUBLIC {
        assert_eq!(hit(edge, path, &[ANN]).await.text(), "public");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn upgraded_edges_keep_public_objects_and_drop_what_members_left() {
    let (service, origin) = Service::start().await;
    let plan = plan(Plan::new(EDGES, &origin.url()));
    let mut cluster = earlier_cluster(Release::V0_4, plan, |_| ()).await;
    cache_mistakes(&origin, &cluster).await;
    let public_requests = || PUBLIC.map(|path| origin.received(path).len());
    let before = public_requests();
    upgrade_all(&mut cluster, &service, serves_only_the_public_objects).await;
    assert_eq!(public_requests(), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn upgraded_edges_drop_the_substitute_for_a_members_404() {
    let bob = [("cookie", "bob=1"), ("accept", "text/html")];
    let ann = [ANN, ("accept", "text/html")];
    let rewrite = "redirects = '/reports/* /index.html 200'";
    for (release, rules) in [
        (Release::V0_4, "fallback = '/index.html'"),
        (Release::V0_4, rewrite),
        (
            Release::V0_4,
            "redirects = '/reports/* /help 301'\nredirect_existing = false",
        ),
        (Release::V0_4, "preset = 'static'"),
        // This release did not mark its substitutes.
        (Release::V0_2, rewrite),
    ] {
        let (service, origin) = Service::start().await;
        for path in ["/index.html", "/reports/7.html"] {
            origin.route(path, file("text/html", "app").max_age(3600));
        }
        origin.route("/app.js", file("text/javascript", "public").max_age(3600));
        origin.route_by("/reports/7", |seen| {
            if seen.header("cookie") == Some(ANN.1) {
                MockResponse::bytes("report").into()
            } else {
                MockResponse::status(404).into()
            }
        });
        let plan = plan(Plan::new(EDGES, &origin.url())).site(|site| apply_rules(site, rules));
        let mut cluster = earlier_cluster(release, plan, |_| ()).await;
        for edge in &cluster.edges {
            hit(edge, "/app.js", &[]).await;
            hit(edge, "/reports/7", &bob).await;
            let hidden = edge.get_with("/reports/7", &ann).await.unwrap();
            assert_ne!(hidden.text(), "report", "{rules}");
        }
        upgrade_all(&mut cluster, &service, async |edge| {
            let own = edge.get_with("/reports/7", &ann).await.unwrap();
            assert_eq!(own.text(), "report", "{rules}");
            hit(edge, "/app.js", &ann).await;
        })
        .await;
        assert_eq!(origin.received("/app.js").len(), 1, "{rules}");
    }
}

/// Returns the directory with the segments that [`a_cache_of_0_4_is_saved_for_the_usual_tier`] has written.
fn saved_segments() -> PathBuf {
    checkout().join("tests/data/releases/618e0ebb/segments")
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Starts an origin, and plans a standalone edge. Their clock shows `time`.
async fn alone_at(time: Duration) -> (Origin, Plan) {
    let origin = Origin::start().await.unwrap();
    let clock = origin.clock();
    clock.advance((UNIX_EPOCH + time).duration_since(clock.now()).unwrap());
    let plan = plan(Plan::standalone(&origin.url()).clock(clock));
    (origin, plan)
}

/// Starts the present edge on these `segments` of 0.4.0, and checks what it serves.
async fn check_segments(segments: &Path) {
    let (origin, plan) = alone_at(SAVED_AT + Duration::from_mins(10)).await;
    route_first_responses(&origin);
    route_later_responses(&origin);
    let mut cluster = plan.prepare().await.unwrap();
    let edge = &mut cluster.edges[0];
    copy_files(segments, &edge.data_dir.join("segments"));
    edge.start().await.unwrap();
    serves_only_the_public_objects(edge).await;
    assert_eq!(PUBLIC.map(|path| origin.received(path).len()), [0; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_members_left_on_the_disk_is_not_served() {
    check_segments(&saved_segments()).await;
}

/// With `UPDATE_SEGMENTS=1`, this replaces the saved segments.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_cache_of_0_4_is_saved_for_the_usual_tier() {
    let (origin, plan) = alone_at(SAVED_AT).await;
    let mut cluster = earlier_cluster(Release::V0_4, plan, |_| ()).await;
    cache_mistakes(&origin, &cluster).await;
    cluster.stop().await.unwrap();
    let segments = cluster.edges[0].data_dir.join("segments");
    check_segments(&segments).await;
    if env::var_os("UPDATE_SEGMENTS").is_some() {
        let _ = fs::remove_dir_all(saved_segments());
        copy_files(&segments, &saved_segments());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn tokens_and_connectors_work_across_the_upgrade() {
    upgrade_a_tunnel(Release::V0_4).await;
}
