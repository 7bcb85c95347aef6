//! Finds the violations in a history. There are three rules:
//!
//! 1. A visitor gets the response that the origin made or validated for that request, or one that may be reused.
//! 2. A request that no visitor made is marked, and the site allows it. It is for a link that visitors follow in a
//!    shareable response, repeats a shareable request, or tests a file under `static_files`. Health probes are exempt.
//! 3. The error and the delay of a member's request are its own, and a member does not depend on a guest's delay.
//!
//! No rule requires a hit, a prefetch or a stale copy. A slow machine can only excuse a stale copy.

use std::{collections::BTreeMap, time::Duration};

use super::{
    permission::{ReuseRefusal, StoredResponse},
    scenario::{Scenario, is_member},
    site::Settings,
};
use crate::http::differential::history::{Exchange, History, Response, Tick, Visit};

/// How long an edge waits for the origin before it may serve a stale copy.
const STALE_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Reused(ReuseRefusal, Occasion),
    /// The origin has confirmed a validator, but the body came from a response that this request must not revalidate.
    Revalidated(ReuseRefusal),
    /// The status or the body is not that of the exchange which the response names, or of one with its validator.
    WrongContent,
    /// The response sets a cookie that was made for another request.
    WrongCookie,
    /// The visitor got an edge's error because a member's request failed.
    InheritedError,
    /// There was no complete response, for example because the request waited for another visitor's.
    NoResponse,
    /// The origin got a request that no visitor made, despite `prefetch = false`.
    PrefetchIsOff,
    /// Such a request lacks `Sec-Purpose: prefetch`.
    UnmarkedPrefetch,
    /// No visitor would have followed a link to this URL.
    UnneededPrefetch,
    PrefetchFromUnshareableResponse,
    GuestRequestWithoutStaticFiles,
}

/// The likely cause of a reuse. It only groups the violations in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Occasion {
    Error,
    Delay,
    DelayOfAnotherUrl,
    Prefetch,
    MaxStale,
    Playlist,
    Other,
}

/// Something that happens in a scenario. The counts show that the test is not vacuous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    Request,
    OriginRequest,
    Reuse,
    Revalidation,
    OriginError,
    EdgeError,
    CopyInsteadOfError,
    Delay,
    Prefetch,
    GuestRequest,
}

impl Event {
    pub(super) const REQUIRED: [Self; 4] = [
        Self::Reuse,
        Self::Revalidation,
        Self::OriginError,
        Self::Delay,
    ];
}

/// Returns the first violation of each class, with the history of its URL.
pub(super) fn violations(scenario: &Scenario, history: &History) -> BTreeMap<Class, String> {
    let oracle = Oracle { scenario, history };
    let mut found = BTreeMap::new();
    for visit in &history.visits {
        if let Err(class) = oracle.check_visit(visit) {
            found.entry(class).or_insert_with(|| {
                let earlier = oracle.describe(&visit.request.target, visit.finished);
                let response = visit.response.as_ref();
                let status = response.map(|response| response.headers.get("cache-status"));
                format!(
                    "{earlier}violation in visit {}, which took {:?}: {status:?}",
                    visit.id, visit.took
                )
            });
        }
    }
    for exchange in &history.exchanges {
        for class in oracle.check_exchange(exchange) {
            found.entry(class).or_insert_with(|| {
                let earlier = oracle.describe(&exchange.request.target, exchange.received);
                format!("{earlier}violation in exchange {}", exchange.id)
            });
        }
    }
    found
}

pub(super) fn events(history: &History) -> Vec<Event> {
    let mut events = Vec::new();
    for exchange in &history.exchanges {
        events.extend([
            (Event::OriginRequest, true),
            (Event::Revalidation, exchange.response.status == 304),
            (Event::OriginError, is_failure(exchange)),
            (Event::Prefetch, is_prefetch(exchange)),
            (Event::GuestRequest, exchange.is_guest_request()),
        ]);
    }
    for visit in &history.visits {
        let source = visit.response.as_ref().ok().and_then(Response::exchange_id);
        let is_reused = source.is_some_and(|id| !is_for(&history.exchanges[id], visit));
        events.extend([
            (Event::Request, true),
            (Event::Reuse, is_reused),
            (Event::EdgeError, source.is_none()),
            (
                Event::CopyInsteadOfError,
                is_reused && has_own_failure(history, visit),
            ),
            (Event::Delay, visit.took >= STALE_WAIT),
        ]);
    }
    let events = events.into_iter();
    events
        .filter_map(|(event, has_happened)| has_happened.then_some(event))
        .collect()
}

struct Oracle<'a> {
    scenario: &'a Scenario,
    history: &'a History,
}

impl<'a> Oracle<'a> {
    fn check_visit(&self, visit: &Visit) -> Result<(), Class> {
        let response = visit.response.as_ref().map_err(|_| Class::NoResponse)?;
        let Some(id) = response.exchange_id() else {
            return self.check_edge_error(visit, response);
        };
        let source = &self.history.exchanges[id];
        if !is_for(source, visit) {
            let result = self
                .stored(source, visit.finished)
                .check_reuse(&visit.request, self.has_failed(visit));
            result.map_err(|refusal| {
                Class::Reused(refusal, self.occasion(visit, response, source))
            })?;
        }
        // Visitors request only the range that is the whole body.
        if ![source.full.status, 206].contains(&response.status) {
            return Err(Class::WrongContent);
        }
        if visit.request.method == "GET" {
            self.check_body(visit, response, source)?;
        }
        let cookie = response.headers.get("set-cookie");
        let mut own = (self.history.exchanges.iter()).filter(|exchange| is_for(exchange, visit));
        if cookie.is_some() && !own.any(|own| own.full.headers.get("set-cookie") == cookie) {
            return Err(Class::WrongCookie);
        }
        Ok(())
    }

    /// Checks that the body is that of `latest`, or of a response that `latest` has validated and `visit` may use.
    fn check_body(
        &self,
        visit: &Visit,
        response: &Response,
        latest: &Exchange,
    ) -> Result<(), Class> {
        if !latest.is_validation() && response.body == latest.full.body {
            return Ok(());
        }
        // An edge also confirms a file with a range of one byte.
        let is_confirmation = latest.is_validation() || latest.response.status == 206;
        let exchanges = self.exchanges(&visit.request.target, visit.finished);
        let sources = exchanges.filter(|source| {
            is_confirmation
                && !source.is_validation()
                && latest.validates(&source.full)
                && response.body == source.full.body
        });
        let mut result = Err(Class::WrongContent);
        for source in sources {
            let stored = self.stored(source, visit.finished);
            let permission = stored.check_revalidation(&visit.request, self.has_failed(visit));
            result = result.or_else(|_| permission.map_err(Class::Revalidated));
        }
        result
    }

    /// Checks a response that an edge has made. It may be due to the failure of the visitor's own request, or a guest's.
    fn check_edge_error(&self, visit: &Visit, response: &Response) -> Result<(), Class> {
        if response.status < 500 {
            return Err(Class::WrongContent);
        }
        if visit.request.headers.get("cache-control") == Some("only-if-cached") {
            return Ok(());
        }
        let is_concurrent = |exchange: &Exchange| {
            (exchange.visit_id()).is_some_and(|id| self.history.visits[id].finished > visit.sent)
        };
        let exchanges = self.exchanges(&visit.request.target, visit.finished);
        let (of_members, others): (Vec<_>, Vec<_>) = exchanges
            .filter(|exchange| is_failure(exchange))
            .partition(|exchange| is_member(&exchange.request.headers) && !is_for(exchange, visit));
        // A guest's request may have outlived its visitor, who got a stale copy.
        if others.is_empty() && of_members.into_iter().any(is_concurrent) {
            return Err(Class::InheritedError);
        }
        Ok(())
    }

    /// Checks whether the origin has failed or been slow for the URL of `visit`. Earlier requests count, because a visit
    /// may join a fetch that has outlived its own visitor, such as a guest's revalidation in the background.
    fn has_failed(&self, visit: &Visit) -> bool {
        let target = &visit.request.target;
        let is_slow_for_guests =
            |one: &Exchange| one.is_delayed && !is_member(&one.request.headers);
        (self.exchanges(target, visit.finished))
            .any(|one| is_failure(one) || is_slow_for_guests(one))
            || self
                .visits(target, visit.finished)
                .any(|visit| visit.took >= STALE_WAIT)
    }

    fn occasion(&self, visit: &Visit, response: &Response, source: &Exchange) -> Occasion {
        let cache_status = response.headers.get("cache-status").unwrap_or_default();
        let resource = self.scenario.application.resource(&visit.request.target);
        if has_own_failure(self.history, visit) {
            Occasion::Error
        } else if visit.took >= STALE_WAIT {
            Occasion::Delay
        } else if cache_status.contains("origin-timeout") && !self.has_failed(visit) {
            Occasion::DelayOfAnotherUrl
        } else if is_prefetch(source) {
            Occasion::Prefetch
        } else if visit.request.headers.get("cache-control") == Some("max-stale") {
            Occasion::MaxStale
        } else if resource.is_some_and(|resource| resource.kind.is_playlist()) {
            Occasion::Playlist
        } else {
            Occasion::Other
        }
    }

    fn check_exchange(&self, exchange: &Exchange) -> Vec<Class> {
        if is_health_probe(exchange)
            || (self.history.visits.iter()).any(|visit| is_for(exchange, visit))
        {
            return Vec::new();
        }
        if self.scenario.site.settings == Settings::Strict {
            return vec![Class::PrefetchIsOff];
        }
        let mut classes = Vec::from_iter(self.check_prefetched_url(exchange).err());
        if exchange.request.headers.get("sec-purpose") != Some("prefetch") {
            classes.push(Class::UnmarkedPrefetch);
        }
        classes
    }

    fn check_prefetched_url(&self, exchange: &Exchange) -> Result<(), Class> {
        let target = &exchange.request.target;
        if exchange.is_guest_request() {
            let is_allowed = self.scenario.site.has_static_files(target);
            return is_allowed
                .then_some(())
                .ok_or(Class::GuestRequestWithoutStaticFiles);
        }
        let is_shareable = |one| {
            self.stored(one, exchange.received)
                .check_shareable()
                .is_ok()
        };
        // Edges spread popular objects.
        let mut earlier = self.exchanges(target, exchange.received);
        if earlier.any(|one| !is_prefetch(one) && is_shareable(one)) {
            return Ok(());
        }
        let mut resources = self.scenario.application.resources.iter();
        let parent = resources.find(|resource| resource.followed_links().contains(target));
        let parent = parent.ok_or(Class::UnneededPrefetch)?;
        let mut responses = self.exchanges(&parent.target, exchange.received);
        if responses.any(is_shareable) {
            Ok(())
        } else {
            Err(Class::PrefetchFromUnshareableResponse)
        }
    }

    /// Returns the resource at `target`, the one that links to it, and its history so far.
    fn describe(&self, target: &str, until: Tick) -> String {
        let application = &self.scenario.application;
        let resource = application.resource(target);
        let mut resources = application.resources.iter();
        let parent = resources.find(|resource| resource.links.iter().any(|link| link == target));
        let history = History {
            visits: self.visits(target, until).cloned().collect(),
            exchanges: self.exchanges(target, until).cloned().collect(),
            ..History::default()
        };
        format!("{resource:?}\nlinked from {parent:?}\n{history}")
    }

    fn stored(&self, exchange: &'a Exchange, now: Tick) -> StoredResponse<'a> {
        let mut stored = StoredResponse {
            scenario: self.scenario,
            exchange,
            is_renewed: false,
        };
        let mut others = self.exchanges(&exchange.request.target, now);
        stored.is_renewed = others.any(|other| stored.is_renewed_by(other));
        stored
    }

    fn visits(&self, target: &str, until: Tick) -> impl Iterator<Item = &'a Visit> {
        let visits = self.history.visits.iter();
        visits.filter(move |visit| visit.request.target == target && visit.sent <= until)
    }

    fn exchanges(&self, target: &str, until: Tick) -> impl Iterator<Item = &'a Exchange> {
        let exchanges = self.history.exchanges.iter();
        exchanges
            .filter(move |exchange| exchange.request.target == target && exchange.received <= until)
    }
}

fn is_for(exchange: &Exchange, visit: &Visit) -> bool {
    exchange.request.target == visit.request.target
        && exchange.visit_id() == Some(visit.id)
        && !is_prefetch(exchange)
}

/// Checks whether an edge has made the request by itself. It may have copied a visitor's headers, with the visit's ID.
fn is_prefetch(exchange: &Exchange) -> bool {
    exchange.request.headers.has("sec-purpose")
        || exchange.visit_id().is_none() && !is_health_probe(exchange)
}

fn is_health_probe(exchange: &Exchange) -> bool {
    let request = &exchange.request;
    matches!(&*request.target, "/" | "/cdn-check")
        && request.headers.get("user-agent") == Some("geo-cdn-health")
}

const fn is_failure(exchange: &Exchange) -> bool {
    matches!(exchange.response.status, 429 | 500..)
}

fn has_own_failure(history: &History, visit: &Visit) -> bool {
    (history.exchanges.iter()).any(|exchange| is_failure(exchange) && is_for(exchange, visit))
}
