//! Writing and parsing the headers of a request to a shield or a holder. No I/O.

use std::{
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use http::{HeaderMap, HeaderName, HeaderValue, Version};
use object::key::Key;
use purge::Position;
use runtime::{forwarded::Scheme, headers::HeaderText as _};

use super::invalid_response;
use crate::{
    http_client::OnInterim,
    origin::overload::standing::Claim,
    peers::{
        HOST_HEADER, PORT_HEADER, PeerError, SCHEME_HEADER, SITE_HEADER, TARGET_HEADER,
        may_reach_peers,
    },
    shield::route::ShieldTarget,
};

/// Request header for a slice, a piece that is cached as an object of its own: the piece number and the key of the
/// whole object, `PIECE,KEY`.
pub const SLICE_HEADER: &str = "cdn-slice";
/// Request for a slice: the end of the pieces that its reader will want.
const SLICES_END_HEADER: &str = "cdn-slices-end";
/// Request: the version that the origin has confirmed for the visitor, if the key is that of its body.
const CONFIRMED_HEADER: &str = "cdn-confirmed";
/// Request: the entity tag of the requester's copy.
pub const HAVE_HEADER: &str = "cdn-have";
/// Request header: the piece from which to resume the body, if the requester's entity tag still matches.
const FROM_HEADER: &str = "cdn-from";
/// Request: the object may be distributed in a [swarm](crate::transfer::swarm).
pub const SWARM_HEADER: &str = "cdn-swarm";
/// Request: whether the requester knows a second shield, or this request goes to it.
const NEXT_HEADER: &str = "cdn-next";
/// The `cdn-next` value for the second shield.
const NEXT_REQUESTED: &str = "asked";
/// Request: the position in the purge log up to which the requester knows every purge, `LOG,NUMBER`.
const PURGED_HEADER: &str = "cdn-purged";
/// Request: the visitor's address as far as the origin may know it, or `unknown`. A node of the first preview omits it.
const VISITOR_HEADER: &str = "cdn-visitor";
/// Request: the visitor's [`Claim`]. Only a requester that sends it understands the refusal `OriginOverloaded`.
pub const CLAIM_HEADER: &str = "cdn-claim";
/// Request: the nodes that the request has been through (RFC 8586).
const LOOP_HEADER: HeaderName = HeaderName::from_static("cdn-loop");
/// Request: the HTTP version and the target of a forwarded request, `VERSION TARGET`.
pub(in crate::shield) const REQUEST_HEADER: &str = "cdn-request";
/// Request: one header of a forwarded request, `NAME:VALUE`.
const FORWARDED_HEADER: &str = "cdn-header";
const VERSIONS: [(Version, &str); 4] = [
    (Version::HTTP_11, "1.1"),
    (Version::HTTP_10, "1.0"),
    (Version::HTTP_2, "2"),
    (Version::HTTP_3, "3"),
];
/// Maximum number of headers of a forwarded request. With those of this protocol, they stay within the limit of the
/// peer listener.
const HEADERS_MAX: usize = 200;
/// Maximum total size of the target and headers of a forwarded request.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// A request to a shield.
#[derive(Clone, Copy, Debug)]
pub struct ShieldRequest<'a> {
    /// The cache key.
    pub key: Key,
    /// The site's name.
    pub site: &'a str,
    /// The host, without scheme and port.
    pub host: &'a str,
    /// The scheme of the visitor's request.
    pub scheme: Scheme,
    /// The port after the host, if the visitor sent one.
    pub port: Option<u16>,
    /// Path and query.
    pub target: &'a str,
    /// For the key of a slice: which piece of which object.
    pub slice: Option<Slice>,
    /// For the key of a confirmed body or its slice: the version.
    pub confirmed: Option<Key>,
    /// The visitor's headers.
    pub headers: &'a HeaderMap,
    /// Set if the shield gets all of the visitor's headers. Otherwise it gets only those that do not identify the
    /// visitor.
    pub forwarded: Option<Forwarded<'a>>,
    /// Whether a second shield may get the request if the first stays silent but responds to probes, so that
    /// the origin may get it twice.
    pub is_repeatable: bool,
    /// The visitor's address as the origin may know it; unspecified for none.
    pub visitor: IpAddr,
    /// The entity tag of this node's copy.
    pub etag: Option<&'a HeaderValue>,
    /// The first piece that this node's partial copy lacks, to resume the download; requires a strong ETag. 0: do not
    /// resume.
    pub first_piece: u32,
    /// Whether pieces may come from other nodes that fetch the object at the same time.
    pub allows_swarm: bool,
    /// The position in the purge log up to which this node knows every purge.
    pub purge_position: Position,
}

/// The parts of a visitor's request, besides its target and headers, that are needed to forward it to a shield.
#[derive(Clone, Copy, Debug)]
pub struct Forwarded<'a> {
    /// The visitor's HTTP version.
    pub version: Version,
    /// The callback for the origin's interim responses.
    pub on_interim: Option<&'a OnInterim>,
    /// The visitor's claim to the time of a saturated origin, if its edge has determined one.
    pub claim: Option<Claim>,
}

/// A forwarded request as the shield receives it.
#[derive(Debug, PartialEq, Eq)]
pub struct VisitorRequest {
    /// The visitor's HTTP version.
    pub version: Version,
    /// The visitor's headers.
    pub headers: HeaderMap,
}

impl VisitorRequest {
    /// Reads the forwarded request from the headers of a request to this shield, and adds `cdn-target` to them. Returns
    /// `None` for an anonymous or malformed request.
    pub fn unpack(header_list: &mut HeaderMap) -> Option<Self> {
        let (version, target) = split(header_list.get(REQUEST_HEADER)?, b' ')?;
        let mut versions = VERSIONS.into_iter();
        let (version, _) = versions.find(|(_, text)| text.as_bytes() == version)?;
        let headers = unpack_headers(header_list)?;
        header_list.insert(TARGET_HEADER, target);
        Some(Self { version, headers })
    }
}

/// Adds each of a visitor's `headers` to `packed`, as a `cdn-header`.
pub(in crate::shield) fn pack_headers(
    headers: &HeaderMap,
    packed: &mut HeaderMap,
) -> Result<(), PeerError> {
    for (name, value) in headers {
        let parts = [name.as_ref(), &b":"[..], value.as_bytes().trim_ascii()];
        let header = HeaderValue::try_from(parts.concat());
        let mut header = header.map_err(|e| invalid_response(e.to_string()))?;
        // Requests of different visitors share a connection, whose header compression must not reveal one visitor's
        // cookies to another.
        header.set_sensitive(!may_reach_peers(name));
        packed.append(FORWARDED_HEADER, header);
    }
    Ok(())
}

/// Returns the visitor's headers that [`pack_headers`] has packed; `None` if one is malformed.
pub(in crate::shield) fn unpack_headers(packed: &HeaderMap) -> Option<HeaderMap> {
    let mut headers = HeaderMap::with_capacity(packed.len().min(HEADERS_MAX));
    for header in packed.get_all(FORWARDED_HEADER) {
        let (name, value) = split(header, b':')?;
        headers.append(HeaderName::from_bytes(name).ok()?, value);
    }
    Some(headers)
}

/// Splits a value at the first `separator`.
pub(in crate::shield) fn split(value: &HeaderValue, separator: u8) -> Option<(&[u8], HeaderValue)> {
    let mut parts = value.as_bytes().splitn(2, |byte| *byte == separator);
    Some((parts.next()?, HeaderValue::from_bytes(parts.next()?).ok()?))
}

/// Checks whether a request is small enough to be forwarded.
pub(in crate::shield) fn can_forward(target: &str, headers: &HeaderMap) -> bool {
    let bytes = headers.iter();
    let bytes = bytes.map(|(name, value)| name.as_str().len() + value.len());
    headers.len() <= HEADERS_MAX && target.len() + bytes.sum::<usize>() <= REQUEST_BYTES_MAX
}

/// A piece of an object that is cached as an object of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slice {
    /// The piece's number.
    pub piece: u32,
    /// The key of the object.
    pub whole: Key,
    /// The end of the pieces that the reader will want, so that one origin request can fetch them.
    pub wanted_end: u32,
}

/// Sets `cdn-next` if `shield` is a second shield.
pub(super) fn set_next_header(shield: &ShieldTarget, headers: &mut HeaderMap) {
    if shield.level.is_next() {
        headers.insert(NEXT_HEADER, HeaderValue::from_static(NEXT_REQUESTED));
    }
}

/// Returns the visitor's address in a request: unspecified if the requester sent `unknown`, and `None` without a valid
/// header.
pub fn parse_visitor(headers: &HeaderMap) -> Option<IpAddr> {
    match headers.text(VISITOR_HEADER)? {
        "unknown" => Some(Ipv4Addr::UNSPECIFIED.into()),
        address => address.parse().ok(),
    }
}

/// Returns the visitor's claim in a request, if it has a valid one.
pub fn parse_claim(headers: &HeaderMap) -> Option<Claim> {
    headers.parsed(CLAIM_HEADER)
}

/// Checks whether the request addresses this node as the second shield.
pub fn is_for_second_shield(headers: &HeaderMap) -> bool {
    headers
        .get(NEXT_HEADER)
        .is_some_and(|next| next == NEXT_REQUESTED)
}

/// Builds the headers of a request.
///
/// # Errors
///
/// A value in `wanted` is not a valid header value.
pub fn request_headers(wanted: ShieldRequest<'_>) -> Result<HeaderMap, PeerError> {
    let joined = |parts: &[&[u8]]| {
        HeaderValue::from_bytes(&parts.concat()).map_err(|e| invalid_response(e.to_string()))
    };
    let mut headers = HeaderMap::new();
    let target = wanted.target.as_bytes();
    if let Some(forwarded) = wanted.forwarded {
        let mut versions = VERSIONS.into_iter();
        let version = versions.find(|(version, _)| *version == forwarded.version);
        let (_, version) = version.unwrap_or(VERSIONS[0]);
        headers.insert(REQUEST_HEADER, joined(&[version.as_bytes(), b" ", target])?);
        pack_headers(wanted.headers, &mut headers)?;
        if let Some(claim) = forwarded.claim {
            headers.insert(CLAIM_HEADER, joined(&[claim.to_string().as_bytes()])?);
        }
    } else {
        headers = anonymous_headers(wanted.headers);
        headers.insert(TARGET_HEADER, joined(&[target])?);
    }
    headers.insert(SITE_HEADER, joined(&[wanted.site.as_bytes()])?);
    headers.insert(HOST_HEADER, joined(&[wanted.host.as_bytes()])?);
    let visitor = match wanted.visitor {
        unknown if unknown.is_unspecified() => Ok(HeaderValue::from_static("unknown")),
        address => HeaderValue::try_from(address.to_string()),
    };
    if let Ok(visitor) = visitor {
        headers.insert(VISITOR_HEADER, visitor);
    }
    if wanted.scheme == Scheme::Https {
        headers.insert(
            SCHEME_HEADER,
            HeaderValue::from_static(wanted.scheme.label()),
        );
    }
    if let Some(port) = wanted.port {
        headers.insert(PORT_HEADER, port.into());
    }
    let Position { log, seq } = wanted.purge_position;
    if let Ok(purged) = HeaderValue::try_from(format!("{log},{seq}")) {
        headers.insert(PURGED_HEADER, purged);
    }
    if let Some(Slice {
        piece,
        whole,
        wanted_end,
    }) = wanted.slice
        && let Ok(slice) = HeaderValue::try_from(format!("{piece},{whole}"))
    {
        headers.insert(SLICE_HEADER, slice);
        headers.insert(SLICES_END_HEADER, wanted_end.into());
    }
    if let Some(version) = wanted.confirmed {
        headers.insert(CONFIRMED_HEADER, joined(&[version.to_string().as_bytes()])?);
    }
    if wanted.allows_swarm {
        headers.insert(SWARM_HEADER, HeaderValue::from_static("1"));
    }
    if let Some(tag) = wanted.etag {
        headers.insert(HAVE_HEADER, tag.clone());
        if wanted.first_piece > 0 {
            headers.insert(FROM_HEADER, wanted.first_piece.into());
        }
    }
    Ok(headers)
}

/// Returns the first piece that the requester's copy lacks; 0 if the header is absent.
pub fn parse_first_piece(headers: &HeaderMap) -> u32 {
    headers.parsed(FROM_HEADER).unwrap_or(0)
}

/// Returns the confirmed version whose body is requested, if any.
pub fn parse_confirmed(headers: &HeaderMap) -> Option<Key> {
    headers.parsed(CONFIRMED_HEADER)
}

/// Returns the requested slice; `None` for a whole object.
pub fn parse_slice(headers: &HeaderMap) -> Option<Slice> {
    let (piece, whole) = parse_pair(headers, SLICE_HEADER)?;
    let wanted_end = headers.parsed(SLICES_END_HEADER).unwrap_or(0);
    Some(Slice {
        piece,
        whole,
        wanted_end,
    })
}

/// Returns the purge log position up to which the requester knows every purge; zero if the header is absent.
pub fn parse_purge_position(headers: &HeaderMap) -> Position {
    let (log, seq) = parse_pair(headers, PURGED_HEADER).unwrap_or_default();
    Position { log, seq }
}

/// Parses a header with two comma-separated values.
fn parse_pair<A: FromStr, B: FromStr>(headers: &HeaderMap, name: &str) -> Option<(A, B)> {
    let (one, other) = headers.text(name)?.split_once(',')?;
    Some((one.parse().ok()?, other.parse().ok()?))
}

/// Returns the visitor's scheme, and the port that it sent after the host.
pub fn parse_scheme_and_port(headers: &HeaderMap) -> (Scheme, Option<u16>) {
    let scheme = match headers.get(SCHEME_HEADER) {
        Some(scheme) if scheme == Scheme::Https.label() => Scheme::Https,
        _ => Scheme::Http,
    };
    (scheme, headers.parsed(PORT_HEADER))
}

/// Returns the headers of an anonymous request: those that select a variant, and the nodes that the request has been
/// through.
pub fn anonymous_headers(headers: &HeaderMap) -> HeaderMap {
    let mut anonymous = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        if may_reach_peers(name) || *name == LOOP_HEADER {
            anonymous.append(name, value.clone());
        }
    }
    anonymous
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::shield_request;

    #[test]
    fn a_forwarded_request_arrives_unchanged_and_cannot_set_protocol_headers() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("cookie", "a=b: c"),
            ("x-empty", ""),
            ("cdn-site", "other"),
            ("accept", "text/html"),
            ("accept", "*/*"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        for (version, _) in VERSIONS {
            let wanted = ShieldRequest {
                target: "/a?b=c:d",
                forwarded: Some(Forwarded {
                    version,
                    on_interim: None,
                    claim: None,
                }),
                ..shield_request(&headers)
            };
            let mut header_list = request_headers(wanted).unwrap();
            assert!(
                !header_list.contains_key(TARGET_HEADER),
                "an older shield must refuse it"
            );
            let headers = headers.clone();
            let unpacked = VisitorRequest::unpack(&mut header_list);
            assert_eq!(unpacked, Some(VisitorRequest { version, headers }));
            assert_eq!(header_list[TARGET_HEADER], "/a?b=c:d");
            assert_eq!(header_list[SITE_HEADER], "www");
        }
        let mut anonymous = request_headers(shield_request(&headers)).unwrap();
        assert_eq!(VisitorRequest::unpack(&mut anonymous), None);
    }

    #[test]
    fn headers_that_identify_the_client_are_not_sent() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("accept-language", "de"),
            ("cookie", "a=b"),
            ("user-agent", "me"),
            ("cdn-level", "client"),
            ("cdn-loop", "geo-cdn; node=edge-9"),
            ("x-forwarded-for", "1.2.3.4"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let names: Vec<String> = {
            let mut names: Vec<_> = anonymous_headers(&headers)
                .keys()
                .map(ToString::to_string)
                .collect();
            names.sort();
            names
        };
        assert_eq!(names, ["accept-language", "cdn-loop"]);
    }
}
