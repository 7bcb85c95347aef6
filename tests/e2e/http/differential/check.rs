//! An access service in front of the applications. It takes the identity from the session cookie, lets guests pass, and
//! refuses one visitor.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use harness::doubles::origin::{MockResponse, Origin};
use toml::{Table, Value};

use super::history::{Headers, Request, Response, VISIT_ID};

/// The header that is copied to the origin. Visitors send it too.
pub(super) const IDENTITY: &str = "remote-user";
/// The address of the visitor whom the service refuses.
pub(super) const REFUSED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 14);

pub(super) async fn service() -> Origin {
    let service = Origin::start().await.unwrap();
    service.route_by("/check", |seen| {
        let headers: Headers = (seen.headers.iter())
            .map(|(name, value)| (&**name, &**value))
            .collect();
        let is_refused = seen.header("x-forwarded-for") == Some(&REFUSED.to_string());
        let response = MockResponse::status(if is_refused { 403 } else { 204 });
        let response = response.header(
            "set-cookie",
            format!("checked={}", seen.header(VISIT_ID).unwrap()),
        );
        match headers.cookie("session") {
            Some(session) => response.header(IDENTITY, format!("user {session}")).into(),
            None => response.into(),
        }
    });
    service
}

pub(super) fn add_rule(site: &mut Table, service: &Origin) {
    let rule = format!(
        "action = 'check'\nservice = '{}/check'\ncopy = ['{IDENTITY}']\ntimeout = '1m'\n\
         remember = {{ for = '1h', cookies = ['session'] }}",
        service.url()
    );
    let rules = site.entry("access").or_insert(Value::Array(Vec::new()));
    rules
        .as_array_mut()
        .unwrap()
        .push(rule.parse::<Table>().unwrap().into());
}

/// Returns a visitor's request with the identity that the origin must get.
pub(super) fn with_identity(mut request: Request) -> Request {
    let user = request
        .headers
        .cookie("session")
        .map(|session| format!("user {session}"));
    request.headers = request.headers.without(&[IDENTITY]);
    if let Some(user) = user {
        request.headers.set(IDENTITY, user);
    }
    request
}

/// Returns the response of a visit without the service's cookie, which must have been set for this visit.
pub(super) fn without_own_cookie(mut response: Response, visit: usize) -> Result<Response> {
    let cookies = response.headers.list("set-cookie").map(str::to_owned);
    let (own, others): (Vec<_>, Vec<_>) = cookies.partition(|one| one.starts_with("checked="));
    ensure!(
        own.iter().all(|one| *one == format!("checked={visit}")),
        "another visit's cookie: {own:?}"
    );
    response.headers = response.headers.without(&["set-cookie"]);
    if !others.is_empty() {
        response.headers.set("set-cookie", others.join(", "));
    }
    Ok(response)
}

/// Checks whether a `Cache-Control` value keeps shared caches from storing the response.
pub(super) fn is_private(directives: &str) -> bool {
    directives.starts_with("private")
        && !directives.contains("public")
        && !directives.contains("s-maxage")
}
