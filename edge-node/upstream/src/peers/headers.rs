//! The headers of peer requests and responses, for both client and server.

use std::{ops::Range, time::Duration};

use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use object::manifest::PieceHash;
use runtime::{clock::millis, headers::HeaderText as _};

/// Request: the site's name.
pub const SITE_HEADER: &str = "cdn-site";
/// Request: the host, without scheme and port.
pub const HOST_HEADER: &str = "cdn-host";
/// Request: `https` if the visitor uses it. A node of the first preview release ignores this header, computes a
/// different key, and refuses the request.
pub const SCHEME_HEADER: &str = "cdn-scheme";
/// Request: the port after the host, if the visitor sent one. It may be part of the key.
pub const PORT_HEADER: &str = "cdn-port";
/// Request: path and query.
pub const TARGET_HEADER: &str = "cdn-target";
/// Request header: the first and the last piece to send, `A-B`; all when absent.
pub(super) const PIECES_HEADER: &str = "cdn-pieces";
/// Request: the requesting node verifies the [author](object::manifest::author) of an object. Nodes of the
/// first preview release do not send this header. Gossip is too slow for this: the node may have just been upgraded.
pub const AUTHORS_HEADER: &str = "cdn-authors";
/// Request header: one hash over the hashes of the requested pieces, in hexadecimal. The response then omits the
/// manifest.
pub(super) const PIECES_HASH_HEADER: &str = "cdn-pieces-hash";
/// Response: the object's current age in milliseconds; `Age` has only seconds.
const AGE_MS_HEADER: &str = "cdn-age-ms";
/// Response: `miss`, `stale`, `other`, `taken-down` or `not-yet` with a 404, `busy` with a 503.
pub const RESULT_HEADER: &str = "cdn-answer";

/// Builds the headers of a request for the pieces in `wanted`.
pub(super) fn piece_request_headers(headers: &HeaderMap, wanted: &Range<u32>) -> HeaderMap {
    let mut request_headers = HeaderMap::with_capacity(headers.len() + 5);
    for (name, value) in headers
        .iter()
        .filter(|(name, value)| may_reach_peers(name) && !value.is_sensitive())
    {
        request_headers.append(name, value.clone());
    }
    // Include the URL, so that the peer can tell other nodes which object is wanted.
    request_headers.extend(url_headers(headers));
    let pieces = format!("{}-{}", wanted.start, wanted.end.saturating_sub(1));
    request_headers.insert(
        PIECES_HEADER,
        HeaderValue::try_from(pieces).expect("digits and a dash are a valid header value"),
    );
    request_headers
}

/// Returns the request headers that identify the URL.
pub fn url_headers(headers: &HeaderMap) -> HeaderMap {
    let names = [
        SITE_HEADER,
        HOST_HEADER,
        SCHEME_HEADER,
        PORT_HEADER,
        TARGET_HEADER,
    ];
    let named = names.into_iter().filter_map(|name| {
        let value = headers.get(name)?.clone();
        Some((HeaderName::from_static(name), value))
    });
    named.collect()
}

/// Checks whether a request header may be sent to peers. Only headers that can select a variant are sent, and none that
/// identify the client or belong to one connection or to this protocol.
pub(crate) fn may_reach_peers(name: &HeaderName) -> bool {
    const NEVER_SENT: [HeaderName; 16] = [
        header::COOKIE,
        header::AUTHORIZATION,
        header::REFERER,
        header::USER_AGENT,
        header::FORWARDED,
        header::FROM,
        header::VIA,
        header::HOST,
        header::CONNECTION,
        header::CONTENT_LENGTH,
        header::EXPECT,
        header::ORIGIN,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ];
    const NEVER_SENT_NAMES: [&str; 4] = ["keep-alive", "x-real-ip", "true-client-ip", "client-ip"];
    const PREFIXES: [&str; 3] = ["x-forwarded-", "proxy-", "cdn-"];
    const CREDENTIALS: [&str; 5] = ["auth", "token", "key", "secret", "session"];
    !NEVER_SENT.contains(name)
        && !NEVER_SENT_NAMES.contains(&name.as_str())
        && !CREDENTIALS.iter().any(|word| name.as_str().contains(word))
        && !PREFIXES
            .iter()
            .any(|prefix| name.as_str().starts_with(prefix))
}

/// Checks whether a request header says nothing about the visitor, so that other nodes may get it even with
/// `peer.share_headers = false`.
pub(crate) fn is_impersonal(name: &HeaderName) -> bool {
    [
        header::ACCEPT,
        header::ACCEPT_ENCODING,
        header::CACHE_CONTROL,
        header::HOST,
        header::PRAGMA,
        header::RANGE,
    ]
    .contains(name)
}

/// The pieces that a peer requests from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedPieces {
    /// The range of piece numbers.
    pub pieces: Range<u32>,
    /// The expected hash of these pieces, if the requesting node has the manifest.
    pub hash: Option<PieceHash>,
}

/// Parses which pieces a request wants, on the serving side; `None` if its headers are malformed.
pub fn wanted_pieces(headers: &HeaderMap) -> Option<WantedPieces> {
    let text = |name: &str| match headers.get(name) {
        Some(value) => value.to_str().ok().map(Some),
        None => Some(None),
    };
    let pieces = match text(PIECES_HEADER)? {
        Some(range) => {
            let (first, last) = range.split_once('-')?;
            let first: u32 = first.parse().ok()?;
            let last: u32 = last.parse().ok()?;
            first..last.max(first).checked_add(1)?
        }
        None => 0..u32::MAX,
    };
    let hash = match text(PIECES_HASH_HEADER)? {
        Some(hex) => Some(*blake3::Hash::from_hex(hex).ok()?.as_bytes()),
        None => None,
    };
    Some(WantedPieces { pieces, hash })
}

/// Encodes the length-prefixed manifest that precedes the pieces in a response body.
pub fn encode_manifest_prefix(manifest: &[u8]) -> Bytes {
    let mut head = BytesMut::with_capacity(size_of::<u32>() + manifest.len());
    head.put_u32_le(u32::try_from(manifest.len()).expect("a manifest is under 1 MiB"));
    head.put(manifest);
    head.freeze()
}

/// Sets the object's current age in the response headers.
pub fn set_age(headers: &mut HeaderMap, age: Duration) {
    headers.insert(header::AGE, age.as_secs().into());
    headers.insert(AGE_MS_HEADER, millis(age).into());
}

/// Returns the object's age from the response headers.
pub(super) fn age_of(headers: &HeaderMap) -> Option<Duration> {
    let seconds = || headers.parsed(header::AGE).map(Duration::from_secs);
    let ms = headers.parsed(AGE_MS_HEADER);
    ms.map(Duration::from_millis).or_else(seconds)
}
