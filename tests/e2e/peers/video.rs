//! Edges stay ahead of video players, and live streams stay live.

use std::{collections::BTreeSet, ops::Range};

use anyhow::ensure;
use futures_util::future::join_all;
use harness::{
    clients::client::Client,
    doubles::origin::{Framing, MockResponse, Origin},
    nodes::{
        cluster::{Cluster, HOST, Node, Plan},
        process::{Release, eventually},
    },
    pattern::Pattern,
};
use http_body_util::BodyExt as _;
use site::rules::RangeMiss;
use tokio::sync::watch;

use super::routes::{SINGAPORE, VIRGINIA, world};
use crate::{
    SECOND, hit, http::early_hints::Browser, operations::doctor::doctor_prints,
    sites::rules::edge_with_rules, started, stored,
};

const MIB: u64 = 1 << 20;
const LAST_WEEK: &str = "Mon, 01 Jan 2024 00:00:00 GMT";

fn playlist(numbers: Range<u32>, end: &str) -> String {
    let mut text = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXT-X-MAP:URI=\"init.mp4\"\n".to_owned();
    for number in numbers {
        text += &format!("#EXTINF:2,\n{number}.m4s\n");
    }
    text + end
}

fn shared(body: impl Into<bytes::Bytes>) -> MockResponse {
    MockResponse::bytes(body).max_age(600)
}

/// Publishes a film with two renditions. Each segment is larger than a page's file may be.
fn publish_film(origin: &Origin) -> Pattern {
    let segment = Pattern::new(1, MIB + 1);
    let master = "#EXTM3U\n#EXT-X-STREAM-INF:BANDWIDTH=1\nlow/a.m3u8\n#EXT-X-STREAM-INF:BANDWIDTH=2\nhigh/a.m3u8\n";
    origin.route("/film.m3u8", shared(master));
    for folder in ["/low", "/high"] {
        origin.route(
            &format!("{folder}/a.m3u8"),
            shared(playlist(0..9, "#EXT-X-ENDLIST\n")),
        );
        origin.route(&format!("{folder}/init.mp4"), shared("init"));
        for number in 0..9 {
            origin.route(
                &format!("{folder}/{number}.m4s"),
                MockResponse::pattern(&segment).max_age(600),
            );
        }
    }
    segment
}

fn film(length: u64) -> MockResponse {
    let response = MockResponse::pattern(&Pattern::new(2, length)).max_age(600);
    response
        .header("etag", format!("\"{length}\""))
        .header("content-type", "video/mp4")
}

async fn standalone(change: fn(Plan) -> Plan) -> (Origin, Cluster) {
    let origin = Origin::start().await.unwrap();
    let plan = Plan::standalone(&origin.url()).clock(origin.clock());
    let cluster = change(plan).start().await.unwrap();
    (origin, cluster)
}

/// Waits until `edge` has an entry for each of `paths`, without requesting them.
pub(crate) async fn wait_until_cached(edge: &Node, paths: &[&str]) {
    for path in paths {
        let is_cached = async || {
            ensure!(!edge.explain(path).await?["stored"].is_null());
            Ok(())
        };
        eventually(path, is_cached).await.unwrap();
    }
}

async fn wait_for_range(origin: &Origin, path: &str, range: &str) {
    let was_requested = async || {
        ensure!(
            ranges(origin, path)
                .iter()
                .any(|requested| requested == range)
        );
        Ok(())
    };
    eventually(range, was_requested).await.unwrap();
}

fn ranges(origin: &Origin, path: &str) -> Vec<String> {
    let requests = origin.received(path).into_iter();
    requests
        .map(|request| request.header("range").unwrap_or("all").to_owned())
        .collect()
}

async fn get_range(edge: &Node, path: &str, range: Range<u64>) {
    let value = format!("bytes={}-{}", range.start, range.end - 1);
    let response = edge.get_with(path, &[("range", &value)]).await.unwrap();
    assert_eq!(
        (response.status, response.body.len() as u64),
        (206, range.end - range.start)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_start_of_a_film_follows_its_master_playlist() {
    let (origin, cluster) = world().await;
    let segment = publish_film(&origin);
    let edge = &cluster.edges[SINGAPORE];
    edge.get("/film.m3u8").await.unwrap();
    wait_until_cached(edge, &["/low/a.m3u8", "/low/init.mp4", "/low/0.m4s"]).await;
    let body = edge.get("/low/0.m4s").await.unwrap().body;
    assert_eq!(blake3::hash(&body), segment.hash());
    let sent = cluster.edges[VIRGINIA].metric("edge_page_file_bytes_total", &["result=\"sent\""]);
    assert!(sent.await.unwrap() > MIB as f64);
    assert_eq!(origin.received("/low/0.m4s").len(), 1);
    assert!(origin.received("/high/a.m3u8").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn a_film_plays_through_an_edge_of_the_last_release() {
    let (origin, mut cluster) = world().await;
    let virginia = &mut cluster.edges[VIRGINIA];
    virginia.terminate().await.unwrap();
    virginia.run_with(&Release::V0_2.binaries());
    virginia.start().await.unwrap();
    cluster.settled().await.unwrap();
    let segment = publish_film(&origin);
    let edge = &cluster.edges[SINGAPORE];
    edge.get("/film.m3u8").await.unwrap();
    wait_until_cached(edge, &["/low/0.m4s"]).await;
    assert_eq!(
        blake3::hash(&edge.get("/low/0.m4s").await.unwrap().body),
        segment.hash()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edge_stays_a_bounded_distance_ahead_of_a_viewer() {
    let (origin, cluster) = standalone(|plan| plan).await;
    publish_film(&origin);
    let edge = &cluster.edges[0];
    edge.get("/high/a.m3u8").await.unwrap();
    wait_until_cached(edge, &["/high/0.m4s"]).await;
    // After a seek, the player fills its buffer.
    edge.get("/high/3.m4s?CMCD=bl%3D0").await.unwrap();
    wait_until_cached(edge, &["/high/4.m4s", "/high/5.m4s"]).await;
    cluster.advance_clock(2 * SECOND).await.unwrap();
    edge.get("/high/5.m4s").await.unwrap();
    wait_until_cached(edge, &["/high/6.m4s"]).await;
    edge.get("/high/3.m4s?CMCD=bl%3D1").await.unwrap();
    let counts = (0..9).map(|number| origin.received(&format!("/high/{number}.m4s")).len());
    assert_eq!(Vec::from_iter(counts), [1, 0, 0, 1, 1, 1, 1, 0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn segments_that_are_byte_ranges_come_from_slices() {
    let (origin, cluster) = world().await;
    let mut text = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n".to_owned();
    for number in 0..30 {
        text += &format!(
            "#EXTINF:2,\n#EXT-X-BYTERANGE:{MIB}@{}\na.mp4\n",
            number * MIB
        );
    }
    origin.route("/a.m3u8", shared(text + "#EXT-X-ENDLIST\n"));
    origin.route("/a.mp4", film(30 * MIB));
    let edge = &cluster.edges[SINGAPORE];
    edge.get("/a.m3u8").await.unwrap();
    wait_for_range(&origin, "/a.mp4", "bytes=0-1048575").await;
    let is_known = async || {
        ensure!(
            edge.metric("edge_peer_requests_total", &["result=\"page_files\""])
                .await?
                == 1.0
        );
        Ok(())
    };
    eventually("the first slice has arrived", is_known)
        .await
        .unwrap();
    get_range(edge, "/a.mp4", 20 * MIB..21 * MIB).await;
    for piece in [21, 22] {
        wait_for_range(
            &origin,
            "/a.mp4",
            &format!("bytes={}-{}", piece * MIB, (piece + 1) * MIB - 1),
        )
        .await;
    }
    // A late shield's request may be repeated at another edge.
    assert_eq!(BTreeSet::from_iter(ranges(&origin, "/a.mp4")).len(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_index_at_the_end_of_a_film_follows_its_start() {
    let (origin, cluster) = world().await;
    let mut file = b"\0\0\0\x08ftyp\0\xaf\xff\xf8mdat".to_vec();
    file.resize(11 * MIB as usize + 1_000, 0);
    origin.route(
        "/a.mp4",
        shared(file)
            .header("etag", "\"1\"")
            .slowly(64 << 10, SECOND / 10),
    );
    let edge = &cluster.edges[SINGAPORE];
    let headers = [("range", "bytes=0-")];
    tokio::select! {
        _ = edge.get_with("/a.mp4", &headers) => panic!("the index was not requested"),
        () = wait_for_range(&origin, "/a.mp4", "bytes=11534336-12582911") => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_range_of_a_film_is_fetched_in_slices() {
    let (origin, cluster) =
        standalone(|plan| plan.site(|site| site.range_miss = Some(RangeMiss::Part))).await;
    origin.route("/a.mp4", film(10 * MIB));
    let response = cluster.edges[0]
        .get_with("/a.mp4", &[("range", "bytes=0-")])
        .await
        .unwrap();
    assert_eq!(
        blake3::hash(&response.body),
        Pattern::new(2, 10 * MIB).hash()
    );
    // The first response shows that the film is cacheable, and is dropped.
    // The last slice may be fetched ahead by itself, because it may have the index.
    let mut requested = ranges(&origin, "/a.mp4");
    requested.retain(|range| !range.starts_with(&format!("bytes={}-", 9 * MIB)));
    assert_eq!(requested, ["bytes=0-"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_growing_file_is_fetched_whole_only_once() {
    let (origin, cluster) = standalone(|plan| plan).await;
    let edge = &cluster.edges[0];
    for count in 1..=4 {
        origin.route("/a.mp4", film(count * 1_000));
        get_range(edge, "/a.mp4", count * 1_000 - 10..count * 1_000).await;
        if count == 1 {
            wait_until_cached(edge, &["/a.mp4"]).await;
            cluster.advance_clock(601 * SECOND).await.unwrap();
        }
    }
    assert_eq!(
        ranges(&origin, "/a.mp4")
            .iter()
            .filter(|range| *range == "all")
            .count(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_of_a_segment_in_progress_is_never_the_whole_segment() {
    let (origin, cluster) = standalone(|plan| plan).await;
    origin.route_by("/0.m4s", |request| {
        let response = shared(vec![7; 10_000]);
        if request.header("range").is_some() {
            response.into()
        } else {
            response
                .framing(Framing::Chunked)
                .slowly(1_000, 60 * SECOND)
                .into()
        }
    });
    let edge = &cluster.edges[0];
    let client = Client::new();
    let (_, mut whole) = client
        .begin_get(&edge.url("/0.m4s"), &[("host", HOST)])
        .await
        .unwrap();
    // The headers can arrive before the first chunk.
    whole.frame().await.unwrap().unwrap();
    get_range(edge, "/0.m4s", 10..20).await;
    get_range(edge, "/0.m4s", 5_000..6_000).await;
    assert_eq!(ranges(&origin, "/0.m4s"), ["all", "bytes=5000-5999"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guess_for_a_live_playlist_ends_with_its_reload_time() {
    let (origin, cluster) = standalone(|plan| plan).await;
    let edge = &cluster.edges[0];
    let manifest = |kind| format!(r#"<MPD type="{kind}" minimumUpdatePeriod="PT2S"/>"#);
    let playlists = [
        ("/live.m3u8", playlist(0..1, ""), 2),
        ("/film.m3u8", playlist(0..1, "#EXT-X-ENDLIST"), 1),
        ("/live.mpd", manifest("dynamic"), 2),
        ("/film.mpd", manifest("static"), 1),
    ];
    for (path, text, expected) in playlists {
        origin.route(
            path,
            MockResponse::bytes(text.clone()).header("last-modified", LAST_WEEK),
        );
        for _ in 0..2 {
            let response = edge.get(path).await.unwrap();
            assert_eq!(
                (response.text(), response.header("cdn-media")),
                (text.clone(), None)
            );
            cluster.advance_clock(2 * SECOND).await.unwrap();
        }
        assert_eq!(origin.received(path).len(), expected, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_no_cache_playlist_is_shared_only_with_the_rule_that_doctor_suggests() {
    let text = playlist(0..3, "").replace("DURATION:2", "DURATION:10");
    let response = MockResponse::bytes(text)
        .header("cache-control", "no-cache")
        .header("etag", "\"1\"");
    let origin = Origin::start().await.unwrap();
    origin.route("/live/a.m3u8", response.clone());
    let cluster = started(Plan::new(1, &origin.url())).await;
    for count in 1..=25 {
        let viewer = [("user-agent", ["Firefox", "Chrome"][count % 2])];
        cluster.edges[0]
            .get_with("/live/a.m3u8", &viewer)
            .await
            .unwrap();
        assert_eq!(origin.received("/live/a.m3u8").len(), count);
    }
    let keys = [
        r#"path = "/live/*.m3u8""#,
        r#"ttl_override = "5s""#,
        "strip_cookies = true",
    ];
    doctor_prints(cluster.control.as_ref().unwrap(), &keys, &[]).await;

    let (origin, cluster) = edge_with_rules(&format!("rule = [{{ {} }}]", keys.join(", "))).await;
    origin.route("/live/a.m3u8", response.clone());
    hit(&cluster.edges[0], "/live/a.m3u8", &[]).await;
    origin.route("/paid/a.m3u8", response);
    for count in 1..=2 {
        cluster.edges[0].get("/paid/a.m3u8").await.unwrap();
        assert_eq!(origin.received("/paid/a.m3u8").len(), count);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_broadcast_replaces_the_files_of_the_last() {
    let (origin, cluster) = standalone(|plan| plan).await;
    for week in ["1", "2"] {
        for (path, text) in [
            ("/a.m3u8", playlist(0..0, "#EXT-X-ENDLIST\n#") + week),
            ("/init.mp4", week.to_owned()),
            ("/0.ts", week.to_owned()),
            ("/secret", week.repeat(16)),
        ] {
            let response = MockResponse::bytes(text.clone())
                .header("last-modified", LAST_WEEK)
                .header("etag", format!("\"{week}\""));
            origin.route(path, response);
            assert_eq!(cluster.edges[0].get(path).await.unwrap().text(), text);
        }
        cluster.advance_clock(11 * SECOND).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_finished_playlist_keeps_the_lifetime_of_the_site() {
    let (origin, cluster) = edge_with_rules("default_ttl = '1h'").await;
    let end = format!("#{}\n#EXT-X-ENDLIST\n", "a".repeat(2 * MIB as usize));
    origin.route("/a.m3u8", MockResponse::bytes(playlist(0..0, &end)));
    stored(&cluster.edges[0], "/a.m3u8").await;
    let explanation = cluster.edges[0].explain("/a.m3u8").await.unwrap();
    assert_eq!(explanation["stored"]["lifetime_s"], 3_600.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_viewer_gets_their_own_no_cache_playlist() {
    let (origin, cluster) = standalone(|plan| plan).await;
    let viewers = join_all([1, 2].map(|number| Browser::at(&cluster.edges[0], number))).await;
    for has_advertisement in [false, true] {
        origin.route_by("/a.m3u8", move |request| {
            let address = request.header("x-forwarded-for").unwrap();
            let end = has_advertisement.then(|| format!("#EXTINF:2,\n3.m4s?viewer={address}\n"));
            let text =
                playlist(0..3, &end.unwrap_or_default()).replace("DURATION:2", "DURATION:10");
            MockResponse::bytes(text)
                .header("cache-control", "no-cache")
                .into()
        });
        for index in [0, 0, 1, 1, 0, 1] {
            let response = viewers[index].load("/a.m3u8", "/", &[]).await;
            let own_link = format!("=127.0.1.{}\n", index + 1);
            assert_eq!(
                response.body().ends_with(own_link.as_bytes()),
                has_advertisement
            );
        }
        cluster.advance_clock(6 * SECOND).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_for_a_segment_that_was_fetched_ahead_is_not_stored() {
    let (origin, cluster) = standalone(|plan| plan).await;
    origin.route("/a.m3u8", shared(playlist(0..1, "#EXT-X-ENDLIST")));
    origin.route_by("/0.m4s", |request| {
        let status = if request.header("sec-purpose").is_some() {
            404
        } else {
            200
        };
        shared("segment").with_status(status).into()
    });
    let edge = &cluster.edges[0];
    edge.get("/a.m3u8").await.unwrap();
    wait_for_range(&origin, "/0.m4s", "all").await;
    assert_eq!(edge.get("/0.m4s").await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_reloads_that_cannot_be_shared_do_not_wait_for_each_other() {
    let (origin, cluster) = standalone(|plan| plan).await;
    let edge = &cluster.edges[0];
    let response = MockResponse::bytes(playlist(0..3, "")).header("cache-control", "no-store");
    origin.route("/a.m3u8", response.clone());
    edge.get("/a.m3u8?_HLS_msn=3").await.unwrap();
    let (release, released) = watch::channel(false);
    origin.route("/a.m3u8", response.held(released));
    let all_arrive = async {
        let have_arrived = async || {
            ensure!(origin.received("/a.m3u8").len() == 1 + 5);
            Ok(())
        };
        eventually("all reloads are at the origin", have_arrived)
            .await
            .unwrap();
        release.send_replace(true);
    };
    tokio::join!(
        join_all((0..5).map(|_| edge.get("/a.m3u8?_HLS_msn=4"))),
        all_arrive
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_segment_follows_the_live_playlist_that_lists_it() {
    let (origin, cluster) = world().await;
    let edge = &cluster.edges[SINGAPORE];
    for number in 0..6 {
        origin.route(&format!("/{number}.m4s"), shared("segment"));
    }
    origin.route("/a.m3u8", shared(playlist(0..4, "")));
    edge.get("/a.m3u8").await.unwrap();
    wait_until_cached(edge, &["/1.m4s"]).await;
    edge.get("/3.m4s").await.unwrap();
    origin.route("/a.m3u8", shared(playlist(1..5, "")));
    edge.get("/a.m3u8?_HLS_msn=4").await.unwrap();
    wait_until_cached(edge, &["/4.m4s"]).await;
    assert_eq!(
        [0, 4].map(|number| origin.received(&format!("/{number}.m4s")).len()),
        [0, 1]
    );
}
