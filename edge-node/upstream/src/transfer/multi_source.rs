//! One object from many holders at once: the I/O around [`Schedule`], which makes the decisions. Each request has a
//! task of its own that hands over verified pieces; the reader gets them in order.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;
use membership::node::NodeId;
use object::{
    key::Key,
    manifest::{Manifest, PIECE_BYTES},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep_until},
};
use wire::timeouts;

use super::{
    Transfers,
    scheduler::{
        Assignment, COPIES_MAX, RunOutcome, Schedule, TransferProgress, WINDOW_MAX, WINDOW_MIN,
    },
};
use crate::peers::{PeerError, Peers, PieceRun, PieceStream, selection::Candidate};

/// The memory budget for pieces that fetches read ahead, beyond [`WINDOW_MIN`] each. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct ReadAheadBudget(Arc<Semaphore>);

impl ReadAheadBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes / PIECE_BYTES)))
    }

    /// Returns the window for a new fetch of `pieces`, and the permit that reserves it.
    pub(super) fn window(&self, pieces: u32) -> (u32, Option<OwnedSemaphorePermit>) {
        let more = pieces.min(WINDOW_MAX).saturating_sub(WINDOW_MIN);
        let available = u32::try_from(self.0.available_permits()).unwrap_or(u32::MAX);
        let more = more.min(available);
        match self.0.clone().try_acquire_many_owned(more) {
            Ok(permit) => (WINDOW_MIN + more, Some(permit)),
            Err(_) => (WINDOW_MIN, None),
        }
    }
}

/// The error when no remaining holder can deliver the next piece.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no holder is left for piece {piece}{}", describe_last_failure(last.as_ref()))]
pub struct NoHolderLeft {
    /// The piece that is missing.
    pub piece: u32,
    /// The last holder that has failed, and how.
    last: Option<(NodeId, PeerError)>,
}

fn describe_last_failure(last: Option<&(NodeId, PeerError)>) -> String {
    last.map_or_else(String::new, |(id, error)| format!(": peer {id} {error}"))
}

/// The pieces of an object, in order, from all its holders. Dropping it cancels all requests.
pub struct MultiSourceFetch {
    peers: Peers,
    key: Key,
    headers: HeaderMap,
    manifest: Arc<Manifest>,
    schedule: Schedule,
    holders: Vec<Candidate>,
    /// Pieces that arrived out of order.
    out_of_order: BTreeMap<u32, Bytes>,
    requests: JoinSet<()>,
    /// The task of each request, with its outstanding pieces.
    running: HashMap<u64, (AbortHandle, Assignment)>,
    last_failure: Option<(NodeId, PeerError)>,
    report: mpsc::Sender<(u64, SourceEvent)>,
    events: mpsc::Receiver<(u64, SourceEvent)>,
    _budget_permit: Option<OwnedSemaphorePermit>,
}

/// An event from the task of a request.
enum SourceEvent {
    Piece(Bytes),
    Ended(Result<(), PeerError>),
}

impl Transfers {
    /// Fetches these `pieces` of `manifest` from all `holders`, and yields them in order. The first holder is already
    /// sending `in_flight`, which begins with the first of the pieces.
    pub fn gather(
        &self,
        key: Key,
        headers: &HeaderMap,
        manifest: Arc<Manifest>,
        pieces: Range<u32>,
        in_flight: Option<PieceStream>,
        holders: Vec<Candidate>,
    ) -> MultiSourceFetch {
        let now = Instant::now();
        let count = u32::try_from(manifest.pieces.len()).unwrap_or(u32::MAX);
        let Range { start: from, end } = pieces;
        let end = end.min(count);
        let (window, budget_permit) = self.read_ahead.window(end.saturating_sub(from));
        let mut schedule = Schedule::new(from..end, window, timeouts::LATE_MARGIN.get(), now);
        for holder in &holders {
            let health = self.peers.health().of(&holder.id);
            let piece_time = health
                .bytes_per_s()
                .map(|rate| PIECE_BYTES as f64 / rate.max(1.0));
            let round_trip = Duration::from_secs_f64(holder.round_trip_ms.clamp(0.0, 1e4) / 1e3);
            schedule.add(round_trip, piece_time, now);
        }
        // Capacity for every copy of every piece in the window, and an end event for each.
        let (report, events) = mpsc::channel(WINDOW_MAX as usize * usize::from(COPIES_MAX) * 2);
        let mut fetch = MultiSourceFetch {
            peers: self.peers.clone(),
            key,
            headers: headers.clone(),
            manifest,
            schedule,
            holders,
            out_of_order: BTreeMap::new(),
            requests: JoinSet::new(),
            running: HashMap::new(),
            last_failure: None,
            report,
            events,
            _budget_permit: budget_permit,
        };
        if let Some(stream) = in_flight {
            let assignment = fetch.schedule.adopt(0, stream.end(), now);
            fetch.start(assignment, Some(stream));
        }
        fetch
    }
}

impl MultiSourceFetch {
    /// Returns the next piece; `None` after the last. Cancel-safe.
    ///
    /// # Errors
    ///
    /// No remaining holder can deliver the piece; earlier pieces are valid.
    pub async fn next(&mut self) -> Option<Result<Bytes, NoHolderLeft>> {
        loop {
            let now = Instant::now();
            while let Ok((request, event)) = self.events.try_recv() {
                self.handle_event(request, event, now);
            }
            let taken = self.schedule.take(now);
            self.send_due_requests(now);
            if let Some(bytes) = taken.and_then(|piece| self.out_of_order.remove(&piece)) {
                return Some(Ok(bytes));
            }
            match self.schedule.progress() {
                TransferProgress::Complete => return None,
                TransferProgress::Stuck => {
                    let piece = self.schedule.position();
                    let last = self.last_failure.take();
                    return Some(Err(NoHolderLeft { piece, last }));
                }
                TransferProgress::InProgress => {}
            }
            let wake_at = self.schedule.next_wake(now);
            tokio::select! {
                Some((request, event)) = self.events.recv() => self.handle_event(request, event, Instant::now()),
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
        }
    }

    fn handle_event(&mut self, request: u64, event: SourceEvent, now: Instant) {
        // The result of a cancelled request is ignored.
        let Some((_, Assignment { holder, pieces, .. })) = self.running.get_mut(&request) else {
            return;
        };
        match event {
            SourceEvent::Piece(bytes) => {
                let piece = pieces.start;
                pieces.start += 1;
                if self.schedule.arrived(request, now) {
                    self.out_of_order.insert(piece, bytes);
                }
            }
            SourceEvent::Ended(how) => {
                let ended = match how {
                    Ok(()) => RunOutcome::Done,
                    Err(PeerError::Busy) => RunOutcome::RetryLater,
                    Err(_) => RunOutcome::Failed,
                };
                // An ejection only follows from a failure, which says more.
                if let Err(error) = how
                    && (error != PeerError::Ejected || self.last_failure.is_none())
                {
                    self.last_failure = Some((self.holders[*holder].id.clone(), error));
                }
                self.running.remove(&request);
                self.schedule.ended(request, ended, now);
            }
        }
    }

    fn send_due_requests(&mut self, now: Instant) {
        for request in self.schedule.obsolete_requests() {
            if let Some((task, _)) = self.running.remove(&request) {
                task.abort();
            }
            self.schedule.ended(request, RunOutcome::Cancelled, now);
        }
        while self.requests.try_join_next().is_some() {}
        while let Some(assignment) = self.schedule.next_request(now) {
            self.start(assignment, None);
        }
    }

    fn start(&mut self, assignment: Assignment, in_flight: Option<PieceStream>) {
        let request = assignment.request;
        let report = self.report.clone();
        let run = PieceRun::of(&self.manifest, assignment.pieces.clone());
        let peers = self.peers.clone();
        let key = self.key;
        let headers = self.headers.clone();
        let holder = self.holders[assignment.holder].clone();
        let task = self.requests.spawn(async move {
            let stream = match in_flight {
                Some(stream) => Ok(stream),
                None => peers.fetch_pieces(&holder, key, &headers, run).await,
            };
            let ended = match stream {
                Ok(stream) => forward_pieces(request, stream, &report).await,
                Err(error) => Err(error),
            };
            // The send fails if the fetch was dropped, which is harmless.
            let _ = report.send((request, SourceEvent::Ended(ended))).await;
        });
        self.running.insert(request, (task, assignment));
    }
}

async fn forward_pieces(
    request: u64,
    mut stream: PieceStream,
    report: &mpsc::Sender<(u64, SourceEvent)>,
) -> Result<(), PeerError> {
    while let Some(piece) = stream.next().await {
        let _ = report.send((request, SourceEvent::Piece(piece?))).await;
    }
    Ok(())
}

impl Drop for MultiSourceFetch {
    fn drop(&mut self) {
        let health = self.peers.health();
        for (number, holder) in self.holders.iter().enumerate() {
            let rate = self.schedule.bytes_per_s(number, PIECE_BYTES);
            if let Some(rate) = rate.filter(|_| health.distances.are_measured()) {
                health.with(&holder.id, |h| h.transferred(rate));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use membership::{
        node::{NodeInfo, Role},
        view::ClusterView,
    };
    use object::manifest::run_hash;
    use tokio::{sync::watch, time::sleep};

    use super::*;
    use crate::{
        peers::{
            self, FIRST_PIECES, RESULT_HEADER,
            health::{PeerState, Severity},
            wanted_pieces,
        },
        scripted::{RecordedEvents, ScriptedServer, serving, upstream},
    };

    const PIECES: usize = 12;
    const ALL: Range<u32> = 0..u32::MAX;
    const FIRST: Range<u32> = 0..FIRST_PIECES;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn body() -> Vec<u8> {
        let length = (PIECES - 1) * PIECE_BYTES + 77;
        (0..length).map(|i| (i / 9 + i % 241) as u8).collect()
    }

    fn manifest(body: &[u8]) -> Manifest {
        Manifest {
            status: 200,
            fields: vec![],
            selected_by: vec![],
            length: body.len() as u64,
            pieces: body
                .chunks(PIECE_BYTES)
                .map(|piece| *blake3::hash(piece).as_bytes())
                .collect(),
            fetched_by: id("edge-9"),
            fetched_at: 1,
            as_of: purge::Position::default(),
        }
    }

    /// The behaviour of a peer when pieces are requested.
    #[derive(Clone, Copy)]
    enum Behaviour {
        Honest,
        /// Responds after this many milliseconds.
        Late(u64),
        /// Corrupts a byte in every response that has no manifest.
        Lying,
        /// Has a different version.
        Other,
        Busy,
        /// Sends all but the last byte.
        Short,
    }

    async fn peer(behaviour: Behaviour) -> ScriptedServer {
        let body = body();
        let manifest = manifest(&body);
        serving(move |request: Request<Incoming>| {
            let sent_request = wanted_pieces(request.headers()).unwrap();
            let at = |piece: u32| (piece as usize * PIECE_BYTES).min(body.len());
            let start = at(sent_request.pieces.start);
            let end = at(sent_request.pieces.end);
            let mut bytes = body[start..end].to_vec();
            let refuse = |status: u16, word| {
                let response = Response::builder()
                    .status(status)
                    .header(RESULT_HEADER, word);
                response.body(Full::default()).unwrap()
            };
            let response = match (behaviour, sent_request.hash) {
                (Behaviour::Busy, _) => refuse(503, "busy"),
                (Behaviour::Other, Some(_)) => refuse(404, "other"),
                (_, Some(hash)) => {
                    let end = (sent_request.pieces.end as usize).min(PIECES);
                    let pieces = &manifest.pieces[sent_request.pieces.start as usize..end];
                    assert_eq!(hash, run_hash(pieces));
                    match behaviour {
                        Behaviour::Lying => bytes[0] ^= 1,
                        Behaviour::Short => bytes.truncate(bytes.len() - 1),
                        _ => {}
                    }
                    Response::new(Full::from(bytes))
                }
                (_, None) => {
                    let head = peers::encode_manifest_prefix(&manifest.encode().unwrap());
                    let mut response = Response::new(Full::from([&*head, &bytes].concat()));
                    peers::set_age(response.headers_mut(), Duration::ZERO);
                    response
                }
            };
            async move {
                if let Behaviour::Late(ms) = behaviour {
                    sleep(Duration::from_millis(ms)).await;
                }
                response
            }
        })
        .await
    }

    struct Fixture {
        transfers: Transfers,
        events: Arc<RecordedEvents>,
        peers: Vec<ScriptedServer>,
        round_trip_ms: f64,
    }

    impl Fixture {
        async fn new(behaviours: &[Behaviour]) -> Self {
            let mut peers = Vec::new();
            for behaviour in behaviours {
                peers.push(peer(*behaviour).await);
            }
            let me = NodeInfo::new(id("me"), Role::Edge);
            let view = watch::Sender::new(Arc::new(ClusterView::new([me])));
            let events = Arc::<RecordedEvents>::default();
            let transfers = upstream(id("me"), view.subscribe(), events.clone()).transfers;
            Self {
                transfers,
                events,
                peers,
                round_trip_ms: 1.0,
            }
        }

        fn candidates(&self) -> Vec<Candidate> {
            let candidate = |(number, peer): (usize, &ScriptedServer)| Candidate {
                id: id(&format!("edge-{number}")),
                region: String::new(),
                addr: peer.address(),
                score: 1.0,
                round_trip_ms: self.round_trip_ms,
                why: String::new(),
            };
            self.peers.iter().enumerate().map(candidate).collect()
        }

        /// Returns all bytes received, and the error if some are missing.
        async fn gather(&self) -> (Vec<u8>, Option<NoHolderLeft>) {
            let key = Key(7);
            let headers = HeaderMap::new();
            let holders = self.candidates();
            let response = self
                .transfers
                .peers
                .fetch(&holders[0], key, &headers, FIRST)
                .await;
            let object = response.unwrap();
            assert_eq!(object.pieces.end(), FIRST_PIECES);
            let manifest = Arc::new(object.manifest);
            let mut fetch =
                self.transfers
                    .gather(key, &headers, manifest, ALL, Some(object.pieces), holders);
            let mut bytes = Vec::new();
            while let Some(piece) = fetch.next().await {
                match piece {
                    Ok(piece) => bytes.extend_from_slice(&piece),
                    Err(error) => return (bytes, Some(error)),
                }
            }
            (bytes, None)
        }

        /// Returns a holder's current state, evaluated at the time `then`.
        fn state(&self, number: usize, then: Instant) -> PeerState {
            let health = self
                .transfers
                .peers
                .health()
                .of(&id(&format!("edge-{number}")));
            health.state(then)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn corrupt_failed_busy_and_mismatched_holders_are_replaced() {
        let fixture = Fixture::new(&[
            Behaviour::Honest,
            Behaviour::Lying,
            Behaviour::Short,
            Behaviour::Busy,
            Behaviour::Other,
        ])
        .await;
        let begun = Instant::now();
        let (bytes, error) = fixture.gather().await;
        assert!(bytes == body() && error.is_none(), "{error:?}");
        let standings: Vec<_> = (0..5).map(|number| fixture.state(number, begun)).collect();
        assert_eq!(
            standings,
            [
                PeerState::Good,
                PeerState::Ejected,
                PeerState::Ejected,
                PeerState::Busy,
                PeerState::Good
            ]
        );
        for reported in ["edge-1 corrupt", "edge-2 closed_early", "edge-4 other"] {
            // A holder starts with two pieces, and both may fail before it is dropped.
            assert!(
                (1..=2).contains(&fixture.events.of(reported)),
                "{reported}: {:?}",
                fixture.events.all()
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn error_names_the_missing_piece_when_no_holder_is_left() {
        let fixture = Fixture::new(&[Behaviour::Lying, Behaviour::Other]).await;
        let (bytes, error) = fixture.gather().await;
        assert!(bytes == body()[..FIRST_PIECES as usize * PIECE_BYTES]);
        let message = error.unwrap().to_string();
        let reason = message.strip_prefix("no holder is left for piece 4: peer ");
        let is_named = reason.is_some_and(|reason| {
            reason.starts_with("edge-0 sent corrupt piece")
                || reason == "edge-1 has a different version"
        });
        assert!(is_named, "{message}");
    }

    /// The holder was ejected, as after a restart. It is far away, so all pieces are requested while the first ones
    /// arrive.
    #[tokio::test(start_paused = true)]
    async fn a_holder_on_probation_after_an_ejection_serves_all_pieces() {
        let mut fixture = Fixture::new(&[Behaviour::Honest]).await;
        fixture.round_trip_ms = 500.0;
        let failed_at = Instant::now() - Duration::from_secs(2);
        let health = fixture.transfers.peers.health();
        health.with(&id("edge-0"), |health| {
            health.failed(Severity::Failed, "connect", failed_at);
        });
        assert_eq!(fixture.state(0, Instant::now()), PeerState::HalfOpen);
        let (bytes, error) = fixture.gather().await;
        assert!(error.is_none() && bytes == body(), "{error:?}");
        assert_eq!(fixture.state(0, Instant::now()), PeerState::Good);
    }

    #[tokio::test(start_paused = true)]
    async fn read_ahead_budget_is_reserved_and_released() {
        const READ_AHEAD_PIECES: usize = 128;
        let spare = ReadAheadBudget::new(READ_AHEAD_PIECES * PIECE_BYTES);
        let mut retained = Vec::new();
        let full = WINDOW_MAX - WINDOW_MIN;
        for _ in 0..READ_AHEAD_PIECES as u32 / full {
            let (window, budget_permit) = spare.window(1_000);
            assert_eq!(window, WINDOW_MAX);
            retained.push(budget_permit);
        }
        let rest = READ_AHEAD_PIECES as u32 % full;
        let (window, last) = spare.window(1_000);
        assert_eq!(window, WINDOW_MIN + rest);
        assert_eq!(spare.window(1_000).0, WINDOW_MIN);
        drop((retained, last));
        assert_eq!(spare.window(1_000).0, WINDOW_MAX);
        assert_eq!(spare.window(3).0, WINDOW_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_that_stays_silent_is_ejected() {
        let fixture = Fixture::new(&[Behaviour::Late(1_500)]).await;
        let holders = fixture.candidates();
        let headers = HeaderMap::new();
        let peers = &fixture.transfers.peers;
        for _ in 0..20 {
            peers
                .health()
                .record_response_time(&holders[0].id, Duration::from_millis(5));
        }
        let begun = Instant::now();
        let result = peers.fetch(&holders[0], Key(7), &headers, FIRST).await;
        assert_eq!(result.unwrap_err(), PeerError::Timeout);
        assert_eq!(fixture.state(0, begun), PeerState::Ejected);
    }
}
