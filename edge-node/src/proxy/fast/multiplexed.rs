//! Hits over HTTP/2 and HTTP/3, which the HTTP library writes.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use cache::entry::{PreparedHead, TimedHeaders};
use http::{HeaderMap, HeaderName, Method, Request, Response, Version, header};
use rule_engine::{forward, public_endpoints::SchemeDecision};
use serve::{
    Connection,
    fast_path::{HeaderClass, classify_header},
};

use super::{
    FastProxy, RequestTime,
    hit::{Hit, HitRequest},
    host_context::HostContext,
};
use crate::{
    proxy::{receive::acme, respond::body::Payload},
    telemetry::records::Head,
};

/// The site of a connection's last request, cached because clients usually stay with one site.
#[derive(Default)]
pub(crate) struct LastSite(ArcSwapOption<HostContext>);

impl FastProxy {
    /// Returns the response to an HTTP/2 or HTTP/3 request, if the request is plain and a hit in memory.
    pub(crate) fn multiplexed_hit(
        &self,
        request: &Request<impl http_body::Body>,
        connection: &Connection,
        LastSite(last): &LastSite,
    ) -> Option<Response<Payload>> {
        let uri = request.uri();
        let headers = request.headers();
        let is_plain = self.is_plain(request, connection);
        let authority = uri.authority().filter(|_| is_plain)?.as_str();
        let received = RequestTime::now(&self.services().clock);
        let before = last.load_full();
        let visitors = self.proxy.visitors(connection);
        let visitor = visitors.of(authority, headers);
        let now_ms = received.ms;
        let context = self.resolve_host(before.clone(), &visitors, &visitor, headers, now_ms)?;
        if !before.is_some_and(|before| Arc::ptr_eq(&before, &context)) {
            last.store(Some(context.clone()));
        }
        let target = uri.path_and_query()?.as_str();
        if context.decision != SchemeDecision::Serve || acme::may_be_challenge(target) {
            return None;
        }
        let vary_headers = |_: &[HeaderName]| headers.clone();
        let key = context.key(target, headers);
        let plain_request = HitRequest {
            visitor: &visitor,
            method: request.method(),
            target,
            headers,
            key,
            now_ms,
        };
        let hit = self.hit(&context, plain_request, headers, vary_headers)?;
        let (hit, prepared) = self.select_coding(hit, headers)?;
        let (mut body, source) = hit.body.clone()?;
        self.admit(&hit)?;
        self.record_page_file(&hit, headers);
        if request.method() == Method::HEAD {
            body.clear();
        }
        // The body is handed to the connection in one piece, so all of it counts as sent.
        let status = hit.entry.head.status;
        let body_bytes = body.len() as u64;
        self.services().metrics.sent(body_bytes);
        context.metrics.bytes(source, body_bytes);
        let protocol = connection.protocol_versions(request.version());
        let record = self.count_hit(&hit, connection, protocol, status, body_bytes, received);
        let mut response = Response::new(Payload::counted(body));
        *response.status_mut() = status;
        *response.headers_mut() = self.timed_headers(&hit, &prepared);
        hit.add_own_headers(|name, value| _ = response.headers_mut().append(name, value));
        (self.proxy).add_alt_svc(connection, request.version(), response.headers_mut());
        let records = &self.proxy.state.records;
        if records.wants() {
            let head = context.record_head(protocol, &visitor, request.method(), target, headers);
            let is_proxied = !visitors.has_one_visitor();
            let mut draft = records.draft(&Head { is_proxied, ..head });
            draft.set_unedited_response(&hit.entry.head.headers);
            draft.set_response(status, response.headers());
            record.write(records, &draft, &context, received, source, body_bytes);
        }
        Some(response)
    }

    /// Checks whether `request` is a plain request over HTTP/2 or HTTP/3.
    fn is_plain(&self, request: &Request<impl http_body::Body>, connection: &Connection) -> bool {
        let headers = request.headers();
        request.version() >= Version::HTTP_2
            && connection.login.get().is_none()
            && matches!(*request.method(), Method::GET | Method::HEAD)
            && request.body().is_end_stream()
            && headers.len() <= self.proxy.state.head_fields_max
            && !forward::is_selective(headers)
            && headers
                .keys()
                .all(|name| classify_header(name.as_str()) == HeaderClass::Any)
    }

    /// Returns all response headers of a hit. They are reused for hits within the same second.
    fn timed_headers(&self, hit: &Hit<'_>, prepared: &PreparedHead) -> HeaderMap {
        let age_s = hit.entry.head.freshness.age_s(hit.now_ms);
        let last = prepared.timed.load();
        if let Some(last) = last.as_ref().filter(|last| last.age_s == age_s) {
            return last.headers.clone();
        }
        let mut headers = prepared.headers.clone();
        headers.append(header::AGE, age_s.into());
        self.hit_status(hit).append_to(&mut headers);
        let timed = TimedHeaders {
            age_s,
            headers: headers.clone(),
        };
        prepared.timed.store(Some(Arc::new(timed)));
        headers
    }
}
