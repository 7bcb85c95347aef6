//! Prefetching: an ordinary fill, from peers or the origin, caches a URL before any client requests it.
//!
//! A prefetch has the lowest priority. It starts only if there is [spare capacity][`Admission::has_spare_capacity`],
//! and does not queue for an origin while it has no waiters (`admission.rs`). A client that requests the object
//! meanwhile joins the fill as usual, and from then on the fill does queue.
//!
//! If the object varies by `Accept-Encoding`, the most common variants are fetched too (`ENCODINGS`). Variants by other
//! headers are not, because there is no way to know which will be requested.
//!
//! [`Admission::has_spare_capacity`]: super::fetcher::admission::Admission::has_spare_capacity

use std::{net::Ipv4Addr, sync::Arc};

use cache::{
    FillOutcome, FillRole, Lookup,
    entry::{Body, Entry, Provenance},
    policy::media::MediaFile,
};
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use object::key::Key;
use rule_engine::{public_endpoints::SchemeDecision, rules::access::AccessVerdict};
use runtime::request_error::{ServeError, Side};
use serve::visitor::{Scheme, Visitor, is_host};
use wire::WarmSource;

use super::{
    fetcher::Fetcher,
    fill::running_fill::Own,
    lookup::{Found, ROUNDS_MAX, Search},
    request::{Caller, PreviousHop, RequestHead, SiteRequest},
};
use crate::services::Services;

/// Common `Accept-Encoding` values, apart from none: current Chromium and Firefox; Safari and older browsers; and most
/// other programs. The order of the codings within a value does not matter.
const ENCODINGS: [&str; 3] = ["gzip, deflate, br, zstd", "gzip, deflate, br", "gzip"];

/// The error of a prefetch that did not cache its object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct PrefetchError {
    /// A human-readable explanation.
    pub reason: String,
    /// Whether a retry may help.
    pub retry: RetryAdvice,
}

/// The retry advice for a failed prefetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAdvice {
    /// A retry would fail in the same way.
    Never,
    /// The failure may be temporary.
    Later,
    /// Nothing failed, but the node was busy with more important work.
    WhenIdle,
}

impl PrefetchError {
    fn new(retry: RetryAdvice, reason: impl ToString) -> Self {
        let reason = reason.to_string();
        Self { reason, retry }
    }
}

impl From<ServeError> for PrefetchError {
    fn from(error: ServeError) -> Self {
        let retry = match (error.kind, error.side()) {
            (kind, _) if kind.is_shed() => RetryAdvice::WhenIdle,
            (_, Side::Client) => RetryAdvice::Never,
            (_, Side::Origin | Side::Node) => RetryAdvice::Later,
        };
        let reason = format!("{} {}", error.sentence(), error.detail);
        Self::new(retry, reason.trim_end())
    }
}

/// The component that fetches objects before visitors request them. A cloneable handle.
#[derive(Clone)]
pub struct Prefetcher {
    fetcher: Arc<Fetcher>,
}

impl Prefetcher {
    /// Creates a prefetcher that fetches through `fetcher`.
    pub fn new(fetcher: Arc<Fetcher>) -> Self {
        Self { fetcher }
    }

    fn services(&self) -> &Services {
        &self.fetcher.services
    }

    /// Ensures that the object at `url`, an absolute URL of `site`, is cached and fresh. Returns its source and its
    /// body length, summed over all `ENCODINGS`.
    ///
    /// The object is the one that visitors of that URL get: the HTTPS object if plain HTTP is redirected, and the plain
    /// HTTP object if this node is not told that TLS terminates in front of it.
    ///
    /// With a `key`, fetches exactly that URL, without other variants, and only if this node computes the same key.
    /// Dropping the future stops waiting, but a running fetch continues.
    ///
    /// # Errors
    ///
    /// Returns the reason why the object could not be cached.
    pub async fn warm(
        &self,
        site: &str,
        url: &str,
        key: Option<Key>,
    ) -> Result<(WarmSource, u64), PrefetchError> {
        let request = self.prefetch_request(site, url, key, HeaderMap::new())?;
        if key.is_some_and(|key| key != request.object.key) {
            return Err(PrefetchError::new(
                RetryAdvice::Never,
                "this node computes a different cache key for it",
            ));
        }
        if key.is_some() && !request.site().prefetches() {
            return Err(PrefetchError::new(
                RetryAdvice::Never,
                "the site has prefetch = false",
            ));
        }
        let (entry, from) = self.ensure_cached(Arc::new(request)).await?;
        let mut bytes = entry.length().unwrap_or(0);
        let names = |(name, _): &(String, _)| name == header::ACCEPT_ENCODING.as_str();
        if key.is_none() && entry.head.selected_by.iter().any(names) {
            for encoding in ENCODINGS {
                let headers = [(header::ACCEPT_ENCODING, HeaderValue::from_static(encoding))];
                let request =
                    self.prefetch_request(site, url, key, headers.into_iter().collect())?;
                let (variant, _) = self.ensure_cached(Arc::new(request)).await?;
                bytes += variant.length().unwrap_or(0);
            }
        }
        Ok((from, bytes))
    }

    /// Returns the fresh cached entry for `request`, fetching it if necessary, and its source.
    async fn ensure_cached(
        &self,
        request: Arc<SiteRequest>,
    ) -> Result<(Arc<Entry>, WarmSource), PrefetchError> {
        let mut from = None;
        let mut search = Search::new(&self.fetcher, &request);
        for _ in 0..ROUNDS_MAX {
            let (role, stored) = match search.look_up().await {
                Lookup::Fresh(entry, _) => {
                    return check_status(entry, from.unwrap_or(WarmSource::Stored));
                }
                Lookup::Stale { entry, role, .. }
                    if from.is_some() && !entry.head.freshness.is_shareable() =>
                {
                    role.leave();
                    return Err(PrefetchError::new(
                        RetryAdvice::Never,
                        "it must be revalidated on every request",
                    ));
                }
                lookup => (lookup.into_fill()).ok_or_else(|| self.not_shared(&request))?,
            };
            from = self.run_fill(&search, role, stored).await?.or(from);
        }
        Err(PrefetchError::new(
            RetryAdvice::Later,
            "it did not stay in the cache",
        ))
    }

    /// Runs or joins the fill until it ends. Returns the body's source, or `None` if the lookup must be repeated.
    async fn run_fill(
        &self,
        search: &Search<'_>,
        role: FillRole,
        stored: Option<Arc<Entry>>,
    ) -> Result<Option<WarmSource>, PrefetchError> {
        let (outcome, own) = match role {
            // A waiter would keep the other fill in the origin's queue, even if no client wants it.
            FillRole::Follow(waiter) if !waiter.is_ready() => {
                return Err(PrefetchError::new(
                    RetryAdvice::WhenIdle,
                    "another request is fetching it",
                ));
            }
            FillRole::Follow(waiter) => (Some(waiter.outcome().await), Own::Nothing),
            FillRole::Fill(filler) if !self.fetcher.admission.has_spare_capacity() => {
                // Requests that have joined this fill meanwhile look the object up again.
                filler.retry_lookups();
                return Err(PrefetchError::new(
                    RetryAdvice::WhenIdle,
                    "too many fills in progress",
                ));
            }
            FillRole::Fill(filler) => {
                let observer = filler.observe();
                let own = search.begin_fill(filler, stored).finish().await;
                (observer.outcome(), own)
            }
        };
        match outcome {
            Some(FillOutcome::Shared(entry)) => {
                if let Body::Growing(growing) = &entry.body
                    && let Err(error) = growing.ended().await
                {
                    return Err(PrefetchError::new(RetryAdvice::Later, error));
                }
                Ok(Some(source(&entry.from)))
            }
            Some(FillOutcome::Refreshed(entry)) => Ok(Some(source(&entry.from))),
            Some(FillOutcome::Retry) => Ok(None),
            Some(FillOutcome::NotShared) => match own {
                Own::Response(response) if !response.status().is_success() => {
                    Err(status_error(response.status()))
                }
                _ => Err(self.not_shared(search.request)),
            },
            Some(FillOutcome::Failed(error)) => Err(error.into()),
            None => Err(PrefetchError::new(
                RetryAdvice::Later,
                "the fill was abandoned",
            )),
        }
    }

    /// Returns the error for a response that may not be stored.
    fn not_shared(&self, request: &SiteRequest) -> PrefetchError {
        let reason = self.fetcher.refusals.find(request.object.key).map_or_else(
            || "the response is not cacheable".to_owned(),
            |refusal| refusal.to_string(),
        );
        PrefetchError::new(RetryAdvice::Never, format!("may not be stored: {reason}"))
    }

    /// Builds an [anonymous request](Self::anonymous_request), if the site's rules allow caching its object.
    pub(super) fn prefetch_request(
        &self,
        site: &str,
        url: &str,
        key: Option<Key>,
        headers: HeaderMap,
    ) -> Result<SiteRequest, PrefetchError> {
        let request = self.anonymous_request(site, url, key, headers)?;
        check_rules(&request)?;
        Ok(request)
    }

    /// Builds an unconditional GET for `url` with these headers and no client.
    pub(super) fn anonymous_request(
        &self,
        site: &str,
        url: &str,
        key: Option<Key>,
        headers: HeaderMap,
    ) -> Result<SiteRequest, PrefetchError> {
        let never = |reason: &str| PrefetchError::new(RetryAdvice::Never, reason);
        let uri: Uri = url.parse().map_err(|_| never("not a URL"))?;
        let (Some(authority), Some(path)) = (uri.authority(), uri.path_and_query()) else {
            return Err(never("not an absolute URL"));
        };
        let host = Some(authority.as_str()).filter(|host| is_host(host));
        let host = host.ok_or_else(|| never("the URL has no valid host"))?;
        let sites = self.services().sites.load();
        let selected = sites
            .select(host)
            .filter(|selected| selected.site.config.name == site)
            // A node that has just started may not know the site yet.
            .ok_or_else(|| {
                PrefetchError::new(
                    RetryAdvice::Later,
                    "this node does not serve its host for this site",
                )
            })?;
        let scheme = match uri.scheme_str() {
            Some("https") => Scheme::Https,
            _ => Scheme::Http,
        };
        let scheme = match key {
            Some(_) => scheme,
            None => {
                let http_policy = selected.site.config.http;
                self.services()
                    .endpoints
                    .served_scheme(scheme, host, http_policy)
            }
        };
        let visitor = Visitor::new(Ipv4Addr::UNSPECIFIED.into(), scheme, host);
        let own_key = selected.key(scheme, None, path.as_str(), &headers);
        // If the peer that offered the object has a different cache key, assume that its key includes the port.
        let port = visitor.explicit_port();
        let caller = Caller {
            foreign_port: port.filter(|_| key.is_some_and(|key| key != own_key)),
            decision: SchemeDecision::Serve,
            visitor: visitor.into_owned(),
            identity: None,
            interim: None,
            metrics: self.services().metrics.site(site),
            previous_hop: PreviousHop::default(),
        };
        // A request without a key is the owner's or continues a visitor's, so it is no prefetch.
        let head = match key {
            Some(_) => RequestHead::prefetch(Uri::from(path.clone()), headers),
            None => RequestHead::get(Uri::from(path.clone()), headers),
        };
        Ok(SiteRequest::new(
            self.services(),
            &sites,
            selected,
            head,
            caller,
        ))
    }
}

/// Checks whether what was `found` for the prefetch of `file` can serve the visitor's own request from the cache. If the
/// origin's response cannot, nothing more is prefetched from that folder for a while.
pub(crate) fn judge(fetcher: &Fetcher, file: &SiteRequest, found: &Found) -> bool {
    let status = match found {
        Found::Entry(_, delivery) if delivery.origin_error.is_some() => return false,
        Found::Entry(entry, _) if entry.head.freshness.is_shareable() => return true,
        Found::Entry(entry, _) => entry.head.status,
        Found::Private(response) => response.status(),
        _ => return false,
    };
    // Neither an error nor a playlist says anything about the files beside it.
    if status < StatusCode::BAD_REQUEST && MediaFile::of(file.target()) != Some(MediaFile::Playlist)
    {
        fetcher.paused_folders.pause(file);
    }
    false
}

/// Checks whether the site's rules allow caching the object of `request`.
fn check_rules(request: &SiteRequest) -> Result<(), PrefetchError> {
    let never = |reason: &str| Err(PrefetchError::new(RetryAdvice::Never, reason));
    match request.decisions.verdict {
        AccessVerdict::Deny { rule, .. } => {
            never(&format!("access rule {} of the site denies it", rule + 1))
        }
        AccessVerdict::TooLong => never("its path is too long"),
        AccessVerdict::Maintenance => never("the site is in maintenance"),
        AccessVerdict::TakenDown { .. } => never("the site has taken it down"),
        AccessVerdict::Serve if request.decisions.bypasses => {
            never("the site bypasses the cache for it")
        }
        AccessVerdict::Serve => Ok(()),
    }
}

/// Returns the entry, or an error if its status is 4xx or 5xx.
fn check_status(
    entry: Arc<Entry>,
    from: WarmSource,
) -> Result<(Arc<Entry>, WarmSource), PrefetchError> {
    let status = entry.head.status;
    if status.is_client_error() || status.is_server_error() {
        return Err(status_error(status));
    }
    Ok((entry, from))
}

fn status_error(status: StatusCode) -> PrefetchError {
    let retry = if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        RetryAdvice::Later
    } else {
        RetryAdvice::Never
    };
    PrefetchError::new(retry, format!("origin responded with {}", status.as_u16()))
}

fn source(from: &Provenance) -> WarmSource {
    match from {
        Provenance::Store => WarmSource::Stored,
        Provenance::Peer(_) => WarmSource::Peer,
        Provenance::Shield(..) => WarmSource::Home,
        Provenance::Origin => WarmSource::Origin,
    }
}
