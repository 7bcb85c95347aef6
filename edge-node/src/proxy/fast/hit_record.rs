//! Metrics and access records for fast-path hits, which have neither a header map nor a trace.

use std::{sync::Arc, time::Duration};

use cache::Source;
use http::{Method, StatusCode};
use metrics::RequestOutcome;
use rule_engine::forward;
use serve::{
    Connection,
    connection::{country::Country, protocol::ProtocolVersions},
    visitor::Visitor,
};

use super::{FastProxy, RequestTime, hit::Hit, host_context::HostContext};
use crate::telemetry::records::{Completion, Draft, Head, Records};

/// The response details in the access record of a hit.
pub(super) struct HitRecord {
    status: StatusCode,
    /// The length of the response body in bytes.
    length: u64,
    waited: Duration,
    country: Option<Arc<Country>>,
}

impl FastProxy {
    /// Counts a hit whose response is ready, and returns the details for its access record.
    pub(super) fn count_hit(
        &self,
        hit: &Hit<'_>,
        connection: &Connection,
        protocol: ProtocolVersions,
        status: StatusCode,
        length: u64,
        received: RequestTime,
    ) -> HitRecord {
        let metrics = &self.services().metrics;
        let context = hit.context;
        let waited = received.at.elapsed();
        metrics.observe_duration(RequestOutcome::Hit, waited);
        context.metrics.request(RequestOutcome::Hit, status, waited);
        let country = (self.proxy).country(&context.sites, connection, hit.visitor.address);
        metrics.count_response(status, protocol, country.as_deref());
        HitRecord {
            status,
            length,
            waited,
            country,
        }
    }
}

impl HitRecord {
    /// Completes and writes the access record in `draft`, with the number of body bytes sent.
    pub(super) fn write(
        &self,
        records: &Records,
        draft: &Draft,
        context: &HostContext,
        received: RequestTime,
        source: Source,
        bytes: u64,
    ) {
        let elapsed = received.at.elapsed();
        let ending = Completion {
            ended_ms: received.ms + u64::try_from(elapsed.as_millis()).unwrap_or_default(),
            duration: elapsed,
            first_byte_time: self.waited,
            site: &context.metrics.name,
            status: self.status.as_u16(),
            bytes,
            is_truncated: bytes < self.length,
            is_broken: false,
            outcome: RequestOutcome::Hit,
            source,
            detail: "",
            country: self.country.as_ref().map(|country| &*country.code),
        };
        records.write(draft, &ending);
    }
}

impl HostContext {
    /// Returns the request details for the access record of a request to this host.
    pub(super) fn record_head<'a, F>(
        &'a self,
        protocol: ProtocolVersions,
        visitor: &Visitor<'_>,
        method: &'a Method,
        target: &'a str,
        headers: &'a F,
    ) -> Head<'a, F> {
        let logged_address = forward::hop_client(visitor.address, &self.site.config.privacy);
        Head {
            versions: protocol,
            source: (logged_address, visitor.scheme),
            host: &self.host,
            port: visitor.explicit_port(),
            method: method.as_str(),
            target,
            headers,
            is_proxied: false,
            identity: None,
        }
    }
}
