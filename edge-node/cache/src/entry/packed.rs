//! The headers of a stored response, packed as on disk, and a map of them that is built on demand. Most entries of a
//! large tier are never requested again, and a map takes several allocations and about 100 bytes per header.

use std::{
    fmt,
    ops::{Deref, DerefMut},
    sync::OnceLock,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Serialize, Serializer, ser::SerializeSeq};

use crate::{
    headers::HeaderLines,
    policy::checked::{MARK, MARK_VALUE},
};

/// Headers, packed or as a map; dereferences to a map either way.
#[derive(Clone, Default)]
pub struct PackedHeaders {
    /// A sequence of names and values, as [`SerializedHeaders`] encodes; `None`: there is only the map.
    bytes: Option<Bytes>,
    map: OnceLock<Box<HeaderMap>>,
}

/// The size of a set of headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeadersSize {
    /// The number of headers.
    pub count: usize,
    /// The total length of names and values.
    pub bytes: usize,
}

impl PackedHeaders {
    /// Wraps headers that [`SerializedHeaders`] has encoded.
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self {
            bytes: Some(bytes),
            map: OnceLock::new(),
        }
    }

    /// Returns the size of the headers, without building the map.
    pub fn size(&self) -> HeadersSize {
        match (&self.bytes, self.map.get()) {
            (Some(bytes), None) => HeadersSize::of(unpacked(bytes)),
            _ => HeadersSize::of(
                self.iter()
                    .map(|(name, value)| (name.as_ref(), value.as_bytes())),
            ),
        }
    }

    /// Returns a copy of the headers as a mutable map.
    pub fn to_map(&self) -> HeaderMap {
        match (self.map.get(), &self.bytes) {
            (Some(map), _) => (**map).clone(),
            (None, Some(bytes)) => map_of(bytes),
            (None, None) => HeaderMap::new(),
        }
    }

    fn map(&self) -> &HeaderMap {
        self.map
            .get_or_init(|| Box::new(self.bytes.as_deref().map_or_else(HeaderMap::new, map_of)))
    }
}

impl From<HeaderMap> for PackedHeaders {
    fn from(map: HeaderMap) -> Self {
        Self {
            bytes: None,
            map: OnceLock::from(Box::new(map)),
        }
    }
}

impl Deref for PackedHeaders {
    type Target = HeaderMap;

    fn deref(&self) -> &HeaderMap {
        self.map()
    }
}

impl DerefMut for PackedHeaders {
    fn deref_mut(&mut self) -> &mut HeaderMap {
        self.map();
        self.bytes = None;
        self.map.get_mut().expect("the map was just built")
    }
}

impl fmt::Debug for PackedHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.map().fmt(f)
    }
}

/// Headers that serialize like those of a [`Manifest`](object::manifest::Manifest).
pub(crate) struct SerializedHeaders<'a>(pub(crate) &'a HeaderMap);

/// A header value that serializes like a sequence of bytes, but in one call.
struct Value<'a>(&'a [u8]);

impl Serialize for SerializedHeaders<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut headers = serializer.serialize_seq(Some(self.0.len()))?;
        for (name, value) in self.0 {
            headers.serialize_element(&(name.as_str(), Value(value.as_bytes())))?;
        }
        headers.end()
    }
}

impl Serialize for Value<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl HeadersSize {
    fn of<'a>(headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        headers.fold(Self::default(), |sum, (name, value)| Self {
            count: sum.count + 1,
            bytes: sum.bytes + name.len() + value.len(),
        })
    }
}

impl HeaderLines for PackedHeaders {
    fn lines<'a>(&'a self, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]> {
        self.map().lines(name)
    }

    fn line_names(&self) -> impl Iterator<Item = &[u8]> {
        self.map().line_names()
    }
}

fn map_of(packed: &[u8]) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(unpacked(packed).count());
    for (name, value) in unpacked(packed) {
        // Every response has this header, so it is worth not copying.
        if name == MARK.as_str().as_bytes() && value == MARK_VALUE.as_bytes() {
            headers.append(&MARK, HeaderValue::from_static(MARK_VALUE));
            continue;
        }
        let name = HeaderName::from_bytes(name);
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) {
            headers.append(name, value);
        }
    }
    headers
}

/// Returns the names and values of headers that [`SerializedHeaders`] has encoded.
fn unpacked(packed: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = packed;
    let count = take_number(&mut rest).unwrap_or(0);
    (0..count).map_while(move |_| Some((take_bytes(&mut rest)?, take_bytes(&mut rest)?)))
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(rest)?;
    let (bytes, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(bytes)
}

/// Reads a postcard varint.
fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let number;
    (number, *rest) = postcard::take_from_bytes(rest).ok()?;
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_headers_equal_the_original_map() {
        let mut map = HeaderMap::new();
        for (name, value) in [
            ("content-type", "text/plain"),
            ("x-a", ""),
            ("x-a", "2"),
            ("etag", "\"1\""),
        ] {
            map.append(name, value.parse().unwrap());
        }
        let long = "x".repeat(70_000);
        map.append("x-long", long.parse().unwrap());
        map.append("x-latin", HeaderValue::from_bytes(b"\xe4").unwrap());
        let bytes = postcard::to_allocvec(&SerializedHeaders(&map)).unwrap();
        for cut in 0..200 {
            assert!(map_of(&bytes[..cut]).len() < map.len());
        }
        let packed = PackedHeaders::new(bytes.into());
        let plain = PackedHeaders::from(map.clone());
        assert_eq!(packed.size(), plain.size());
        assert_eq!(packed.to_map(), map);
        assert!(
            packed.map.get().is_none(),
            "the map is built only on lookup"
        );
        assert_eq!(packed.get_all("x-a").iter().collect::<Vec<_>>(), ["", "2"]);
        assert_eq!(packed.size(), plain.size());
        let mut changed = packed;
        changed.insert("x-a", "3".parse().unwrap());
        assert_eq!(changed.get("x-a").unwrap(), "3");
        assert_eq!(changed.to_map().len(), map.len() - 1);
        assert_eq!(PackedHeaders::default().len(), 0);
    }
}
