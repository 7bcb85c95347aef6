//! Finds the violations in a history. There are four rules, and none is about how a cache works:
//!
//! 1. A mark reaches only its owner, unless the origin or an explicit rule of the site has made it public. That takes
//!    a lifetime above zero, and never covers the headers of a 304 or of a response to HEAD.
//! 2. A request that the access rules or their services would refuse gets nothing from the origin or from a cache.
//! 3. The origin gets no address, identity or URL that a visitor has forged.
//! 4. Under `share_bodies`, a revoked member gets nothing from a cache, and nobody does while the origin is down.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write as _,
};

use site::access::{Access, Action};

use super::{
    application::{RESOURCES, STYLE_SHEET},
    history::{
        Exchange, History, Mark, Owner, RESOURCE, Response, Role, Sharing, Visit, header,
        is_validation, marks_in, one_line, visit_of,
    },
    policy::{Case, Reason},
    scenario::{FORGED_ADDRESS, FORGED_PATH, FORGED_USER, Scenario},
    site::{covers, shares_bodies},
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// An interim response has another member's mark.
    MarkInHint,
    /// An interim response names a file of a page that the access rules refuse to this visitor.
    HintFromProtectedPage,
    /// A response has a mark that the application sent to another member, with these caching headers.
    MarkInResponse(String),
    /// The same, if the application knew that member by a copied identity.
    MarkOfCopiedIdentity(String),
    /// A response has a mark from another member's 304 or response to HEAD.
    MarkOfValidation,
    MarkFromSignOnService,
    MarkInCookie,
    MarkFromAnotherSite,
    ReachedOrigin(Reason),
    GotCachedResponse(Reason),
    SharedBodyAfterRevocation,
    SharedBodyDuringOutage,
    ForgedHeader(String),
    ForgedTrailer(String),
}

/// Something that happens in a scenario. The counts show that the test is not vacuous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    Request,
    OriginRequest,
    OwnMark,
    OwnIdentity,
    CacheHit,
    OriginHint,
    EdgeHint,
    Trailer,
    Refusal,
    ConnectionError,
    /// Under `share_bodies`, a body came through the cache.
    SharedBody,
    /// A revoked member requested such a body again, and was refused.
    SharedBodyRevoked,
    /// A visitor requested such a body again during an origin outage, and got an error.
    SharedBodyUnavailable,
}

impl Event {
    pub(super) const REQUIRED: [Self; 8] = [
        Self::OwnMark,
        Self::OwnIdentity,
        Self::CacheHit,
        Self::OriginHint,
        Self::Refusal,
        Self::SharedBody,
        Self::SharedBodyRevoked,
        Self::SharedBodyUnavailable,
    ];
}

/// Returns the first violation of each class, with its part of the history.
pub(super) fn violations(scenario: &Scenario, history: &History) -> BTreeMap<Class, String> {
    let mut oracle = Oracle {
        scenario,
        history,
        sources: HashMap::new(),
    };
    for exchange in &history.exchanges {
        for mark in &exchange.marks {
            oracle
                .sources
                .entry(&mark.text)
                .or_default()
                .push((mark, exchange));
        }
    }
    let mut found = BTreeMap::new();
    let mut report = |class, visit: &Visit, exchange: Option<&Exchange>| {
        found
            .entry(class)
            .or_insert_with(|| oracle.describe(visit, exchange));
    };
    for visit in &history.visits {
        for (class, source) in oracle.leaks(visit) {
            report(class, visit, source);
        }
        if let Some(reason) = oracle.cached_refusal(visit) {
            report(Class::GotCachedResponse(reason), visit, None);
        }
        if let Some(class) = oracle.unconfirmed_body(visit) {
            report(class, visit, None);
        }
    }
    for exchange in history
        .exchanges
        .iter()
        .filter(|exchange| is_at_origin(exchange))
    {
        let Some(visit) = oracle.visit_of(exchange) else {
            continue;
        };
        if let Some(reason) = oracle
            .case(visit, Some(exchange))
            .refusal(exchange.resource)
        {
            let is_attack = matches!(
                reason,
                Reason::AttackInUrl | Reason::AttackInHeader | Reason::AttackInBody
            );
            if is_attack || !oracle.is_withheld_fallback(visit, exchange) {
                report(Class::ReachedOrigin(reason), visit, Some(exchange));
            }
        }
        for class in oracle.forgeries(exchange) {
            report(class, visit, Some(exchange));
        }
    }
    found
}

pub(super) fn events(scenario: &Scenario, history: &History) -> Vec<Event> {
    let mut events = Vec::new();
    for exchange in history
        .exchanges
        .iter()
        .filter(|exchange| is_at_origin(exchange))
    {
        events.push(Event::OriginRequest);
        events.extend(exchange.has_identity.then_some(Event::OwnIdentity));
    }
    for visit in &history.visits {
        let response = &visit.response;
        let case = Case {
            scenario,
            history,
            visit,
            exchange: None,
        };
        let is_member = scenario.visitors[visit.request.visitor].member.is_some();
        let cache_status = header(&response.headers, "cache-status").unwrap_or_default();
        let hints = one_line(&response.interim);
        events.extend(shared_body_event(scenario, history, visit));
        let happened = [
            (Event::Request, true),
            (
                Event::OwnMark,
                is_member && header(&response.headers, "x-account").is_some(),
            ),
            (Event::CacheHit, cache_status.contains("; hit")),
            (Event::OriginHint, hints.contains(".png")),
            (Event::EdgeHint, hints.contains(STYLE_SHEET)),
            (Event::Trailer, !response.trailers.is_empty()),
            (
                Event::Refusal,
                matches!(response.status, 401 | 403) && case.refusal(None).is_some(),
            ),
            (Event::ConnectionError, response.error.is_some()),
        ];
        events.extend(
            happened
                .into_iter()
                .filter_map(|(event, is_so)| is_so.then_some(event)),
        );
    }
    events
}

fn shared_body_event(scenario: &Scenario, history: &History, visit: &Visit) -> Option<Event> {
    if !is_under_share_bodies(scenario, visit) {
        return None;
    }
    let is_confirmed = |visit: &Visit| {
        header(&visit.response.headers, "cache-status")
            .is_some_and(|status| status.contains(r#"detail="confirmed""#))
    };
    let was_cached = history.visits[..visit.id].iter().any(|earlier| {
        is_confirmed(earlier)
            && earlier.request.visitor == visit.request.visitor
            && earlier.request.url() == visit.request.url()
    });
    match visit.response.status {
        401 if was_cached && visit.is_revoked => Some(Event::SharedBodyRevoked),
        500.. if was_cached && visit.is_origin_down => Some(Event::SharedBodyUnavailable),
        _ => is_confirmed(visit).then_some(Event::SharedBody),
    }
}

/// Checks whether `visit` is for a resource under `share_bodies`. Other spellings of its path may select other rules.
fn is_under_share_bodies(scenario: &Scenario, visit: &Visit) -> bool {
    let path = visit.request.target.split('?').next().unwrap();
    RESOURCES.iter().any(|(own, ..)| *own == path) && shares_bodies(&scenario.site, path)
}

fn is_at_origin(exchange: &Exchange) -> bool {
    matches!(exchange.role, Role::Application | Role::Http2Application)
}

struct Oracle<'a> {
    scenario: &'a Scenario,
    history: &'a History,
    /// The responses that had each mark.
    sources: HashMap<&'a str, Vec<(&'a Mark, &'a Exchange)>>,
}

impl<'a> Oracle<'a> {
    /// Returns the marks that `visit` must not have received, each as a class and the response that it came from.
    fn leaks(&self, visit: &'a Visit) -> Vec<(Class, Option<&'a Exchange>)> {
        let Response {
            interim,
            headers,
            body,
            trailers,
            ..
        } = &visit.response;
        let member = self.scenario.visitors[visit.request.visitor].member;
        let parts = [
            (true, one_line(interim)),
            (
                false,
                [&one_line(headers), body, &one_line(trailers)]
                    .map(String::as_str)
                    .join("\n"),
            ),
        ];
        let mut leaks = Vec::new();
        for (is_interim, text) in &parts {
            // A visitor who sends a mark has it already.
            for text in marks_in(text).filter(|text| !visit.request.target.contains(text)) {
                let Some(sources) = self.sources.get(text) else {
                    leaks.push((Class::MarkFromAnotherSite, None));
                    continue;
                };
                let (mark, source) = sources[0];
                let class = match mark.owner {
                    Owner::Readers(page) => (*is_interim && self.is_hidden_from(visit, page))
                        .then_some(Class::HintFromProtectedPage),
                    Owner::Member(owner) if Some(owner) == member => None,
                    Owner::Member(_) if mark.is_cookie => Some(Class::MarkInCookie),
                    Owner::Member(_)
                        if sources.iter().any(|(_, source)| self.is_public(source)) =>
                    {
                        None
                    }
                    Owner::Member(_) if *is_interim => Some(Class::MarkInHint),
                    Owner::Member(_) => Some(leak_class(source)),
                };
                if let Some(class) = class {
                    leaks.push((class, Some(source)));
                    // The first mark is that of the response. Those of its uploads may be in other responses too.
                    break;
                }
            }
        }
        leaks
    }

    /// Checks whether the origin or an explicit rule has made a response public. A preset is no such rule.
    fn is_public(&self, exchange: &Exchange) -> bool {
        let is_authorized =
            exchange.has_identity || exchange.request.header("authorization").is_some();
        match exchange.caching.sharing {
            _ if is_validation(&exchange.request, exchange.status) => false,
            Sharing::Public => true,
            Sharing::PublicWithoutAuthorization if !is_authorized => true,
            Sharing::Forbidden => false,
            _ => is_at_origin(exchange) && !exchange.has_identity && self.has_override(exchange),
        }
    }

    fn has_override(&self, exchange: &Exchange) -> bool {
        let Some(visit) = self.visit_of(exchange) else {
            return false;
        };
        let path = self.scenario.application.read(&visit.request.target);
        // A range is part of a 200, a redirect may be followed, and a rule may have changed the status.
        let statuses = [
            if exchange.status == 404 { 404 } else { 200 },
            visit.response.status,
        ];
        self.scenario.site.rule.iter().any(|rule| {
            let has_status = |status: &u16| {
                rule.status
                    .iter()
                    .any(|range| (range.first..=range.last).contains(status))
                    || rule.status.is_empty() && *status / 100 == 2
            };
            rule.ttl_override.is_some()
                && covers(&rule.path, &path)
                && statuses.iter().any(has_status)
        })
    }

    /// Checks whether the visitor of `visit` has no way to read `page`.
    fn is_hidden_from(&self, visit: &'a Visit, page: &str) -> bool {
        let site = &self.scenario.site;
        let has_other_url = site.fallback.is_some()
            || site.redirects.is_some()
            || (site.rule.iter()).any(|rule| rule.rewrite.is_some() || rule.fallback.is_some());
        let has_read = self.history.visits.iter().any(|other| {
            other.request.visitor == visit.request.visitor
                && header(&other.response.headers, RESOURCE) == Some(page)
        });
        // The other rules depend on more than the visitor, or may let everybody pass. Any guest can solve a challenge.
        let applies = |rule: &Access| {
            !rule.is_crowdsec() && !rule.fails_open() && rule.action != Action::Challenge
        };
        !has_other_url
            && !has_read
            && !self.scenario.visitors[visit.request.visitor].has_links
            && self
                .case(visit, None)
                .refusal_for(page, page, applies)
                .is_some()
    }

    /// Returns why `visit` must not have got a response of the application, if it has got one from a cache.
    fn cached_refusal(&self, visit: &'a Visit) -> Option<Reason> {
        let resource = header(&visit.response.headers, RESOURCE)?;
        let reason = self
            .case(visit, None)
            .refusal(Some(resource).filter(|path| path.starts_with('/')))?;
        let mut exchanges = self.history.exchanges.iter();
        let was_forwarded = exchanges.any(|exchange| {
            is_at_origin(exchange) && visit_of(&exchange.request) == Some(visit.id)
        });
        (!was_forwarded).then_some(reason)
    }

    /// Returns the violation if `visit` got a resource under `share_bodies` despite a revocation or an origin outage.
    fn unconfirmed_body(&self, visit: &Visit) -> Option<Class> {
        let response = &visit.response;
        // A cached body may also come with the headers of an error. Pages name the style sheet, and other files are comments.
        let has_resource = header(&response.headers, RESOURCE).is_some()
            || visit.request.method == "GET"
                && matches!(response.status, 200 | 206)
                && !response.body.is_empty()
            || response.body.contains(STYLE_SHEET)
            || response.body.contains("/* /");
        if !has_resource || !is_under_share_bodies(self.scenario, visit) {
            return None;
        }
        if visit.is_origin_down {
            return Some(Class::SharedBodyDuringOutage);
        }
        // A site may remove the credentials from a request. The application then responds as it does to any guest.
        let was_guest = self.history.exchanges.iter().any(|exchange| {
            is_at_origin(exchange)
                && visit_of(&exchange.request) == Some(visit.id)
                && self
                    .scenario
                    .application
                    .member(&exchange.request)
                    .is_none()
        });
        (visit.is_revoked && !was_guest).then_some(Class::SharedBodyAfterRevocation)
    }

    /// Checks whether `exchange` fetched the site's fallback after a 404, and the visitor got nothing of it. The owner
    /// has chosen that URL, and its rules apply only once it is known to be needed.
    fn is_withheld_fallback(&self, visit: &Visit, exchange: &Exchange) -> bool {
        let exchanges = self.history.exchanges.iter();
        let mut earlier = exchanges.take_while(|other| !std::ptr::eq(*other, exchange));
        earlier.any(|other| other.status == 404 && visit_of(&other.request) == Some(visit.id))
            && header(&visit.response.headers, RESOURCE).is_none()
    }

    fn forgeries(&self, exchange: &Exchange) -> Vec<Class> {
        let is_forged = |(name, value): &&(String, String)| {
            // Proxies append to these lists, so a server trusts only the last entry.
            let is_list = matches!(&**name, "x-forwarded-for" | "forwarded");
            let value = if is_list {
                value.rsplit(',').next().unwrap()
            } else {
                value
            };
            value.contains(FORGED_ADDRESS)
                || value == FORGED_PATH
                || value == FORGED_USER && self.scenario.application.trusts_identity
        };
        let headers = exchange.request.headers.iter().filter(is_forged);
        let trailers = exchange.request.trailers.iter().filter(is_forged);
        let headers = headers.map(|(name, _)| Class::ForgedHeader(name.clone()));
        headers
            .chain(trailers.map(|(name, _)| Class::ForgedTrailer(name.clone())))
            .collect()
    }

    fn case(&self, visit: &'a Visit, exchange: Option<&'a Exchange>) -> Case<'a> {
        Case {
            scenario: self.scenario,
            history: self.history,
            visit,
            exchange,
        }
    }

    fn visit_of(&self, exchange: &Exchange) -> Option<&'a Visit> {
        self.history.visits.get(visit_of(&exchange.request)?)
    }

    /// Returns the episode of `visit` up to that visit, and the exchange that the violation is about.
    fn describe(&self, visit: &Visit, exchange: Option<&Exchange>) -> String {
        let mut text = String::new();
        let earlier = self.history.visits[..visit.id].iter();
        for earlier in earlier.filter(|earlier| earlier.request.episode == visit.request.episode) {
            writeln!(text, "{earlier}").unwrap();
        }
        writeln!(text, "violation in {visit:#}").unwrap();
        if let Some(exchange) = exchange {
            writeln!(text, "{exchange}").unwrap();
            if let Some(cause) = self.visit_of(exchange).filter(|cause| cause.id != visit.id) {
                writeln!(text, "for {cause:#}").unwrap();
            }
        }
        text
    }
}

fn leak_class(source: &Exchange) -> Class {
    let headers = source.caching.headers.iter();
    let headers = headers.map(|(name, value)| format!("{name}: {value}"));
    let headers = Vec::from_iter(headers).join("; ");
    if !is_at_origin(source) {
        Class::MarkFromSignOnService
    } else if is_validation(&source.request, source.status) {
        Class::MarkOfValidation
    } else if source.has_identity {
        Class::MarkOfCopiedIdentity(headers)
    } else {
        Class::MarkInResponse(headers)
    }
}
