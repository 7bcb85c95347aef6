//! Generated test: fetching ahead of a player changes nothing that a viewer gets.
//!
//! A seed gives a stream whose playlists list public, private, signed and one-time segments. Its viewers play it through
//! three distant edges, and each response is compared with what the origin and the access rules have for that viewer.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use futures_util::future::join_all;
use harness::{
    doubles::origin::{MockResponse, Origin, ReceivedRequest},
    nodes::cluster::Cluster,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use site::signed::{Grant, sign};

use super::wait_for_turn;
use crate::{http::early_hints::Browser, number_from_env, peers::routes::world_with};

const SCENARIOS_DEFAULT: u64 = 24;
const KEY: &str = "a-key-that-signs-links";
const SEGMENTS: usize = 4;
const VIEWERS: u8 = 4;
/// Maximum number of playlists that the origin makes for one stream. Edges may request some by themselves.
const PLAYLISTS_MAX: usize = 8 * VIEWERS as usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Segment {
    Public,
    /// Each member has its own version, and guests get a 403. The origin says nothing about caching.
    ForMembers,
    /// Each address has its own version, which is `private`.
    ForAddress,
    /// An access rule requires a signed link, which only members have.
    Signed,
    /// The link works once. Its token is in the path or in the query.
    Once {
        is_in_query: bool,
    },
}

#[derive(Clone, Debug)]
struct Stream {
    seed: u64,
    segments: Vec<Segment>,
    is_live: bool,
    /// The playlist's `Cache-Control`. Unless that has a lifetime, each playlist has new one-time links.
    cache_control: &'static str,
    /// The edge of each viewer, and whether it is a member.
    viewers: Vec<(usize, bool)>,
}

impl Stream {
    fn generate(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let cache_control = *[
            "max-age=600",
            "no-cache",
            "no-cache",
            "max-age=0",
            "no-store",
        ]
        .choose(&mut random)
        .unwrap();
        let mut kinds = vec![
            Segment::Public,
            Segment::Public,
            Segment::ForMembers,
            Segment::ForAddress,
            Segment::Signed,
        ];
        if cache_control != "max-age=600" {
            kinds.extend([true, false].map(|is_in_query| Segment::Once { is_in_query }));
        }
        Self {
            seed,
            segments: (0..SEGMENTS)
                .map(|_| *kinds.choose(&mut random).unwrap())
                .collect(),
            is_live: random.random(),
            cache_control,
            viewers: (0..VIEWERS)
                .map(|_| (random.random_range(0..3), random.random_ratio(1, 4)))
                .collect(),
        }
    }

    /// Returns the target of a segment in the playlist with this serial number.
    fn target(&self, index: usize, serial: usize) -> String {
        let seed = self.seed;
        match self.segments[index] {
            Segment::Signed => format!("/signed/{seed}/{index}.ts"),
            Segment::Once { is_in_query: true } => {
                format!("/{seed}/{index}-{serial}.ts?once={serial}")
            }
            Segment::Once { is_in_query: false } => format!("/{seed}/{index}-{serial}.ts"),
            _ => format!("/{seed}/{index}.ts"),
        }
    }

    fn publish(&self, origin: &Origin) {
        let seed = self.seed;
        let master = "#EXTM3U\n#EXT-X-STREAM-INF:BANDWIDTH=1\nmedia.m3u8\n";
        origin.route(
            &format!("/{seed}/master.m3u8"),
            MockResponse::bytes(master).max_age(600),
        );
        let stream = self.clone();
        let serials = AtomicUsize::new(0);
        origin.route_by(&format!("/{seed}/media.m3u8"), move |_| {
            let serial = serials.fetch_add(1, Ordering::Relaxed);
            let mut text = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n".to_owned();
            for index in 0..SEGMENTS {
                text += &format!("#EXTINF:2,\n{}\n", stream.target(index, serial));
            }
            text += if stream.is_live {
                ""
            } else {
                "#EXT-X-ENDLIST\n"
            };
            MockResponse::bytes(text)
                .header("cache-control", stream.cache_control)
                .into()
        });
        for (index, kind) in self.segments.iter().copied().enumerate() {
            for serial in 0..PLAYLISTS_MAX {
                let target = self.target(index, serial);
                let is_used = Arc::new(AtomicBool::new(false));
                let path = target.split('?').next().unwrap();
                origin.route_by(path, move |request| respond(kind, request, &is_used).into());
            }
        }
    }

    /// Plays the stream twice as each viewer in wait_for_turn, and returns the responses that are wrong.
    async fn play(&self, cluster: &Cluster) -> Vec<String> {
        let seed = self.seed;
        let mut wrong = Vec::new();
        for (number, (edge, is_member)) in (1..).zip(self.viewers.iter().copied()) {
            let browser = Browser::at(&cluster.edges[edge], number).await;
            let cookie = format!("session={number}");
            let headers = Vec::from_iter(is_member.then_some(("cookie", &*cookie)));
            browser
                .load(&format!("/{seed}/master.m3u8"), "/", &headers)
                .await;
            for _ in 0..2 {
                let playlist = browser
                    .load(&format!("/{seed}/media.m3u8"), "/", &headers)
                    .await;
                let targets = str::from_utf8(playlist.body()).unwrap().lines();
                let targets = Vec::from_iter(targets.filter(|line| !line.starts_with('#')));
                assert_eq!(targets.len(), SEGMENTS, "{self:?}");
                for (target, kind) in targets.into_iter().zip(&self.segments) {
                    let grant = Grant {
                        expires: 4_000_000_000,
                        ..Grant::default()
                    };
                    let (target, expected) = match kind {
                        Segment::Signed if is_member => (
                            sign(KEY, target, &grant).unwrap(),
                            Some("segment".to_owned()),
                        ),
                        Segment::ForMembers if is_member => {
                            (target.to_owned(), Some(cookie.clone()))
                        }
                        Segment::Signed | Segment::ForMembers => (target.to_owned(), None),
                        Segment::ForAddress => {
                            (target.to_owned(), Some(format!("127.0.1.{number}")))
                        }
                        Segment::Public | Segment::Once { .. } => {
                            (target.to_owned(), Some("segment".to_owned()))
                        }
                    };
                    let response = browser.load(&target, "/", &headers).await;
                    let is_right = match expected {
                        Some(body) => response.status() == 200 && *response.body() == body,
                        None => response.status() == 403,
                    };
                    if !is_right {
                        wrong.push(format!("{self:?}: viewer {number}, {target}: {response:?}"));
                    }
                }
            }
        }
        wrong
    }
}

fn respond(kind: Segment, request: &ReceivedRequest, is_used: &AtomicBool) -> MockResponse {
    let text = |text: &str| MockResponse::bytes(text.to_owned());
    match kind {
        Segment::Public | Segment::Signed => text("segment").max_age(600),
        Segment::ForMembers => match request.header("cookie") {
            Some(cookie) => text(cookie).header("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT"),
            None => MockResponse::status(403),
        },
        Segment::ForAddress => {
            text(request.header("x-forwarded-for").unwrap()).header("cache-control", "private")
        }
        Segment::Once { .. } if is_used.swap(true, Ordering::Relaxed) => {
            MockResponse::status(410).header("cache-control", "no-store")
        }
        Segment::Once { .. } => text("segment").header("cache-control", "no-store"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn viewers_get_their_own_segments() {
    wait_for_turn().await;
    let first = number_from_env("DIFFERENTIAL_SEED").unwrap_or(0);
    let count = number_from_env("DIFFERENTIAL_SCENARIOS").unwrap_or(SCENARIOS_DEFAULT);
    let (origin, cluster) = world_with(|plan| {
        let rule = format!("action = 'signed'\npaths = ['/signed/']\nkeys = ['{KEY}']");
        plan.site(|site| site.access = vec![toml::from_str(&rule).unwrap()])
    })
    .await;
    let streams = Vec::from_iter((first..first + count).map(Stream::generate));
    let mut wrong = Vec::new();
    for batch in streams.chunks(SCENARIOS_DEFAULT as usize) {
        batch.iter().for_each(|stream| stream.publish(&origin));
        wrong.extend(
            join_all(batch.iter().map(|stream| stream.play(&cluster)))
                .await
                .concat(),
        );
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
