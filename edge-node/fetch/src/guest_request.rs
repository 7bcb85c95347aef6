//! Learns from responses that are not stored because of the request's credentials.
//!
//! On many sites the first page sets a cookie, so no guest ever requests a file. Where the site says that a path
//! has static files, the edge then requests a small one as a guest itself, when
//! [`Witnesses`] allows that. It stores the response if that is the file that the
//! visitors got. The request has nothing of a visitor's but what selects the cached object, so any stranger could have
//! sent it. For a page, the edge counts the lost hit, so that the owner can be told.

mod fingerprint;
mod witnesses;

use std::{
    net::Ipv4Addr,
    sync::{Arc, Mutex},
};

use cache::{
    FillRole, Filler,
    deliver::cache_status::Fwd,
    entry::content_length,
    headers::cookie,
    key,
    policy::{self, RequestFacts, UnstorableReason, credentials, refusals::CacheRefusal},
    sharing,
    vary::{self, Vary},
};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyExt as _, BodyStream};
use rule_engine::rules::access::{AccessVerdict, Checks};
use runtime::{headers::HeaderText as _, sync::locked};
use site::access::Action;
use tracing::debug;
use upstream::{http_client, origin::OriginBody};

use self::{
    fingerprint::Fingerprint,
    witnesses::{Folder, GuestResult, Witnesses},
};
use crate::{
    fetcher::{Fetcher, admission::FillSlot, origin_request::UpstreamResponse},
    fill::Fill,
    lookup::{ROUNDS_MAX, Search},
    request::{SiteRequest, miss::Miss, validity::Validators},
};

/// The client address of a guest request. An origin may admit a visitor's address, the edge's own or any private one, and
/// some libraries count the ranges for documentation as private. This one is public, but unused since RFC 7526.
const GUEST_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 88, 99, 0);
const GUEST_AGENT: HeaderValue = HeaderValue::from_static("geo-cdn-guest");
/// A larger file is a download, which the origin may count or limit.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// A visitor who is receiving a file, and the request that would show whether the file is public.
struct Witness {
    visitor: u64,
    guest: SiteRequest,
    is_code: bool,
    fingerprint: Fingerprint,
}

/// The component that requests files as a guest.
pub struct GuestRequests {
    fetcher: Arc<Fetcher>,
    witnesses: Mutex<Witnesses>,
}

impl GuestRequests {
    /// Creates the component, which stores public files through `fetcher`.
    pub fn new(fetcher: Arc<Fetcher>) -> Self {
        Self {
            fetcher,
            witnesses: Mutex::default(),
        }
    }

    /// Learns from a `response` that a visitor gets, and that is not stored. Returns it with the same content.
    pub fn learn_from_unstored(
        self: &Arc<Self>,
        request: &SiteRequest,
        miss: &Miss,
        response: Response<OriginBody>,
    ) -> Response<OriginBody> {
        let is_file = self.record_unlocked(request, miss, &response);
        let witness = (is_file && request.rules.guest_requests)
            .then(|| self.new_witness(request, &response))
            .flatten();
        match witness {
            Some(witness) => response.map(|body| self.watch(witness, body)),
            None => response,
        }
    }

    /// Records for the owner that only the request's credentials keep `response` out of the cache, if that is so.
    /// Returns whether everybody would get it from there after a guest's request.
    fn record_unlocked(
        &self,
        request: &SiteRequest,
        miss: &Miss,
        response: &Response<OriginBody>,
    ) -> bool {
        let is_candidate = matches!(
            response.status(),
            StatusCode::OK | StatusCode::PARTIAL_CONTENT
        ) && request.head.method == Method::GET
            && !request.decisions.bypasses
            && request.client.login.is_none();
        if !is_candidate {
            return false;
        }
        let headers = response.headers();
        let rules = &request.rules;
        let now_ms = self.fetcher.services.now();
        let guest = RequestFacts {
            url: Some(request.spelled_url()),
            ..RequestFacts::of(&Method::GET, &HeaderMap::new())
        };
        let Ok(freshness) = sharing::admit(&guest, StatusCode::OK, headers, rules, now_ms) else {
            return false;
        };
        if request.admit(StatusCode::OK, headers) != Err(UnstorableReason::Credentials) {
            return false;
        }
        let names = request.named_credentials();
        let refusal = CacheRefusal::unlocked(&names, rules, now_ms);
        self.fetcher.refusals.record(request.object.key, refusal);
        if let Some(copy) = miss.guest_copy() {
            if freshness.is_shareable()
                && Validators::of(&copy.head.headers) == Validators::of(headers)
            {
                let observations = &request.site.observations;
                observations.record_lost_hit(
                    request.visitor_tag(),
                    names,
                    request.metrics.hits(),
                    now_ms,
                );
            }
            return false;
        }
        freshness.is_shareable()
            && !credentials::is_for_guests(&freshness, StatusCode::OK, headers, rules)
    }

    fn new_witness(
        &self,
        request: &SiteRequest,
        response: &Response<OriginBody>,
    ) -> Option<Witness> {
        let headers = response.headers();
        let is_code = is_code(headers);
        // Origins compress code as they send it, so its length is often unknown.
        let is_small = response.status() == StatusCode::OK
            && content_length(headers).map_or(is_code, |bytes| bytes <= SMALL_BYTES_MAX);
        if !is_small
            || !locked(&self.witnesses)
                .may_try(request.folder(is_code), self.fetcher.services.now())
        {
            return None;
        }
        Some(Witness {
            visitor: request.visitor_hash(),
            fingerprint: Fingerprint::start(response.status(), headers)?,
            guest: self.guest_request(request, headers)?,
            is_code,
        })
    }

    /// Returns a stranger's request for the object that has these `response` headers, if the site's rules admit a
    /// stranger to it. A link with a signature is left alone, because its cached copy would outlive it.
    fn guest_request(&self, request: &SiteRequest, response: &HeaderMap) -> Option<SiteRequest> {
        let target = key::normalized_target(request.target(), &request.site.key);
        let target = str::from_utf8(&target).ok()?;
        if request.spelled_url().has_opaque_query() {
            return None;
        }
        let mut selecting = vec![header::ACCEPT_ENCODING];
        selecting.extend_from_slice(request.site.key.headers());
        if let Vary::Headers(names) = vary::selecting_headers(response) {
            // The copy for guests would serve no visitor with a cookie.
            if names.contains(&header::COOKIE) {
                return None;
            }
            selecting.extend(names);
        }
        let mut headers = HeaderMap::from_iter([
            (header::ACCEPT, HeaderValue::from_static("*/*")),
            (header::USER_AGENT, GUEST_AGENT),
        ]);
        for name in selecting {
            headers.remove(&name);
            for value in request.head.headers.get_all(&name) {
                headers.append(&name, value.clone());
            }
        }
        for line in request.head.headers.get_all(header::COOKIE) {
            headers.append(header::COOKIE, line.clone());
        }
        cookie::retain(&mut headers, |name| request.site.key.has_cookie(name));
        let guest = request.on_same_host(
            GUEST_ADDRESS.into(),
            &self.fetcher.services,
            target,
            headers,
        )?;
        let decisions = guest.decisions;
        let needs_login = |checks: Checks| {
            let mut rules = guest.site.access.selected(checks);
            checks.is_private && rules.any(|(_, rule)| rule.written.action != Action::Limit)
        };
        let is_open = decisions.verdict == AccessVerdict::Serve
            && !needs_login(decisions.checks)
            && !needs_login(decisions.fallback.1)
            && !guest.has_credentials();
        (is_open && guest.object.key == request.object.key).then_some(guest)
    }

    /// Returns a body that passes `body` on, and completes the fingerprint of `witness` meanwhile.
    fn watch(self: &Arc<Self>, witness: Witness, body: OriginBody) -> OriginBody {
        let guests = self.clone();
        let mut witness = Some(witness);
        let length = body.size_hint().exact();
        let mut frames = BodyStream::new(body);
        let watched = stream::poll_fn(move |context| {
            let frame = std::task::ready!(frames.poll_next_unpin(context));
            let is_complete = |witness: &mut Witness| match &frame {
                Some(Ok(frame)) => {
                    let fingerprint = &mut witness.fingerprint;
                    fingerprint.push(frame.data_ref().map_or(&[], |bytes| bytes));
                    fingerprint.is_complete()
                }
                Some(Err(_)) => false,
                None => true,
            };
            if let Some(witness) = witness.take_if(is_complete) {
                guests.consider_guest_request(witness);
            }
            frame.into()
        });
        OriginBody::from_frames(watched, length)
    }

    fn consider_guest_request(self: &Arc<Self>, witness: Witness) {
        let guest = &witness.guest;
        let version = (guest.object.key, witness.fingerprint.hash());
        let is_due = {
            let mut witnesses = locked(&self.witnesses);
            let folder = guest.folder(witness.is_code);
            let now_ms = self.fetcher.services.now();
            let needs_only_one = witnesses.is_public(folder, now_ms);
            witnesses.may_try(folder, now_ms)
                && (needs_only_one || witnesses.is_second(version, witness.visitor))
        };
        if is_due && let Some(slot) = self.fetcher.spare_slot() {
            tokio::spawn(self.clone().fetch_as_guest(witness, slot));
        }
    }

    /// Sends the guest's request straight to the origin. A shield would store a placeholder too.
    async fn fetch_as_guest(self: Arc<Self>, witness: Witness, slot: FillSlot) -> Option<()> {
        let services = &self.fetcher.services;
        let mut guest = witness.guest;
        guest.check_purge_state().await;
        let guest = Arc::new(guest);
        let origin_slot = services.upstream.origins.acquire_spare_slot(guest.site())?;
        let moment = services.moment();
        let headers = self.fetcher.whole_object_headers(&guest);
        let request = guest.to_origin(Method::GET, headers, http_client::empty());
        let host = guest.host_for_origin();
        let response = self
            .fetcher
            .send_to_origin(&guest, &host, request, origin_slot);
        let response = response.await.ok();
        let status = response.as_ref().map(Response::status);
        let is_admitted =
            |response: &Response<_>| guest.admit(response.status(), response.headers()).is_ok();
        let public = match response.filter(is_admitted) {
            Some(response) => if_same(response, &witness.fingerprint).await,
            None => None,
        };
        let is_public = public.is_some();
        debug!(uri = %guest.head.uri, ?status, is_public, "requested a file as a guest");
        let result = match status {
            _ if is_public => GuestResult::Public,
            Some(status) if !policy::is_error(status) => GuestResult::Refused,
            _ => GuestResult::Failed,
        };
        locked(&self.witnesses).record(guest.folder(witness.is_code), result, services.now());
        let miss = Miss::new(Fwd::UriMiss);
        let Some(response) = public else {
            let invalidation = &self.fetcher.invalidation;
            (invalidation.withdraw(&guest, &miss, status?, moment, None, None)).await;
            return None;
        };
        let filler = self.claim_after_others(&guest).await?;
        let fill = Fill::new(&self.fetcher, filler, &guest, &miss, slot);
        fill.adopt(UpstreamResponse::new(response, moment))
            .finish()
            .await;
        Some(())
    }

    /// Claims the fill of an object that is not fresh. The fill of a visitor with credentials may be running, and will
    /// store nothing.
    async fn claim_after_others(&self, guest: &Arc<SiteRequest>) -> Option<Filler> {
        for _ in 0..ROUNDS_MAX {
            self.fetcher
                .services
                .cache
                .stop_hit_for_pass(guest.object.key);
            let (role, _) = Search::new(&self.fetcher, guest)
                .look_up()
                .await
                .into_fill()?;
            match role {
                FillRole::Fill(filler) => return Some(filler),
                FillRole::Follow(waiter) => drop(waiter.outcome().await),
            }
        }
        None
    }
}

/// Returns `response` if it has the `expected` fingerprint.
async fn if_same(
    response: Response<OriginBody>,
    expected: &Fingerprint,
) -> Option<Response<OriginBody>> {
    let (head, mut body) = response.into_parts();
    let mut fingerprint = Fingerprint::start(head.status, &head.headers)?;
    let length = body.size_hint().exact();
    let mut start = Vec::new();
    while !fingerprint.is_complete()
        && let Some(frame) = body.frame().await
    {
        let frame = frame.ok()?;
        fingerprint.push(frame.data_ref()?);
        start.push(Ok(frame));
    }
    let frames = stream::iter(start).chain(BodyStream::new(body));
    let response = Response::from_parts(head, OriginBody::from_frames(frames, length));
    (fingerprint.hash() == expected.hash()).then_some(response)
}

/// Checks whether a response is a style sheet, a script or a font.
fn is_code(headers: &HeaderMap) -> bool {
    let media_type = headers.text(header::CONTENT_TYPE);
    let has = |word| media_type.is_some_and(|media_type| media_type.contains(word));
    ["css", "javascript", "font"].into_iter().any(has)
}

impl SiteRequest {
    fn folder(&self, is_code: bool) -> Folder<'_> {
        let path = self.head.uri.path();
        Folder {
            site: (&self.site().name, is_code),
            host: &self.object.host,
            path: path.rsplit_once('/').map_or(path, |(folder, _)| folder),
        }
    }
}
