//! The shield step of a fill: sends the leader's request to the key's shields in order, and turns the response into the
//! next step. A forwarded body is passed on block by block as it arrives.

use std::time::Duration;

use bytes::Bytes;
use cache::{
    entry::{self, Entry, Head, Provenance},
    policy::{CacheControl, checked},
    sharing::{self, Admitted},
};
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use object::manifest::{Manifest, piece_hashes};
use purge::Position;
use runtime::request_error::{Kind, ServeError};
use site::rules::Shield;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::debug;
use upstream::{
    origin::OriginBody,
    peers::PeerError,
    shield::{
        protocol::{
            BLOCK_BYTES, BodyPart, OriginFailure, OriginFault, PrivateResponse, ShieldBody,
            ShieldHead, ShieldRefusal, ShieldRequest, ShieldResponse,
        },
        route::{Level, ShieldTarget},
    },
};

use super::{
    End, Fill, Step,
    running_fill::Own,
    store::{Object, ObjectBody},
};
use crate::{
    fetcher::{from_nodes::headers_with_age, origin_request::origin_error},
    request::pieces::is_swarm_sized,
    services::Moment,
};

/// How long a request to a shield outlives its clients, who may only be reloading.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(500);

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

impl Fill {
    /// Tries the shields on `route` until one gives the fill its next step. That is the origin if none does.
    ///
    /// # Errors
    ///
    /// The `deadline` has passed, or a shield reports a failure that the origin must not be burdened with again.
    pub(super) async fn request_from_shields(
        &mut self,
        route: &[ShieldTarget],
        deadline: Instant,
    ) -> Result<Step, ServeError> {
        let fetcher = self.fetcher.clone();
        let request = self.request.clone();
        let stale = self.stale.clone();
        let headers = fetcher.shield_headers(&request);
        let on_interim = request.on_interim();
        let wanted = ShieldRequest {
            etag: (stale.as_ref()).and_then(|entry| entry.head.headers.get(header::ETAG)),
            allows_swarm: true,
            // A URL that is cacheable for guests may be private for a visitor with credentials.
            is_repeatable: fetcher.is_known_cacheable(&request) && !request.has_credentials(),
            ..request.forwarded_request(&headers, on_interim.as_ref())
        };
        let purge_position = fetcher.services.purges.as_of();
        let mut shields = fetcher.services.upstream.shields.request(route, wanted);
        let mut busy = None;
        // The shield takes a withdrawn request out of the origin's queue. If it has sent it, it still stores the response.
        let may_withdraw = stale.is_none()
            && request.site().has_overload_protection()
            && self.filler.no_waiters().now_or_never().is_none();
        loop {
            let next = tokio::select! {
                biased;
                next = timeout_at(deadline, shields.next()) => next,
                () = self.until_unwanted(), if may_withdraw => return Ok(Step::End(End::Retry)),
            };
            let timed_out =
                |_| ServeError::new(Kind::Timeout, "shield timed out waiting for the origin");
            let Some((index, result)) = next.map_err(timed_out)? else {
                break;
            };
            let shield = &route[index];
            if let Err(PeerError::Busy) | Ok(ShieldResponse::Refused(ShieldRefusal::Busy)) = result
            {
                busy = Some(&shield.id);
            }
            let from = Responder {
                shield,
                others: &route[shields.tried()..],
                reach: shields.reach(),
                purge_position,
            };
            match result {
                Ok(response) => {
                    if let Some(step) = self.step_after(response, from).await? {
                        return Ok(step);
                    }
                }
                Err(error) => debug!(home = %shield.id, %error, "shield request failed"),
            }
        }
        // One edge may be the last hop for the whole cluster, and must not limit its capacity.
        match busy.filter(|_| request.site().shield() != Shield::Auto) {
            Some(shield) => Err(fetcher.admission.shed_by_shield(shield, Kind::Overloaded)),
            None => Ok(Step::Origin),
        }
    }

    /// Returns once the fill has had no waiters for [`WITHDRAWAL_DELAY`].
    async fn until_unwanted(&self) {
        self.filler.no_waiters().await;
        sleep(WITHDRAWAL_DELAY).await;
        self.filler.no_waiters().await;
    }

    /// Stores a file that `shield` has sent with a page, with the checks for any object from a shield. If it cannot be
    /// used, its waiters fetch it themselves.
    pub(crate) async fn store_page_file(
        mut self: Box<Self>,
        response: ShieldResponse,
        shield: &ShieldTarget,
        purge_position: Position,
    ) {
        let from = Responder {
            shield,
            others: &[],
            reach: Level::Origin,
            purge_position,
        };
        let step = match response {
            // An older release also sends responses that are not shareable.
            ShieldResponse::Object(file) if file.head.own_headers.is_none() => {
                self.object_from_shield(file, from).await
            }
            _ => None,
        };
        let step = step.filter(|step| matches!(step, Step::End(_)));
        self.start(step.unwrap_or(Step::End(End::Retry)))
            .finish()
            .await;
    }

    /// Returns the step that follows a shield's `response`; `None` if the next shield is to be tried.
    async fn step_after(
        &mut self,
        response: ShieldResponse,
        from: Responder<'_>,
    ) -> Result<Option<Step>, ServeError> {
        Ok(match response {
            ShieldResponse::Object(incoming) => self.object_from_shield(incoming, from).await,
            // The shield's copy was purged; the next source may have a newer one.
            ShieldResponse::NotModified(head) if !self.is_newer_at_shield(&head) => None,
            ShieldResponse::NotModified(head) => {
                let end = self.renewal_from_shield(*head, from);
                Some(end.map_or(Step::Origin, Step::End))
            }
            ShieldResponse::Private(response) => {
                let message = response.into_response().await;
                Some(self.unstored_from_shield(message, from.shield).await)
            }
            ShieldResponse::Refused(refusal) => self.step_after_refusal(refusal, from).await?,
        })
    }

    /// Checks the object that a shield forwards. Returns `None` if it is purged or damaged.
    async fn object_from_shield(
        &mut self,
        mut incoming: Box<ShieldBody>,
        from: Responder<'_>,
    ) -> Option<Step> {
        if !self.is_newer_at_shield(&incoming.head) {
            return None;
        }
        let shield = from.shield;
        let head = self.head_from_shield(&incoming.head, from.purge_position);
        let own_headers = incoming.head.own_headers.take();
        let Some(mut head) = head else {
            return Some(
                self.step_after_unstorable(incoming, own_headers, shield)
                    .await,
            );
        };
        let moment = Moment {
            ms: head.fetched_at,
            as_of: head.as_of,
        };
        self.withdraw(head.status, moment, Some(&shield.id)).await;
        let failure = incoming.head.failure.as_ref().map(kind_of_failure);
        let provenance = Provenance::Shield(shield.id.clone(), failure);
        let to_audit = (self.fetcher.audits).sample(&self.request, &head, &shield.id, None);
        // A small body arrives in one exchange, and is verified before any client gets it.
        let body = if let Some(length) = head.length.filter(|length| *length <= BLOCK_BYTES as u64)
        {
            let bytes = small_body(&mut incoming, length).await?;
            if !self.matches_digest(&head, &provenance, &bytes).await {
                return None;
            }
            head = self.with_verified_author(head, &mut incoming, shield, &bytes)?;
            ObjectBody::Whole(bytes)
        } else {
            ObjectBody::Shield {
                body: incoming,
                shield: shield.clone(),
                others: from.others.to_vec(),
            }
        };
        self.keep_own_headers(own_headers, head.status);
        let mut object = Object::new(head, provenance, body);
        object.to_audit = to_audit;
        Some(Step::End(End::Store(object)))
    }

    /// Returns the step that follows an object that cannot be stored for the leader's request. With `own_headers`, the
    /// shield has already sent that request to the origin, so its response is passed on rather than requested again.
    async fn step_after_unstorable(
        &mut self,
        incoming: Box<ShieldBody>,
        own_headers: Option<HeaderMap>,
        shield: &ShieldTarget,
    ) -> Step {
        debug!(home = %shield.id, "shield's object cannot be stored for this request");
        // A response that is not stored is passed on whole.
        let is_usable = !incoming.head.length.is_some_and(is_swarm_sized)
            && !self.request.head.headers.contains_key(header::RANGE)
            && !may_be_anothers_file(&incoming.head.about);
        let Some(own_headers) = own_headers.filter(|_| is_usable) else {
            return Step::Origin;
        };
        let message = unstored_response(*incoming, own_headers).await;
        self.unstored_from_shield(message, shield).await
    }

    /// Keeps the `headers` that a shield has sent for the leader only. The origin has then responded with `status`.
    fn keep_own_headers(&mut self, headers: Option<HeaderMap>, status: StatusCode) {
        if let Some(headers) = headers {
            self.fetcher.record_response(&self.request, status);
            self.own = Own::Headers(Box::new(headers));
        }
    }

    /// Returns the end that renews the stale entry, which a shield has revalidated; `None` if its headers are unusable.
    fn renewal_from_shield(&mut self, reply: ShieldHead, from: Responder<'_>) -> Option<End> {
        let entry = self.stale.clone()?;
        let shield = &from.shield.id;
        let own_headers = reply.own_headers.clone();
        let head = self.revalidated_head(&entry, reply, from.shield, from.purge_position)?;
        let to_audit = self
            .fetcher
            .audits
            .sample(&self.request, &head, shield, None);
        self.keep_own_headers(own_headers, head.status);
        let provenance = Provenance::Shield(shield.clone(), None);
        let mut object = Object::new(head, provenance, ObjectBody::Stored(entry));
        object.to_audit = to_audit;
        Some(End::Store(object))
    }

    /// Returns the new `Head` for `entry`, which `shield` has revalidated. Returns `None` if the headers are
    /// unusable, or contain changes that no known node has signed together with the body stored here.
    fn revalidated_head(
        &self,
        entry: &Entry,
        reply: ShieldHead,
        shield: &ShieldTarget,
        purge_position: Position,
    ) -> Option<Admitted<Head>> {
        let request = &self.request;
        let head = self.head_from_shield(&reply, purge_position)?;
        let tags = [&*head, &entry.head].map(|head| head.headers.get(header::ETAG));
        if head.selected_by != entry.head.selected_by || tags[0] != tags[1] {
            return None;
        }
        let head = head.map(|head| Head {
            length: entry.length(),
            ..head
        });
        let peers = &self.fetcher.services.upstream.peers;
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
        let me = &self.fetcher.services.me;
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

    /// Returns the step that follows a shield's `refusal`; `None` if the next shield is to be tried.
    async fn step_after_refusal(
        &mut self,
        refusal: ShieldRefusal,
        from: Responder<'_>,
    ) -> Result<Option<Step>, ServeError> {
        let shield = from.shield;
        let request = &self.request;
        debug!(home = %shield.id, uri = %request.head.uri, refusal = refusal.label(), "shield refused the request");
        let shed = |kind| self.fetcher.admission.shed_by_shield(&shield.id, kind);
        let step = match refusal {
            ShieldRefusal::Crossed | ShieldRefusal::Unknown | ShieldRefusal::Behind => {
                self.filler.set_reach(from.reach as u8);
                return Ok(None);
            }
            ShieldRefusal::Busy => return Ok(None),
            ShieldRefusal::OriginBusy => return Err(shed(Kind::OriginBusy)),
            ShieldRefusal::OriginOverloaded => return Err(shed(Kind::OriginOverloaded)),
            ShieldRefusal::TakenDown => {
                let detail = format!("taken down according to shield {}", shield.id);
                return Err(ServeError::new(Kind::Blocked, detail));
            }
            // The shield cannot share the slice. Do not fetch it from the origin either: each waiting request fetches
            // its own range.
            ShieldRefusal::Pass if request.object.slice.is_some() => {
                Step::End(End::Pass { remember: false })
            }
            // The URL is private for guests. It may be a long poll, so they do not wait for one more response.
            ShieldRefusal::Pass
                if self.stale.is_none() && !request.has_credentials() && !request.is_for_file() =>
            {
                Step::End(End::Pass { remember: false })
            }
            // The shield has not contacted the origin, which therefore gets its full timeout.
            ShieldRefusal::Pass => {
                self.deadline = None;
                Step::Origin
            }
            // The request has not reached the origin, and the path from here may work.
            ShieldRefusal::OriginFailed(failure)
                if request.site().shield() == Shield::Auto
                    && failure.cause().is_some_and(|cause| cause.kind.is_connect()) =>
            {
                Step::Origin
            }
            ShieldRefusal::OriginFailed(failure) => {
                return Err(self.origin_failed_at_shield(shield, &failure));
            }
            ShieldRefusal::OriginError {
                status,
                fields: headers,
                body,
            } => match error_response(status, &headers, body) {
                Some(message) => self.unstored_from_shield(message, shield).await,
                None => Step::Origin,
            },
        };
        Ok(Some(step))
    }

    /// Records an origin failure that a shield reported, and returns the error.
    fn origin_failed_at_shield(
        &self,
        shield: &ShieldTarget,
        failure: &OriginFailure,
    ) -> ServeError {
        let request = &self.request;
        let site = request.site();
        let mut error = reported_error(failure);
        error.detail = format!("shield {}: {}", shield.id, error.detail);
        if let Some(cause) = error.cause() {
            let origins = &self.fetcher.services.upstream.origins;
            origins.record_remote_failure(site, &error.detail, cause);
        }
        self.fetcher
            .outages
            .failed(&site.name, request.origins(), &error);
        error
    }

    /// Checks whether a shield's object was fetched for this very request, or is newer than all purges known here.
    fn is_newer_at_shield(&self, reply: &ShieldHead) -> bool {
        let request = &self.request;
        let as_of = reply.about.as_of;
        reply.own_headers.is_some()
            || (request.validity.purges).is_untouched(&request.site().name, as_of)
            || self
                .fetcher
                .is_newer(request, &entry::headers_of(&reply.about), as_of, "home")
    }

    /// Returns the `Head` that a shield sent, if the object can be stored here and serve this request.
    fn head_from_shield(
        &self,
        reply: &ShieldHead,
        purge_position: Position,
    ) -> Option<Admitted<Head>> {
        let request = &self.request;
        let rules = &*request.rules;
        let now_ms = self.fetcher.services.now();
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
        let is_new = reply.own_headers.is_some() || self.fetcher.is_unchanged(request, &head);
        (is_fresh && is_new && self.fetcher.is_usable_here(request, &head)).then_some(head)
    }

    /// Adds the author of a small forwarded `body` to its `head`. Returns `None` if the signature is wrong, or is
    /// required and missing.
    fn with_verified_author(
        &self,
        head: Admitted<Head>,
        incoming: &mut ShieldBody,
        shield: &ShieldTarget,
        body: &Bytes,
    ) -> Option<Admitted<Head>> {
        let request = &self.request;
        let manifest = Manifest {
            length: body.len() as u64,
            pieces: piece_hashes(body),
            ..incoming.head.about.clone()
        };
        let author = incoming.author.take();
        let author = self
            .fetcher
            .verify_author_from_shield(request, &shield.id, &manifest, author);
        let author = author.ok()?;
        Some(
            head.map(|head| {
                head.with_author(&shield.id, &self.fetcher.services.me, &manifest, author)
            }),
        )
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
fn kind_of_failure(failure: &ShieldRefusal) -> Kind {
    match failure {
        ShieldRefusal::OriginFailed(failure) => reported_error(failure).kind,
        ShieldRefusal::OriginBusy => Kind::OriginBusy,
        ShieldRefusal::OriginOverloaded => Kind::OriginOverloaded,
        ShieldRefusal::Busy => Kind::Overloaded,
        _ => Kind::Unreachable,
    }
}

/// Converts a shield's report to the error that the shield itself has met.
fn reported_error(failure: &OriginFailure) -> ServeError {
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

fn error_response(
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
