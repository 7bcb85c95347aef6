//! The way in which a request has obtained its entry.

use cache::{
    deliver::cache_status::Fwd,
    entry::Entry,
    policy,
    sharing::{Permit, Renewal},
};
use http::{HeaderMap, StatusCode};
use runtime::request_error::ServeError;

use crate::request::SiteRequest;

/// The way a request obtained its entry, for metrics and `Cache-Status`.
pub struct DeliveryInfo {
    /// The request's permit for the entry.
    pub permit: Permit,
    /// The outcome in metrics and the access log.
    pub outcome: metrics::RequestOutcome,
    /// Why the request was forwarded, if it was.
    pub fwd: Option<Fwd>,
    /// The status of the upstream response, if there was one.
    pub fwd_status: Option<StatusCode>,
    /// Whether this request started the fill.
    pub leads: bool,
    /// Whether the entry came from a fill that this request led or joined.
    pub filled: bool,
    /// The error that this stale response replaces, if any.
    pub origin_error: Option<ServeError>,
    /// The headers for this request only. Set if the origin responded to this very request.
    pub own_headers: Option<Box<HeaderMap>>,
}

impl DeliveryInfo {
    /// Checks whether this request caused an upstream request, even one that failed.
    pub(crate) fn went_upstream(&self) -> bool {
        self.leads || self.fwd.is_some() && !self.filled
    }

    /// Checks whether the body was fetched, rather than read from the cache.
    pub fn is_fetched(&self) -> bool {
        matches!(
            self.outcome,
            metrics::RequestOutcome::Miss | metrics::RequestOutcome::Collapsed
        )
    }

    /// Describes a response from the cache that needed no upstream request.
    pub fn hit(permit: Permit, outcome: metrics::RequestOutcome) -> Self {
        Self {
            permit,
            outcome,
            fwd: None,
            fwd_status: None,
            leads: false,
            filled: false,
            origin_error: None,
            own_headers: None,
        }
    }

    /// Describes a stored response that the origin has revalidated.
    pub fn refreshed(permit: Permit, leads: bool, fwd: Fwd) -> Self {
        Self {
            outcome: metrics::RequestOutcome::Revalidated,
            ..Self::filled(permit, leads, fwd, StatusCode::NOT_MODIFIED)
        }
    }

    /// Describes `entry` after the origin has responded to `request` with a 304 with these `headers`. Returns `None` if that
    /// does not confirm the entry.
    pub fn not_modified(
        request: &SiteRequest,
        entry: &Entry,
        headers: HeaderMap,
        fwd: Fwd,
    ) -> Option<Self> {
        if request.renew(&entry.head, &headers, request.validity.now_ms) == Renewal::Unconfirmed {
            return None;
        }
        let permit = request.confirmed(entry)?;
        Some(Self {
            own_headers: Some(Box::new(policy::confirmed::own_headers(headers))),
            ..Self::refreshed(permit, false, fwd)
        })
    }

    /// Describes a stale response that is served in place of an origin error.
    pub fn stale_on_error(permit: Permit, error: &ServeError, fwd: Fwd) -> Self {
        Self {
            fwd: Some(fwd),
            origin_error: Some(error.clone()),
            ..Self::hit(permit, metrics::RequestOutcome::Stale)
        }
    }

    /// Describes a response from a fill that the request led or joined.
    pub fn filled(permit: Permit, leads: bool, fwd: Fwd, status: StatusCode) -> Self {
        let outcome = if leads {
            metrics::RequestOutcome::Miss
        } else {
            metrics::RequestOutcome::Collapsed
        };
        Self {
            fwd: Some(fwd),
            fwd_status: Some(status),
            leads,
            filled: true,
            ..Self::hit(permit, outcome)
        }
    }
}
