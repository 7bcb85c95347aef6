//! Compares the response that a node claims to have fetched from an origin with the origin's current response. No I/O.
//! Edges use it to check objects from other nodes, and control planes to check the reports of edges.
//!
//! A forgery can be proven only if the origin promises identical bytes: with a strong ETag, or a modification date long
//! before the fetch (RFC 9110 §8.8). Some origins break that promise, so the object is requested twice, and two
//! different responses prove nothing.

use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::manifest::{Manifest, PieceHash, content_hash};

/// Maximum clock skew between an origin and a node.
const CLOCK_SKEW_MS: u64 = 120_000;
/// Latest placeholder date. Reproducible builds give all files one date: 1970, 1 January 1980, or 26 October 1985
/// (npm). Such a date does not identify a version, and neither does an ETag derived from it.
const PLACEHOLDER_DATE_MS: u64 = 499_219_200_000;

/// The parts of an origin response that an audit compares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginResponse {
    /// The status code; for a range, that of the whole object.
    pub status: u16,
    /// `ETag`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// `Last-Modified`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_modified: Option<String>,
    /// `Content-Type`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// `Content-Encoding`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_encoding: Option<String>,
    /// Length of the whole body.
    pub length: u64,
    /// The [hash](content_hash) of the compared bytes: of the body, or of one piece.
    pub hash: PieceHash,
}

/// The result of auditing the node that fetched an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditVerdict {
    /// The origin's response matches.
    Same,
    /// The origin now has another version, so the audit proves nothing.
    Changed,
    /// The responses differ, and it is unknown whether the version has changed.
    Inconclusive,
    /// The responses differ although the origin reports no change since the fetch, but that is not proof of forgery.
    Suspicious,
    /// The origin never sent this response.
    Forged,
}

impl OriginResponse {
    /// Builds the summary of a response. `field` returns the first value of a header by its lower-case name. `length`
    /// is the length of the received body.
    pub fn new<'f>(
        status: u16,
        field: impl Fn(&str) -> Option<&'f [u8]>,
        length: u64,
        hash: PieceHash,
    ) -> Self {
        let text =
            |name: &str| field(name).map(|value| String::from_utf8_lossy(value).into_owned());
        let whole = text("content-range");
        let whole = whole.and_then(|range| range.rsplit_once('/')?.1.parse().ok());
        Self {
            status,
            etag: text("etag"),
            last_modified: text("last-modified"),
            content_type: text("content-type"),
            content_encoding: text("content-encoding"),
            length: whole.unwrap_or(length),
            hash,
        }
    }

    /// Returns the origin response that `manifest` claims. With a `piece`, the hash covers only that piece of the body.
    /// Returns `None` if there is no such piece.
    pub fn from_manifest(manifest: &Manifest, piece: Option<u32>) -> Option<Self> {
        let hash = match piece {
            Some(piece) => *manifest.pieces.get(piece as usize)?,
            None => content_hash(&manifest.pieces),
        };
        let field = |name: &str| {
            let mut fields = manifest.fields.iter();
            let found = fields.find(|(other, _)| other.eq_ignore_ascii_case(name));
            found.map(|(_, value)| &**value)
        };
        Some(Self::new(manifest.status, field, manifest.length, hash))
    }

    /// Describes how this response, sent by a node, differs from the origin's.
    pub fn difference(&self, origin: &Self) -> String {
        let named = |kind: &Option<String>| kind.clone().unwrap_or_else(|| "no type".to_owned());
        if self.status != origin.status {
            format!("status {} instead of {}", self.status, origin.status)
        } else if self.media_type() != origin.media_type() {
            let [sent, right] = [self, origin].map(|response| named(&response.content_type));
            format!("{sent} instead of {right}")
        } else {
            "other bytes".to_owned()
        }
    }

    /// Returns the media type without parameters, which may change with the server's configuration.
    fn media_type(&self) -> Option<String> {
        let kind = self.content_type.as_deref()?.split(';').next()?;
        Some(kind.trim().to_ascii_lowercase())
    }

    /// Returns `Last-Modified` in Unix milliseconds.
    fn modified_ms(&self) -> Option<u64> {
        let date = httpdate::parse_http_date(self.last_modified.as_deref()?).ok()?;
        let since = date.duration_since(UNIX_EPOCH).ok()?;
        u64::try_from(since.as_millis()).ok()
    }

    /// Checks whether `Last-Modified` is a real date that is before `fetched_ms` even with clock skew.
    fn was_modified_before(&self, fetched_ms: u64) -> bool {
        self.modified_ms().is_some_and(|modified_ms| {
            modified_ms > PLACEHOLDER_DATE_MS && modified_ms + CLOCK_SKEW_MS < fetched_ms
        })
    }

    fn has_same_bytes(&self, other: &Self) -> bool {
        (self.status, self.length, &self.hash) == (other.status, other.length, &other.hash)
    }

    fn matches(&self, other: &Self) -> bool {
        self.has_same_bytes(other) && self.media_type() == other.media_type()
    }
}

/// Whether the validators of two responses identify the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    Same,
    Other,
    Unknown,
}

fn version(claimed: &OriginResponse, origin: &OriginResponse, fetched_ms: u64) -> Version {
    let opaque = |tag: &str| tag.trim_start_matches("W/").to_owned();
    let is_strong = |tag: &str| tag.len() > 1 && tag.starts_with('"') && tag.ends_with('"');
    let is_placeholder = origin
        .modified_ms()
        .is_some_and(|modified_ms| modified_ms <= PLACEHOLDER_DATE_MS);
    match (&claimed.etag, &origin.etag) {
        (Some(claimed), Some(origin)) if opaque(claimed) != opaque(origin) => Version::Other,
        (Some(claimed), Some(origin))
            if claimed == origin && is_strong(claimed) && !is_placeholder =>
        {
            Version::Same
        }
        (None, None) => match (&claimed.last_modified, &origin.last_modified) {
            (Some(claimed), Some(other)) if claimed != other => Version::Other,
            (Some(_), Some(_)) if origin.was_modified_before(fetched_ms) => Version::Same,
            _ => Version::Unknown,
        },
        _ => Version::Unknown,
    }
}

/// Compares the response that a node claims to have fetched at `fetched_ms` (Unix milliseconds) with the origin's
/// current response.
pub fn compare(claimed: &OriginResponse, fetched_ms: u64, origin: &OriginResponse) -> AuditVerdict {
    if claimed.matches(origin) {
        return AuditVerdict::Same;
    }
    match version(claimed, origin, fetched_ms) {
        Version::Other => AuditVerdict::Changed,
        // A validator covers only the body. An operator may have corrected the content type since.
        Version::Same if claimed.has_same_bytes(origin) => AuditVerdict::Suspicious,
        // Some servers use the same ETag for compressed and uncompressed responses.
        Version::Same if claimed.content_encoding == origin.content_encoding => {
            AuditVerdict::Forged
        }
        Version::Same => AuditVerdict::Suspicious,
        Version::Unknown if origin.was_modified_before(fetched_ms) => AuditVerdict::Suspicious,
        Version::Unknown => AuditVerdict::Inconclusive,
    }
}

/// Compares `claimed` with the origin's `first` response. A lie or a suspicion is reported only if a `second` request
/// was made and returned the same response.
pub fn judge(
    claimed: &OriginResponse,
    fetched_ms: u64,
    first: &OriginResponse,
    second: Option<&OriginResponse>,
) -> AuditVerdict {
    let verdict = compare(claimed, fetched_ms, first);
    match verdict {
        AuditVerdict::Forged | AuditVerdict::Suspicious if second != Some(first) => {
            AuditVerdict::Inconclusive
        }
        _ => verdict,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use purge::Position;

    const EARLY: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    const LATE: &str = "Sun, 06 Nov 1994 09:49:37 GMT";
    /// An hour and ten minutes after `EARLY`.
    const FETCHED_MS: u64 = 784_111_777_000 + 4_200_000;

    /// Builds a response with this body, ETag and modification date.
    fn response(body: &str, etag: &str, modified: &str) -> OriginResponse {
        let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        OriginResponse {
            status: 200,
            etag: some(etag),
            last_modified: some(modified),
            content_type: some("text/html"),
            content_encoding: None,
            length: body.len() as u64,
            hash: *blake3::hash(body.as_bytes()).as_bytes(),
        }
    }

    #[test]
    fn only_strong_validators_prove_a_forgery() {
        let nix = "Thu, 01 Jan 1970 00:00:01 GMT";
        let npm = "Sat, 26 Oct 1985 08:15:00 GMT";
        for ((claimed_tag, claimed_date), (tag, date), expected) in [
            (("\"a\"", ""), ("\"a\"", ""), AuditVerdict::Forged),
            (("\"a\"", EARLY), ("\"a\"", LATE), AuditVerdict::Forged),
            (("\"a\"", ""), ("\"b\"", ""), AuditVerdict::Changed),
            (("\"a\"", EARLY), ("\"b\"", EARLY), AuditVerdict::Changed),
            (("W/\"a\"", ""), ("W/\"b\"", ""), AuditVerdict::Changed),
            (("W/\"a\"", ""), ("W/\"a\"", ""), AuditVerdict::Inconclusive),
            (
                ("W/\"a\"", EARLY),
                ("W/\"a\"", EARLY),
                AuditVerdict::Suspicious,
            ),
            (("\"a\"", ""), ("W/\"a\"", ""), AuditVerdict::Inconclusive),
            // Without an ETag, the date decides.
            (("", EARLY), ("", EARLY), AuditVerdict::Forged),
            (("", EARLY), ("", LATE), AuditVerdict::Changed),
            (("", LATE), ("", EARLY), AuditVerdict::Changed),
            (("", ""), ("", ""), AuditVerdict::Inconclusive),
            // The node has omitted the origin's validators.
            (("", ""), ("\"a\"", EARLY), AuditVerdict::Suspicious),
            (("", ""), ("\"a\"", ""), AuditVerdict::Inconclusive),
            // Reproducible builds give all files the same placeholder date, whatever their content.
            (
                ("\"1-9\"", nix),
                ("\"1-9\"", nix),
                AuditVerdict::Inconclusive,
            ),
            (("", nix), ("", nix), AuditVerdict::Inconclusive),
            (
                ("\"1-9\"", npm),
                ("\"1-9\"", npm),
                AuditVerdict::Inconclusive,
            ),
        ] {
            let claimed = response("one", claimed_tag, claimed_date);
            let origin = response("two", tag, date);
            let found = compare(&claimed, FETCHED_MS, &origin);
            assert_eq!(found, expected, "{claimed:?} {origin:?}");
            let same = response("one", tag, date);
            assert_eq!(compare(&claimed, FETCHED_MS, &same), AuditVerdict::Same);
        }
    }

    #[test]
    fn a_change_near_the_fetch_time_is_inconclusive() {
        let claimed = response("one", "", LATE);
        let origin = response("two", "", LATE);
        // `LATE` is ten minutes before the fetch.
        assert_eq!(compare(&claimed, FETCHED_MS, &origin), AuditVerdict::Forged);
        let soon = FETCHED_MS - 600_000 + CLOCK_SKEW_MS;
        assert_eq!(compare(&claimed, soon, &origin), AuditVerdict::Inconclusive);
    }

    #[test]
    fn a_wrong_status_proves_a_forgery_but_a_wrong_content_type_does_not() {
        let claimed = response("one", "\"a\"", "");
        let with = |change: fn(&mut OriginResponse)| {
            let mut origin = claimed.clone();
            change(&mut origin);
            let verdict = compare(&claimed, FETCHED_MS, &origin);
            (verdict, claimed.difference(&origin))
        };
        let found = with(|origin| origin.status = 404);
        assert_eq!(
            found,
            (AuditVerdict::Forged, "status 200 instead of 404".into())
        );
        let found = with(|origin| origin.content_type = Some("text/plain".into()));
        let expected = "text/html instead of text/plain";
        assert_eq!(found, (AuditVerdict::Suspicious, expected.into()));
        let found = with(|origin| origin.hash = [0; 32]);
        assert_eq!(found, (AuditVerdict::Forged, "other bytes".into()));
        let found = with(|origin| origin.content_type = Some("Text/HTML; charset=utf-8".into()));
        assert_eq!(found.0, AuditVerdict::Same);
        let found = with(|origin| {
            origin.hash = [0; 32];
            origin.content_encoding = Some("gzip".into());
        });
        assert_eq!(found.0, AuditVerdict::Suspicious);
    }

    #[test]
    fn varying_origin_responses_are_inconclusive() {
        let claimed = response("one", "\"a\"", "");
        let [two, three] = ["two", "three"].map(|body| response(body, "\"a\"", ""));
        for (first, second, expected) in [
            (&two, Some(&two), AuditVerdict::Forged),
            (&two, Some(&three), AuditVerdict::Inconclusive),
            (&two, None, AuditVerdict::Inconclusive),
            (&claimed, None, AuditVerdict::Same),
        ] {
            assert_eq!(judge(&claimed, FETCHED_MS, first, second), expected);
        }
    }

    #[test]
    fn the_claimed_response_is_read_from_the_manifest() {
        let mut manifest = Manifest {
            status: 200,
            fields: vec![("etag".into(), b"\"a\"".to_vec())],
            selected_by: Vec::new(),
            length: 3,
            pieces: vec![*blake3::hash(b"one").as_bytes()],
            fetched_by: "edge-1".parse().unwrap(),
            fetched_at: 1,
            as_of: Position::default(),
        };
        let mut expected = response("one", "\"a\"", "");
        expected.content_type = None;
        for piece in [None, Some(0)] {
            assert_eq!(
                OriginResponse::from_manifest(&manifest, piece),
                Some(expected.clone())
            );
        }
        assert_eq!(OriginResponse::from_manifest(&manifest, Some(1)), None);
        // The manifest of a range has a `Content-Range` with the length of the whole object.
        let range = ("content-range".to_owned(), b"bytes 0-2/900".to_vec());
        manifest.fields.push(range);
        assert_eq!(
            OriginResponse::from_manifest(&manifest, None)
                .unwrap()
                .length,
            900
        );
    }
}
