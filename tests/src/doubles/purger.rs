//! A scripted purge log that implements the control plane's API for edges, to test them against one that is slow,
//! unresponsive, or has lost records.

use std::{
    path::Path,
    sync::{Arc, Mutex},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use crypto::secret::ClusterSecret;
use http::Method;
use link::auth::{self, Signer};
use membership::node::NodeId;
use purge::{Position, Purge, Record, Scope};
use runtime::clock::Clock;
use wire::{MAC_HEADER, PURGES, PurgeApplied, PurgePage, PurgePush};

use crate::{
    clients::client::Client,
    doubles::origin::{MockResponse, Origin, ReceivedRequest, Script},
    lock,
    nodes::cluster::Node,
};

/// A purge log, and the client that pushes it to edges.
pub struct Purger {
    server: Origin,
    shared: Arc<Mutex<Shared>>,
    signer: Signer,
    client: Client,
}

struct Shared {
    secret: ClusterSecret,
    log: u64,
    records: Vec<Record>,
    has_forgotten: bool,
    /// Sequence numbers of records that pages omit, because later records cover the same scopes.
    omitted: Vec<u64>,
    /// Page requests with an `after` of at least this number get no response.
    silent_from: Option<u64>,
    /// The `after` parameter of each page request.
    requested: Vec<u64>,
}

impl Purger {
    /// An empty log of a cluster with this secret.
    ///
    /// # Errors
    ///
    /// No free port, or no secret in that file.
    pub async fn start(secret: &Path) -> Result<Self> {
        let secret = ClusterSecret::load(secret)?;
        let id: NodeId = "purger".parse()?;
        let shared = Arc::new(Mutex::new(Shared {
            secret: secret.clone(),
            log: Clock::system().unix_ms(),
            records: Vec::new(),
            has_forgotten: false,
            omitted: Vec::new(),
            silent_from: None,
            requested: Vec::new(),
        }));
        let server = Origin::start().await?;
        let pages = shared.clone();
        server.route_by(PURGES, move |request| lock(&pages).page(request));
        Ok(Self {
            server,
            shared,
            signer: Signer::new(secret, id),
            client: Client::new(),
        })
    }

    /// Its base URL, for `cluster.control_plane`.
    pub fn url(&self) -> String {
        self.server.url()
    }

    /// Returns the address of the mock purge log.
    pub fn address(&self) -> String {
        self.server.address().to_string()
    }

    /// Adds a purge to the log, without a push to any edge.
    pub fn log(&self, scopes: &[Scope], soft: bool) -> Record {
        let mut shared = lock(&self.shared);
        let seq = |record: &Record| record.at.seq;
        let prev = shared.records.last().map_or(0, seq);
        let record = Record {
            // Sequence numbers in the purge log need not be contiguous.
            at: Position {
                log: shared.log,
                seq: prev + 3,
            },
            prev,
            purge: Purge {
                site: "site".to_owned(),
                scopes: scopes.to_vec(),
                soft,
            },
            taken_at: 0,
            by: "test".to_owned(),
        };
        shared.records.push(record.clone());
        record
    }

    /// Pushes records to an edge, as a control plane does.
    ///
    /// # Errors
    ///
    /// It does not acknowledge them.
    pub async fn push(&self, edge: &Node, records: &[Record]) -> Result<Position> {
        let push = PurgePush {
            records: records.to_vec(),
        };
        let body = serde_json::to_vec(&push)?;
        let path = format!("{PURGES}?{}", auth::body_parameter(&body));
        let now_ms = Clock::system().unix_ms();
        let signed = self.signer.sign(&edge.id.parse()?, "POST", &path, now_ms);
        let mut headers: Vec<(&str, &str)> = Vec::new();
        for (name, value) in &signed {
            headers.push((name, value));
        }
        let peer = edge.peer.context("an edge in a cluster")?;
        let url = format!("http://{peer}{path}");
        let response = self
            .client
            .send(Method::POST, &url, &headers, Bytes::from(body))
            .await?;
        ensure!(
            response.status == 200,
            "{}: {}",
            response.status,
            response.text()
        );
        let PurgeApplied { applied } = serde_json::from_slice(&response.body)?;
        Ok(applied)
    }

    /// Adds a purge to the log, and pushes it to this edge.
    ///
    /// # Errors
    ///
    /// The edge does not acknowledge it, or lacks an earlier record.
    pub async fn purge(&self, edge: &Node, scopes: &[Scope], soft: bool) -> Result<()> {
        let record = self.log(scopes, soft);
        let applied = self.push(edge, std::slice::from_ref(&record)).await?;
        ensure!(applied >= record.at, "{applied:?} after {:?}", record.at);
        Ok(())
    }

    /// From now on, all pages are empty and claim to be complete.
    pub fn forget(&self) {
        lock(&self.shared).has_forgotten = true;
    }

    /// Omits a record from all pages, as if a later one covered the same scopes.
    pub fn omit(&self, record: &Record) {
        lock(&self.shared).omitted.push(record.at.seq);
    }

    /// Stops responding to page requests with an `after` of at least this number.
    pub fn silent_from(&self, after: Option<u64>) {
        lock(&self.shared).silent_from = after;
    }

    /// Returns the `after` parameter of each page request, in order.
    pub fn requested(&self) -> Vec<u64> {
        lock(&self.shared).requested.clone()
    }
}

impl Shared {
    fn page(&mut self, request: &ReceivedRequest) -> Script {
        let number = |name: &str| -> u64 {
            let query = request
                .target
                .split_once('?')
                .map_or("", |(_, query)| query);
            let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            let value = pairs.find(|(own, _)| *own == name).map(|(_, value)| value);
            value.and_then(|value| value.parse().ok()).unwrap_or(0)
        };
        let after = if number("log") == self.log {
            number("after")
        } else {
            0
        };
        self.requested.push(after);
        if self.silent_from.is_some_and(|from| after >= from) {
            return Script::Silence;
        }
        let limit = usize::try_from(number("limit"))
            .unwrap_or(usize::MAX)
            .clamp(1, 100);
        let head = self.records.last().map_or(0, |record| record.at.seq);
        let is_included =
            |record: &&Record| record.at.seq > after && !self.omitted.contains(&record.at.seq);
        let behind = self.records.iter().filter(is_included);
        let records: Vec<_> = if self.has_forgotten {
            Vec::new()
        } else {
            behind.take(limit).cloned().collect()
        };
        let last = records.last().map(|record| record.at.seq);
        let page = PurgePage {
            log: self.log,
            head,
            through: last.unwrap_or(head),
            records,
            ..PurgePage::default()
        };
        let body = serde_json::to_vec(&page).expect("plain data with text keys");
        let mac = auth::document_mac(&self.secret, &request.target, &body);
        MockResponse::bytes(body).header(MAC_HEADER, mac).into()
    }
}
