//! The headers of an origin request: the client's headers without the hop-by-hop ones, plus headers that describe the
//! hops before the origin. No I/O.

use std::net::{IpAddr, Ipv4Addr};

use bytes::BytesMut;
use cache::{headers::number, policy};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Version,
    header::{self, Entry},
};
use membership::node::NodeId;
use serve::visitor::Scheme;
use site::privacy::{ClientAddress, Privacy};
use wire::visit::loop_member;

const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// The header that carries the visitor's scheme.
pub const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Headers that make a request conditional.
static CONDITIONS: [HeaderName; 4] = [
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
];
/// Headers, besides the conditional ones, that request less than the whole object or announce a request body.
static SELECTIVE: [HeaderName; 3] = [header::EXPECT, header::RANGE, header::IF_RANGE];

/// Headers with which a client has the origin take its request for one with another method.
pub const METHOD_OVERRIDES: [&str; 3] = [
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
];

/// Headers in which proxies state the host, scheme, target or method of a request, besides `X-Forwarded-*`.
#[rustfmt::skip]
const TARGET_HEADERS: &[&str] = &[
    "front-end-https", "x-host", "x-original-host", "x-original-method", "x-original-prefix", "x-original-proto",
    "x-original-uri", "x-original-url", "x-rewrite-url", "x-scheme", "x-url-scheme", "x-envoy-original-path",
    "x-replaced-path",
];

/// Headers in which proxies state the client's address alone.
#[rustfmt::skip]
const ADDRESS_HEADERS: &[&str] = &[
    "cf-connecting-ip", "client-ip", "do-connecting-ip", "fastly-client-ip", "fly-client-ip", "proxy-client-ip",
    "true-client-ip", "wl-proxy-client-ip", "x-appengine-user-ip", "x-azure-clientip", "x-client-ip",
    "x-cluster-client-ip", "x-envoy-external-address", "x-originating-ip", "x-real-ip", "x-remote-addr", "x-remote-ip",
    "incap-client-ip", "remote-addr", "x-proxyuser-ip", "x-sucuri-clientip",
];

/// Headers in which they state it with other addresses, or in another form.
#[rustfmt::skip]
const ADDRESS_LISTS: &[&str] = &[
    "cf-connecting-ipv6", "cf-pseudo-ipv4", "cloudfront-viewer-address", "forwarded", "forwarded-for", "x-forwarded",
    "x-forwarded-for", "x-original-for", "x-original-forwarded-for",
];

/// The usual size of the values that [`add_hop`] adds. They share one allocation.
const HOP_BYTES: usize = 256;

/// How a request reached this node.
#[derive(Clone, Copy, Debug)]
pub struct Hop<'a> {
    /// This node.
    pub me: &'a NodeId,
    /// The client's address; unspecified where there is none.
    pub client: IpAddr,
    /// The client's scheme.
    pub scheme: Scheme,
    /// The requested host, as the client sent it.
    pub host: &'a str,
    /// The protocol version of the client's request.
    pub version: Version,
}

/// Checks whether the request has already passed through this node (RFC 8586 §3).
pub fn is_loop(headers: &HeaderMap, me: &NodeId) -> bool {
    members(headers, &CDN_LOOP).any(|member| member == loop_member(me))
}

/// Adds this node to `CDN-Loop`.
pub fn join_loop(headers: &mut HeaderMap, me: &NodeId) {
    append_to_list(headers, CDN_LOOP, &[&loop_member(me)], &mut BytesMut::new());
}

/// Removes the headers that the site hides from its origin; see [`hop_client`] for the client's address.
pub fn conceal(headers: &mut HeaderMap, privacy: &Privacy) {
    if *privacy == Privacy::default() {
        return;
    }
    policy::headers::remove(headers, |name| {
        let name = name.as_str();
        let reveals_agent = || name == "user-agent" || name.starts_with("sec-ch-ua");
        !privacy.user_agent && reveals_agent()
            || !privacy.referer && name == "referer"
            || !privacy.cookies && name == "cookie"
            || privacy.client_address != ClientAddress::Full
                && (ADDRESS_HEADERS.contains(&name) || ADDRESS_LISTS.contains(&name))
    });
}

/// Returns the client address to send to the origin, or the unspecified address if it is hidden.
pub fn hop_client(client: IpAddr, privacy: &Privacy) -> IpAddr {
    let visible = privacy.client_address.disclosed(client);
    visible.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

/// Adds this hop to `headers`, from which the hop-by-hop headers have been removed: `Via` (RFC 9110 §7.6.3),
/// `Forwarded` (RFC 7239), `X-Forwarded-*` and `CDN-Loop`.
pub fn add_hop(headers: &mut HeaderMap, hop: &Hop<'_>) {
    let client = hop.client.to_canonical();
    let address = &*client.to_string();
    let [before, node, after] = match client {
        // RFC 7239 §6.2: a prefetch has no client, and privacy settings may hide the client.
        _ if client.is_unspecified() => ["", "unknown", ""],
        IpAddr::V4(_) => ["", address, ""],
        // RFC 7239 §6: an IPv6 address is bracketed and so must be quoted.
        IpAddr::V6(_) => ["\"[", address, "]\""],
    };
    // Some applications do not remove quotes, so they are written only where RFC 7239 §4 needs them.
    let is_token = hop
        .host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let host = if is_token && !hop.host.is_empty() {
        hop.host
    } else {
        &["\"", &hop.host.replace(['"', '\\'], ""), "\""].concat()
    };
    let scheme = hop.scheme.label();
    let buffer = &mut BytesMut::with_capacity(HOP_BYTES);
    append_to_list(
        headers,
        FORWARDED,
        &[
            "for=", before, node, after, ";host=", host, ";proto=", scheme,
        ],
        buffer,
    );
    if !client.is_unspecified() {
        append_to_list(headers, X_FORWARDED_FOR, &[address], buffer);
    }
    // Replace rather than append: the client's own value cannot be trusted.
    headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(scheme));
    if let Some(host) = take_value(buffer, &[hop.host]) {
        headers.insert(X_FORWARDED_HOST, host);
    }
    append_to_list(headers, header::VIA, &via(hop.version, hop.me), buffer);
    append_to_list(headers, CDN_LOOP, &[&loop_member(hop.me)], buffer);
}

/// Returns the parts of the `Via` member for a message received with `version`.
pub fn via(version: Version, me: &NodeId) -> [&str; 3] {
    let version = match version {
        Version::HTTP_3 => "3",
        Version::HTTP_2 => "2",
        Version::HTTP_10 => "1.0",
        _ => "1.1",
    };
    [version, " ", me.as_str()]
}

/// The methods that this node accepts; the origin may refuse some.
pub const ALLOW: HeaderValue =
    HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");

/// Returns how many more times a request may be forwarded (RFC 9110 §7.6.2), or `None` if it has no valid limit.
pub fn forwards_left(method: &Method, headers: &HeaderMap) -> Option<u64> {
    if !matches!(*method, Method::OPTIONS | Method::TRACE) {
        return None;
    }
    // A `Max-Forwards` that overflows is read as `u64::MAX`, which exceeds the length of any proxy chain.
    number(policy::validator::single_value(headers, &header::MAX_FORWARDS)?.as_bytes())
}

/// Checks whether an HTTP/1.1 request asks for a protocol upgrade that is passed on (RFC 9110 §7.8).
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let names = |field: HeaderName, token: &[u8]| {
        let values = headers.get_all(field).into_iter();
        let mut tokens = values.flat_map(|value| value.as_bytes().split(|&b| b == b','));
        tokens.any(|other| other.trim_ascii().eq_ignore_ascii_case(token))
    };
    // The request must have no content, which could not be told apart from the new protocol's bytes.
    headers.contains_key(header::UPGRADE)
        && (headers.get(header::CONTENT_LENGTH)).is_none_or(|length| length == "0")
        && !headers.contains_key(header::TRANSFER_ENCODING)
        && names(header::CONNECTION, b"upgrade")
        // h2c applies to one hop only, and tunnelling it would bypass all of this node's rules.
        && !names(header::UPGRADE, b"h2c")
}

/// Removes the hop-by-hop headers of a request, but keeps an upgrade. This comes before the site's rules, so that
/// `Connection` cannot remove a header that they add.
pub fn strip_hop_by_hop(headers: &mut HeaderMap, is_upgrade: bool) {
    let protocol = is_upgrade.then(|| headers.get(header::UPGRADE).cloned());
    policy::strip_hop_by_hop(headers);
    if let Some(protocol) = protocol.flatten() {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
}

/// Checks whether the sender of this request accepts trailers (RFC 9110 §10.1.4).
pub fn accepts_trailers(headers: &HeaderMap) -> bool {
    members(headers, &header::TE).any(|member| member.eq_ignore_ascii_case("trailers"))
}

/// Prepares the headers of a request whose response may be stored for everybody. Removes those that name another target
/// than the one in the cache key, and `Expect`, because there is no body. Keeps those that the site has set itself.
pub fn make_shareable(headers: &mut HeaderMap, is_own: impl Fn(&HeaderName) -> bool) {
    policy::headers::remove(headers, |name| {
        let overrides = is_method_override(name.as_str())
            || name == "x-real-ip"
            || is_from_proxy(name.as_str()) && !ADDRESS_HEADERS.contains(&name.as_str());
        name == header::EXPECT || overrides && !is_own(name)
    });
}

/// Removes the headers with which a visitor could speak for a proxy, because origins trust the edge. A trusted proxy's
/// `X-Forwarded-*` stay. Its headers for one address get that of the `client`, because it may have passed on a visitor's.
pub fn remove_forged(headers: &mut HeaderMap, client: IpAddr, is_from_trusted: bool) {
    let stays = |name: &str| {
        ADDRESS_HEADERS.contains(&name)
            || name.starts_with("x-forwarded-") && name != X_FORWARDED_FOR
    };
    policy::headers::remove(headers, |name| {
        is_from_proxy(name.as_str()) && !(is_from_trusted && stays(name.as_str()))
    });
    if is_from_trusted {
        let addresses = headers
            .iter_mut()
            .filter(|(name, _)| ADDRESS_HEADERS.contains(&name.as_str()));
        for (_, value) in addresses {
            *value =
                HeaderValue::try_from(client.to_string()).expect("an address is visible ASCII");
        }
    }
}

/// Checks whether servers may take a header for a proxy's statement about the target or the client of a request.
pub fn is_from_proxy(name: &str) -> bool {
    // Most of a browser's headers end here: `Accept-*`, `Sec-*` and `User-Agent`.
    if name.starts_with(['a', 's', 'u']) {
        return false;
    }
    let is_in = |list: &[&str]| list.iter().any(|own| is_same_name(own, name));
    is_for_service(name) || is_in(TARGET_HEADERS) || is_in(ADDRESS_HEADERS) || is_in(ADDRESS_LISTS)
}

/// Checks whether a header belongs to the protocols in which an edge describes a request to an access service.
pub fn is_for_service(name: &str) -> bool {
    let begins = |prefix: &&str| {
        name.get(..prefix.len())
            .is_some_and(|start| is_same_name(prefix, start))
    };
    ["x-forwarded-", "x-crowdsec-"].iter().any(begins)
}

/// Checks whether servers may take a header for one of the [`METHOD_OVERRIDES`].
pub fn is_method_override(name: &str) -> bool {
    METHOD_OVERRIDES.iter().any(|own| is_same_name(own, name))
}

/// Returns the methods that servers may take a request for, in any case: its own, and those in [`METHOD_OVERRIDES`].
pub fn methods<'a>(own: &'a Method, headers: &'a HeaderMap) -> impl Iterator<Item = &'a [u8]> {
    let overrides = headers
        .iter()
        .filter(|(name, _)| is_method_override(name.as_str()));
    let overrides = overrides.flat_map(|(_, value)| cache::headers::members(value.as_bytes()));
    [own.as_str().as_bytes()].into_iter().chain(overrides)
}

/// Checks whether servers may take two header names for the same. CGI gives an application one name for `Remote-User`,
/// `Remote_User` and `Remote.User`.
pub fn is_same_name(one: &str, other: &str) -> bool {
    let fold = |byte: u8| {
        byte.is_ascii_alphanumeric()
            .then(|| byte.to_ascii_lowercase())
    };
    one.len() == other.len() && one.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Removes `Range` and the conditions, so that the request is for the whole object.
pub fn make_whole(headers: &mut HeaderMap) {
    policy::headers::remove(headers, is_selector);
}

/// Removes the conditions, and keeps `Range` and `If-Range`.
pub fn remove_conditions(headers: &mut HeaderMap) {
    policy::headers::remove(headers, |name| CONDITIONS.contains(name));
}

/// Checks whether a request has conditions other than `If-Range`.
pub fn is_conditional(headers: &HeaderMap) -> bool {
    CONDITIONS.iter().any(|name| headers.contains_key(name))
}

/// Checks whether a request has a range, a condition or `Expect`.
pub fn is_selective(headers: &HeaderMap) -> bool {
    headers.keys().any(is_selector)
}

fn is_selector(name: &HeaderName) -> bool {
    SELECTIVE.contains(name) || CONDITIONS.contains(name)
}

/// Checks whether a header with this name (case-insensitive) makes a request selective ([`is_selective`]).
pub fn selects(name: &str) -> bool {
    let is = |field: &HeaderName| name.eq_ignore_ascii_case(field.as_str());
    SELECTIVE.iter().any(is) || CONDITIONS.iter().any(is)
}

/// Joins the `Cookie` headers into one; HTTP/2 may carry several (RFC 9113 §8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
    let mut lines = headers.get_all(header::COOKIE).iter();
    if let (Some(_), Some(_)) = (lines.next(), lines.next()) {
        let lines: Vec<_> = headers
            .get_all(header::COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        if let Ok(joined) = HeaderValue::from_bytes(&lines.join(&b"; "[..])) {
            headers.insert(header::COOKIE, joined);
        }
    }
}

/// Appends the parts of a `member` to the comma-separated list `name`, merged into one header in `buffer`.
fn append_to_list(
    headers: &mut HeaderMap,
    name: HeaderName,
    member: &[&str],
    buffer: &mut BytesMut,
) {
    let entry = headers.entry(name);
    if let Entry::Occupied(lines) = &entry {
        for line in lines {
            buffer.extend_from_slice(line.as_bytes());
            buffer.extend_from_slice(b", ");
        }
    }
    match (entry, take_value(buffer, member)) {
        (Entry::Occupied(mut lines), Some(value)) => _ = lines.insert(value),
        (Entry::Vacant(slot), Some(value)) => _ = slot.insert(value),
        (_, None) => {}
    }
}

/// Appends `parts` to `buffer`, and takes its content as a header value.
fn take_value(buffer: &mut BytesMut, parts: &[&str]) -> Option<HeaderValue> {
    for part in parts {
        buffer.extend_from_slice(part.as_bytes());
    }
    HeaderValue::from_maybe_shared(buffer.split().freeze()).ok()
}

/// Returns the members of all comma-separated list headers called `name`.
fn members<'h>(headers: &'h HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'h str> {
    let lists = headers.get_all(name).into_iter();
    let lists = lists.filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',').map(str::trim))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hop(me: &NodeId, client: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(X_FORWARDED_FOR, HeaderValue::from_static("10.0.0.9"));
        headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static("https"));
        headers.append(header::VIA, HeaderValue::from_static("1.1 a"));
        headers.append(header::VIA, HeaderValue::from_static("1.1 b"));
        let client = client.parse().unwrap();
        add_hop(
            &mut headers,
            &Hop {
                me,
                client,
                scheme: Scheme::Https,
                host: "www.test:8080",
                version: Version::HTTP_2,
            },
        );
        headers
    }

    #[test]
    fn forwarding_headers_include_every_hop() {
        let me: NodeId = "edge-1".parse().unwrap();
        let headers = hop(&me, "192.0.2.7");
        assert_eq!(headers["x-forwarded-for"], "10.0.0.9, 192.0.2.7");
        assert_eq!(headers["x-forwarded-proto"], "https");
        assert_eq!(headers["x-forwarded-host"], "www.test:8080");
        assert_eq!(
            headers["forwarded"],
            "for=192.0.2.7;host=\"www.test:8080\";proto=https"
        );
        assert_eq!(headers["via"], "1.1 a, 1.1 b, 2 edge-1");
        assert_eq!(headers["cdn-loop"], "geo-cdn; node=edge-1");
        let headers = hop(&me, "2001:db8::1");
        assert!(
            headers["forwarded"]
                .to_str()
                .unwrap()
                .starts_with("for=\"[2001:db8::1]\"")
        );
    }

    #[test]
    fn privacy_settings_hide_client_details_from_the_origin() {
        let sent = [
            ("user-agent", "browser"),
            ("sec-ch-ua-platform", "x"),
            ("referer", "http://a.test/secret"),
            ("cookie", "session=1"),
            ("x-forwarded-for", "192.0.2.7"),
            ("forwarded", "for=192.0.2.7"),
            ("x-real-ip", "192.0.2.7"),
            ("accept", "*/*"),
        ];
        let left = |text: &str, client: &str| {
            let privacy: Privacy = toml::from_str(text).unwrap();
            let mut headers = HeaderMap::new();
            for (name, value) in sent {
                headers.insert(name, HeaderValue::from_static(value));
            }
            conceal(&mut headers, &privacy);
            let mut names: Vec<_> = headers
                .keys()
                .map(|name| name.as_str().to_owned())
                .collect();
            names.sort_unstable();
            (
                names.join(" "),
                hop_client(client.parse().unwrap(), &privacy).to_string(),
            )
        };
        let all = "accept cookie forwarded referer sec-ch-ua-platform user-agent x-forwarded-for x-real-ip";
        for (text, names, client) in [
            ("", all, "198.51.100.9"),
            (
                "client_address = 'truncated'",
                "accept cookie referer sec-ch-ua-platform user-agent",
                "198.51.100.0",
            ),
            (
                "client_address = 'none'\nuser_agent = false",
                "accept cookie referer",
                "0.0.0.0",
            ),
            (
                "cookies = false\nreferer = false",
                "accept forwarded sec-ch-ua-platform user-agent x-forwarded-for x-real-ip",
                "198.51.100.9",
            ),
        ] {
            assert_eq!(
                left(text, "198.51.100.9"),
                (names.to_owned(), client.to_owned()),
                "{text}"
            );
        }
        assert_eq!(
            left("client_address = 'truncated'", "2001:db8:1:2::3").1,
            "2001:db8:1::"
        );
    }

    #[test]
    fn only_a_trusted_proxy_speaks_about_a_request_and_nobody_chooses_the_address() {
        let sent = "x-real-ip x_real_ip true-client-ip x-forwarded-for forwarded x-forwarded-user x_forwarded_user \
                    x-original-url x-crowdsec-note x-original-filename x-http-method-override";
        let harmless = "x-original-filename: 10.0.0.1, x-http-method-override: 10.0.0.1";
        let of_proxy =
            "x-real-ip: 192.0.2.7, true-client-ip: 192.0.2.7, x-forwarded-user: 10.0.0.1";
        for (is_trusted, expected) in [
            (false, harmless.to_owned()),
            (true, format!("{of_proxy}, {harmless}")),
        ] {
            let forged = |name| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static("10.0.0.1"),
                )
            };
            let mut headers: HeaderMap = sent.split_whitespace().map(forged).collect();
            remove_forged(&mut headers, [192, 0, 2, 7].into(), is_trusted);
            let left = headers
                .iter()
                .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
            assert_eq!(Vec::from_iter(left).join(", "), expected);
        }
    }

    #[test]
    fn max_forwards_applies_to_options_and_trace() {
        // RFC 9110 §7.6.2
        for (method, values, left) in [
            (Method::OPTIONS, &["0"][..], Some(0)),
            (Method::TRACE, &["0012"], Some(12)),
            (
                Method::OPTIONS,
                &["99999999999999999999999"],
                Some(u64::MAX),
            ),
            (Method::OPTIONS, &[], None),
            (Method::OPTIONS, &["-1"], None),
            (Method::OPTIONS, &["+1"], None),
            (Method::OPTIONS, &["1, 2"], None),
            (Method::OPTIONS, &["1", "1"], None),
            (Method::OPTIONS, &["one"], None),
            (Method::OPTIONS, &[""], None),
            (Method::GET, &["0"], None),
        ] {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::MAX_FORWARDS, HeaderValue::from_static(value));
            }
            assert_eq!(
                forwards_left(&method, &headers),
                left,
                "{method} {values:?}"
            );
        }
    }

    #[test]
    fn a_request_that_has_passed_this_node_before_is_a_loop() {
        let me: NodeId = "edge-1".parse().unwrap();
        let headers = hop(&me, "192.0.2.7");
        assert!(is_loop(&headers, &me));
        assert!(!is_loop(&headers, &"edge-2".parse().unwrap()));
        assert!(!is_loop(&HeaderMap::new(), &me));
    }

    #[test]
    fn every_listed_header_counts_as_a_proxy_header() {
        for name in [TARGET_HEADERS, ADDRESS_HEADERS, ADDRESS_LISTS].concat() {
            assert!(is_from_proxy(name), "{name}");
        }
    }
}
