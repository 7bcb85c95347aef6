//! The origin gets a visitor's `Range` and conditions until the URL is known to be cacheable.

use harness::{
    doubles::origin::{MockResponse, Origin},
    pattern::Pattern,
};
use settings::quantity::Bytes;
use site::rules::{RangeMiss, Shield};

use crate::{
    hit,
    peers::shield::{one_region, path_at, settled},
};

const RANGE: (&str, &str) = ("range", "bytes=2000000-2000099");

#[tokio::test(flavor = "multi_thread")]
async fn a_range_of_a_file_that_is_not_stored_reaches_the_origin_unchanged() {
    let origin = Origin::start().await.unwrap();
    let file = Pattern::new(1, 3 << 20);
    for range_miss in [RangeMiss::Whole, RangeMiss::Part] {
        let plan = one_region(2, &origin.url(), Shield::Region).site(|site| {
            site.range_miss = Some(range_miss);
            site.object_max = Some(Bytes(2 << 20));
        });
        let cluster = settled(plan).await;
        for (name, policy, header) in [
            ("login", "max-age=600", ("authorization", "Basic dTpw")),
            ("private", "private", ("accept", "*/*")),
            ("session", "no-cache", ("cookie", "session=alice")),
            ("large", "max-age=600", ("accept", "*/*")),
        ] {
            let path = path_at(&cluster.edges[0], &format!("{name}-{range_miss:?}")).await;
            let response = MockResponse::pattern(&file).header("etag", "\"1\"");
            origin.route(&path, response.header("cache-control", policy));
            for edge in cluster.edges.iter().rev() {
                let response = edge.get_with(&path, &[RANGE, header]).await.unwrap();
                assert_eq!(response.status, 206, "{path}");
                assert_eq!(response.body, file.chunk(2_000_000, 100), "{path}");
            }
            let seen = origin.received(&path);
            let ranges: Vec<_> = seen.iter().map(|seen| seen.header("range")).collect();
            assert_eq!(ranges, [Some(RANGE.1); 2], "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn range_and_conditional_requests_still_fill_the_cache() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(2, &origin.url(), Shield::Region)).await;
    let file = Pattern::new(1, 3 << 20);
    let response = MockResponse::pattern(&file)
        .header("etag", "\"1\"")
        .max_age(600);
    for (n, edge) in cluster.edges.iter().enumerate() {
        for (header, status) in [(RANGE, 206), (("if-none-match", "\"1\""), 304)] {
            let path = path_at(&cluster.edges[0], &format!("{n}-{status}")).await;
            origin.route(&path, response.clone());
            let first = edge.get_with(&path, &[header]).await.unwrap();
            assert_eq!(first.status, status);
            assert_eq!(hit(edge, &path, &[header]).await.status, status);
            assert!(hit(edge, &path, &[]).await.body == file.bytes());
            let seen = origin.received(&path);
            let sent: Vec<_> = seen.iter().map(|seen| seen.header(header.0)).collect();
            assert_eq!(sent, [Some(header.1), None], "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_conditional_headers_are_evaluated_only_by_the_origin() {
    let origin = Origin::start().await.unwrap();
    let cluster = settled(one_region(2, &origin.url(), Shield::Region)).await;
    for (n, edge) in cluster.edges.iter().enumerate() {
        let path = path_at(&cluster.edges[0], &format!("page-{n}")).await;
        origin.route(
            &path,
            MockResponse::bytes("new").header("cache-control", "private"),
        );
        let since = ("if-modified-since", "Fri, 01 Jan 2100 00:00:00 GMT");
        assert_eq!(edge.get_with(&path, &[since]).await.unwrap().text(), "new");
        assert_eq!(origin.received(&path)[0].header(since.0), Some(since.1));
    }
}
