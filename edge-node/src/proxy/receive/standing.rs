//! A visitor's standing: determined when a request arrives, and updated by its response.

use fetch::{Navigation, SiteRequest};
use http::{HeaderMap, HeaderValue, Response, header};
use rule_engine::rules::access::AccessRefusal;
use runtime::request_error::{Kind, ServeError};
use upstream::origin::overload::standing::{Claim, Standing};

use crate::proxy::{
    Proxy,
    access::{
        CheckedRequest,
        denial::Denial,
        evidence::{Content, is_login, new_sessions, new_site_cookie},
        visitors::Visit,
    },
    respond::body::Payload,
};

/// A request's claim, determined before the site's rules change its headers.
pub(super) struct SentClaim {
    claim: Claim,
    cookie: Option<u64>,
    agent: Option<HeaderValue>,
}

impl SentClaim {
    pub(super) fn attach_to(self, request: &mut SiteRequest) {
        request.client.claim = Some(self.claim);
        request.client.claim_cookie = self.cookie;
        // A challenge is for the agent that the browser sends, which `privacy` may have removed.
        if self.claim.may_be_challenged()
            && let Some(agent) = self.agent
            && request.head.headers.get(header::USER_AGENT) != Some(&agent)
        {
            let sent = || HeaderMap::from_iter([(header::USER_AGENT, agent)]);
            request.credentials.sent_headers.get_or_insert_with(sent);
        }
    }
}

impl Proxy {
    /// Determines the claim of `request`, which is a `navigation` if it is a browser's for a page.
    pub(super) fn claim(
        &self,
        request: CheckedRequest<'_>,
        navigation: Option<&Navigation>,
    ) -> Option<SentClaim> {
        if !request.site.has_overload_protection() {
            return None;
        }
        let access = &self.state.access;
        let visit = Visit::new(request.site, request.address, request.now_ms);
        let is_page = navigation.is_some();
        let has_solved = || access.has_solved_any(request);
        let (mut claim, cookie) =
            (access.visitors).claim(visit, request.headers, is_page, has_solved);
        if navigation.is_some_and(|navigation| navigation.is_reload) {
            claim.standing = claim.standing.max(Standing::Solved);
        }
        let agent = request.headers.get(header::USER_AGENT).filter(|_| is_page);
        Some(SentClaim {
            claim,
            cookie,
            agent: agent.cloned(),
        })
    }

    /// Counts a request that needs the origin against its client.
    pub(super) fn record_miss(&self, request: &SiteRequest) {
        if let Some(claim) = request.client.claim {
            let visitors = &self.state.access.visitors;
            visitors.record_miss(self.visit(request), claim, request.client.claim_cookie);
        }
    }

    /// Records what `result` says about the client. Replaces the refusal of a new browser by a challenge.
    pub(in crate::proxy) fn apply_standing(
        &self,
        request: &SiteRequest,
        result: Result<Response<Payload>, ServeError>,
    ) -> Result<Response<Payload>, ServeError> {
        let Some(claim) = request.client.claim else {
            return result;
        };
        let visitors = &self.state.access.visitors;
        let visit = self.visit(request);
        let cookie = request.client.claim_cookie;
        match &result {
            Err(error) if error.kind == Kind::OriginOverloaded && claim.may_be_challenged() => {
                let denial = Denial::from(AccessRefusal::OverloadChallenge);
                return Err(ServeError::new(Kind::Challenge, &error.detail).with_cause(denial));
            }
            // A person who tries again then ranks above the addresses that come only once.
            Err(error) if error.kind.is_shed() => {
                visitors.record_response(visit, Content::Other, cookie);
            }
            Err(_) => {}
            Ok(response) => {
                let status = response.status();
                let headers = response.headers();
                visitors.record_response(visit, Content::of(status, headers), cookie);
                // With `strip_cookies`, the visitor does not get the origin's cookies.
                let sets = new_site_cookie(headers).filter(|_| !request.rules.strip_cookies);
                visitors.record_cookie(visit, sets, cookie);
                let head = &request.head;
                let is_renewal = claim.standing == Standing::Member;
                if headers.contains_key(header::SET_COOKIE)
                    && (is_renewal || is_login(&head.method, &head.uri, status, headers))
                {
                    visitors.record_sessions(visit, new_sessions(headers), cookie);
                }
            }
        }
        result
    }

    fn visit<'a>(&self, request: &'a SiteRequest) -> Visit<'a> {
        let address = request.client.visitor.address;
        Visit::new(request.site(), address, self.services().now())
    }
}
