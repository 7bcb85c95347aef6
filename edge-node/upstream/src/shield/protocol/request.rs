//! The fields of a request to a shield or a holder: how they are written, and how they are read. Pure.

use std::{
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use cluster::{forwarded::Scheme, key::Key, purge::Position};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::garbage;
use crate::{
    peers::{
        HOST_FIELD, PORT_FIELD, PeerError, SCHEME_FIELD, SITE_FIELD, TARGET_FIELD, may_reach_peers,
        value_in,
    },
    shield::route::Home,
};

/// Request: which piece of the object is wanted as an object of its own, and the key of the whole, `PIECE,KEY`.
pub const SLICE_FIELD: &str = "cdn-slice";
/// Request: the entity tag of the asking node's copy.
pub const HAVE_FIELD: &str = "cdn-have";
/// Request: if the entity tag still matches, only the pieces from this one on.
const FROM_FIELD: &str = "cdn-from";
/// Request: the object may be [shared out](crate::transfer::swarm).
pub const SWARM_FIELD: &str = "cdn-fellows";
/// Request: whether the asking node knows a second shield, or is asking it.
const NEXT_FIELD: &str = "cdn-next";
/// The value for a first shield, if there is a second one …
const KNOWN: &str = "known";
/// … and for the second one.
const ASKED: &str = "asked";
/// Request: the place in the purge log up to which the asking node knows every purge, `LOG,NUMBER`.
const PURGED_FIELD: &str = "cdn-purged";
/// Request: the visitor's address as far as the origin may know it, or `unknown`. A node of the first preview omits it.
const VISITOR_FIELD: &str = "cdn-visitor";
/// Request: the nodes that the request has been through (RFC 8586).
const LOOP_FIELD: HeaderName = HeaderName::from_static("cdn-loop");

/// What a shield is asked for.
#[derive(Clone, Copy, Debug)]
pub struct ShieldRequest<'a> {
    /// The key.
    pub key: Key,
    /// The site's name.
    pub site: &'a str,
    /// The host, without scheme and port.
    pub host: &'a str,
    /// How the visitor speaks HTTP.
    pub scheme: Scheme,
    /// The port behind the host, if the visitor wrote one.
    pub port: Option<u16>,
    /// Path and query.
    pub target: &'a str,
    /// For the key of a slice: which piece of which object.
    pub slice: Option<Slice>,
    /// The visitor's fields; those that identify it are not sent.
    pub fields: &'a HeaderMap,
    /// The visitor's address as the origin may know it; unspecified for none.
    pub visitor: IpAddr,
    /// The entity tag of this node's copy.
    pub have: Option<&'a HeaderValue>,
    /// With a strong tag: the first piece that the copy lacks. 0: the copy is not to be continued.
    pub from: u32,
    /// Pieces may come from other nodes that fetch the object at the same time.
    pub shares: bool,
    /// The place in the purge log up to which this node knows every purge.
    pub purged: Position,
}

/// Which piece of which object is kept as an object of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slice {
    /// The piece's number.
    pub piece: u32,
    /// The key of the object.
    pub whole: Key,
}

/// Says in `fields` whether `home` is a second shield, or has one beside it.
pub(super) fn name_next(home: &Home, fields: &mut HeaderMap) {
    let next = match (home.level.is_next(), home.may_send_on) {
        (true, _) => Some(ASKED),
        (false, true) => Some(KNOWN),
        (false, false) => None,
    };
    if let Some(next) = next {
        fields.insert(NEXT_FIELD, HeaderValue::from_static(next));
    }
}

/// The visitor's address in a request; unspecified if the asking node has none to tell, and `None` without a valid
/// field.
pub fn visitor_in(fields: &HeaderMap) -> Option<IpAddr> {
    match fields.get(VISITOR_FIELD)?.to_str().ok()? {
        "unknown" => Some(Ipv4Addr::UNSPECIFIED.into()),
        address => address.parse().ok(),
    }
}

/// Whether the asking node can be redirected to a second shield.
pub fn may_be_sent_on(fields: &HeaderMap) -> bool {
    fields.get(NEXT_FIELD).is_some_and(|next| next == KNOWN)
}

/// Whether this node is asked as the second shield.
pub fn is_for_next(fields: &HeaderMap) -> bool {
    fields.get(NEXT_FIELD).is_some_and(|next| next == ASKED)
}

/// The fields of a request.
///
/// # Errors
///
/// A value in `wanted` cannot be written as a field.
pub fn question_fields(wanted: ShieldRequest<'_>) -> Result<HeaderMap, PeerError> {
    let mut fields = reaching_peers(wanted.fields);
    for (name, text) in [
        (SITE_FIELD, wanted.site),
        (HOST_FIELD, wanted.host),
        (TARGET_FIELD, wanted.target),
    ] {
        let value = HeaderValue::from_bytes(text.as_bytes());
        fields.insert(name, value.map_err(|e| garbage(e.to_string()))?);
    }
    let visitor = match wanted.visitor {
        unknown if unknown.is_unspecified() => Ok(HeaderValue::from_static("unknown")),
        address => HeaderValue::try_from(address.to_string()),
    };
    if let Ok(visitor) = visitor {
        fields.insert(VISITOR_FIELD, visitor);
    }
    if wanted.scheme == Scheme::Https {
        fields.insert(
            SCHEME_FIELD,
            HeaderValue::from_static(wanted.scheme.as_str()),
        );
    }
    if let Some(port) = wanted.port {
        fields.insert(PORT_FIELD, port.into());
    }
    let Position { log, seq } = wanted.purged;
    if let Ok(purged) = HeaderValue::try_from(format!("{log},{seq}")) {
        fields.insert(PURGED_FIELD, purged);
    }
    if let Some(Slice { piece, whole }) = wanted.slice
        && let Ok(slice) = HeaderValue::try_from(format!("{piece},{whole}"))
    {
        fields.insert(SLICE_FIELD, slice);
    }
    if wanted.shares {
        fields.insert(SWARM_FIELD, HeaderValue::from_static("1"));
    }
    if let Some(tag) = wanted.have {
        fields.insert(HAVE_FIELD, tag.clone());
        if wanted.from > 0 {
            fields.insert(FROM_FIELD, wanted.from.into());
        }
    }
    Ok(fields)
}

/// The first piece that the asking node's copy lacks; 0 if it does not say.
pub fn from_in(fields: &HeaderMap) -> u32 {
    value_in(fields, FROM_FIELD).unwrap_or(0)
}

/// Which slice is requested; `None` for a whole object.
pub fn slice_in(fields: &HeaderMap) -> Option<Slice> {
    let (piece, whole) = pair_in(fields, SLICE_FIELD)?;
    Some(Slice { piece, whole })
}

/// The place in the purge log up to which the asking node knows every purge; no place if it does not say.
pub fn purged_in(fields: &HeaderMap) -> Position {
    let (log, seq) = pair_in(fields, PURGED_FIELD).unwrap_or_default();
    Position { log, seq }
}

/// Two values with a comma between them.
fn pair_in<A: FromStr, B: FromStr>(fields: &HeaderMap, name: &str) -> Option<(A, B)> {
    let (one, other) = fields.get(name)?.to_str().ok()?.split_once(',')?;
    Some((one.parse().ok()?, other.parse().ok()?))
}

/// The visitor's scheme, and the port that it wrote behind the host.
pub fn visited_in(fields: &HeaderMap) -> (Scheme, Option<u16>) {
    let scheme = match fields.get(SCHEME_FIELD) {
        Some(scheme) if scheme == Scheme::Https.as_str() => Scheme::Https,
        _ => Scheme::Http,
    };
    (scheme, value_in(fields, PORT_FIELD))
}

/// The visitor's fields that go to a shield: those that select a variant, and the nodes that the request has been
/// through.
pub fn reaching_peers(fields: &HeaderMap) -> HeaderMap {
    let mut reaching = HeaderMap::with_capacity(fields.len());
    for (name, value) in fields {
        if may_reach_peers(name) || *name == LOOP_FIELD {
            reaching.append(name, value.clone());
        }
    }
    reaching
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_tells_of_the_client_stays_here() {
        let mut fields = HeaderMap::new();
        for (name, value) in [
            ("accept-language", "de"),
            ("cookie", "a=b"),
            ("user-agent", "me"),
            ("cdn-level", "client"),
            ("cdn-loop", "geo-cdn; node=edge-9"),
            ("x-forwarded-for", "1.2.3.4"),
        ] {
            fields.insert(name, HeaderValue::from_static(value));
        }
        let names: Vec<String> = {
            let mut names: Vec<_> = reaching_peers(&fields)
                .keys()
                .map(ToString::to_string)
                .collect();
            names.sort();
            names
        };
        assert_eq!(names, ["accept-language", "cdn-loop"]);
    }
}
