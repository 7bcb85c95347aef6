//! The fast-path session of one HTTP/1.1 connection, which serves its hits.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use cache::{Source, policy::validator};
use http::{HeaderMap, HeaderName, HeaderValue, Version, header};
use rule_engine::{forward, public_endpoints::SchemeDecision, rules::response_edits::add_via};
use runtime::request_error::{Kind, ServeError};
use serve::{
    Connection,
    connection::protocol::ProtocolVersions,
    fast_path::{FastPath, FastResponse, PlainRequest, Session},
    visitor::VisitorSource,
};

use super::{
    FastProxy, RequestTime, filter_headers,
    hit::HitRequest,
    hit_record::HitRecord,
    host_context::HostContext,
    method_of,
    write::{write_cache_status, write_head, write_header},
};
use crate::{
    proxy::receive::acme,
    telemetry::records::{Draft, Head},
};

impl FastPath for FastProxy {
    fn session(&self, connection: &Arc<Connection>) -> Box<dyn Session> {
        Box::new(FastSession {
            fast: self.clone(),
            connection: connection.clone(),
            visitors: self.proxy.visitors(connection),
            protocol: connection.protocol_versions(Version::HTTP_11),
            context: None,
            received: RequestTime::now(&self.services().clock),
            source: Source::Memory,
            from_disk: Arc::default(),
            draft: Draft::default(),
            record: None,
        })
    }
}

/// The handler for the plain requests of one HTTP/1.1 connection.
struct FastSession {
    fast: FastProxy,
    connection: Arc<Connection>,
    visitors: VisitorSource,
    protocol: ProtocolVersions,
    /// The resolved host of the last request. Clients usually stay with one host.
    context: Option<Arc<HostContext>>,
    /// When the current request was read.
    received: RequestTime,
    /// The source of the last response body, apart from the bytes counted in `from_disk`.
    source: Source,
    from_disk: Arc<AtomicU64>,
    /// The request part of the last hit's access record. `record` has the response part, and is `None` once the
    /// record is written or if records are disabled.
    draft: Draft,
    record: Option<HitRecord>,
}

impl Session for FastSession {
    fn respond(&mut self, request: &PlainRequest<'_>, out: &mut Vec<u8>) -> Option<FastResponse> {
        let fast = &self.fast;
        let connection = &self.connection;
        self.received = RequestTime::now(&fast.services().clock);
        if connection.login.get().is_some() || acme::may_be_challenge(request.target) {
            return None;
        }
        let visitor = self.visitors.of(request.host, request);
        let now_ms = self.received.ms;
        let last = self.context.take();
        let visitors = &self.visitors;
        self.context = Some(fast.resolve_host(last, visitors, &visitor, request, now_ms)?);
        let context = self.context.as_deref()?;
        if context.decision != SchemeDecision::Serve {
            return None;
        }
        let method = method_of(request);
        let is_read = |name: &str| forward::selects(name) || context.site.reads_header(name);
        let headers = filter_headers(request, is_read);
        let vary_headers = |names: &[HeaderName]| named_headers(request, names);
        let key = context.key(request.target, &headers);
        let plain_request = HitRequest {
            visitor: &visitor,
            method: &method,
            target: request.target,
            headers: &headers,
            key,
            now_ms,
        };
        let hit = fast.hit(context, plain_request, request, vary_headers)?;
        let (hit, prepared) = fast.select_coding(hit, request)?;
        self.source = hit.body.as_ref().map_or(Source::Memory, |body| body.1);
        self.from_disk.store(0, Ordering::Relaxed);
        let head_start = out.len();
        let (status, head, range) = fast.serialize_hit(&hit, &prepared, &method, &headers, out)?;
        let length = range.end - range.start;
        let body = fast.body(key, &hit, range, &self.from_disk)?;
        fast.admit(&hit)?;
        fast.record_page_file(&hit, request);
        hit.add_own_headers(|name, value| write_header(&name, &[value.as_bytes()], out));
        let age_s = hit.entry.head.freshness.age_s(now_ms);
        let mut digits = itoa::Buffer::new();
        write_header(&header::AGE, &[digits.format(age_s).as_bytes()], out);
        write_cache_status(&fast.hit_status(&hit), out);
        fast.end_head(connection, out);
        let protocol = self.protocol;
        let records = &fast.proxy.state.records;
        let record = fast.count_hit(&hit, connection, protocol, status, length, self.received);
        if records.wants() {
            let is_proxied = !self.visitors.has_one_visitor();
            let sent = context.record_head(protocol, &visitor, &method, request.target, request);
            self.draft.fill(records, &Head { is_proxied, ..sent });
            self.draft.set_unedited_response(&hit.entry.head.headers);
            self.draft.add_response_bytes(&head);
            self.draft.add_response_bytes(&out[head_start..]);
            self.record = Some(record);
        }
        Some(FastResponse { head, body })
    }

    fn record_sent(&mut self, body_bytes: u64) {
        let services = self.fast.services();
        let records = &self.fast.proxy.state.records;
        services.metrics.sent(body_bytes);
        let Some(context) = &self.context else {
            return;
        };
        let from_disk = self.from_disk.load(Ordering::Relaxed).min(body_bytes);
        context.metrics.bytes(Source::Disk, from_disk);
        context.metrics.bytes(self.source, body_bytes - from_disk);
        let Some(record) = self.record.take() else {
            return;
        };
        let source = if from_disk > 0 && from_disk == body_bytes {
            Source::Disk
        } else {
            self.source
        };
        record.write(
            records,
            &self.draft,
            context,
            self.received,
            source,
            body_bytes,
        );
        self.draft.shrink();
    }

    fn rejection_response(&mut self, kind: Kind, line: &[u8]) -> Option<Bytes> {
        let fast = &self.fast;
        let host = self.context.as_deref().map_or("", |context| &context.host);
        let in_flight = (fast.proxy).start_accounting_unparsed(
            self.protocol,
            self.visitors.address,
            host,
            line,
        );
        let request_line = "a request with rejected headers".to_owned();
        let error = ServeError::new(kind, "");
        let mut response = fast.proxy.error_response(None, request_line, &error, false);
        add_via(response.headers_mut(), &fast.proxy.state.via);
        in_flight.attach_to(&mut response, &fast.services().me);
        let body = response.body_mut().take_whole()?;
        response.body_mut().record_sent(body.len() as u64);
        let status = response.status();
        let headers = response.headers_mut();
        headers.insert(
            header::DATE,
            validator::date_value(fast.services().now() / 1000),
        );
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        let mut head = Vec::new();
        write_head(status, headers, &mut head);
        Some([&head[..], b"\r\n", &body].concat().into())
    }
}

/// Returns the request headers with these `names`.
fn named_headers(request: &PlainRequest<'_>, names: &[HeaderName]) -> HeaderMap {
    let is_named = |name: &str| names.iter().any(|n| name.eq_ignore_ascii_case(n.as_str()));
    filter_headers(request, is_named)
}
