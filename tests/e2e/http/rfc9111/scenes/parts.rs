//! Partial responses: requested, unrequested, and selected by a 304.

use bytes::Bytes;
use harness::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin, Script},
    nodes::cluster::HOST,
    pattern::Pattern,
};
use http::Method;
use site::{Site, rules::RangeMiss};

use super::route_with;
use crate::{
    SECOND,
    http::rfc9111::setup::{Setup, in_both_setups},
};

in_both_setups!(
    concurrent_ranges_of_an_uncached_object_are_correct,
    an_unrequested_206_costs_one_origin_request,
    a_part_of_one_variant_is_not_served_as_a_complete_other_variant,
    a_range_applies_only_to_get,
);

/// RFC 9110 §14: ranges of an object that is not cached yet, all at once.
async fn concurrent_ranges_of_an_uncached_object_are_correct(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    const LENGTH: u64 = 3 << 20;
    let body = Pattern::new(3, LENGTH);
    let slow = MockResponse::pattern(&body)
        .max_age(60)
        .header("etag", "\"a\"");
    origin.route("/file", slow.slowly(64 << 10, SECOND / 50));
    let ranges = [
        (0, 1),
        (1, 1000),
        (LENGTH - 1, LENGTH),
        (0, LENGTH),
        (1 << 20, 2 << 20),
    ];
    let visits = ranges.into_iter().cycle().take(20).map(|(start, end)| {
        let url = edge.url("/file");
        let hash = body.hash_of(start, end);
        tokio::spawn(async move {
            let range = format!("bytes={start}-{}", end - 1);
            let headers = [("host", HOST), ("range", range.as_str())];
            let part = Client::new().digest(&url, &headers).await.unwrap();
            assert_eq!((part.status, part.bytes), (206, end - start), "{range}");
            assert_eq!(part.hash, hash, "{range}");
        })
    });
    for visit in visits.collect::<Vec<_>>() {
        visit.await.unwrap();
    }
    assert_eq!(edge.get("/file").await.unwrap().body, body.bytes());
}

/// An unrequested 206 is not stored as a part, and the rest is not requested from the origin.
async fn an_unrequested_206_costs_one_origin_request(setup: Setup) {
    let (origin, cluster) = setup.start().await;
    let edge = &cluster.edges[0];
    origin.route_by("/odd", |_| {
        Script::Raw("HTTP/1.1 206 Partial Content\r\nDate: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
             Cache-Control: max-age=600\r\nContent-Range: bytes 0-4/10\r\nContent-Length: 5\r\n\r\nhello".into())
    });
    for requests in 1..=3 {
        let response = edge.get("/odd").await.unwrap();
        assert_eq!((response.status, response.text().as_str()), (206, "hello"));
        assert_eq!(origin.received("/odd").len(), requests);
    }
}

/// A part of one variant is not mistaken for the whole of another with the same entity tag.
async fn a_part_of_one_variant_is_not_served_as_a_complete_other_variant(setup: Setup) {
    // RFC 9111 §3.3, §3.4
    let body = Bytes::from_iter((0..250_000).map(|n| (n % 251) as u8));
    let misses = [RangeMiss::Whole, RangeMiss::Part];
    for (miss, tag) in misses
        .into_iter()
        .flat_map(|miss| ["\"1\"", "W/\"1\""].map(|tag| (miss, tag)))
    {
        let origin = Origin::start().await.unwrap();
        let whole = body.clone();
        route_with(&origin, "/", move |_, validates| {
            let response = if validates {
                MockResponse::status(304)
            } else {
                MockResponse::bytes(whole.clone())
            };
            let response = response.max_age(600).header("etag", tag);
            // Use a type that the edge does not compress.
            let response = response.header("content-type", "image/png");
            response.header("vary", "accept-encoding")
        });
        let rules = |site: &mut Site| site.range_miss = Some(miss);
        let cluster = setup.start_for(&origin, rules).await;
        let edge = &cluster.edges[0];
        for (range, encoding) in [
            (Some(10..1_010), "gzip"),
            (Some(20..120), "br"),
            (Some(0..100), "gzip, deflate"),
            (None, "gzip, deflate"),
            (None, "gzip"),
            (Some(10..1_010), "zstd"),
        ] {
            let mut headers = vec![("accept-encoding", encoding)];
            let wanted = range
                .clone()
                .map(|range| format!("bytes={}-{}", range.start, range.end - 1));
            headers.extend(wanted.as_deref().map(|wanted| ("range", wanted)));
            let response = edge.get_with("/", &headers).await.unwrap();
            let (status, expected) = match range.clone() {
                Some(range) => (206, body.slice(range)),
                None => (200, body.clone()),
            };
            let what = format!("{miss:?} {tag} {range:?} {encoding}");
            assert_eq!(response.status, status, "{what}");
            assert!(response.body == expected, "{what}");
        }
    }
}

/// With `range_miss = "part"`, a HEAD must not go to the origin as a GET for the range.
async fn a_range_applies_only_to_get(setup: Setup) {
    // RFC 9110 §14.2
    let origin = Origin::start().await.unwrap();
    let body = Bytes::from(vec![b'x'; 3_000_000]);
    origin.route(
        "/",
        MockResponse::bytes(body)
            .max_age(600)
            .header("etag", "\"1\""),
    );
    let site = |site: &mut Site| site.range_miss = Some(RangeMiss::Part);
    let cluster = setup.start_for(&origin, site).await;
    let client = Client::new();
    for range in ["bytes=2000000-", "bytes=10-20", "bytes=3000000-"] {
        let headers = [("host", HOST), ("range", range)];
        let url = cluster.edges[0].url("/");
        let sent = client.send(Method::HEAD, &url, &headers, Bytes::new());
        let response = sent.await.unwrap();
        assert_eq!(response.status, 200, "{range}");
        assert_eq!(
            response.header("content-length"),
            Some("3000000"),
            "{range}"
        );
        assert_eq!(response.header("content-range"), None, "{range}");
    }
    let seen = origin.received("/");
    assert!(seen.iter().all(|seen| seen.header("range").is_none()));
}
