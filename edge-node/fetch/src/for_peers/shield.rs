//! The shield's side of a fill request from another node. The shield looks the object up, fetches it if necessary, and
//! forwards it as it arrives. Concurrent requests from all nodes share one fetch. A large object is [distributed in a
//! swarm](super::swarm) among them.
//!
//! **Invariant:** to serve such a request, this node queries only shields of a lower level. It waits only for fills and
//! incoming bodies that depend on lower levels than its own ([`upstream::shield::route`]). A holder that it queries
//! responds from storage and waits for no other node.

use std::{net::IpAddr, ops::Range, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use cache::{
    entry::{
        Body, Entry, Provenance,
        growing::{BodyError, Follower},
    },
    memory::transfers::TransferKind,
    policy,
    tiers::body_reader::BodyStream,
};
use futures_util::{FutureExt as _, StreamExt as _, stream::BoxStream};
use http::{HeaderMap, HeaderValue, Uri, Version, header};
use membership::node::NodeId;
use object::{
    key::Key,
    manifest::{Manifest, PIECE_BYTES, author::Author},
};
use purge::Position;
use rule_engine::{forward, public_endpoints::SchemeDecision};
use runtime::clock::millis;
use serve::visitor::Visitor;
use site::rules::Shield;
use tokio::{sync::mpsc, time::timeout};
use upstream::{
    peers::Peers,
    shield::{
        pass::PassedRequest,
        protocol::{self, BLOCK_BYTES, Frame, ShieldHead, ShieldRefusal, Slice, VisitorRequest},
        route::Level,
    },
    transfer::swarm::PieceReport,
};
use wire::timeouts;

use super::{
    fill_request::{NodeRequest, refusal_of},
    frame_sender::{FRAME_QUEUE_MAX, FrameSender, RequesterGone},
    pass, private,
    swarm::{Member, Swarms},
};
use crate::{
    fetcher::{
        Fetcher,
        admission::{TO_NODE_BYTES, WhenFull, relayed, transfer_of},
    },
    fill::version::strong_etag,
    lookup::{Found, delivery::DeliveryInfo},
    request::{
        Caller, PreviousHop, RequestHead, Requester, SiteRequest, pieces, server_timing,
        takedown::TakedownCheck,
    },
    services::Services,
};

/// A fill request from another node to this node as the shield of a key.
#[derive(Debug)]
pub struct FillRequest {
    /// The cache key, as computed by the requester.
    pub key: Key,
    /// The shield level at which this node is addressed.
    pub level: Level,
    /// The requesting node.
    pub requester: NodeId,
    /// The requesting node's address.
    pub from: IpAddr,
    /// The headers of the node's request.
    pub fields: HeaderMap,
    /// The visitor's request, unless this request is anonymous.
    pub forwarded: Option<VisitorRequest>,
}

impl FillRequest {
    /// Reads the request of the node `requester` at `from`, which has these headers.
    pub fn new(
        key: Key,
        level: Level,
        requester: NodeId,
        from: IpAddr,
        mut fields: HeaderMap,
    ) -> Self {
        let forwarded = VisitorRequest::unpack(&mut fields);
        Self {
            key,
            level,
            requester,
            from,
            fields,
            forwarded,
        }
    }
}

/// The parts of a node's request that determine how an entry is forwarded.
#[derive(Default)]
pub(super) struct SendOptions {
    /// The ETag of the version that the requester has, wholly or in part.
    etag: Option<HeaderValue>,
    /// The first piece that the requester lacks.
    first_piece: u32,
    /// The requester, if it takes part in swarms.
    swarm_member: Option<NodeId>,
    wants_author: bool,
}

impl SendOptions {
    /// Returns the options for a whole object with its signature.
    pub(super) fn signed() -> Self {
        Self {
            wants_author: true,
            ..Self::default()
        }
    }

    fn of(request: &FillRequest) -> Self {
        let headers = &request.fields;
        let accepts_swarm = headers.contains_key(protocol::SWARM_HEADER);
        Self {
            etag: headers.get(protocol::HAVE_HEADER).cloned(),
            first_piece: protocol::parse_first_piece(headers),
            swarm_member: accepts_swarm.then(|| request.requester.clone()),
            wants_author: headers.contains_key(protocol::AUTHORS_HEADER),
        }
    }

    /// Checks whether the requester has the version in `entry`.
    fn has(&self, entry: &Entry) -> bool {
        self.etag.is_some() && entry.head.headers.get(header::ETAG) == self.etag.as_ref()
    }

    /// Checks whether the requester's version, which is in `entry`, can be resumed at `first_piece`.
    fn can_resume(&self, entry: &Entry) -> bool {
        let start = u64::from(self.first_piece) * PIECE_BYTES as u64;
        strong_etag(&entry.head.headers).is_some()
            && entry.length().is_some_and(|length| start < length)
    }
}

/// A body that may be distributed in a swarm, and the requester's membership in that swarm.
struct SwarmSender {
    entry: Arc<Entry>,
    length: u64,
    member: Member,
    /// Whether the requester can resume from the cluster's shield.
    can_move_up: bool,
}

impl SwarmSender {
    /// Checks whether the requester, which has `sent` bytes, should join the swarm that this node gets the body from.
    /// Behind this node, it would take a whole copy and upload nothing.
    fn should_move_up(&self, sent: u64) -> bool {
        let Body::Growing(growing) = &self.entry.body else {
            return false;
        };
        self.can_move_up
            && sent >= PIECE_BYTES as u64
            && pieces::is_swarm_sized(self.length.saturating_sub(growing.length()))
            && growing.peer_share(Some(self.length)).of(self.length) > 0
    }

    /// Returns the pieces from byte `at` onwards if swarm distribution starts there, and a reader for them if the body
    /// is still arriving.
    fn rest_from(&self, at: u64) -> Option<(Range<u32>, Option<Follower>)> {
        let is_piece = at.is_multiple_of(PIECE_BYTES as u64) && at < self.length;
        let pieces = pieces::touched(&(at..self.length));
        if !is_piece || !self.member.is_shared() {
            return None;
        }
        let follower = match &self.entry.body {
            Body::Growing(growing) => Some(growing.follow(at).ok()?),
            _ => None,
        };
        Some((pieces, follower))
    }
}

/// The state needed to send the author of a forwarded object, if the requester asked for it.
struct AuthorSigner<'a> {
    services: &'a Services,
    key: Key,
    entry: Arc<Entry>,
    /// The manifest sent to the requester, without the piece hashes.
    manifest: Manifest,
    is_wanted: bool,
}

impl AuthorSigner<'_> {
    /// Returns the author frame for a complete body, or `None` if it was not requested or no node is accountable for
    /// the body.
    fn frame(&self) -> Option<Frame> {
        if !self.is_wanted {
            return None;
        }
        let entry = &self.entry;
        let known_author = self.entry.head.author.as_ref();
        let (length, pieces, known_author) = match &entry.body {
            Body::Growing(growing) => {
                let known_author = match growing.author() {
                    Some(late) => Some(late.as_ref()?),
                    None => known_author,
                };
                (growing.length(), growing.hashes()?, known_author)
            }
            _ => {
                let manifest = entry.manifest()?;
                (manifest.length, manifest.pieces, known_author)
            }
        };
        let manifest = Manifest {
            length,
            pieces,
            ..self.manifest.clone()
        };
        let peers = &self.services.upstream.peers;
        let author = peers.author_to_send(self.key, &manifest, known_author)?;
        if known_author.is_none_or(|known_author| !Arc::ptr_eq(known_author, &author)) {
            self.services.cache.cache_author(entry, author.clone());
        }
        Some(Frame::Author(Box::new(Author::clone(&author))))
    }
}

/// The handler for requests from other nodes, as a key's shield or as a holder that runs a swarm. A cloneable handle.
#[derive(Clone)]
pub struct PeerService {
    pub(super) fetcher: Arc<Fetcher>,
    swarms: Swarms,
}

impl PeerService {
    /// Creates a service for the objects that `fetcher` finds or fetches.
    pub fn new(fetcher: Arc<Fetcher>) -> Self {
        Self {
            fetcher,
            swarms: Swarms::default(),
        }
    }

    pub(super) fn services(&self) -> &Services {
        &self.fetcher.services
    }

    /// Returns the other edges.
    pub fn peers(&self) -> &Peers {
        &self.services().upstream.peers
    }

    /// Returns the check that blocks denied and taken-down content.
    pub fn takedowns(&self) -> &TakedownCheck {
        &self.fetcher.takedowns
    }

    /// Records that a control plane has announced this version of the sites.
    pub fn sites_announced(&self, version: u64) {
        self.services().upstream.sites.announced(version);
    }

    /// Records the end of a transfer to the node `id`, in a swarm that this node runs.
    pub fn report_piece(&self, id: &NodeId, report: &PieceReport) {
        self.swarms.report(id, report);
    }

    /// Starts serving `fill_request` and returns the stream of encoded response frames.
    pub fn serve(&self, fill_request: FillRequest) -> mpsc::Receiver<Bytes> {
        let (frames, receiver) = mpsc::channel(FRAME_QUEUE_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            let out = FrameSender::new(frames);
            // A requester that disconnects early is not an error.
            let _ = service.respond(out, fill_request).await;
        });
        receiver
    }

    /// Starts sending another node's uncacheable request to the origin, and returns the body of the response.
    pub fn pass(
        &self,
        request: PassedRequest,
    ) -> BoxStream<'static, Result<http_body::Frame<Bytes>, BodyError>> {
        pass::serve(self.fetcher.clone(), request)
    }

    async fn respond(
        &self,
        mut out: FrameSender,
        fill_request: FillRequest,
    ) -> Result<(), RequesterGone> {
        let options = SendOptions::of(&fill_request);
        let catching_up = self.catch_up(protocol::parse_purge_position(&fill_request.fields));
        let Some(mut request) = self.site_request_from_node(fill_request, &out) else {
            return out.send(&[Frame::Refused(ShieldRefusal::Unknown)]).await;
        };
        if !out.wait(catching_up).await? {
            // This shield has missed purges, so its copy may be invalid.
            return out.send(&[Frame::Refused(ShieldRefusal::Behind)]).await;
        }
        out.wait(request.check_purge_state()).await?;
        let request = Arc::new(request);
        let resume_etag = options.etag.as_ref().filter(|_| options.first_piece > 0);
        let (entry, delivery) = match self.find_in_time(&mut out, &request, resume_etag).await? {
            Ok(Found::Entry(entry, delivery)) => (entry, delivery),
            Ok(Found::Private(response)) => {
                let mut message = response.into_message(&self.fetcher, &request);
                self.add_timing(&request, message.headers_mut());
                let admission = &self.fetcher.admission;
                let memory = admission.memory(relayed(&message), Some(&request), WhenFull::Wait);
                let Ok(_memory) = out.wait(memory).await? else {
                    // The origin has had the request, so the requester must not send it again.
                    return out.send(&[Frame::Refused(ShieldRefusal::OriginBusy)]).await;
                };
                return private::send(&mut out, message).await;
            }
            Ok(_) => return out.send(&[Frame::Refused(ShieldRefusal::Pass)]).await,
            Err(refusal) => return out.send(&[Frame::Refused(refusal)]).await,
        };
        // A requester with the same stale object serves its own.
        if let Some(error) = delivery
            .origin_error
            .as_ref()
            .filter(|_| options.has(&entry))
        {
            return out
                .send(&[Frame::Refused(refusal_of(&request, error))])
                .await;
        }
        request.record_page_file(self.services(), &entry);
        let sending = self.send_entry(&mut out, &request, entry, delivery, options);
        sending.await
    }

    /// Waits briefly for the purges up to the requester's `position`. Returns whether this node has them.
    pub(super) async fn catch_up(&self, position: Position) -> bool {
        let purges = &self.services().purges;
        let wait_max = match purges.doubt() {
            None => timeouts::PURGE_CATCH_UP.get(),
            // This node may be out of sync with the purge log, so do not wait for it to catch up: only a control plane
            // can fix that.
            Some(_) => Duration::ZERO,
        };
        purges.catch_up(position, wait_max).await
    }

    /// Sends `entry`, or only its headers if the requester has the same version.
    pub(super) async fn send_entry(
        &self,
        out: &mut FrameSender,
        request: &SiteRequest,
        entry: Arc<Entry>,
        mut delivery: DeliveryInfo,
        options: SendOptions,
    ) -> Result<(), RequesterGone> {
        let mut head = Box::new(self.shield_head(request, &entry, &delivery));
        let signer = AuthorSigner {
            services: self.services(),
            key: request.object.key,
            entry: entry.clone(),
            manifest: head.about.clone(),
            is_wanted: options.wants_author,
        };
        let is_forwarded = request.requester.forwarder.is_some();
        let mut own_headers = delivery.own_headers.take().filter(|_| is_forwarded);
        if let Some(headers) = &mut own_headers {
            self.add_timing(request, headers);
        }
        // The origin may have sent another body under the same entity tag.
        let is_own_body = own_headers.is_some() && delivery.is_fetched();
        let mut frames = Vec::from_iter(own_headers.map(|headers| Frame::OwnHeaders(*headers)));
        let is_same = options.has(&entry) && !is_own_body;
        if is_same && options.first_piece == 0 {
            frames.extend(signer.frame());
            frames.push(Frame::Same(head));
            return out.send(&frames).await;
        }
        if is_same && options.can_resume(&entry) {
            head.from = options.first_piece;
        }
        let start = u64::from(head.from) * PIECE_BYTES as u64;
        let transfer = transfer_of(
            TransferKind::Cached,
            TO_NODE_BYTES,
            entry.length(),
            &entry.head.headers,
        );
        let admission = &self.fetcher.admission;
        let memory = admission.memory(transfer, Some(request), WhenFull::Wait);
        let Ok(_memory) = out.wait(memory).await? else {
            return out.send(&[Frame::Refused(ShieldRefusal::Busy)]).await;
        };
        let cache = &self.services().cache;
        let Ok(reading) = entry.open(start..entry.length().unwrap_or(u64::MAX), cache) else {
            cache.forget(entry.key).await;
            return out.send(&[Frame::Refused(ShieldRefusal::Pass)]).await;
        };
        let swarm = (options.swarm_member).and_then(|id| self.join_swarm(request, &entry, id));
        let body = reading.into_stream();
        let is_stored = !matches!(entry.body, Body::Growing(_));
        frames.push(Frame::Head(head));
        let sending = send_body(out, frames, body, is_stored, start, swarm);
        let Some((mut frames, sent)) = sending.await? else {
            return Ok(());
        };
        if let (true, Body::Growing(growing)) = (signer.is_wanted, &entry.body) {
            // Pieces are forwarded before the body ends, and the body may still fail verification.
            if let Err(error) = out.wait(growing.ended()).await? {
                return out.send(&[Frame::Failed(error.into())]).await;
            }
            let trailers = growing.trailers().filter(|_| is_forwarded);
            frames.extend(trailers.cloned().map(Frame::Trailers));
        }
        frames.extend(signer.frame());
        frames.push(Frame::End(sent));
        out.send(&frames).await
    }

    fn add_timing(&self, request: &SiteRequest, headers: &mut HeaderMap) {
        server_timing::add_hop(
            self.services(),
            request.site(),
            request.validity.now_ms,
            headers,
        );
    }

    /// Adds `requester` to the swarm for `entry`, if the object is large and its length is known.
    fn join_swarm(
        &self,
        request: &SiteRequest,
        entry: &Arc<Entry>,
        requester: NodeId,
    ) -> Option<SwarmSender> {
        let length = entry.length().filter(|_| entry.head.part.is_none())?;
        let is_small = !pieces::is_swarm_sized(length);
        if is_small || matches!(entry.body, Body::Whole(_) | Body::DiskBacked(_)) {
            return None;
        }
        Some(SwarmSender {
            can_move_up: request.site().shield() == Shield::Auto
                && request.requester.level >= Level::Region
                && matches!(entry.from, Provenance::Shield(..))
                && strong_etag(&entry.head.headers).is_some(),
            entry: entry.clone(),
            length,
            member: self.swarms.join(entry, self.services(), requester)?,
        })
    }

    fn shield_head(
        &self,
        request: &SiteRequest,
        entry: &Entry,
        delivery: &DeliveryInfo,
    ) -> ShieldHead {
        let age = entry.head.freshness.age(self.services().now());
        ShieldHead {
            about: entry.head.manifest(0, Vec::new()),
            length: entry.length(),
            age_ms: millis(age),
            asked_for_you: delivery.went_upstream(),
            from: 0,
            author: None,
            own_headers: None,
            failure: delivery
                .origin_error
                .as_ref()
                .map(|error| refusal_of(request, error)),
        }
    }

    /// Converts another node's fill request into a `SiteRequest`. Returns `None` if it is invalid or this node computes
    /// a different key for it.
    pub(super) fn site_request_from_node(
        &self,
        fill_request: FillRequest,
        out: &FrameSender,
    ) -> Option<SiteRequest> {
        let text = |name: &str| std::str::from_utf8(fill_request.fields.get(name)?.as_bytes()).ok();
        let site = text(protocol::SITE_HEADER)?;
        let host = text(protocol::HOST_HEADER)?;
        let uri: Uri = text(protocol::TARGET_HEADER)?.parse().ok()?;
        let sites = self.services().sites.load();
        let selected = sites.select(host)?;
        if selected.site.config.name != site {
            return None;
        }
        let forwarder = fill_request.forwarded.is_some().then(|| out.on_interim());
        let (version, mut headers) = match fill_request.forwarded {
            Some(VisitorRequest { version, headers }) => (version, headers),
            None => (
                Version::HTTP_11,
                protocol::anonymous_headers(&fill_request.fields),
            ),
        };
        let takes_trailers = forward::accepts_trailers(&headers);
        policy::strip_hop_by_hop(&mut headers);
        let slice = protocol::parse_slice(&fill_request.fields);
        let (scheme, port) = protocol::parse_scheme_and_port(&fill_request.fields);
        let visited = port.map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        // Only the visitor's edge knows which ports are the site's own, so infer from the key that it sent whether the
        // port is part of the cache key.
        let whole = slice.map_or(fill_request.key, |slice| slice.whole);
        let target = uri.path_and_query().map_or("/", |pq| pq.as_str());
        let key = selected.key(scheme, None, target, &headers);
        let confirmed =
            protocol::parse_confirmed(&fill_request.fields).map(policy::version::Version);
        let key = confirmed.map_or(key, |version| policy::confirmed::key(key, version));
        let address = protocol::parse_visitor(&fill_request.fields).unwrap_or(fill_request.from);
        let caller = Caller {
            visitor: Visitor::new(address, scheme, visited).into_owned(),
            foreign_port: port.filter(|_| key != whole),
            decision: SchemeDecision::Serve,
            identity: None,
            interim: None,
            metrics: self.services().metrics.site(site),
            previous_hop: PreviousHop::default(),
        };
        let head = RequestHead {
            // The request came from another node, so the case of its header names is not recorded here.
            version,
            accepts_trailers: takes_trailers,
            ..RequestHead::get(uri, headers)
        };
        let mut request = SiteRequest::new(self.services(), &sites, selected, head, caller);
        request.client.claim = protocol::parse_claim(&fill_request.fields);
        request.requester = Requester {
            level: fill_request.level,
            node: Some(fill_request.requester),
            wants_slice: slice.is_some(),
            forwarder,
        };
        if let Some(version) = confirmed {
            request.select_version(version);
        }
        if let Some(Slice {
            piece, wanted_end, ..
        }) = slice
        {
            request.select_slice(piece, wanted_end, &self.services().cache);
        }
        (request.object.key == fill_request.key).then_some(request)
    }

    /// Finds the response to a node's request. `resume_etag` is the ETag of the version that the requester has partly
    /// received. Does not wait for a stalled disk, because another node may be faster.
    async fn find_in_time(
        &self,
        out: &mut FrameSender,
        request: &Arc<SiteRequest>,
        resume_etag: Option<&HeaderValue>,
    ) -> Result<Result<Found, ShieldRefusal>, RequesterGone> {
        if let Some(tag) = resume_etag
            && let Some(entry) = out.wait(self.find_version(request, tag)).await?
            // The requester is already delivering this version.
            && let Some(permit) = request.confirmed(&entry)
        {
            let delivery = DeliveryInfo::hit(permit, metrics::RequestOutcome::Hit);
            return Ok(Ok(Found::Entry(entry, delivery)));
        }
        let cache = &self.services().cache;
        let fetcher = &self.fetcher;
        let node_request = NodeRequest { fetcher, request };
        let mut found = pin!(node_request.find_admitted());
        if let Ok(found) = out
            .wait(timeout(cache.read_timeout(), found.as_mut()))
            .await?
        {
            return Ok(found);
        }
        // The lookup is waiting either for the origin or for a stalled disk.
        if out.wait(cache.is_readable(request.object.key)).await? {
            out.wait(found).await
        } else {
            Ok(Err(ShieldRefusal::Unknown))
        }
    }

    /// Returns the completely stored version with this ETag, even if it is stale: a body that was started elsewhere can
    /// only be resumed with the same version.
    async fn find_version(&self, request: &SiteRequest, tag: &HeaderValue) -> Option<Arc<Entry>> {
        let cache = &self.services().cache;
        let takedowns = &self.fetcher.takedowns;
        let stored = cache.stored(request.object.key, &request.head.headers);
        let stored = cache.read_with_timeout(stored).await.flatten()?;
        let is_match = strong_etag(&stored.head.headers) == Some(tag) && stored.head.part.is_none();
        let is_admitted = is_match
            && takedowns.check_node_request(request).is_ok()
            && takedowns.check_body(request, &stored).await.is_ok();
        is_admitted.then_some(stored)
    }
}

/// Sends the initial `frames`, then `body`, which starts at byte `start`, switching to swarm distribution when
/// possible. Available data is batched, so a small object takes one write. If the body completes, returns the unsent
/// frames (without the end frame) and the number of body bytes.
async fn send_body(
    out: &mut FrameSender,
    mut frames: Vec<Frame>,
    mut body: BodyStream,
    is_stored: bool,
    start: u64,
    mut swarm: Option<SwarmSender>,
) -> Result<Option<(Vec<Frame>, u64)>, RequesterGone> {
    let mut batched = 0;
    let mut total = 0;
    loop {
        if let Some(shared) = &mut swarm
            && let Some((pieces, follower)) = shared.rest_from(start + total)
        {
            drop(body);
            out.send(&frames).await?;
            let sent = shared.member.send_pieces(out, follower, pieces);
            return Ok(sent.await?.map(|sent| (Vec::new(), total + sent)));
        }
        if swarm
            .as_ref()
            .is_some_and(|swarm| swarm.should_move_up(start + total))
        {
            frames.push(Frame::InSwarm);
            return out.send(&frames).await.map(|()| None);
        }
        let mut next = body.next();
        let bytes = match (&mut next).now_or_never() {
            Some(bytes) => bytes,
            None => {
                out.send(&frames).await?;
                frames.clear();
                batched = 0;
                let read_timeout = if is_stored {
                    timeouts::PIECE_READ.get()
                } else {
                    Duration::MAX
                };
                match out.wait(timeout(read_timeout, next)).await? {
                    Ok(bytes) => bytes,
                    // The disk is stalled. With no end frame, the requester resumes from another source.
                    Err(_) => return Ok(None),
                }
            }
        };
        let mut bytes = match bytes {
            Some(Ok(bytes)) => bytes,
            Some(Err(error)) => {
                // Failing to read a stored body is this node's fault, so do not report it to the requester as an
                // upstream failure.
                if !is_stored {
                    frames.push(Frame::Failed(error.into()));
                }
                out.send(&frames).await?;
                return Ok(None);
            }
            None => return Ok(Some((frames, total))),
        };
        total += bytes.len() as u64;
        while !bytes.is_empty() {
            let block = bytes.split_to(bytes.len().min(BLOCK_BYTES));
            batched += block.len();
            frames.push(Frame::Block(block));
            if batched >= BLOCK_BYTES {
                out.send(&frames).await?;
                frames.clear();
                batched = 0;
            }
        }
    }
}
