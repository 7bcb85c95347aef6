//! The access actions that need state or keys: rate limits, logins, signed links, the browser challenge and checks by
//! other services. Also the standing of visitors, by which a saturated origin's time is shared.

mod challenge;
mod cross_site;
pub(super) mod decoding;
pub(super) mod denial;
pub(super) mod evidence;
mod limiter;
mod passwords;
pub(super) mod permissions;
pub(super) mod reloads;
pub(super) mod service;
pub(super) mod visitors;

use std::{net::IpAddr, time::Duration};

use crypto::secret::ClusterSecret;
use fetch::{Credentials, SiteRequest};
use http::{HeaderMap, HeaderValue};
use rule_engine::rules::{
    access::{AccessRefusal, AccessRule},
    path::PathForms,
};
use runtime::{clients::client, request_error::Kind};
use site::{
    Site,
    access::{Action, Count, DIFFICULTY_DEFAULT, Per, Rate},
    path_pattern::PathPattern,
    secret,
    signed::{Bearer, LinkError},
};

use self::{
    challenge::Holder,
    limiter::{Counter, Limiter, Quota},
    passwords::{LoginError, Passwords, basic_credentials},
    permissions::Permissions,
    reloads::Reloads,
    visitors::Visitors,
};

/// How many wrong passwords an address may send.
const LOGIN_FAILURES: Rate = Rate {
    requests: 10,
    period: Duration::from_secs(60),
};

/// The proof of work that an overload asks for, in bits. It only shows that the client runs scripts: no difficulty that
/// a phone can bear would slow a scraper down to the origin's pace.
const OVERLOAD_DIFFICULTY: u8 = 10;

/// The counters, remembered logins and keys of this node.
pub(crate) struct AccessControl {
    limiter: Limiter,
    passwords: Passwords,
    pub(super) permissions: Permissions,
    pub(super) visitors: Visitors,
    pub(super) reloads: Reloads,
    pub(super) secret: Option<ClusterSecret>,
    /// The key for challenges on a standalone node.
    own_key: [u8; 32],
}

/// The parts of a request that access rules check.
#[derive(Clone, Copy)]
pub(super) struct CheckedRequest<'a> {
    pub site: &'a Site,
    pub address: IpAddr,
    pub headers: &'a HeaderMap,
    pub now_ms: u64,
}

impl<'a> CheckedRequest<'a> {
    pub(super) fn of(request: &'a SiteRequest) -> Self {
        let sent_headers = request.credentials.sent_headers.as_ref();
        Self {
            site: request.site(),
            address: request.client.visitor.address,
            headers: sent_headers.unwrap_or(&request.head.headers),
            now_ms: request.validity.now_ms,
        }
    }
}

impl AccessControl {
    pub(crate) fn new(secret: Option<ClusterSecret>) -> Self {
        Self {
            limiter: Limiter::new(),
            passwords: Passwords::new(),
            permissions: Permissions::new(),
            visitors: Visitors::default(),
            reloads: Reloads::default(),
            secret,
            own_key: rand::random(),
        }
    }

    /// Applies one matching rule to a request for `path`, unless it needs a service.
    pub(super) async fn apply(
        &self,
        rule: &AccessRule,
        request: CheckedRequest<'_>,
        credentials: &Credentials,
        path: &str,
        country: Option<&str>,
    ) -> Result<(), AccessRefusal> {
        match rule.written.action {
            Action::Allow | Action::Deny | Action::Check => Ok(()),
            Action::Limit => self.count(rule, request, Count::All),
            Action::Challenge => self.check_challenge(rule, request),
            Action::Login => self.check_login(rule, request, credentials).await,
            Action::Signed => self.check_link(rule, request, credentials, path, country),
        }
    }

    /// Applies the matching `rules` to a cache hit. If any of them refuses it or needs the full path, returns false and
    /// counts nothing.
    pub(super) fn admits_hit<'a>(
        &self,
        rules: impl Iterator<Item = &'a AccessRule> + Clone,
        request: CheckedRequest<'_>,
    ) -> bool {
        let allows = |rule: &AccessRule| match rule.written.action {
            Action::Limit => (self.counter(rule, request, Count::All))
                .is_none_or(|counter| counter.check().is_ok()),
            Action::Challenge => self.check_challenge(rule, request).is_ok(),
            Action::Check => rule.written.is_for_misses(),
            Action::Allow | Action::Deny | Action::Login | Action::Signed => false,
        };
        // A single limit needs no check in advance, because a refused request is not counted.
        let is_single_limit = || {
            let mut actions = rules.clone().map(|rule| rule.written.action);
            (actions.next(), actions.next()) == (Some(Action::Limit), None)
        };
        (is_single_limit() || rules.clone().all(allows))
            && rules
                .clone()
                .all(|rule| self.count(rule, request, Count::All).is_ok())
    }

    /// Counts a request, if the rule is a limit for such requests.
    pub(super) fn count(
        &self,
        rule: &AccessRule,
        request: CheckedRequest<'_>,
        count: Count,
    ) -> Result<(), AccessRefusal> {
        let counter = self.counter(rule, request, count);
        counter.map_or(Ok(()), |counter| {
            counter.take().map_err(AccessRefusal::Limited)
        })
    }

    fn counter(
        &self,
        rule: &AccessRule,
        request: CheckedRequest<'_>,
        count: Count,
    ) -> Option<Counter<'_>> {
        let limit = &rule.written;
        let rate = limit
            .rate
            .filter(|_| limit.count.unwrap_or_default() == count)?;
        let quota = Quota::new(rate, limit.burst);
        let value = match &limit.per {
            Some(Per::Site) => Some(&[][..]),
            Some(Per::Header(name)) => request.headers.get(name).map(HeaderValue::as_bytes),
            Some(Per::Address) | None => None,
        };
        // One user's credentials have many spellings.
        let credentials = value.and_then(basic_credentials);
        Some(match credentials.as_deref().or(value) {
            Some(value) => self.limiter.counter((rule.id, value), quota),
            None => self
                .limiter
                .counter((rule.id, client(request.address)), quota),
        })
    }

    async fn check_login(
        &self,
        rule: &AccessRule,
        request: CheckedRequest<'_>,
        credentials: &Credentials,
    ) -> Result<(), AccessRefusal> {
        let authorization = credentials.authorization.as_ref();
        let authorization = authorization.ok_or(AccessRefusal::Other(Kind::Login))?;
        let users = || {
            request
                .site
                .reveal(rule.written.users.as_ref()?, self.secret.as_ref())
                .ok()
        };
        let key = (rule.id, client(request.address));
        let quota = Quota::new(LOGIN_FAILURES, None);
        let failures = || self.limiter.counter(key, quota);
        let site = &*request.site.name;
        let from = client(request.address);
        let verified = (self.passwords).verify(authorization, site, from, rule.id, users, failures);
        verified.await.map_err(|error| match error {
            LoginError::Wrong => AccessRefusal::Other(Kind::Login),
            LoginError::TooMany(wait) => AccessRefusal::Limited(wait),
            LoginError::Busy => AccessRefusal::Other(Kind::Overloaded),
        })
    }

    fn check_link(
        &self,
        rule: &AccessRule,
        request: CheckedRequest<'_>,
        credentials: &Credentials,
        path: &str,
        country: Option<&str>,
    ) -> Result<(), AccessRefusal> {
        let covers = |prefix: &str| {
            prefix.starts_with('/')
                && PathForms::of(path.as_bytes()).all_match(&PathPattern::prefix(prefix))
        };
        let link =
            (credentials.link.as_ref()).filter(|(link, _)| link.token_path().is_none_or(covers));
        let (link, _) = link.ok_or(AccessRefusal::Other(Kind::BadLink))?;
        let reveal = |key| request.site.reveal(key, self.secret.as_ref()).ok();
        let texts: Vec<_> = rule.written.keys.iter().filter_map(reveal).collect();
        // Earlier releases have stored keys that are rejected today.
        let keys = texts.iter().map(|text| secret::parse(text));
        let keys: Vec<_> = keys.filter(|key| secret::mistake(key).is_none()).collect();
        let bearer = Bearer {
            address: request.address,
            country,
            now_s: request.now_ms / 1000,
        };
        link.verify(&keys, rule.written.legacy, bearer)
            .map_err(|error| match error {
                LinkError::Invalid => AccessRefusal::Other(Kind::BadLink),
                LinkError::Expired => AccessRefusal::Other(Kind::ExpiredLink),
            })
    }

    pub(super) fn check_challenge(
        &self,
        rule: &AccessRule,
        request: CheckedRequest<'_>,
    ) -> Result<(), AccessRefusal> {
        let difficulty = rule.written.difficulty.unwrap_or(DIFFICULTY_DEFAULT);
        let has_solved =
            holder(request).has_solved(&self.challenge_keys(), difficulty, request.now_ms / 1000);
        has_solved
            .then_some(())
            .ok_or(AccessRefusal::Challenge(difficulty))
    }

    /// Checks whether the visitor has solved a challenge of any kind.
    pub(super) fn has_solved_any(&self, request: CheckedRequest<'_>) -> bool {
        let keys = self.challenge_keys();
        let now_s = request.now_ms / 1000;
        roaming_holder(request).has_solved(&keys, OVERLOAD_DIFFICULTY, now_s)
            || holder(request).has_solved(&keys, 1, now_s)
    }

    /// Returns the part of the challenge page that solves a challenge for this visitor, if `refusal` is one.
    pub(super) fn challenge_body(
        &self,
        request: CheckedRequest<'_>,
        refusal: AccessRefusal,
    ) -> Option<String> {
        let (holder, difficulty) = match refusal {
            AccessRefusal::Challenge(difficulty) => (holder(request), difficulty),
            AccessRefusal::OverloadChallenge => (roaming_holder(request), OVERLOAD_DIFFICULTY),
            AccessRefusal::Limited(_) | AccessRefusal::Other(_) => return None,
        };
        let key = self.challenge_keys().first().copied();
        Some(holder.page_body(
            &key.unwrap_or(self.own_key),
            difficulty,
            request.now_ms / 1000,
        ))
    }

    fn challenge_keys(&self) -> Vec<[u8; 32]> {
        let secret = self.secret.as_ref();
        secret.map_or_else(|| vec![self.own_key], ClusterSecret::challenge_keys)
    }
}

fn holder(request: CheckedRequest<'_>) -> Holder<'_> {
    Holder {
        site: &request.site.name,
        address: Some(request.address),
        headers: request.headers,
    }
}

/// Returns the holder of a ticket for any network, so that a visitor whose address changes is challenged only once.
fn roaming_holder(request: CheckedRequest<'_>) -> Holder<'_> {
    Holder {
        address: None,
        ..holder(request)
    }
}
