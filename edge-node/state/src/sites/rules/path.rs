//! All forms in which an origin may interpret a path, so that another spelling cannot evade a path rule.

use std::borrow::Cow;

use cache::key::{self, percent::decoded};
use cluster::site::path_pattern::{DecodedPath, PathPattern};

/// Maximum number of times that a path is decoded. An origin decodes it once, and a server in front of the origin may
/// have done so before; no server is known to do it more often.
const DECODINGS_MAX: usize = 3;
/// Maximum length of a path that has several forms, because each takes time. nginx and Apache accept no longer path.
const AMBIGUOUS_BYTES_MAX: usize = 8 << 10;

/// Escapes a path or query that an operator wrote, so that it can be sent.
pub(super) fn sendable(written: &str) -> String {
    settings::path::encoded(written, |byte| byte.is_ascii_graphic())
}

/// The forms of a request's path.
#[derive(Debug, Default)]
pub struct PathForms<'a> {
    canonical: DecodedPath<'a>,
    /// The other forms in which an origin may read the path: percent-decoded, or with dot segments resolved.
    others: Vec<DecodedPath<'a>>,
    /// Whether a form has a `..` segment.
    pub(super) climbs: bool,
    /// Whether the path is too long to compute its other forms. It must not be served.
    pub(super) is_too_long: bool,
}

impl<'a> PathForms<'a> {
    /// Computes the forms of a path. Most paths have only one, and need no allocation.
    pub fn of(path: &'a [u8]) -> Self {
        let is_plain = is_plain(path);
        if !is_plain && path.len() > AMBIGUOUS_BYTES_MAX {
            return Self {
                is_too_long: true,
                ..Self::default()
            };
        }
        let canonical = key::canonical(path);
        let (mut others, mut climbs) = (Vec::new(), false);
        if !is_plain {
            let mut plain = canonical.clone();
            for _ in 0..=DECODINGS_MAX {
                let mut segments = plain.split(|b| matches!(b, b'/' | b'\\'));
                climbs |= segments.any(|segment| segment == b".." || segment.starts_with(b"..;"));
                for parameters in [true, false] {
                    let resolved = resolved(&plain, parameters);
                    let form = (*resolved != *canonical).then(|| DecodedPath::new(resolved));
                    others.extend(form.filter(|form| !others.contains(form)));
                }
                let next = decoded(&plain).into_owned();
                if *next == *plain {
                    break;
                }
                plain = Cow::Owned(next);
            }
        }
        Self {
            canonical: DecodedPath::new(canonical),
            others,
            climbs,
            is_too_long: false,
        }
    }

    /// Uses one form of another path as the only form.
    pub(super) fn only(form: String) -> Self {
        Self {
            canonical: DecodedPath::new(form.into_bytes()),
            ..Self::default()
        }
    }

    /// Returns the cache key form.
    pub(super) fn canonical(&self) -> &DecodedPath<'a> {
        &self.canonical
    }

    /// Checks whether any form matches, for rules that restrict.
    pub(super) fn any_matches(&self, pattern: &PathPattern) -> bool {
        self.forms().any(|form| pattern.matches(form))
    }

    /// Checks whether every form matches, for rules that allow.
    pub fn all_match(&self, pattern: &PathPattern) -> bool {
        self.forms().all(|form| pattern.matches(form))
    }

    /// Returns all forms, starting with the cache key form.
    pub(super) fn forms(&self) -> impl Iterator<Item = &DecodedPath<'a>> {
        std::iter::once(&self.canonical).chain(self.others())
    }

    /// Returns all forms except the cache key form.
    pub(super) fn others(&self) -> impl Iterator<Item = &DecodedPath<'a>> {
        self.others.iter()
    }
}

/// Checks whether every server interprets the path in the same way.
fn is_plain(path: &[u8]) -> bool {
    !b"%\\;".iter().any(|byte| path.contains(byte))
        && !path.windows(2).any(|two| matches!(two, b"//" | b"/."))
}

/// Resolves a path as servers do: removes dot segments (RFC 3986 §5.2.4) and empty ones, reads `\` as `/`, and, unless
/// `parameters` stay, removes everything after a `;` in a segment, as servlets do.
fn resolved(path: &[u8], parameters: bool) -> Vec<u8> {
    let mut segments: Vec<&[u8]> = Vec::new();
    let mut open = false;
    for segment in path.split(|b| matches!(b, b'/' | b'\\')) {
        let named = match segment.iter().position(|b| *b == b';') {
            Some(end) if !parameters => &segment[..end],
            _ => segment,
        };
        open = true;
        match named {
            b"" | b"." => {}
            b".." => drop(segments.pop()),
            _ => {
                segments.push(named);
                open = false;
            }
        }
    }
    let mut resolved = Vec::with_capacity(path.len() + 1);
    for segment in segments {
        resolved.push(b'/');
        resolved.extend_from_slice(segment);
    }
    if open {
        resolved.push(b'/');
    }
    resolved
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_path_cannot_be_disguised() {
        let admin = PathPattern::new("/admin/");
        for path in [
            "/admin/",
            "/admin/x",
            "/%61dmin/x",
            "/%61%64%6D%69%6e%2Fx",
            "/%2561dmin/",
            "/%25%36%31dmin/",
            "/x/../admin/",
            "/x/..%2fadmin/",
            "/x/%2e%2E/admin/",
            "/x/%252e%252e/admin/",
            "/./admin/",
            "/../../admin/",
            "//admin//x",
            "/admin//",
            "/admin/.",
            "/admin/x/..",
            "/admin;a=b/x",
            "/x/..;/admin/",
            "/x\\..\\admin\\y",
            "/x%5c..%5cadmin%5cy",
            "/x/y/../../admin/",
        ] {
            let forms = PathForms::of(path.as_bytes());
            assert!(forms.any_matches(&admin), "{path}: {forms:?}");
        }
        for path in [
            "/",
            "/admin",
            "/administrator/",
            "/x/admin/",
            "/admi%6",
            "*",
            "",
        ] {
            let forms = PathForms::of(path.as_bytes());
            assert!(!forms.any_matches(&admin), "{path}: {forms:?}");
        }
    }

    #[test]
    fn allow_prefix_must_match_every_form() {
        let public = PathPattern::new("/public/");
        for (path, all) in [
            ("/public/", true),
            ("/public/a", true),
            ("/%70ublic/a%20b", true),
            ("/public/a/../b", true),
            ("/public/caf%C3%A9/../%C3%A9", true),
            ("/public/../admin", false),
            ("/public/%2e%2e/admin", false),
            ("/public/%252e%252e/admin", false),
            ("/public/..;/admin", false),
            ("/public%2Fa", false),
            ("/x/../public/", false),
            ("/publi", false),
        ] {
            let forms = PathForms::of(path.as_bytes());
            assert_eq!(forms.all_match(&public), all, "{path}: {forms:?}");
        }
    }

    #[test]
    fn a_prefix_matches_whether_or_not_it_is_percent_encoded() {
        for prefix in ["/café au lait/", "/caf%c3%a9%20au%20lait/"].map(PathPattern::new) {
            assert!(PathForms::of(b"/caf%C3%A9%20au%20lait/1").all_match(&prefix));
            assert!(PathForms::of("/café%20au%20lait/1".as_bytes()).any_matches(&prefix));
        }
    }

    #[test]
    fn pattern_characters_can_be_percent_encoded() {
        let star = PathPattern::new("/a%2Ab");
        for path in ["/a*b/c", "/a%2Ab/c", "/a%2ab"] {
            assert!(PathForms::of(path.as_bytes()).all_match(&star), "{path}");
        }
        let percent = PathPattern::new("/a%2541");
        assert!(!PathForms::of(b"/a%41").all_match(&percent));
    }

    proptest! {
        /// A resolved path is one that no server resolves any further.
        #[test]
        fn path_resolution_is_idempotent(path in "/[./a;\\\\]{0,12}") {
            let once = resolved(path.as_bytes(), false);
            prop_assert_eq!(&resolved(&once, false), &once);
            prop_assert!(once.starts_with(b"/"));
            prop_assert!(!once.windows(2).any(|two| two == b"//"));
        }
    }
}
