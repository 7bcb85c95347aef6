//! The ways in which people write the URL of an origin, and their mistakes. No I/O.

use std::net::Ipv6Addr;

use http::Uri;
use settings::{host::parse_authority_input, pattern::trim_quotes};

/// The manual's page about applications that need a web server in front of them.
pub const WEB_SERVER_RECIPE: &str = "docs/recipes/php-django.md";
/// The URL schemes with which other servers name an application that does not speak HTTP.
const GATEWAY_SCHEMES: [&str; 4] = ["fastcgi://", "fcgi://", "uwsgi://", "scgi://"];

/// Returns the path of a socket that is written as for nginx, Caddy or Docker. A host named `unix` has a port instead.
pub(super) fn socket_path(url: &str) -> Option<String> {
    let url = trim_quotes(url);
    let rest = url
        .strip_prefix("http://")
        .unwrap_or(url)
        .strip_prefix("unix")?;
    let path = rest
        .strip_prefix(":/")
        .or_else(|| rest.strip_prefix("//"))?;
    Some(format!(
        "/{}",
        path.trim_start_matches('/').trim_end_matches(':')
    ))
}

/// Returns the path of a folder that is written as a path or as a `file:` URL. `//name` is a host instead.
pub(super) fn folder_path(url: &str) -> Option<String> {
    let url = trim_quotes(url);
    let path = url.strip_prefix("file://").unwrap_or(url);
    let is_path = path.starts_with('/') && !path.starts_with("//");
    is_path.then(|| format!("/{}", path.trim_matches('/')))
}

/// Returns the host name by which the origin at a path is known: `run.app.sock` for `/run/app.sock`.
pub(super) fn host_name(path: &str) -> String {
    let words = path.split(|c: char| !c.is_ascii_alphanumeric());
    Vec::from_iter(words.filter(|word| !word.is_empty())).join(".")
}

/// Normalises an origin URL: `localhost:3000` becomes `http://localhost:3000`, and port 443 implies TLS.
pub(super) fn normalize_url(text: &str) -> String {
    let fixed = with_scheme(trim_quotes(text));
    let text = fixed.as_deref().unwrap_or_else(|| trim_quotes(text));
    let (scheme, rest) = match text.split_once("://") {
        Some((scheme, rest)) => (scheme.to_ascii_lowercase(), rest),
        None => {
            let rest = text.strip_prefix("//").unwrap_or(text);
            let rest = rest.strip_suffix('/').unwrap_or(rest);
            let scheme = if rest.ends_with(":443") {
                "https"
            } else {
                "http"
            };
            (scheme.to_owned(), rest)
        }
    };
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    format!("{scheme}://{}{path}", parse_authority_input(authority))
}

/// Corrects the typos `http//host`, `http:/host` and `http:host`. A host named `http` with a port is left alone.
fn with_scheme(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_at(text.find([':', '/'])?);
    let mut web = ["http", "https"].iter();
    let is_web = web.any(|web| scheme.eq_ignore_ascii_case(web));
    let host = rest.trim_start_matches([':', '/']);
    let is_port = rest.starts_with(':') && host.starts_with(|c: char| c.is_ascii_digit());
    let is_slip = is_web && !is_port && !rest.starts_with("://") && !host.is_empty();
    is_slip.then(|| format!("{scheme}://{host}"))
}

/// Checks a normalised URL. The error says what to write instead.
pub(super) fn check_url(origin: &str) -> Result<(), String> {
    if GATEWAY_SCHEMES
        .iter()
        .any(|scheme| origin.starts_with(scheme))
    {
        return Err(format!(
            "an origin must speak HTTP; put a web server such as nginx in front of the application, as in \
             {WEB_SERVER_RECIPE}"
        ));
    }
    if ["http://./", "http://../", "http://~/"]
        .iter()
        .any(|start| origin.starts_with(start))
    {
        return Err("a folder needs an absolute path, as in \"/srv/www\"".to_owned());
    }
    let uri: Uri = origin.parse().map_err(|_| "not a URL")?;
    let Some(scheme @ ("http" | "https")) = uri.scheme_str() else {
        return Err("must begin with http:// or https://".to_owned());
    };
    let authority = uri.authority().ok_or("has no host")?;
    if authority.as_str().contains('@') {
        return Err("must not contain credentials".to_owned());
    }
    if authority.host().is_empty() || authority.port_u16() == Some(0) {
        return Err("has no host, or port 0".to_owned());
    }
    // The `http` crate ignores an invalid port, so the default port would be used.
    let port = authority.as_str().strip_prefix(authority.host());
    let is_port = |digits: &str| digits.parse::<u16>().is_ok();
    let is_good = |rest: &str| rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port);
    if !port.is_some_and(is_good) {
        return Err("has a port outside 1 to 65535".to_owned());
    }
    match uri.path_and_query().map(http::uri::PathAndQuery::as_str) {
        None | Some("/") => Ok(()),
        Some(_) => Err(format!(
            "must not have a path, because the request's path is used; write \"{scheme}://{authority}\""
        )),
    }
}

/// Detects a URL that may be valid but is probably a mistake, and says what to write instead.
pub(super) fn likely_mistake(url: &str) -> Option<String> {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = authority.split('/').next().unwrap_or_default();
    let is_port = |text: &str| {
        (1..=5).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
    };
    let is_v6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let port = authority.strip_prefix(':').unwrap_or(authority);
    let (host, behind) = authority.rsplit_once(':').unwrap_or_default();
    let reason = if socket_path(url).is_some_and(|path| path.contains(":/")) {
        "has a path after the socket; remove it, and set `rewrite` instead".to_owned()
    } else if authority.contains([',', ' ']) {
        "has several parts; give each origin an entry of its own".to_owned()
    } else if is_port(port) {
        format!("has only a port; write \"http://127.0.0.1:{port}\"")
    } else if is_v6(authority) && is_v6(host) && is_port(behind) {
        format!("may have a port; write \"http://[{host}]:{behind}\", or \"http://[{authority}]\"")
    } else if authority.contains(['*', '$', '{']) {
        "contains a wildcard or variable; write the host name or IP address of one server"
            .to_owned()
    } else {
        return None;
    };
    Some(format!("{url:?} {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_urls_are_normalized() {
        for (text, url) in [
            ("http://a.test", "http://a.test"),
            ("http://a.test/", "http://a.test/"),
            ("HTTPS://a.test:8443", "https://a.test:8443"),
            ("127.0.0.1:3000", "http://127.0.0.1:3000"),
            ("localhost:8080/", "http://localhost:8080"),
            ("origin.example.com", "http://origin.example.com"),
            ("origin.example.com:443", "https://origin.example.com:443"),
            ("//a.test", "http://a.test"),
            ("http//a.test:81/", "http://a.test:81/"),
            ("https:/a.test", "https://a.test"),
            ("http:a.test", "http://a.test"),
            ("http:3000", "http://http:3000"),
            ("[::1]:3000", "http://[::1]:3000"),
            ("::1", "http://[::1]"),
            (
                "https://bücher.example:8443/",
                "https://xn--bcher-kva.example:8443/",
            ),
        ] {
            assert_eq!(normalize_url(text), url, "{text}");
            assert_eq!(normalize_url(url), url);
            assert_eq!(check_url(url), Ok(()), "{url}");
        }
        let error = check_url(&normalize_url("a.test:3000/app")).unwrap_err();
        assert!(error.contains("write \"http://a.test:3000\""), "{error}");
    }

    #[test]
    fn likely_mistakes_in_a_url_are_detected() {
        for (url, message) in [
            ("3000", "write \"http://127.0.0.1:3000\""),
            (":3000", "write \"http://127.0.0.1:3000\""),
            ("::1:3000", "write \"http://[::1]:3000\""),
            ("http://*.a.test", "wildcard or variable"),
            ("http://$backend", "wildcard or variable"),
            ("http://unix:/run/a.sock:/app/", "a path after the socket"),
            ("http://a.test, http://b.test", "an entry of its own"),
        ] {
            let reason = likely_mistake(url).unwrap_or_default();
            assert!(reason.contains(message), "{url}: {reason}");
        }
        for url in [
            "http://a.test",
            "a:3000",
            "http://127.0.0.1:80/",
            "http://[::1]:3000",
            "2001:db8::1",
            "//a.test",
            "http:3000",
        ] {
            assert_eq!(likely_mistake(url), None, "{url}");
        }
    }
}
