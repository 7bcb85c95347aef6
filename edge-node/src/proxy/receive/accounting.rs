//! Request accounting. It starts when the request headers arrive, so that every request is counted and logged exactly
//! once, however it ends.

use std::{net::IpAddr, sync::Arc};

use cache::Source;
use http::{Request, Response, StatusCode, Version, header, uri};
use metrics::RequestOutcome;
use rule_engine::Sites;
use runtime::{
    headers::HeaderText as _,
    request_error::{Kind, ServeError},
};
use serve::{
    Connection, ConnectionInfo, UnservedRecorder,
    connection::{
        country::Country,
        protocol::{Protocol, ProtocolVersions},
    },
    preamble::{Handshake, HandshakeObserver},
};
use tls::stream::SessionInfo;
use tokio::time::Instant;

use crate::{
    proxy::{
        Proxy,
        respond::body::{Account, InFlightRequest, Payload, Trace},
    },
    telemetry::records::{Draft, Head},
};

impl Proxy {
    /// Starts accounting for `request`. The returned value tracks it until it has a response.
    pub(in crate::proxy) fn start_accounting<B>(
        &self,
        request: &Request<B>,
        connection: &Connection,
    ) -> InFlightRequest {
        let services = self.services();
        let records = &self.state.records;
        let sites = services.sites.load();
        let is_recording = records.wants();
        let headers = request.headers();
        let visitors = (is_recording || sites.has_geo()).then(|| self.visitors(connection));
        let protocol = connection.protocol_versions(request.version());
        let country = visitors.as_ref().and_then(|visitors| {
            let (address, _) = visitors.source_of(headers);
            self.country(&sites, connection, address)
        });
        let draft = visitors.filter(|_| is_recording).map(|visitors| {
            let uri = request.uri();
            let authority = uri.authority().map(uri::Authority::as_str);
            let host = headers.text(header::HOST);
            let target = uri.path_and_query().map(uri::PathAndQuery::as_str);
            let host = authority.or(host).unwrap_or_default();
            let (address, scheme) = visitors.source_of(headers);
            let head = Head {
                versions: protocol,
                // A rejected request belongs to no site, but the privacy settings of the host's site still apply.
                source: (sites.visible_address(address, host), scheme),
                host,
                port: None,
                method: request.method().as_str(),
                target: target.or(authority).unwrap_or_default(),
                headers,
                is_proxied: !visitors.has_one_visitor(),
                identity: None,
            };
            Box::new(records.draft(&head))
        });
        InFlightRequest::new(Account {
            metrics: services.metrics.clone(),
            records: records.clone(),
            site: None,
            protocol,
            country,
            started: Instant::now(),
            draft,
        })
    }

    /// Starts accounting for a request whose headers cannot be parsed. `line` is its request line, possibly truncated.
    /// `host` is the host of the previous request, or empty if there was none; the request may then be for any site.
    pub(in crate::proxy) fn start_accounting_unparsed(
        &self,
        protocol: ProtocolVersions,
        address: IpAddr,
        host: &str,
        line: &[u8],
    ) -> InFlightRequest {
        let services = self.services();
        let records = &self.state.records;
        let sites = services.sites.load();
        let country = sites.country(address);
        let logged_address = || match host {
            "" => sites.address_visible_to_all(address),
            host => sites.visible_address(address, host),
        };
        let draft = || {
            let draft = Draft::from_request_line(records, protocol, logged_address(), line);
            Box::new(draft)
        };
        InFlightRequest::new(Account {
            metrics: services.metrics.clone(),
            records: records.clone(),
            site: None,
            protocol,
            country: country.and_then(|code| services.metrics.country(code)),
            started: Instant::now(),
            draft: records.wants().then(draft),
        })
    }

    /// Returns the visitor's country, if a geo database is in use.
    pub(in crate::proxy) fn country(
        &self,
        sites: &Sites,
        connection: &Connection,
        address: IpAddr,
    ) -> Option<Arc<Country>> {
        if !sites.has_geo() {
            return None;
        }
        let look_up = || self.services().metrics.country(sites.country(address)?);
        connection.country.of(address, look_up)
    }
}

impl UnservedRecorder for Proxy {
    fn record_unserved(
        &self,
        arrival: &ConnectionInfo,
        version: Version,
        refusal: Option<Kind>,
        line: &[u8],
    ) {
        let protocol = ProtocolVersions {
            protocol: version.into(),
            tls: arrival.tls,
        };
        let in_flight = self.start_accounting_unparsed(protocol, arrival.from.ip(), "", line);
        if let Some(kind) = refusal {
            let request_line = "an unserved request".to_owned();
            let error = ServeError::new(kind, "");
            // This response is built for accounting only and is never sent.
            let mut response = self.error_response(None, request_line, &error, false);
            in_flight.attach_to(&mut response, &self.services().me);
        }
    }
}

impl HandshakeObserver for Proxy {
    fn ended(&self, result: Handshake, agreed: Option<SessionInfo>) {
        self.services().metrics.count_handshake(result, agreed);
    }

    fn lacked_certificate(&self, name: &str) {
        let records = &self.state.records;
        records
            .samples()
            .note_missing_certificate(name, records.now_ms());
    }

    fn responded_without_tls(&self, from: IpAddr, line: &[u8], body_bytes: u64) {
        let protocol = ProtocolVersions {
            protocol: Protocol::Http11,
            tls: None,
        };
        let in_flight = self.start_accounting_unparsed(protocol, from, "", line);
        let status = StatusCode::BAD_REQUEST;
        let trace = Trace::new(RequestOutcome::Error, Source::Memory, status);
        let mut response = Response::new(Payload::empty(trace));
        *response.status_mut() = status;
        in_flight.attach_to(&mut response, &self.services().me);
        response.body_mut().record_sent(body_bytes);
    }
}
