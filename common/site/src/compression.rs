//! Settings for which responses edges compress. No I/O.

use runtime::label;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::quantity::Bytes;

use super::{field_error::FieldError, keys::SHOWN};

/// Maximum number of media types in [`Compression::types`]: each response is compared with all of them.
const TYPES_MAX: usize = 64;
/// Default of [`Compression::min_size`]: on a smaller response, the extra headers cost more than compression saves.
pub(super) const MIN_SIZE_DEFAULT: Bytes = Bytes(256);

/// Default of [`Compression::types`]: text, and binary formats without compression of their own. [`is_structured_text`]
/// adds `…+json`, `…+xml` and the like.
const DEFAULT_TYPES: [&str; 30] = [
    "application/ecmascript",
    "application/graphql",
    "application/javascript",
    "application/json",
    "application/json5",
    "application/msword",
    "application/pgp-signature",
    "application/postscript",
    "application/rtf",
    "application/sql",
    "application/toml",
    "application/typescript",
    "application/vnd.apple.mpegurl",
    "application/vnd.ms-fontobject",
    "application/wasm",
    "application/x-font-opentype",
    "application/x-font-truetype",
    "application/x-font-ttf",
    "application/x-javascript",
    "application/x-ndjson",
    "application/x-sh",
    "application/xml",
    "application/yaml",
    "font/collection",
    "font/otf",
    "font/ttf",
    "image/bmp",
    "image/vnd.microsoft.icon",
    "image/x-icon",
    "text/*",
];

label! {
    /// A content coding (RFC 9110 §8.4.1) that an edge can produce, best compression first.
    #[derive(Hash, Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[schemars(inline)]
    pub enum Coding {
        /// Brotli (RFC 7932).
        Br = "br",
        /// Zstandard (RFC 8878).
        Zstd = "zstd",
        /// Gzip (RFC 1952).
        Gzip = "gzip",
    }
}

/// `[site.compression]`: which uncompressed origin responses edges compress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(inline)]
pub struct Compression {
    /// Encodings in order of preference. Unless it is set, uncached responses prefer `zstd`. `[]` disables compression.
    /// Default: `["br", "zstd", "gzip"]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub codings: Option<Vec<Coding>>,
    /// The media types to compress, such as `application/json` or `text/*`. Default: text-like types.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub types: Option<Vec<String>>,
    /// The smallest body that is compressed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN, "default" = MIN_SIZE_DEFAULT))]
    pub min_size: Option<Bytes>,
}

impl Compression {
    /// Returns the codings that visitors may get, in order of preference.
    pub fn codings(&self) -> &[Coding] {
        self.codings.as_deref().unwrap_or(&Coding::ALL)
    }

    /// Checks whether compression is enabled.
    pub fn is_on(&self) -> bool {
        !self.codings().is_empty()
    }

    /// Checks whether a response with this `Content-Type` and length, if known, is compressed.
    pub fn covers(&self, content_type: &str, length: Option<u64>) -> bool {
        let least = self.min_size.unwrap_or(MIN_SIZE_DEFAULT).0;
        let media = content_type.split(';').next().unwrap_or_default().trim();
        let listed = || match &self.types {
            Some(types) => types.iter().any(|range| is_in(media, range)),
            None => {
                is_structured_text(media) || DEFAULT_TYPES.iter().any(|range| is_in(media, range))
            }
        };
        self.is_on() && length.is_none_or(|length| length >= least) && listed()
    }

    /// Returns the first invalid key, and the reason.
    pub(super) fn find_error(&self) -> Option<FieldError> {
        let codings = self.codings();
        let twice = |(n, coding): (usize, &Coding)| codings[..n].contains(coding);
        if let Some((_, coding)) = codings.iter().enumerate().find(|(n, c)| twice((*n, c))) {
            return Some(("compression.codings", format!("{coding} is listed twice")));
        }
        let types = self.types.as_deref().unwrap_or_default();
        if types.len() > TYPES_MAX {
            let reason = format!("at most {TYPES_MAX}, not {}", types.len());
            return Some(("compression.types", reason));
        }
        if self.types.as_ref().is_some_and(Vec::is_empty) {
            let reason =
                "empty, so nothing would be compressed; set codings = [] to disable compression"
                    .to_owned();
            return Some(("compression.types", reason));
        }
        let bad = types.iter().find(|range| !is_media_range(range))?;
        let reason =
            format!("{bad:?} is not a media type such as \"application/json\" or \"text/*\"");
        Some(("compression.types", reason))
    }
}

/// Checks whether `media` is in a range such as `text/*` or `application/json`.
fn is_in(media: &str, range: &str) -> bool {
    match range.strip_suffix('*') {
        Some(start) => media
            .get(..start.len())
            .is_some_and(|begins| begins.eq_ignore_ascii_case(start)),
        None => media.eq_ignore_ascii_case(range),
    }
}

/// Checks whether a media type's suffix denotes a text format (RFC 6839).
fn is_structured_text(media: &str) -> bool {
    let suffix = media.rsplit_once('+').map(|(_, suffix)| suffix);
    suffix.is_some_and(|suffix| {
        ["json", "xml", "yaml", "text"]
            .iter()
            .any(|text| suffix.eq_ignore_ascii_case(text))
    })
}

fn is_media_range(range: &str) -> bool {
    let is_token = |part: &str| {
        let fits = |b: u8| b.is_ascii_alphanumeric() || b"!#$&-^_.+".contains(&b);
        !part.is_empty() && part.bytes().all(fits)
    };
    range
        .split_once('/')
        .is_some_and(|(kind, sub)| is_token(kind) && (sub == "*" || is_token(sub)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_compressed_but_compressed_formats_are_not() {
        let usual = Compression::default();
        for (media, expected) in [
            ("text/html", true),
            ("Text/HTML; charset=utf-8", true),
            ("application/json", true),
            ("application/ld+json", true),
            ("image/svg+xml", true),
            ("font/ttf", true),
            ("application/wasm", true),
            ("font/woff2", false),
            ("image/png", false),
            ("video/mp4", false),
            ("application/zip", false),
            ("application/octet-stream", false),
            ("", false),
        ] {
            assert_eq!(usual.covers(media, None), expected, "{media}");
        }
        assert!(usual.covers("text/css", Some(256)) && !usual.covers("text/css", Some(255)));
    }

    #[test]
    fn a_site_configures_types_and_codings() {
        let own = |text: &str| toml::from_str::<Compression>(text).unwrap();
        let off = own("codings = []");
        assert!(!off.is_on() && !off.covers("text/html", None));
        let some = own("codings = ['gzip']\ntypes = ['text/css', 'image/*']\nmin_size = '1KiB'");
        assert_eq!(some.codings(), [Coding::Gzip]);
        assert!(some.covers("image/x", Some(1024)) && !some.covers("text/html", None));
        for (text, key) in [
            ("codings = ['br', 'br']", "compression.codings"),
            ("types = ['json']", "compression.types"),
            ("types = ['*']", "compression.types"),
            ("types = ['text/html, text/css']", "compression.types"),
            ("types = []", "compression.types"),
        ] {
            assert_eq!(
                own(text).find_error().map(|(key, _)| key),
                Some(key),
                "{text}"
            );
        }
        assert_eq!(some.find_error(), None);
    }
}
