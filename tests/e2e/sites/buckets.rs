//! Buckets as origins, and redirects to blob storage. The sites come from the examples in `docs/buckets.md`.

mod redirects;
mod s3;
mod servers;

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use harness::{
    clients::client::{Client, Response},
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{Cluster, HOST, Node},
};
use http::Method;
use site::Site;
use toml::Table;

use super::rules::{cluster_with_rules, edge_with_rules};
use crate::{
    hit,
    http::applications::credentials::{MEMBERS, file},
    unshared,
};

/// Returns the example site with this name, for the tests' host and with `replacements` applied to its text.
fn documented(name: &str, replacements: &[(&str, &str)]) -> Site {
    let blocks = include_str!("../../../docs/buckets.md").split("```toml\n");
    let mut blocks = blocks.skip(1).filter_map(|rest| rest.split("```").next());
    let block = blocks.find(|block| block.contains(&format!("name = {name:?}")));
    let mut text = block.expect("the manual has this example").to_owned();
    for (from, to) in replacements {
        assert!(text.contains(from), "{from} is not in {text}");
        text = text.replace(from, to);
    }
    let config: Table = text.parse().unwrap();
    let mut site: Site = config["site"][0].clone().try_into().unwrap();
    site.name = "site".to_owned();
    site.hosts = vec![HOST.to_owned()];
    site
}

/// Sends a request without a body.
async fn send(edge: &Node, method: Method, path: &str) -> Response {
    let client = Client::new();
    let url = edge.url(path);
    let sending = client.send(method, &url, &[("host", HOST)], Bytes::new());
    sending.await.unwrap()
}

/// Returns the sorted names of the headers of each request for `path`, separated by spaces.
fn header_names(origin: &Origin, path: &str) -> Vec<String> {
    let requests = origin.received(path).into_iter();
    let names = requests.map(|request| {
        let mut names: Vec<_> = request.headers.into_iter().map(|(name, _)| name).collect();
        names.sort();
        names.join(" ")
    });
    names.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_gets_only_the_path_ranges_and_conditions() {
    let bucket = Origin::start().await.unwrap();
    bucket.route("/b/a%2Bb", MockResponse::bytes("object"));
    let rules = format!(
        "origin_host = 'app.test'\norigin_header = {{ name = 'X-Secret', value = 's' }}\nbypass.paths = ['/']\n\
         origins = [{{ url = '{}', s3 = {{ bucket = 'b', key_id = 'k', secret = 's' }} }}]",
        bucket.url()
    );
    let (_, cluster) = edge_with_rules(&rules).await;
    let headers = [
        ("range", "bytes=1-2"),
        ("if-none-match", "\"other\""),
        ("authorization", "Bearer visitor"),
        ("cookie", "a=b"),
        ("x-amz-request-payer", "requester"),
    ];
    let response = cluster.edges[0].get_with("/a+b?acl", &headers).await;
    assert_eq!(response.unwrap().text(), "bj");
    assert_eq!(
        header_names(&bucket, "/b/a%2Bb"),
        ["authorization host if-none-match range x-amz-content-sha256 x-amz-date"]
    );
    let request = &bucket.received("/b/a%2Bb")[0];
    assert_eq!(request.target, "/b/a%2Bb");
    assert_eq!(request.header("host"), Some(&*bucket.address().to_string()));
    assert!(request.header("authorization").unwrap().starts_with("AWS4"));
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_do_not_count_because_a_bucket_does_not_get_them() {
    let bucket = Origin::start().await.unwrap();
    bucket.route("/b/a.html", file("text/html", "page"));
    let rules = format!(
        "origins = [{{ url = '{}', s3 = {{ bucket = 'b', key_id = 'k', secret = 's' }} }}]",
        bucket.url()
    );
    let (_, cluster) = edge_with_rules(&rules).await;
    hit(&cluster.edges[0], "/a.html", &MEMBERS).await;
    assert_eq!(bucket.requests(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_overrides_of_a_presigned_url_apply_but_are_not_cached() {
    let (origin, cluster) = edge_with_rules("[[rule]]\nttl_override = '1h'").await;
    let target = "/a?response-content-disposition=attachment&X-Amz-Signature=1";
    origin.route_by("/a", move |request| {
        let response = if request.target == target {
            MockResponse::bytes("object").header("content-disposition", "attachment")
        } else {
            MockResponse::status(403)
        };
        let response = response.header("cdn-cache-control", "max-age=60");
        response.header("x-amz-request-id", "1").into()
    });
    for _ in 0..2 {
        let response = unshared(&cluster.edges[0], target, &[]).await;
        assert_eq!(response.header("content-disposition"), Some("attachment"));
        assert!(!response.cache_status().hit);
    }

    // Other origins get such parameters once, as any others.
    origin.route("/app", MockResponse::bytes("page"));
    let response = cluster.edges[0].get("/app?response-type=code").await;
    assert_eq!(response.unwrap().text(), "page");
    let targets = origin.received("/app").into_iter().map(|one| one.target);
    assert_eq!(targets.collect::<Vec<_>>(), ["/app?response-type=code"]);
}

/// Starts an edge for the bucket `b` of a scripted server, with these further rules.
async fn scripted_bucket(rules: &str) -> (Origin, Cluster) {
    let bucket = Origin::start().await.unwrap();
    let origins = format!(
        "origins = [{{ url = '{}', s3 = {{ bucket = 'b', key_id = 'k', secret = 's' }} }}]",
        bucket.url()
    );
    let (_, cluster) = edge_with_rules(&format!("{origins}\n{rules}")).await;
    (bucket, cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn googles_default_for_private_objects_does_not_prevent_caching() {
    let (bucket, cluster) = scripted_bucket("rule = [{ ttl = '1h' }]").await;
    for (path, value) in [("/b/default", "private, max-age=0"), ("/b/own", "private")] {
        let object = MockResponse::bytes("object").header("cache-control", value);
        bucket.route(
            path,
            object.header("expires", "Thu, 01 Jan 2026 00:00:00 GMT"),
        );
    }
    hit(&cluster.edges[0], "/default", &[]).await;
    for _ in 0..2 {
        cluster.edges[0].get("/own").await.unwrap();
    }
    assert_eq!(
        ["/b/default", "/b/own"].map(|path| bucket.received(path).len()),
        [1, 2]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_permission_is_reported_and_keeps_the_cached_copy() {
    let (bucket, cluster) = scripted_bucket("rule = [{ stale_if_error = '1h' }]").await;
    let edge = &cluster.edges[0];
    bucket.route(
        "/b/a",
        MockResponse::bytes("object")
            .max_age(0)
            .header("etag", "\"1\""),
    );
    edge.get("/a").await.unwrap();
    let refusal = "<Error><Code>AccessDenied</Code><Message>User: a is not authorized to perform: s3:GetObject";
    bucket.route("/b/a", MockResponse::bytes(refusal).with_status(403));
    for _ in 0..2 {
        assert_eq!(edge.get("/a").await.unwrap().text(), "object");
    }
    edge.log()
        .wait_for("give the key the permission s3:GetObject")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_passing_error_of_a_bucket_is_retried_twice() {
    let (bucket, cluster) = scripted_bucket("").await;
    for (path, errors, expected) in [("/a", 2, 200), ("/b", 3, 503)] {
        let count = AtomicUsize::new(0);
        bucket.route_by(&format!("/b{path}"), move |_| {
            match count.fetch_add(1, Ordering::Relaxed) {
                0 => MockResponse::status(500).into(),
                n if n < errors => MockResponse::status(503).into(),
                _ => MockResponse::bytes("object").into(),
            }
        });
        assert_eq!(cluster.edges[0].get(path).await.unwrap().status, expected);
        assert_eq!(bucket.received(&format!("/b{path}")).len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_with_status_200_is_never_stored_as_the_whole_object() {
    let (origin, cluster) = cluster_with_rules("").await;
    let labelled = |body: &'static str| MockResponse::bytes(body).max_age(600).without_ranges();
    let part = labelled("01").header("content-range", "bytes 0-1/10");
    origin.route("/always", part.clone());
    origin.route_by("/film", move |seen| match seen.header("range") {
        Some(_) => part.clone().into(),
        None => labelled("0123456789").into(),
    });
    let first = cluster.edges[0]
        .get_with("/film", &[("range", "bytes=0-1")])
        .await
        .unwrap();
    assert_eq!((first.status, &*first.text()), (206, "01"));
    for edge in cluster.edges.iter().chain(&cluster.edges) {
        assert_eq!(edge.get("/film").await.unwrap().text(), "0123456789");
        assert!(!edge.get("/always").await.unwrap().cache_status().hit);
    }
}
