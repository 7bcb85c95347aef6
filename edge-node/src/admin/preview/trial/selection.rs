//! Selects the URLs and the servers that a preview tries. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use http::{HeaderMap, header};
use metrics::RequestOutcome;
use rand::seq::SliceRandom as _;
use rule_engine::rules::origin_plan::{OriginPlan, OriginTarget};
use site::Site;

use crate::{
    admin::{
        preview::{
            change::{Change, Finding},
            headers::edited,
            undecided,
        },
        replay::{Decision, Handling, media_type},
    },
    telemetry::records::recent::{Sample, Weighted},
};

/// The requests whose result after the change depends on a server.
#[derive(Default)]
pub(in crate::admin::preview) struct Trials {
    /// The URLs that may be requested.
    candidates: BTreeMap<String, Candidate>,
    /// One request of each site whose origin may respond differently.
    wanted: BTreeMap<Box<str>, Arc<Sample>>,
    /// The requests that would get a new rewrite and cannot be repeated, each with the rewrite.
    rewritten: Vec<(Arc<str>, Weighted)>,
    /// The requests that would need one of these servers, none of which they use now.
    pub(super) new_servers: Vec<(Vec<String>, Weighted)>,
    pub(super) sites_with_new_servers: Vec<Arc<Site>>,
}

struct Candidate {
    sample: Arc<Sample>,
    /// The first path segment and the media type. The trial covers as many kinds as it can.
    kind: (String, String),
    rewrite: Option<Arc<str>>,
}

impl Trials {
    /// Notes what must be tried for a request, and says how its way to the origin changes.
    pub(in crate::admin::preview) fn consider(&mut self, change: &Change) -> Option<Finding> {
        if undecided::lacks_origin(change) {
            return Some(Finding::NotChecked(undecided::CONDITION.to_owned()));
        }
        let old = change.before.plan()?;
        let Some(new) = change.after.plan() else {
            if matches!(change.after.decision, Decision::Redirect { .. }) {
                self.add_candidate(change, None);
            }
            return None;
        };
        for (_, rule) in change.new_checks() {
            if let Some(service) = rule
                .written
                .service
                .as_ref()
                .filter(|_| !rule.written.fails_open())
            {
                self.add_servers(change, vec![service.name().to_owned()]);
            }
        }
        let urls = |plan: &OriginPlan| {
            Vec::from_iter(
                plan.site
                    .origins
                    .iter()
                    .map(|origin| origin.name().to_owned()),
            )
        };
        let has_other_origins = !urls(new).iter().any(|url| urls(old).contains(url));
        if has_other_origins {
            self.add_servers(change, urls(new));
        }
        let is_rewritten = uri(old.target.as_ref()) != uri(new.target.as_ref());
        let template = new.target.as_ref().map(|target| target.template.clone());
        // An index file has the template `/`, and falls back to its directory.
        let rewrite = template.filter(|template| is_rewritten && &**template != "/");
        if is_rewritten || is_fetched_differently(change, old, new) {
            let is_candidate = self.add_candidate(change, rewrite.clone());
            let untried = rewrite.filter(|_| !is_candidate);
            (self.rewritten).extend(untried.map(|rewrite| (rewrite, weighted(change))));
        }
        if has_other_origins {
            Some(Finding::intended("go to another origin"))
        } else {
            is_rewritten.then(|| Finding::intended("reach the origin under another path"))
        }
    }

    /// Returns up to `count` requests to repeat, of as many kinds as possible.
    pub(in crate::admin::preview) fn urls(&self, count: usize) -> Vec<Arc<Sample>> {
        let mut safe = Vec::from_iter(self.candidates.values());
        // Each edge tries other URLs.
        safe.shuffle(&mut rand::rng());
        let mut seen = HashMap::new();
        safe.sort_by_cached_key(|one| {
            let rank = seen.entry((&one.kind, &one.rewrite)).or_insert(0);
            *rank += 1;
            (*rank, one.kind.1 != "text/html")
        });
        safe.iter()
            .take(count)
            .map(|one| one.sample.clone())
            .collect()
    }

    /// Returns a request for each site whose results depend on a server.
    pub(super) fn wanted(&self) -> impl Iterator<Item = &Sample> {
        self.wanted.values().map(|sample| &**sample)
    }

    /// Returns the requests with a new rewrite that applies to no URL that could be tried.
    pub(super) fn untried_rewrites(&self) -> impl Iterator<Item = &Weighted> {
        let tried = self
            .candidates
            .values()
            .filter_map(|one| one.rewrite.as_ref());
        let tried = BTreeSet::from_iter(tried);
        let untried = (self.rewritten.iter()).filter(move |(rewrite, _)| !tried.contains(rewrite));
        untried.map(|(_, request)| request)
    }

    /// Adds the URL of a request, if it may be repeated. Returns whether it may.
    fn add_candidate(&mut self, change: &Change, rewrite: Option<Arc<str>>) -> bool {
        let sample = &change.exchange.sample;
        self.wanted.insert(sample.site.clone(), sample.clone());
        if !is_repeatable(change) {
            return false;
        }
        let folder = sample.path().split('/').nth(1).unwrap_or_default();
        self.candidates
            .entry(sample.url())
            .or_insert_with(|| Candidate {
                sample: sample.clone(),
                kind: (folder.to_owned(), media_type(&change.exchange.response)),
                rewrite,
            });
        true
    }

    fn add_servers(&mut self, change: &Change, servers: Vec<String>) {
        let site = &change.after.site.config;
        if !(self.sites_with_new_servers.iter()).any(|own| Arc::ptr_eq(own, site)) {
            self.sites_with_new_servers.push(site.clone());
        }
        self.new_servers.push((servers, weighted(change)));
    }
}

/// Checks whether a request was served from the cache, and the sample has its whole URL. Any request that reached the
/// origin may be an action, such as a webhook.
fn is_repeatable(change: &Change) -> bool {
    let sample = change.sample();
    matches!(sample.outcome, RequestOutcome::Hit | RequestOutcome::Stale)
        && change.before.bypass.is_none()
        && change.before.site.config.prefetches()
        && change.after.site.config.prefetches()
        && &*sample.method == "GET"
        && matches!(sample.status, 200 | 206 | 304)
        && sample.is_path_whole
        && sample.query().is_none()
}

/// Checks whether the origin's response, or what a browser makes of it, may differ for the same path.
fn is_fetched_differently(change: &Change, old: &OriginPlan, new: &OriginPlan) -> bool {
    let policy = |handling: &Handling| {
        let mut headers = edited(handling, &change.exchange, HeaderMap::new());
        headers.remove(header::CONTENT_SECURITY_POLICY)
    };
    let substitutes = |plan: &OriginPlan| {
        [&plan.page, &plan.directory, &plan.fallback].map(|target| uri(target.as_ref()).cloned())
    };
    !connects_alike(&old.site, &new.site)
        || substitutes(old) != substitutes(new)
        || change.before.forwarded != change.after.forwarded
        || change.exchange.is_page() && policy(&change.before) != policy(&change.after)
}

fn connects_alike(old: &Site, new: &Site) -> bool {
    old.origins == new.origins
        && old.origin_host == new.origin_host
        && old.origin_header == new.origin_header
        && old.ca_file == new.ca_file
        && old.private_origins == new.private_origins
        && old.client_certificate == new.client_certificate
        && old.follow_redirects == new.follow_redirects
        && old.connect_timeout.0 <= new.connect_timeout.0
        && old.between_bytes_timeout.0 <= new.between_bytes_timeout.0
}

fn uri(target: Option<&OriginTarget>) -> Option<&http::Uri> {
    target.map(|target| &target.uri)
}

fn weighted(change: &Change) -> Weighted {
    Weighted {
        sample: change.exchange.sample.clone(),
        weight: change.weight,
    }
}
