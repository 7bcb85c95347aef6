//! The steering listeners: they redirect any request for a site's host to the nearest healthy edge. They respond to
//! ACME challenges themselves, because DNS may point here.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    http::{
        HeaderMap, HeaderValue, StatusCode, Uri,
        header::{CACHE_CONTROL, HOST, LOCATION, RETRY_AFTER},
        uri::Authority,
    },
    response::{IntoResponse, Response},
};
use certificate::{
    acme::{ACME_CHALLENGE_PATH, acme_challenge_response},
    names::AUTO,
};
use runtime::{
    forwarded::{self, Scheme},
    label,
};
use site::normal_host;
use tracing::debug;
use wire::{RankedEdge, visit};

use super::App;
use crate::{
    metrics::NO_NAME,
    nodes::steer::{self, EdgeScheme, Reason, rank},
};

/// `Retry-After` when no edge is ready, in seconds: gossip takes about this long to discover a new one.
const RETRY_AFTER_S: HeaderValue = HeaderValue::from_static("3");
/// Maximum number of edges in the round-robin.
const CANDIDATES_MAX: usize = 64;

/// Builds the router of a steering listener.
pub(crate) fn router(app: Arc<App>, is_https: bool) -> Router {
    Router::new().fallback(handle).with_state((app, is_https))
}

async fn handle(
    State((app, is_https)): State<(Arc<App>, bool)>,
    ConnectInfo(socket): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    if let Some(response) = acme_challenge(&app, &request) {
        return response.into_response();
    }
    let mut response = redirect(&app, is_https, socket, &request).unwrap_or_else(|error| {
        app.metrics.not_steered(error.label());
        error.into_response()
    });
    let no_store = HeaderValue::from_static("no-store");
    response.headers_mut().insert(CACHE_CONTROL, no_store);
    response
}

/// Returns the response to one of the cluster's own ACME challenges. Others are redirected to an edge.
fn acme_challenge(app: &App, request: &Request) -> Option<String> {
    let path = request.uri().path();
    if !path.starts_with(ACME_CHALLENGE_PATH) {
        return None;
    }
    let host = host_of(request.uri(), request.headers())?;
    let sites = app.sites.snapshot();
    let selected = sites.map().select(host)?;
    if selected.site.tls.as_deref() != Some(AUTO) {
        return None;
    }
    let certificates = app.certificates.snapshot();
    let tokens = certificates.tokens();
    let is_ours = |token: &str| tokens.is_none_or(|tokens| tokens.iter().any(|own| own == token));
    acme_challenge_response(path, &certificates.account()?.thumbprint, is_ours)
}

fn redirect(
    app: &App,
    is_https: bool,
    socket: SocketAddr,
    request: &Request,
) -> Result<Response, SteeringError> {
    let host = host_of(request.uri(), request.headers()).ok_or(SteeringError::BadHost)?;
    let sites = app.sites.snapshot();
    let map = sites.map();
    if map.sites().is_empty() {
        return Err(SteeringError::NoSites);
    }
    let selected = map.select(host).ok_or(SteeringError::UnknownHost)?;
    if visit::is_from_cluster(request, Some(&app.config.secret)) == Some(true) {
        return Ok([(visit::HEADER, visit::SAME_CLUSTER)].into_response());
    }

    let client = forwarded::read(socket.ip(), request.headers(), &app.config.trust_forwarded);
    let is_https = client
        .scheme
        .map_or(is_https, |scheme| scheme == Scheme::Https);
    let client_location = app.places.locate(client.address);
    app.metrics.count_geo_lookup(client_location.source());
    let vantage = client_location.vantage(client.address);
    let atlas = app.topology();
    let nodes = atlas.placed_nodes();
    let nodes = nodes.filter(|placed| !is_https || placed.node.https_url().is_some());
    let mut ranked = rank::edges_for(vantage, nodes, CANDIDATES_MAX);
    let is_any_ready = !ranked.is_empty();
    let scheme_at = |edge: &RankedEdge| {
        let name = || url_host(&steer::location(&edge.https, &selected.host, "/"));
        let serves_https = !edge.https.is_empty();
        let is_certified = serves_https && app.identities.is_certified(&name(), &selected.site);
        steer::edge_scheme(is_https, selected.site.http, serves_https, is_certified)
    };
    ranked.retain(|edge| steer::leads_to_site(edge, map.sites(), || scheme_at(edge)));
    let turn = app.requests.round_robin.fetch_add(1, Ordering::Relaxed);
    let edge = steer::choose(&ranked, turn).ok_or(if is_any_ready {
        SteeringError::NoName
    } else {
        SteeringError::NoEdge
    })?;
    let reason = match edge.distance_km {
        Some(_) => Reason::Nearest,
        None => Reason::Unlocated,
    };

    let path = request.uri().path_and_query().map_or("/", |p| p.as_str());
    let base = match scheme_at(edge) {
        EdgeScheme::Https => &edge.https,
        EdgeScheme::Http => &edge.http,
        EdgeScheme::Refused => return Err(SteeringError::PlainHttp),
    };
    let location = steer::location(base, &selected.host, path);
    let text = format!("see {location}\n");
    let location = HeaderValue::try_from(location).map_err(|_| SteeringError::BadHost)?;
    app.metrics.steered(&edge.id, reason.label());
    debug!(edge = %edge.id, site = selected.site.name, reason = reason.label(), "client steered");
    Ok((StatusCode::TEMPORARY_REDIRECT, [(LOCATION, location)], text).into_response())
}

/// Returns the host name of a URL.
fn url_host(url: &str) -> String {
    normal_host(settings::host::authority(url))
}

/// Returns a request's host: from an absolute target, or else from its single `Host` header (RFC 9112 §3.2, §3.2.2).
fn host_of<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    let mut hosts = headers.get_all(HOST).iter();
    let field = hosts.next().map(|host| host.to_str().ok());
    if hosts.next().is_some() {
        return None;
    }
    let host = match uri.authority() {
        Some(authority) => authority.as_str(),
        None => field??,
    };
    let authority: Authority = host.parse().ok()?;
    (!authority.host().is_empty() && !host.contains('@')).then_some(host)
}

label! {
    /// The reason why a client is not redirected.
    enum SteeringError {
        /// The request has no valid host.
        BadHost = "bad-host",
        UnknownHost = "unknown-host",
        NoSites = "no-sites",
        /// No edge is ready, or none serves HTTPS where that is needed.
        NoEdge = "no-edge",
        /// Edges are ready, but none has a URL that would identify the requested site.
        NoName = NO_NAME,
        /// The site refuses plain HTTP.
        PlainHttp = "plain-http",
    }
}

impl IntoResponse for SteeringError {
    fn into_response(self) -> Response {
        let (status, text) = match self {
            Self::BadHost => (
                StatusCode::BAD_REQUEST,
                "the request needs exactly one valid Host header\n",
            ),
            Self::UnknownHost => (StatusCode::MISDIRECTED_REQUEST, "no site has this host\n"),
            Self::NoSites => (StatusCode::NOT_FOUND, "no sites are configured\n"),
            Self::PlainHttp => (
                StatusCode::FORBIDDEN,
                "this site is served over HTTPS only\n",
            ),
            Self::NoName => (
                StatusCode::SERVICE_UNAVAILABLE,
                "no edge has a name for this site: advertise.http of the edges needs {host}, such as \
                 http://{host}.fra.cdn.example.com\n",
            ),
            Self::NoEdge => {
                let headers = [(RETRY_AFTER, RETRY_AFTER_S)];
                let text = "no edge is ready, try again\n";
                return (StatusCode::SERVICE_UNAVAILABLE, headers, text).into_response();
            }
        };
        (status, text).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_comes_from_the_target_or_a_single_host_header() {
        for (target, hosts, host) in [
            ("/", &["www.a.test:80"][..], Some("www.a.test:80")),
            ("http://b.test/x", &["a.test"], Some("b.test")),
            ("/", &["[::1]:8080"], Some("[::1]:8080")),
            ("/", &[], None),
            ("/", &["a.test", "b.test"], None),
            ("http://b.test/x", &["a.test", "b.test"], None),
            ("/", &[""], None),
            ("/", &["a b"], None),
            ("/", &["a/../b"], None),
            ("/", &["u@a.test"], None),
        ] {
            let uri: Uri = target.parse().unwrap();
            let mut map = HeaderMap::new();
            for field in hosts {
                map.append(HOST, field.parse().unwrap());
            }
            assert_eq!(host_of(&uri, &map), host, "{target} {hosts:?}");
        }
    }
}
