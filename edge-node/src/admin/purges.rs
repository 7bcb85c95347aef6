//! `POST /v1/purges` on a standalone edge, for programs on its own machine such as `edge-node purge`.

use std::net::SocketAddr;

use axum::{
    Extension, Json,
    extract::{State, rejection::JsonRejection},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
};
use serve::ConnectionInfo;
use site::SiteMap;
use wire::{
    PurgeRequest,
    purge_dialects::{resolve, site_of},
};

use super::{Admin, error_response};

/// The requester's name in the log.
const REQUESTER: &str = "loopback";
/// The headers that show a request of a browser, or one that has passed a proxy.
const INDIRECT_HEADERS: [&str; 5] = ["origin", "forwarded", "x-forwarded-for", "x-real-ip", "via"];

pub(super) async fn create(
    State(admin): State<Admin>,
    Extension(connection): Extension<ConnectionInfo>,
    headers: HeaderMap,
    body: Result<Json<PurgeRequest>, JsonRejection>,
) -> Response {
    if !admin.purges.is_standalone() {
        let reason =
            "this edge is in a cluster: run `control-plane purge`, which reaches all edges";
        return error_response(StatusCode::MISDIRECTED_REQUEST, reason, None);
    }
    if !is_local(connection.from, connection.to, &headers) {
        let reason = "listen.admin accepts purges only from programs on this machine; others need the site's purge_from";
        return error_response(StatusCode::FORBIDDEN, reason, None);
    }
    let mut request = match body {
        Ok(Json(request)) => request,
        Err(error) => return error_response(error.status(), &error.body_text(), None),
    };
    let sites = admin.sites.load_full();
    if let Err(reason) = choose_site(&mut request, sites.map()) {
        return error_response(StatusCode::NOT_FOUND, &reason, Some("site"));
    }
    let purge = match resolve(request, sites.map()) {
        Ok(purge) => purge,
        Err(error) => return error_response(error.status, &error.to_string(), Some(&error.field)),
    };
    match admin
        .purges
        .accept(purge, REQUESTER.to_owned(), &admin.me)
        .await
    {
        Ok(status) => Json(status).into_response(),
        Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error.to_string(), None),
    }
}

/// Checks whether a program on this machine has made a request for itself. A browser sends `Origin` with every POST.
fn is_local(from: SocketAddr, to: SocketAddr, headers: &HeaderMap) -> bool {
    let address = from.ip().to_canonical();
    let is_own_address = address.is_loopback() || address == to.ip().to_canonical();
    is_own_address
        && !INDIRECT_HEADERS
            .iter()
            .any(|name| headers.contains_key(*name))
}

/// Fills in a missing site: that of the first URL, or the only one. The error lists the sites.
fn choose_site(request: &mut PurgeRequest, sites: &SiteMap) -> Result<(), String> {
    let names = Vec::from_iter(sites.sites().iter().map(|site| site.name.as_str()));
    let problem = if request.site.is_empty() {
        request.site = match names[..] {
            [only] => only.to_owned(),
            _ => site_of(request, sites).unwrap_or_default(),
        };
        "missing, and the purge has no URL with the host of a site"
    } else {
        "no site has this name"
    };
    if names.contains(&request.site.as_str()) {
        Ok(())
    } else {
        Err(format!("site: {problem}; name one of {}", names.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_requests_from_this_machine_are_local() {
        for (from, to, header, expected) in [
            ("127.0.0.1:1", "127.0.0.1:9", None, true),
            ("[::ffff:127.0.0.2]:1", "[::1]:9", None, true),
            ("10.0.0.5:1", "10.0.0.5:9", None, true),
            ("10.0.0.6:1", "10.0.0.5:9", None, false),
            ("127.0.0.1:1", "127.0.0.1:9", Some("origin"), false),
            ("127.0.0.1:1", "127.0.0.1:9", Some("x-forwarded-for"), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.extend(header.map(|name| (http::HeaderName::from_static(name), 1.into())));
            let is_local = is_local(from.parse().unwrap(), to.parse().unwrap(), &headers);
            assert_eq!(is_local, expected, "{from} {header:?}");
        }
    }
}
