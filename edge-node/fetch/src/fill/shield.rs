//! Fills through a key's shields. The shields are tried in order, then the origin, all within one deadline. A forwarded
//! body is passed on block by block as it arrives. If the shield fails midway, the next source must prove that it sends
//! the same version before its bytes are used.

use std::{ops::ControlFlow, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use cache::{
    Filler,
    entry::{self, Entry, Head, Provenance},
    key,
    policy::{CacheControl, checked},
    sharing::{self, Admitted},
};
use cluster::{
    object::{
        integrity::Check,
        manifest::{Manifest, piece_hashes},
    },
    purge::Position,
    site::rules::Shield,
};
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use runtime::request_error::{Kind, ServeError};
use state::Moment;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout_at},
};
use tracing::debug;
use upstream::{
    origin::OriginBody,
    peers::PeerError,
    shield::{
        protocol::{
            BLOCK_BYTES, BodyPart, OriginFailure, OriginFault, PrivateResponse, Refusal,
            ShieldBody, ShieldHead, ShieldRequest, ShieldResponse,
        },
        route::{self, Level, ShieldRoute, ShieldTarget},
    },
};

use super::{
    Fetcher,
    from_nodes::headers_with_age,
    origin_request::origin_error,
    pieces::is_swarm_sized,
    resumable_fill::{BodySource, ResumableFill},
};
use crate::request::{SiteRequest, progress::LeaderSender};

/// How long a request to a shield outlives its clients, who may only be reloading.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(500);

/// The next step after a shield's response. `Continue` tries the next shield. `Break` with a filler means that this
/// node must fetch from the origin; without one, the fill has its outcome.
type ShieldStep = ControlFlow<Option<(Filler, LeaderSender)>, (Filler, LeaderSender)>;

/// The shield that has responded to a fill, and the state of the fill's route.
#[derive(Clone, Copy)]
struct Responder<'a> {
    shield: &'a ShieldTarget,
    /// The shields that were not tried yet.
    others: &'a [ShieldTarget],
    /// The highest shield level that the fill may still wait for if it goes on to another source.
    reach: Level,
    /// This node's purge log position when it sent the request.
    purge_position: Position,
}

impl Fetcher {
    /// Returns the shields for this request. There are none if its response is unlikely to serve other edges, if it may
    /// not be forwarded as it is, or if a shield would compute another key.
    pub(crate) fn route(&self, request: &SiteRequest) -> ShieldRoute {
        let wants_part = !request.fills_whole() && request.head.headers.contains_key(header::RANGE);
        // With the other settings, shields see no `Authorization`.
        let shares_tokens = request.site().shield() == Shield::Auto || request.rules.share_bodies;
        let stays_here = request.is_authorized()
            && (!shares_tokens
                || request.may_be_signed()
                || request.site.access.has_identity(&request.head.headers));
        if wants_part || stays_here {
            return ShieldRoute::new();
        }
        let shields = &self.services.upstream.shields;
        let level = request.requester.level;
        let mut route = shields.route(request.site(), request.object.url_key, level);
        let distrust = self.services.cache.distrusted();
        let now_ms = self.services.now();
        route.retain(|shield| !distrust.has(&shield.id, now_ms));
        let may_forward = || {
            let site = &request.site().name;
            let rules = &request.site.key;
            let target = request.target();
            let headers = self.fill_headers(request);
            let key = key::key(site, request.host_in_key(), target, &headers, rules);
            shields.may_forward(target, &headers) && key == request.object.url_key
        };
        if route.is_empty() || may_forward() {
            route
        } else {
            ShieldRoute::new()
        }
    }

    /// Tries the shields on `route`. Returns the filler if this node must fetch from the origin itself. `stored` is the
    /// stale entry, if any.
    pub(crate) async fn fill_from_shields(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        route: &[ShieldTarget],
        stored: Option<&Entry>,
        mut leader: LeaderSender,
    ) -> Option<(Filler, LeaderSender)> {
        let deadline = request.deadline();
        let headers = self.shield_headers(request);
        let on_interim = request.on_interim();
        let wanted = ShieldRequest {
            etag: stored.and_then(|entry| entry.head.headers.get(header::ETAG)),
            allows_swarm: true,
            // A URL that is cacheable for guests may be private for a visitor with credentials.
            may_hedge: self.is_known_cacheable(request) && !request.has_credentials(),
            ..request.forwarded_request(&headers, on_interim.as_ref())
        };
        let purge_position = self.services.purges.as_of();
        let mut shields = self.services.upstream.shields.request(route, wanted);
        let mut busy = None;
        // The shield takes a withdrawn request out of the origin's queue. If it has sent it, it still stores the response.
        let may_withdraw = stored.is_none()
            && request.site().has_overload_protection()
            && filler.no_waiters().now_or_never().is_none();
        let error = loop {
            let unwanted = filler
                .no_waiters()
                .then(|()| sleep(WITHDRAWAL_DELAY))
                .then(|()| filler.no_waiters());
            let next = tokio::select! {
                biased;
                next = timeout_at(deadline, shields.next()) => Some(next),
                () = unwanted, if may_withdraw => None,
            };
            let Some(next) = next else {
                filler.retry_lookups();
                return None;
            };
            let (shield, reply) = match next {
                // One edge may be the last hop for the whole cluster, and must not limit its capacity.
                Ok(None) => match busy.filter(|_| request.site().shield() != Shield::Auto) {
                    Some(shield) => break self.admission.shed_by_shield(shield, Kind::Overloaded),
                    None => return Some((filler, leader)),
                },
                Ok(Some((index, Ok(reply)))) => (&route[index], reply),
                Ok(Some((index, Err(error)))) => {
                    if error == PeerError::Busy {
                        busy = Some(&route[index].id);
                    }
                    debug!(home = %route[index].id, %error, "shield request failed");
                    continue;
                }
                Err(_) => {
                    break ServeError::new(
                        Kind::Timeout,
                        "shield timed out waiting for the origin",
                    );
                }
            };
            if matches!(reply, ShieldResponse::Refused(Refusal::Busy)) {
                busy = Some(&shield.id);
            }
            let from = Responder {
                shield,
                others: &route[shields.tried()..],
                reach: shields.reach(),
                purge_position,
            };
            let filled = self.fill_from_shield(filler, request, stored, reply, from, leader);
            match filled.await {
                ControlFlow::Continue(back) => (filler, leader) = back,
                ControlFlow::Break(end) => return end,
            }
        };
        filler.fail(error);
        None
    }

    /// Stores a file that `shield` has sent with a page, with the checks for any object from a shield. If it cannot be
    /// used, its waiters fetch it themselves.
    pub(crate) async fn store_page_file(
        &self,
        filler: Filler,
        request: &SiteRequest,
        reply: ShieldResponse,
        shield: &ShieldTarget,
        purge_position: Position,
    ) {
        // An older release also sends responses that are not shareable.
        if !matches!(&reply, ShieldResponse::Object(file) if file.head.own_headers.is_none()) {
            return filler.retry_lookups();
        }
        let from = Responder {
            shield,
            others: &[],
            reach: Level::Origin,
            purge_position,
        };
        let (leader, _) = oneshot::channel();
        let step = self.fill_from_shield(filler, request, None, reply, from, leader);
        if let ControlFlow::Continue((filler, _)) | ControlFlow::Break(Some((filler, _))) =
            step.await
        {
            filler.retry_lookups();
        }
    }

    /// Handles a shield's response.
    async fn fill_from_shield(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        stored: Option<&Entry>,
        reply: ShieldResponse,
        from: Responder<'_>,
        leader: LeaderSender,
    ) -> ShieldStep {
        let shield = from.shield;
        let purge_position = from.purge_position;
        match reply {
            ShieldResponse::Refused(refusal) => {
                let handling = self.handle_refusal(filler, request, stored, refusal, from, leader);
                return handling.await;
            }
            ShieldResponse::Private(response) => {
                let response = response.into_response().await;
                let passed =
                    self.pass_from_shield(filler, request, response, shield, stored, leader);
                Box::pin(passed).await;
                return ControlFlow::Break(None);
            }
            // The shield's copy was purged; the next source may have a newer one.
            ShieldResponse::NotModified(reply) if !self.is_newer_at_shield(request, &reply) => {}
            ShieldResponse::NotModified(reply) => {
                let refreshing = self.refresh_from_shield(filler, request, stored, reply, from);
                return ControlFlow::Break(refreshing.await.err().map(|filler| (filler, leader)));
            }
            ShieldResponse::Object(incoming)
                if !self.is_newer_at_shield(request, &incoming.head) => {}
            ShieldResponse::Object(mut incoming) => {
                let head = self.head_from_shield(request, &incoming.head, purge_position);
                let own_headers = incoming.head.own_headers.take();
                let Some(head) = head else {
                    debug!(home = %shield.id, "shield's object cannot be stored for this request");
                    let is_streamed = !incoming.head.length.is_some_and(is_swarm_sized);
                    // A response that is not stored is passed on whole.
                    let is_usable = is_streamed
                        && !request.head.headers.contains_key(header::RANGE)
                        && !may_be_anothers_file(&incoming.head.about);
                    let Some(own_headers) = own_headers.filter(|_| is_usable) else {
                        return ControlFlow::Break(Some((filler, leader)));
                    };
                    // The shield has already sent this request to the origin, so pass its response on rather than
                    // repeat the request.
                    let response = unstored_response(*incoming, own_headers).await;
                    let passed =
                        self.pass_from_shield(filler, request, response, shield, None, leader);
                    Box::pin(passed).await;
                    return ControlFlow::Break(None);
                };
                if let Some(headers) = own_headers {
                    self.record_response(request, head.status);
                    request.progress.set_own_headers(headers);
                }
                let storing =
                    self.store_from_shield(filler, request, head, *incoming, shield, from.others);
                match Box::pin(storing).await {
                    Ok(()) => return ControlFlow::Break(None),
                    Err(back) => filler = back,
                }
            }
        }
        ControlFlow::Continue((filler, leader))
    }

    /// Refreshes the `stored` entry, which a shield has revalidated. Returns the filler as the error if the shield's
    /// headers cannot be used.
    async fn refresh_from_shield(
        &self,
        filler: Filler,
        request: &SiteRequest,
        stored: Option<&Entry>,
        reply: Box<ShieldHead>,
        from: Responder<'_>,
    ) -> Result<(), Filler> {
        let Some(entry) = stored else {
            return Err(filler);
        };
        let shield = from.shield;
        let own_headers = reply.own_headers.clone();
        let head = self.revalidated_head(request, entry, *reply, shield, from.purge_position);
        let Some(head) = head else {
            return Err(filler);
        };
        let to_audit = self.audits.sample(request, &head, &shield.id, None);
        if let Some(headers) = own_headers {
            self.record_response(request, head.status);
            request.progress.set_own_headers(headers);
        }
        let from = Provenance::Shield(shield.id.clone(), None);
        filler.refresh(entry, head, from).await;
        self.audits.add(to_audit);
        Ok(())
    }

    /// Returns the new `Head` for `entry`, which `shield` has revalidated. Returns `None` if the headers are
    /// unusable, or contain changes that no known node has signed together with the body stored here.
    fn revalidated_head(
        &self,
        request: &SiteRequest,
        entry: &Entry,
        reply: ShieldHead,
        shield: &ShieldTarget,
        purge_position: Position,
    ) -> Option<Admitted<Head>> {
        let head = self.head_from_shield(request, &reply, purge_position)?;
        let tags = [&*head, &entry.head].map(|head| head.headers.get(header::ETAG));
        if head.selected_by != entry.head.selected_by || tags[0] != tags[1] {
            return None;
        }
        let head = head.map(|head| Head {
            length: entry.length(),
            ..head
        });
        let peers = &self.services.upstream.peers;
        let key = request.object.key;
        let stored = entry.manifest()?;
        let manifest = Manifest {
            length: stored.length,
            pieces: stored.pieces.clone(),
            ..reply.about
        };
        // A signature that does not match the stored body is no proof of forgery: with a weak ETag, the shield's body
        // may differ.
        let verify = |author| {
            peers
                .verify_author(&shield.id, key, &manifest, Some(author))
                .ok()?
        };
        let me = &self.services.me;
        if let author @ Some(_) = reply.author.and_then(verify) {
            return Some(head.map(|head| head.with_author(&shield.id, me, &manifest, author)));
        }
        // A shield cannot sign an object that it is still fetching, so keep the stored author if the response is the
        // same.
        if manifest.is_same_response(&stored) {
            return Some(head.map(|head| head.with_authorship_of(&entry.head)));
        }
        let head = head.map(|mut head| {
            head.fetched_by = entry.head.fetched_by.clone();
            head.with_author(&shield.id, me, &manifest, None)
        });
        (!peers.requires_signatures(&shield.id)).then_some(head)
    }

    /// Handles a shield's refusal.
    async fn handle_refusal(
        &self,
        filler: Filler,
        request: &SiteRequest,
        stored: Option<&Entry>,
        refusal: Refusal,
        Responder { shield, reach, .. }: Responder<'_>,
        leader: LeaderSender,
    ) -> ShieldStep {
        debug!(home = %shield.id, uri = %request.head.uri, refusal = refusal.label(), "shield refused the request");
        let error = match refusal {
            Refusal::Crossed | Refusal::Unknown | Refusal::Behind => {
                filler.set_reach(reach as u8);
                return ControlFlow::Continue((filler, leader));
            }
            Refusal::Busy => return ControlFlow::Continue((filler, leader)),
            Refusal::OriginBusy => {
                let admission = &self.admission;
                admission.shed_by_shield(&shield.id, Kind::OriginBusy)
            }
            Refusal::OriginOverloaded => {
                (self.admission).shed_by_shield(&shield.id, Kind::OriginOverloaded)
            }
            // The shield cannot share the slice. Do not fetch it from the origin either: each waiting request fetches
            // its own range.
            Refusal::Pass if request.object.slice.is_some() => {
                filler.not_shared(false);
                return ControlFlow::Break(None);
            }
            Refusal::Pass => {
                request
                    .progress
                    .is_unshareable
                    .store(true, Ordering::Relaxed);
                return ControlFlow::Break(Some((filler, leader)));
            }
            Refusal::TakenDown => {
                let detail = format!("taken down according to shield {}", shield.id);
                ServeError::new(Kind::Blocked, detail)
            }
            // The request has not reached the origin, and the path from here may work.
            Refusal::OriginFailed(failure)
                if request.site().shield() == Shield::Auto
                    && failure.cause().is_some_and(|cause| cause.kind.is_connect()) =>
            {
                return ControlFlow::Break(Some((filler, leader)));
            }
            Refusal::OriginFailed(failure) => {
                self.origin_failed_at_shield(request, shield, &failure)
            }
            Refusal::OriginError {
                status,
                fields: headers,
                body,
            } => {
                let Some(response) = error_response(status, &headers, body) else {
                    return ControlFlow::Break(Some((filler, leader)));
                };
                let passed =
                    self.pass_from_shield(filler, request, response, shield, stored, leader);
                Box::pin(passed).await;
                return ControlFlow::Break(None);
            }
        };
        filler.fail(error);
        ControlFlow::Break(None)
    }

    /// Records an origin failure that a shield reported, and returns the error.
    fn origin_failed_at_shield(
        &self,
        request: &SiteRequest,
        shield: &ShieldTarget,
        failure: &OriginFailure,
    ) -> ServeError {
        let site = request.site();
        let mut error = reported_error(failure);
        error.detail = format!("shield {}: {}", shield.id, error.detail);
        if let Some(cause) = error.cause() {
            let origins = &self.services.upstream.origins;
            origins.record_remote_failure(site, &error.detail, cause);
        }
        self.outages.failed(&site.name, request.origins(), &error);
        error
    }

    /// Checks whether a shield's object was fetched for this very request, or is newer than all purges known here.
    fn is_newer_at_shield(&self, request: &SiteRequest, reply: &ShieldHead) -> bool {
        let as_of = reply.about.as_of;
        reply.own_headers.is_some()
            || (request.validity.purges).is_untouched(&request.site().name, as_of)
            || self.is_newer(request, &entry::headers_of(&reply.about), as_of, "home")
    }

    /// Returns the `Head` that a shield sent, if the object can be stored here and serve this request.
    fn head_from_shield(
        &self,
        request: &SiteRequest,
        reply: &ShieldHead,
        purge_position: Position,
    ) -> Option<Admitted<Head>> {
        let rules = &*request.rules;
        let now_ms = self.services.now();
        let age = Duration::from_millis(reply.age_ms);
        let (mut headers, then_ms) = headers_with_age(&reply.about, age, now_ms);
        let status = entry::status_of(&reply.about);
        let facts = if reply.own_headers.is_some() {
            request.facts()
        } else {
            request.facts().for_copy()
        };
        let admitted = sharing::admit(&facts, status, &headers, rules, then_ms).ok()?;
        let has_age = |(name, _): &(String, _)| name == header::AGE.as_str();
        if reply.own_headers.is_some() && !reply.about.fields.iter().any(has_age) {
            // The visitor gets `Age` only if the origin sent it, just as if this node had fetched the response itself.
            headers.remove(header::AGE);
        }
        let head = admitted.map(|freshness| {
            let freshness = freshness.with_exact_age(age, now_ms);
            let head = Head::from_manifest(&reply.about, headers, freshness, then_ms);
            Head {
                length: reply.length,
                ..head.clamp_dates(purge_position, now_ms)
            }
        });
        let is_fresh = reply.asked_for_you || request.decide_fetched(&head).fresh().is_some();
        // A response that the origin sent for this very request cannot predate a known change to the object. Later
        // changes cancel the fill.
        let is_new = reply.own_headers.is_some() || self.is_unchanged(request, &head);
        (is_fresh && is_new && self.is_usable_here(request, &head)).then_some(head)
    }

    /// Stores the object that a shield forwards. Returns the filler as the error if the shield failed before any waiter
    /// saw a response.
    async fn store_from_shield(
        &self,
        mut filler: Filler,
        request: &SiteRequest,
        mut head: Admitted<Head>,
        mut incoming: ShieldBody,
        shield: &ShieldTarget,
        others: &[ShieldTarget],
    ) -> Result<(), Filler> {
        let moment = Moment {
            ms: head.fetched_at,
            as_of: head.as_of,
        };
        let invalidation = &self.invalidation;
        let status = head.status;
        (invalidation.withdraw(request, status, moment, Some(&mut filler), Some(&shield.id))).await;
        let failure = incoming.head.failure.as_ref().map(kind_of_failure);
        let from = Provenance::Shield(shield.id.clone(), failure);
        let audits = &self.audits;
        let to_audit = audits.sample(request, &head, &shield.id, None);
        let mut first = Bytes::new();
        let small = head.length.filter(|length| *length <= BLOCK_BYTES as u64);
        // A small body arrives in one exchange and is stored in one step.
        if let Some(length) = small {
            let Some(bytes) = small_body(&mut incoming, length).await else {
                return Err(filler);
            };
            // No client has seen the body yet, so if it is wrong, the next source can still send the right one.
            if let Some(check) = Check::of(&head.headers) {
                let compared = self.matches_digest(request, &head, &from, check, &bytes);
                if !compared.await {
                    filler.supersede(self.services.now()).await;
                    return Err(filler);
                }
            }
            let Some(signed) =
                self.with_verified_author(request, head, &mut incoming, shield, &bytes)
            else {
                return Err(filler);
            };
            let shared = filler.share_whole(signed, from.clone(), bytes.clone());
            match shared.await {
                Ok(()) => {
                    audits.add(to_audit);
                    return Ok(());
                }
                Err(back) => (filler, head) = *back,
            }
            first = bytes;
        }
        filler.set_body_reach(route::reach(others).max(shield.level) as u8);
        let metadata = small.is_none().then(|| incoming.head.about.clone());
        let rest = BodySource::Shield(Box::new(incoming), shield);
        let is_duplicate =
            self.duplicates
                .skips(&self.services, request, &filler, &head, &shield.id);
        let mut writing = filler.share(head, from);
        if is_duplicate {
            writing.stop_storing();
        }
        writing.store_at_most(request.stored_bytes_max());
        writing.start_digest_check();
        let mut body = ResumableFill::new(self, request, writing).with_metadata(metadata);
        let written = body.write_rest(first, rest).await;
        Box::pin(body.end(written, others)).await;
        audits.add(to_audit);
        Ok(())
    }

    /// Adds the author of a small forwarded `body` to its `head`. Returns `None` if the signature is wrong, or is
    /// required and missing.
    fn with_verified_author(
        &self,
        request: &SiteRequest,
        head: Admitted<Head>,
        incoming: &mut ShieldBody,
        shield: &ShieldTarget,
        body: &Bytes,
    ) -> Option<Admitted<Head>> {
        let manifest = Manifest {
            length: body.len() as u64,
            pieces: piece_hashes(body),
            ..incoming.head.about.clone()
        };
        let author = incoming.author.take();
        let author = self.verify_author_from_shield(request, &shield.id, &manifest, author);
        let author = author.ok()?;
        Some(head.map(|head| head.with_author(&shield.id, &self.services.me, &manifest, author)))
    }
}

/// Checks whether a shield of an earlier release may have revalidated another visitor's file for this request.
fn may_be_anothers_file(manifest: &Manifest) -> bool {
    let headers = entry::headers_of(manifest);
    !checked::is_marked(&headers) && CacheControl::of(&headers).public
}

/// Converts an object that a shield fetched for this request into a response that is not stored or shared.
async fn unstored_response(incoming: ShieldBody, own_headers: HeaderMap) -> Response<OriginBody> {
    let mut head = Response::new(());
    *head.status_mut() = entry::status_of(&incoming.head.about);
    *head.headers_mut() = entry::headers_of(&incoming.head.about);
    head.headers_mut().extend(own_headers);
    PrivateResponse::of_object(head, incoming)
        .into_response()
        .await
}

/// Reads a forwarded body of at most one block. Returns `None` if it does not have this `length` or ends with an error.
async fn small_body(incoming: &mut ShieldBody, length: u64) -> Option<Bytes> {
    let mut body = Vec::new();
    while let Some(chunk) = incoming.next().await {
        match chunk {
            Ok(BodyPart::Bytes(bytes)) if body.len() + bytes.len() <= BLOCK_BYTES => {
                body.extend_from_slice(&bytes);
            }
            _ => return None,
        }
    }
    (body.len() as u64 == length).then(|| body.into())
}

/// Returns the error that a shield's stale copy replaces.
fn kind_of_failure(failure: &Refusal) -> Kind {
    match failure {
        Refusal::OriginFailed(failure) => reported_error(failure).kind,
        Refusal::OriginBusy => Kind::OriginBusy,
        Refusal::OriginOverloaded => Kind::OriginOverloaded,
        Refusal::Busy => Kind::Overloaded,
        _ => Kind::Unreachable,
    }
}

/// Converts a shield's report to the error that the shield itself has met.
pub(crate) fn reported_error(failure: &OriginFailure) -> ServeError {
    let kind = match failure.fault {
        OriginFault::Unreachable => Kind::Unreachable,
        OriginFault::BadAnswer => Kind::BadResponse,
        OriginFault::Timeout => Kind::Timeout,
    };
    let mut error = (failure.cause()).map_or_else(|| ServeError::new(kind, ""), origin_error);
    // The detail also names the shields that have passed the report on.
    error.detail.clone_from(&failure.detail);
    error
}

pub(crate) fn error_response(
    status: u16,
    headers: &[(String, Vec<u8>)],
    body: Vec<u8>,
) -> Option<Response<OriginBody>> {
    let mut response = Response::new(OriginBody::from_node(body.into()));
    *response.status_mut() = StatusCode::from_u16(status)
        .ok()
        .filter(StatusCode::is_server_error)?;
    for (name, value) in headers {
        let name = http::HeaderName::from_bytes(name.as_bytes()).ok()?;
        let value = HeaderValue::from_bytes(value).ok()?;
        response.headers_mut().append(name, value);
    }
    Some(response)
}
