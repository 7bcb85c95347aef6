//! Takedowns: content that no node may serve any more. No I/O.

use http::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    field_error::{FieldError, TEXT_BYTES_MAX, paths},
    keys::{SHOWN, URL},
};

/// Maximum number of takedowns of a site. Lookups are indexed, but the site is stored and sent as a whole.
pub(super) const TAKEDOWNS_MAX: usize = 5_000;
/// Longest URL in a takedown: as long as in requests.
const URL_BYTES_MAX: usize = 8 << 10;

/// `[[site.takedown]]`: content that every node blocks with 451 (RFC 7725), and neither fetches nor sends to another
/// node. Exactly one of `url`, `prefix` and `hash` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Takedown {
    /// A URL that gets a 451, or `/path?query` for every host of the site. Without a query, it matches every query.
    /// With one, only the parameters in the cache key count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = URL))]
    pub url: Option<String>,
    /// A path prefix that gets a 451. Paths are normalised before they are compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub prefix: Option<String>,
    /// The hash of content that gets a 451. A body from the origin is checked only once it is complete, and a large one
    /// is on its way to clients by then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub hash: Option<String>,
    /// Why the content was taken down. Required.
    #[schemars(extend("key" = SHOWN))]
    pub reason: String,
    /// The party that demanded the takedown. Required.
    #[schemars(extend("key" = SHOWN))]
    pub by: String,
}

/// The target of a takedown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// A URL: its host, where it names one, its path, and its query, where it has one.
    Url {
        /// The host, as written.
        host: Option<&'a str>,
        /// The path, as written.
        path: &'a str,
        /// The part after the `?`.
        query: Option<&'a str>,
    },
    /// A path prefix.
    Prefix(&'a str),
    /// The hash of a body.
    Hash([u8; 32]),
}

impl Takedown {
    /// Returns the target; `None` if it is missing, ambiguous or malformed, which [`super::Site::check`] rejects.
    pub fn target(&self) -> Option<Target<'_>> {
        match (&self.url, &self.prefix, &self.hash) {
            (Some(url), None, None) => parsed(url),
            (None, Some(prefix), None) => Some(Target::Prefix(prefix)),
            (None, None, Some(hash)) => {
                let hash = blake3::Hash::from_hex(hash).ok()?;
                Some(Target::Hash(*hash.as_bytes()))
            }
            _ => None,
        }
    }

    pub(super) fn check(&self, is_own: impl Fn(&str) -> bool) -> Result<(), FieldError> {
        let given = [&self.url, &self.prefix, &self.hash];
        if given.iter().filter(|what| what.is_some()).count() != 1 {
            let reason = "needs exactly one of url, prefix and hash";
            return Err(("takedown", reason.to_owned()));
        }
        for (field, text) in [("takedown.reason", &self.reason), ("takedown.by", &self.by)] {
            let fits = !text.trim().is_empty()
                && text.len() <= TEXT_BYTES_MAX
                && !text.contains(char::is_control);
            if !fits {
                let reason = format!(
                    "{:?} is not 1 to {TEXT_BYTES_MAX} characters in one line",
                    text.chars().take(80).collect::<String>()
                );
                return Err((field, reason));
            }
        }
        if let Some(prefix) = &self.prefix {
            paths("takedown.prefix", std::slice::from_ref(prefix))?;
        }
        if let Some(hash) = &self.hash
            && self.target().is_none()
        {
            let reason = format!("{hash:?} is not a BLAKE3 hash of 64 hex digits");
            return Err(("takedown.hash", reason));
        }
        let Some(url) = &self.url else {
            return Ok(());
        };
        match self.target() {
            Some(Target::Url {
                host: Some(host), ..
            }) if !is_own(host) => {
                let reason = format!("{url:?}: {host} is not a host of the site");
                Err(("takedown.url", reason))
            }
            Some(_) => Ok(()),
            None => {
                let reason = format!("{url:?} is not http://host/path or /path");
                Err(("takedown.url", reason))
            }
        }
    }
}

fn parsed(url: &str) -> Option<Target<'_>> {
    if url.len() > URL_BYTES_MAX || url.contains('#') || url.contains(char::is_control) {
        return None;
    }
    let (host, target) = if url.starts_with('/') {
        (None, url)
    } else {
        let rest = url
            .strip_prefix("http://")
            .or_else(|| url.strip_prefix("https://"))?;
        let (host, target) = rest.split_at(rest.find('/')?);
        let uri: Uri = format!("http://{host}/").parse().ok()?;
        uri.authority()
            .filter(|authority| !authority.as_str().contains('@'))?;
        (Some(host), target)
    };
    let (path, query) = match target.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (target, None),
    };
    Some(Target::Url { host, path, query })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn takedown(text: &str) -> Takedown {
        toml::from_str(&format!("{text}\nreason = 'r'\nby = 'b'")).unwrap()
    }

    #[test]
    fn a_takedown_has_one_target() {
        let url = |host, path, query| Some(Target::Url { host, path, query });
        for (text, target) in [
            ("url = '/a/b'", url(None, "/a/b", None)),
            ("url = '/a?'", url(None, "/a", Some(""))),
            ("url = '/a?b?c'", url(None, "/a", Some("b?c"))),
            ("url = 'http://a.test/b'", url(Some("a.test"), "/b", None)),
            (
                "url = 'https://a.test:8443/?x'",
                url(Some("a.test:8443"), "/", Some("x")),
            ),
            ("url = 'http://a.test'", None),
            ("url = 'a'", None),
            ("url = 'http://u@a.test/'", None),
            ("url = '/a#b'", None),
            ("prefix = '/a/'", Some(Target::Prefix("/a/"))),
            ("hash = 'abc'", None),
            ("", None),
        ] {
            assert_eq!(takedown(text).target(), target, "{text}");
        }
        let hash = blake3::hash(b"body");
        let of = takedown(&format!("hash = '{hash}'"));
        assert_eq!(
            of.target(),
            Some(Target::Hash(*blake3::hash(b"body").as_bytes()))
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let check = |text: &str| takedown(text).check(|host| host == "a.test");
        for (text, field) in [
            ("", "takedown"),
            ("url = '/a'\nprefix = '/a'", "takedown"),
            ("prefix = 'a'", "takedown.prefix"),
            ("prefix = '/a?b'", "takedown.prefix"),
            ("hash = 'abc'", "takedown.hash"),
            ("url = 'a'", "takedown.url"),
            ("url = 'http://b.test/'", "takedown.url"),
        ] {
            assert_eq!(check(text).unwrap_err().0, field, "{text}");
        }
        assert_eq!(check("url = 'http://a.test/'"), Ok(()));
        let silent = Takedown {
            reason: " ".into(),
            ..takedown("url = '/'")
        };
        assert_eq!(silent.check(|_| true).unwrap_err().0, "takedown.reason");
        let nobody = Takedown {
            by: "a\nb".into(),
            ..takedown("url = '/'")
        };
        assert_eq!(nobody.check(|_| true).unwrap_err().0, "takedown.by");
    }
}
