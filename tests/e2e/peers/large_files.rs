//! A large file leaves the origin once, however it is read and whoever reads it.

mod clients;
mod disk;
mod memory;
mod permissions;
mod pieces;
mod runs;

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use harness::{
    clients::client::Response,
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{Cluster, Node, Plan},
    pattern::Pattern,
};

use crate::peers::shield;

const PATH: &str = "/file";
const MIB: u64 = 1 << 20;

fn public(response: MockResponse) -> MockResponse {
    response.max_age(600).header("accept-ranges", "bytes")
}

/// Makes each edge fetch from the origin itself.
fn without_shields(plan: Plan) -> Plan {
    plan.site(|site| site.shield = Some(site::rules::Shield::None))
}

/// Three edges in front of one file. The origin refuses the token `bad`, and names any other in `X-User`.
struct Fixture {
    origin: Origin,
    cluster: Cluster,
    file: Arc<File>,
}

#[derive(Default)]
struct File {
    length: u64,
    version: AtomicU64,
    are_tokens_revoked: AtomicBool,
    is_down: AtomicBool,
}

impl Fixture {
    async fn new(
        length: u64,
        change: impl Fn(MockResponse) -> MockResponse + Send + Sync + 'static,
        plan: impl FnOnce(Plan) -> Plan,
    ) -> Self {
        let origin = Origin::start().await.unwrap();
        let file = Arc::new(File {
            length,
            ..File::default()
        });
        let served = file.clone();
        origin.route_by(PATH, move |request| {
            let user = request.header("authorization").unwrap_or("guest");
            if served.is_down.load(SeqCst) {
                return MockResponse::status(503).into();
            }
            if user == "Bearer bad" || served.are_tokens_revoked.load(SeqCst) {
                return MockResponse::status(401).into();
            }
            let version = served.version.load(SeqCst);
            let response = MockResponse::pattern(&Pattern::new(version, length));
            change(
                response
                    .header("etag", format!("\"{version}\""))
                    .header("x-user", user),
            )
            .into()
        });
        let default = Plan::new(3, &origin.url())
            .clock(origin.clock())
            .site(|site| site.shield = None)
            .edge_setting("peer", "audits", 0);
        Self {
            cluster: shield::settled(plan(default)).await,
            origin,
            file,
        }
    }

    fn edge(&self, number: u64) -> &Node {
        &self.cluster.edges[number as usize % 3]
    }

    /// Requests a range, or the whole file, with an optional token.
    async fn request(
        &self,
        edge: u64,
        range: Option<&Range<u64>>,
        token: Option<&str>,
    ) -> anyhow::Result<Response> {
        let range =
            range.map(|range| ("range", format!("bytes={}-{}", range.start, range.end - 1)));
        let token = token.map(|token| ("authorization", format!("Bearer {token}")));
        let headers: Vec<_> = range
            .iter()
            .chain(&token)
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        self.edge(edge).get_with(PATH, &headers).await
    }

    /// Checks that `response` has the bytes of the version that it names, and returns that version.
    fn verify(&self, response: &Response, range: Option<&Range<u64>>) -> u64 {
        assert_eq!(
            response.status,
            if range.is_some() { 206 } else { 200 },
            "{:?}",
            response.header("cache-status")
        );
        let version = response
            .header("etag")
            .unwrap()
            .trim_matches('"')
            .parse()
            .unwrap();
        let range = range.cloned().unwrap_or(0..self.file.length);
        let expected = Pattern::new(version, self.file.length).bytes_of(range.start, range.end);
        assert!(response.body == expected, "{range:?} of version {version}");
        version
    }

    /// Reads a range as a guest, and returns its version.
    async fn read(&self, edge: u64, range: Range<u64>) -> u64 {
        self.verify(
            &self.request(edge, Some(&range), None).await.unwrap(),
            Some(&range),
        )
    }

    /// Downloads the whole file as a guest, and returns its version.
    async fn download(&self, edge: u64) -> u64 {
        self.verify(&self.request(edge, None, None).await.unwrap(), None)
    }

    /// Returns the origin's body bytes so far, in whole MiB.
    fn sent_mib(&self) -> u64 {
        self.origin.body_bytes() / MIB
    }
}
