//! Purges on the peer listener: control planes push records, and peers request records that they miss.
//!
//! A push from a node not known to be a control plane is only a hint: this node then queries its configured control
//! planes and acknowledges the records they have. A newly started control plane is therefore only delayed.

use std::time::Duration;

use cache::entry::Entry;
use http::{HeaderMap, Request, Response, StatusCode};
use membership::node::NodeId;
use purge::{Record, SCOPES_MAX};
use runtime::{headers::HeaderText as _, timer::TimeLimit};
use serve::{Connection, body::RequestBody};
use tokio::time::Instant;
use tracing::{debug, warn};
use upstream::shield::protocol;
use wire::{ErrorResponse, PURGE_PAGE_BYTES_MAX, PURGE_PAGE_MAX, PurgeApplied, PurgePush};

use super::{PeerApi, PeerBody, json_response, requested_url, signed_body};
use crate::trust::PurgeHandling;

/// Maximum body size: a page of records plus the surrounding JSON.
const BODY_BYTES_MAX: usize = PURGE_PAGE_BYTES_MAX + (64 << 10);
/// Timeout for control planes to confirm another node's purges, and the polling interval. Other control planes learn of
/// a purge slightly later than the one that accepted it.
const CONFIRM_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);

impl PeerApi {
    /// Applies pushed records, and responds once they are on disk.
    pub(super) async fn purge(
        &self,
        from: &NodeId,
        connection: &Connection,
        request: Request<RequestBody>,
    ) -> Response<PeerBody> {
        let handling = match &self.admin.trust {
            Some(trust) => trust.purges_from(from, connection.node.as_ref()),
            None => PurgeHandling::Apply,
        };
        let slots = match handling {
            PurgeHandling::Apply => &self.pushes,
            PurgeHandling::ApplyIfConfirmed => &self.unconfirmed_pushes,
            PurgeHandling::Refuse => {
                let error = "only control planes may send purges";
                return error_response(StatusCode::FORBIDDEN, error, None);
            }
        };
        let Ok(_slot) = slots.try_acquire() else {
            let error = "too many concurrent purge pushes";
            return error_response(StatusCode::SERVICE_UNAVAILABLE, error, None);
        };
        let body = match signed_body(request, BODY_BYTES_MAX).await {
            Ok(body) => body,
            Err(status) => {
                let error = match status {
                    StatusCode::FORBIDDEN => "the body does not match its signature",
                    _ => "the push is too large or too slow",
                };
                return error_response(status, error, None);
            }
        };
        let push: PurgePush = match serde_json::from_slice(&body) {
            Ok(push) => push,
            Err(error) => {
                let error = format!("invalid purge push: {error}");
                return error_response(StatusCode::BAD_REQUEST, &error, None);
            }
        };
        if let Some((error, field)) = validation_error(&push.records, self.clock.unix_ms()) {
            return error_response(StatusCode::BAD_REQUEST, &error, Some(field));
        }
        self.metrics.count_peer_response("purge");
        let mut records = push.records;
        if handling == PurgeHandling::ApplyIfConfirmed {
            if !self.is_confirmed(from, &records).await {
                let error = "no control plane has confirmed these purges";
                return error_response(StatusCode::SERVICE_UNAVAILABLE, error, None);
            }
            // The confirmed purges were pulled from a control plane and are in effect, so only wait until they are on
            // disk.
            records.clear();
        }
        match self.purges.apply(records, None).await {
            Ok(applied) => json_response(StatusCode::OK, &PurgeApplied { applied }),
            Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string(), None),
        }
    }

    /// Checks whether a control plane has these records. If so, this node has now pulled them.
    async fn is_confirmed(&self, from: &NodeId, records: &[Record]) -> bool {
        let last = records.iter().map(|record| record.at).max();
        let last = last.unwrap_or_default();
        let deadline = Instant::now() + CONFIRM_TIMEOUT.get();
        while Instant::now() < deadline {
            if self.purges.catch_up(last, CONFIRM_INTERVAL).await {
                return self.purges.as_of().log == last.log;
            }
        }
        if self.unconfirmed_log_limit.is_due(from.as_str()) {
            warn!(
                %from,
                "purges not applied: the sender is not a known control plane, and no configured control plane has them"
            );
        }
        false
    }

    /// Serves the records that a peer is missing, as far as this node still has them.
    pub(super) fn purges(&self, query: Option<&str>) -> Response<PeerBody> {
        let number = |name: &str| -> Result<Option<u64>, ()> {
            let parameters = query.unwrap_or_default().split('&');
            let mut values =
                parameters.filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            let value = values.next().map(str::parse);
            value.transpose().map_err(drop)
        };
        let (Ok(log), Ok(after), Ok(limit)) = (number("log"), number("after"), number("limit"))
        else {
            let error = "log, after and limit must be numbers";
            return error_response(StatusCode::BAD_REQUEST, error, None);
        };
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.unwrap_or(PURGE_PAGE_MAX);
        let log = log.unwrap_or(0);
        let after = after.unwrap_or(0);
        self.metrics.count_peer_response("purges");
        json_response(StatusCode::OK, &self.purges.page(log, after, limit))
    }

    /// Checks whether this node may have missed a purge. If so, it refuses requests for the current version of an
    /// object.
    pub(super) fn may_have_missed_purges(&self, headers: &HeaderMap) -> bool {
        let site = headers.text(protocol::SITE_HEADER).unwrap_or_default();
        !self.purges.is_sure_of(site)
    }

    /// Checks whether a stored object was purged. Returns false if the request does not name its URL.
    pub(super) fn is_purged(&self, headers: &HeaderMap, entry: &Entry) -> bool {
        let Some([site, host, target]) = requested_url(headers) else {
            return false;
        };
        let is_purged = self.purges.is_invalidated(site, host, target, entry);
        if is_purged {
            debug!(site, host, target, "peer requested a purged object");
        }
        is_purged
    }
}

/// Validates pushed records. Returns the error message and the offending field, if any.
fn validation_error(records: &[Record], now_ms: u64) -> Option<(String, &'static str)> {
    if records.len() > PURGE_PAGE_MAX {
        return Some((format!("more than {PURGE_PAGE_MAX} records"), "records"));
    }
    let is_invalid = |record: &&Record| !(1..=SCOPES_MAX).contains(&record.purge.scopes.len());
    if let Some(invalid) = records.iter().find(is_invalid) {
        let error = format!("record {} has no scopes, or too many", invalid.at.seq);
        return Some((error, "scopes"));
    }
    let is_implausible = records.iter().any(|record| !record.at.is_plausible(now_ms));
    is_implausible.then(|| ("the purge log position is in the future".to_owned(), "log"))
}

pub(super) fn error_response(
    status: StatusCode,
    error: &str,
    field: Option<&str>,
) -> Response<PeerBody> {
    let body = ErrorResponse {
        error: error.to_owned(),
        field: field.map(str::to_owned),
        line: None,
    };
    json_response(status, &body)
}
