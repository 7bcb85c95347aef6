//! All forms in which an origin may interpret a path, so that another spelling cannot evade a path rule.

use std::borrow::Cow;

use cache::key::{self, percent::decoded};
use settings::path::decode_dots;
use site::path_pattern::{DecodedPath, PathPattern};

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
        let mut others = Vec::new();
        let mut climbs = false;
        if !is_plain {
            let mut plain = canonical.clone();
            for _ in 0..=DECODINGS_MAX {
                let mut segments = plain.split(|b| matches!(b, b'/' | b'\\'));
                climbs |= segments.any(|segment| segment == b".." || segment.starts_with(b"..;"));
                for resolved in resolutions(&plain) {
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

    /// Checks whether any form matches.
    pub(super) fn any_matches(&self, pattern: &PathPattern) -> bool {
        self.forms().any(|form| pattern.matches(form))
    }

    /// Checks whether every form matches, for rules that allow.
    pub fn all_match(&self, pattern: &PathPattern) -> bool {
        self.forms().all(|form| pattern.matches(form))
    }

    /// Returns all forms as [lax servers](DecodedPath::lax) read them.
    pub(super) fn lax_forms(&self) -> impl Iterator<Item = DecodedPath<'_>> {
        self.forms().flat_map(DecodedPath::lax)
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

/// Path patterns as lax servers read them. Express and ASP.NET serve `/private/report` at `/PRIVATE/report/` too, so a
/// rule that restricts must cover that.
#[derive(Debug, Default)]
pub(super) struct LaxPatterns {
    in_lower_case: Vec<PathPattern>,
    /// The patterns for `/private`, where one ends in `/private/`.
    directory_names: Vec<PathPattern>,
}

impl LaxPatterns {
    pub(super) fn new<'a>(patterns: impl IntoIterator<Item = &'a PathPattern>) -> Self {
        let in_lower_case = Vec::from_iter(patterns.into_iter().map(PathPattern::to_lower_case));
        Self {
            directory_names: (in_lower_case.iter())
                .filter_map(PathPattern::without_final_slash)
                .collect(),
            in_lower_case,
        }
    }

    /// Checks whether any server may take `path` for one of these.
    pub(super) fn cover(&self, path: &PathForms<'_>) -> bool {
        !self.in_lower_case.is_empty() && path.forms().any(|form| self.cover_form(form))
    }

    pub(super) fn cover_form(&self, form: &DecodedPath<'_>) -> bool {
        let patterns = || self.in_lower_case.iter().chain(&self.directory_names);
        (form.lax()).any(|lax| patterns().any(|pattern| pattern.matches(&lax)))
    }

    /// Checks whether a pattern matches `form` if letter case is ignored.
    pub(super) fn match_in_any_case(&self, form: &DecodedPath<'_>) -> bool {
        let lower = form.to_lower_case();
        self.in_lower_case.iter().any(|own| own.matches(&lower))
    }

    /// Checks whether `form` is a pattern's directory without the final slash, in any case.
    pub(super) fn match_directory_name(&self, form: &DecodedPath<'_>) -> bool {
        let lower = form.to_lower_case();
        self.directory_names.iter().any(|own| own.matches(&lower))
    }
}

/// The points in which servers differ when they resolve a path.
#[derive(Clone, Copy)]
struct Dialect {
    /// Whether everything after a `;` in a segment is removed, as in servlets.
    drops_parameters: bool,
    /// Whether `\` separates segments, as on Windows and in URL libraries for browsers.
    splits_at_backslash: bool,
    /// Whether `..` removes an empty segment, as in RFC 3986. nginx merges slashes first.
    counts_empty_segments: bool,
}

impl Dialect {
    /// Returns the dialects that may differ about `path`.
    fn all_for(path: &[u8]) -> impl Iterator<Item = Self> + use<> {
        let has_backslash = path.contains(&b'\\');
        let has_parameters = path.contains(&b';');
        let has_empty_segment =
            has_backslash || has_parameters || path.windows(2).any(|two| two == b"//");
        let all = (0..8).map(|bits| Self {
            drops_parameters: bits & 1 != 0,
            splits_at_backslash: bits & 2 != 0,
            counts_empty_segments: bits & 4 != 0,
        });
        all.filter(move |dialect| {
            (has_parameters || !dialect.drops_parameters)
                && (has_backslash || !dialect.splits_at_backslash)
                && (has_empty_segment || !dialect.counts_empty_segments)
        })
    }
}

/// Checks whether every server interprets the path in the same way.
fn is_plain(path: &[u8]) -> bool {
    !b"%\\;".iter().any(|byte| path.contains(byte))
        && !path.windows(2).any(|two| matches!(two, b"//" | b"/."))
}

/// Resolves `path` in each dialect. Servers such as Tomcat decode dots first, but not slashes.
fn resolutions(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let with_dots = Some(decode_dots(path)).filter(|with_dots| **with_dots != *path);
    Dialect::all_for(path).flat_map(move |dialect| {
        let other = with_dots.as_ref().map(|path| resolved(path, dialect));
        std::iter::once(resolved(path, dialect)).chain(other)
    })
}

/// Resolves a path as servers do: removes dot segments (RFC 3986 §5.2.4) and empty ones.
fn resolved(path: &[u8], dialect: Dialect) -> Vec<u8> {
    let mut segments: Vec<&[u8]> = Vec::new();
    let mut open = false;
    for segment in path.split(|b| *b == b'/' || *b == b'\\' && dialect.splits_at_backslash) {
        let named = match segment.iter().position(|b| *b == b';') {
            Some(end) if dialect.drops_parameters => &segment[..end],
            _ => segment,
        };
        open = true;
        match named {
            b"" if dialect.counts_empty_segments => segments.push(named),
            b"" | b"." => {}
            b".." => drop(segments.pop()),
            _ => {
                segments.push(named);
                open = false;
            }
        }
    }
    let mut resolved = Vec::with_capacity(path.len() + 1);
    for segment in segments.into_iter().filter(|segment| !segment.is_empty()) {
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
            "/x/a\\b/../../admin/",
            "/x/../admin//../y",
            "/x/a%2Fb/%2e%2e/%2E%2E/admin/%zz",
            "/x/a%252Fb/%252e%252e/%252e%252e/admin/",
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
    fn a_restriction_covers_what_lax_servers_take_for_its_paths() {
        for (pattern, covered, others) in [
            (
                "/private/",
                "/private /PRIVATE/a /Private /%50rivate/a /x/../PRIVATE /private. /private./a /private%20/a /private;a /pr%C4%B1vate/a",
                "/privateer /private.css /a/private/ /",
            ),
            ("/Admin/*", "/admin /admin/a /ADMIN/", "/admins"),
            (
                "/feed$",
                "/feed/ /FEED /feed// /feed%20",
                "/feed/atom /feeds",
            ),
            ("*.SQL", "/a.sql /a.Sql/ /a.sql.", "/a.sql/b /a.sqlite"),
            ("*.php", "/a.PHP/b.png", "/a.phps/b"),
            ("/users/:id/", "/Users/5 /users/5/a", "/users/ /users"),
            ("*/Pool/", "/a/pool /POOL/a", "/a/pools /spool"),
            ("*/$", "/a/", "/a /a.txt"),
            ("/files/*/", "/files/a/b", "/files/a.txt"),
            ("/école/", "/%C3%89COLE/a", "/ecole/a"),
        ] {
            let lax = LaxPatterns::new([&PathPattern::new(pattern)]);
            let covers = |path: &str| lax.cover(&PathForms::of(path.as_bytes()));
            assert_eq!(
                covered.split(' ').find(|path| !covers(path)),
                None,
                "{pattern}"
            );
            assert_eq!(
                others.split(' ').find(|path| covers(path)),
                None,
                "{pattern}"
            );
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
        #[test]
        fn lax_patterns_cover_what_the_pattern_matches(pattern in "[aB/*.]{0,6}[$]?", path in "/[aAbB/.]{0,8}") {
            let pattern = PathPattern::new(&pattern);
            let path = PathForms::of(path.as_bytes());
            prop_assert!(LaxPatterns::new([&pattern]).cover(&path) || !path.any_matches(&pattern));
        }

        /// A resolved path is one that no server resolves any further.
        #[test]
        fn path_resolution_is_idempotent(path in "/[./a;\\\\]{0,12}") {
            for dialect in Dialect::all_for(path.as_bytes()) {
                let once = resolved(path.as_bytes(), dialect);
                prop_assert_eq!(&resolved(&once, dialect), &once);
                prop_assert!(once.starts_with(b"/"));
                prop_assert!(!once.windows(2).any(|two| two == b"//"));
            }
        }
    }
}
