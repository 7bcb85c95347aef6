//! Path patterns of rules, access rules and redirects. No I/O.
//!
//! A pattern is a path prefix in which `*` matches any text, `:name` one segment, and a final `$` the end of the path.
//! A character and its percent-encoded form are the same, except that `%2F` in a path is not a slash.

use std::{borrow::Cow, ops::Range};

use memchr::{memchr, memmem::Finder};
use settings::path::{encoded, octet};

/// The name of the last `*`, or else of the rest of the path.
const SPLAT: &str = "splat";
/// The byte that stands for `%2F` in decoded text. No server accepts it in a path.
const ENCODED_SLASH: u8 = 0;

/// The end of a script's name within a path. Servers run the script, whatever follows.
const SCRIPT: &[u8] = b".php/";

/// A compiled path pattern.
#[derive(Clone, Debug)]
pub struct PathPattern {
    parts: Vec<Part>,
    end: End,
}

#[derive(Clone, Debug)]
enum Part {
    Literal(DecodedPath<'static>),
    Segment(String),
    /// A `*`, with a search for the text that follows it.
    Star(Box<Finder<'static>>),
}

/// The text that is allowed after the last part of a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Anything,
    Nothing,
    /// Nothing, or a `$`. A pattern that ends in `/$` is also a prefix of OData paths, such as `/$metadata`.
    NothingOrDollar,
}

/// A path in the form that patterns compare, so that it is decoded only once for all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecodedPath<'a>(Cow<'a, [u8]>);

impl PathPattern {
    /// Compiles a pattern. One whose last segment has text after a `*`, such as `*.css`, must match to the end.
    pub fn new(text: &str) -> Self {
        let last = text.rsplit('/').next().unwrap_or_default();
        match text.strip_suffix('$') {
            Some(text) if text.ends_with('/') => Self::parse(text, End::NothingOrDollar),
            Some(text) => Self::parse(text, End::Nothing),
            None if last.contains('*') => Self::parse(text, End::Nothing),
            None => Self::parse(text, End::Anything),
        }
    }

    /// Compiles a pattern that must match the whole path.
    pub fn whole(text: &str) -> Self {
        Self::parse(text, End::Nothing)
    }

    /// Compiles a plain prefix, in which no character is special.
    pub fn prefix(text: &str) -> Self {
        Self {
            parts: vec![Part::Literal(DecodedPath::new(text.as_bytes().to_vec()))],
            end: End::Anything,
        }
    }

    /// Returns the pattern for paths [in lower case](DecodedPath::to_lower_case).
    #[must_use]
    pub fn to_lower_case(&self) -> Self {
        let mut lower = self.clone();
        let mut finder = None;
        for part in lower.parts.iter_mut().rev() {
            match part {
                Part::Literal(literal) => {
                    literal.0 = lower_case(&literal.0).into_owned().into();
                    finder = Some(literal.finder());
                }
                Part::Star(own) => **own = finder.take().unwrap_or_else(|| Finder::new("")),
                Part::Segment(_) => {}
            }
        }
        lower
    }

    /// Returns the pattern for the name of the directory that this pattern ends with. `*/` names none.
    pub fn without_final_slash(&self) -> Option<Self> {
        let mut parts = self.parts.clone();
        parts.pop_if(|part| matches!(part, Part::Star(_)));
        let Part::Literal(last) = parts.pop()? else {
            return None;
        };
        match (last.0.strip_suffix(b"/")?, parts.last_mut()) {
            ([], Some(Part::Segment(_))) => {}
            ([], _) => return None,
            (name, before) => {
                let name = DecodedPath(name.to_vec().into());
                if let Some(Part::Star(finder)) = before {
                    **finder = name.finder();
                }
                parts.push(Part::Literal(name));
            }
        }
        let end = End::Nothing;
        Some(Self { parts, end })
    }

    fn parse(mut text: &str, end: End) -> Self {
        let mut parts = Vec::new();
        while !text.is_empty() {
            let mut names = text.match_indices("/:").map(|(at, _)| at + 1);
            let name = names.find(|at| name_at(&text[*at..]).is_some());
            let special = [text.find('*'), name].into_iter().flatten().min();
            let (literal, rest) = text.split_at(special.unwrap_or(text.len()));
            if !literal.is_empty() {
                let literal = DecodedPath::new(literal.as_bytes().to_vec());
                if let Some(Part::Star(finder)) = parts.last_mut() {
                    **finder = literal.finder();
                }
                parts.push(Part::Literal(literal));
            }
            text = match name_at(rest) {
                Some(name) => {
                    parts.push(Part::Segment(name.to_owned()));
                    &rest[1 + name.len()..]
                }
                None => {
                    parts.extend((!rest.is_empty()).then(|| Part::Star(Finder::new("").into())));
                    rest.trim_start_matches('*')
                }
            };
        }
        Self { parts, end }
    }

    /// Checks whether the pattern has neither `*` nor `:name`.
    pub fn is_literal(&self) -> bool {
        matches!(self.parts[..], [Part::Literal(_)])
    }

    /// Checks whether the pattern is only a path prefix.
    pub fn is_prefix(&self) -> bool {
        self.is_literal() && self.end == End::Anything
    }

    /// Returns the length of the literal prefix, and the number of all literal characters, a final `$` included. Of two
    /// rules, the one with the greater pair takes precedence.
    pub fn specificity(&self) -> (usize, usize) {
        let length = |part: &Part| match part {
            Part::Literal(literal) => literal.0.len(),
            Part::Segment(_) | Part::Star(_) => 0,
        };
        // Every path starts with a slash, so `*.css` and `/*.css` are equally specific.
        let prefix = self.parts.first().map_or(0, length);
        let all: usize = self.parts.iter().map(length).sum();
        let slash = prefix == 0;
        let dollar = self.end != End::Anything;
        (
            prefix.max(1),
            all + usize::from(slash) + usize::from(dollar),
        )
    }

    /// Checks whether `path` matches.
    pub fn matches(&self, path: &DecodedPath<'_>) -> bool {
        self.scan(&path.0, |_, _| {}).is_some()
    }

    /// Matches a decoded path, and returns where the match ends. Reports the text of each part, again after
    /// backtracking.
    fn scan(&self, path: &[u8], mut found: impl FnMut(usize, Range<usize>)) -> Option<usize> {
        // Only the last `*` ever needs to grow.
        let mut star: Option<(usize, &Finder<'_>, Range<usize>)> = None;
        let mut index = 0;
        let mut at = 0;
        loop {
            let rest = &path[at..];
            let length = match self.parts.get(index) {
                None if self.end.allows(rest) => return Some(at),
                None => None,
                Some(Part::Literal(literal)) => literal.length_in(rest),
                Some(Part::Segment(_)) => {
                    Some(memchr(b'/', rest).unwrap_or(rest.len())).filter(|length| *length > 0)
                }
                Some(Part::Star(finder)) => {
                    star = Some((index, finder, at..at));
                    Some(0)
                }
            };
            let text = match length {
                Some(length) => at..at + length,
                None => {
                    let (of, finder, text) = star.as_mut()?;
                    let from = (text.end + 1).max(self.earliest_end(*of, path));
                    text.end = from + finder.find(path.get(from..)?)?;
                    index = *of;
                    text.clone()
                }
            };
            at = text.end;
            found(index, text);
            index += 1;
        }
    }

    /// Returns the first position in `path` at which the `*` with this index can end. With it, `*.css` takes the same
    /// time for a path of any length.
    fn earliest_end(&self, star: usize, path: &[u8]) -> usize {
        match (&self.parts[star + 1..], self.end) {
            ([], End::Nothing) => path.len(),
            ([Part::Literal(last)], End::Nothing) => path.len().saturating_sub(last.0.len()),
            _ => 0,
        }
    }

    /// Returns the first `:name` in `template` that this pattern does not define.
    pub fn undefined_in<'t>(&self, template: &'t str) -> Option<&'t str> {
        let starts = template.match_indices("/:").map(|(at, _)| at + 1);
        let mut names = starts.filter_map(|at| name_at(&template[at..]));
        names.find(|name| *name != SPLAT && self.position(name).is_none())
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.parts.iter().rposition(|part| match part {
            Part::Segment(own) => own == name,
            Part::Star(_) => name == SPLAT,
            Part::Literal(_) => false,
        })
    }

    /// Returns `template` with each `:name` replaced by its text in `path`, escaped for its place in a URL. The result
    /// never starts with two slashes, which would name a host.
    pub fn fill(&self, path: &str, template: &str) -> Option<String> {
        let mut texts = vec![0..0; self.parts.len()];
        let decoded = DecodedPath::new(path.as_bytes());
        let path = path.as_bytes();
        let end = self.scan(&decoded.0, |index, text| texts[index] = text)?;
        let sent_length = |length| (0..length).fold(0, |at, _| at + decode_first(&path[at..]).1);
        let mut filled = String::new();
        let mut rest = template;
        while let Some(at) = rest.find(':') {
            escape(&rest.as_bytes()[..at], b"", &mut filled);
            let name = name_at(&rest[at..]).unwrap_or_default();
            let text = match self.position(name) {
                Some(index) => Some(texts[index].clone()),
                None => (name == SPLAT).then_some(end..decoded.0.len()),
            };
            let special: &[u8] = if filled.contains('?') { b"&+=;" } else { b"" };
            match text.map(|text| sent_length(text.start)..sent_length(text.end)) {
                Some(text) => escape(&path[text], special, &mut filled),
                None => filled.push_str(&rest[at..=at + name.len()]),
            }
            rest = &rest[at + 1 + name.len()..];
        }
        escape(rest.as_bytes(), b"", &mut filled);
        let slashes = filled.len() - filled.trim_start_matches('/').len();
        Some(filled.split_off(slashes.saturating_sub(1)))
    }

    /// Returns a path that matches.
    pub(crate) fn example(&self) -> String {
        let mut path = String::new();
        for part in &self.parts {
            match part {
                Part::Literal(literal) => escape(&literal.0, b"%?#", &mut path),
                Part::Segment(_) | Part::Star(_) => path.push_str("sample"),
            }
        }
        path.replace("%00", "/")
    }
}

impl End {
    fn allows(self, rest: &[u8]) -> bool {
        match self {
            Self::Anything => true,
            Self::Nothing => rest.is_empty(),
            Self::NothingOrDollar => matches!(rest, [] | [b'$', ..]),
        }
    }
}

impl<'a> DecodedPath<'a> {
    /// Decodes a path. One without escapes needs no allocation.
    pub fn new(path: impl Into<Cow<'a, [u8]>>) -> Self {
        let path = path.into();
        if !path.contains(&b'%') {
            return Self(path);
        }
        let mut decoded = Vec::with_capacity(path.len());
        let mut rest = &*path;
        while !rest.is_empty() {
            let (byte, length) = decode_first(rest);
            decoded.push(byte);
            rest = &rest[length..];
        }
        Self(decoded.into())
    }

    /// Returns the decoded bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the path in lower case.
    pub fn to_lower_case(&self) -> DecodedPath<'_> {
        DecodedPath(lower_case(&self.0))
    }

    /// Returns the path in lower case, and what else lax servers take it for: the path without final slashes, as in
    /// Express; without dots and spaces at the end of its segments, as on Windows; and the script in `/a.php/b`.
    pub fn lax<'p>(&'p self) -> impl Iterator<Item = DecodedPath<'p>> {
        let lower = lower_case(&self.0);
        let is_padded = |segment: &[u8]| matches!(segment, [.., b'.' | b' ']);
        let segments = || lower.split(|byte| *byte == b'/');
        let on_windows = segments().any(is_padded).then(|| {
            let names = segments().map(|segment| trim_end(segment, b". "));
            Cow::Owned(Vec::from_iter(names).join(&b'/'))
        });
        let with_shorter = |path: Cow<'p, [u8]>| {
            let script = path.windows(SCRIPT.len()).position(|text| text == SCRIPT);
            let lengths = [
                Some(trim_end(&path, b"/").len()),
                script.map(|at| at + SCRIPT.len() - 1),
            ];
            let shorter = lengths.map(|length| {
                let length = length.filter(|length| (1..path.len()).contains(length))?;
                Some(match &path {
                    Cow::Borrowed(path) => Cow::Borrowed(&path[..length]),
                    Cow::Owned(path) => Cow::Owned(path[..length].to_vec()),
                })
            });
            shorter.into_iter().flatten().chain([path])
        };
        on_windows
            .into_iter()
            .chain([lower])
            .flat_map(with_shorter)
            .map(DecodedPath)
    }

    /// Returns the path as Windows reads it, if a name in it ends with a dot or a space.
    pub fn without_padding(&self) -> Option<DecodedPath<'static>> {
        let names =
            self.0
                .split(|byte| *byte == b'/')
                .map(|segment| match trim_end(segment, b". ") {
                    [] => segment,
                    name => name,
                });
        let path = Vec::from_iter(names).join(&b'/');
        (path != *self.0).then_some(DecodedPath(Cow::Owned(path)))
    }

    /// Returns the path as browsers write it.
    pub fn encoded(&self) -> String {
        let mut path = String::new();
        escape(&self.0, b"%?#`{}", &mut path);
        path.replace("%00", "%2F")
    }

    /// Returns a search for the start of this text.
    fn finder(&self) -> Finder<'static> {
        let exact = self.0.split(|byte| *byte == ENCODED_SLASH).next();
        Finder::new(exact.unwrap_or_default()).into_owned()
    }

    /// Returns the length of this text if `path` starts with it. A `%2F` in the text matches a slash too.
    fn length_in(&self, path: &[u8]) -> Option<usize> {
        let mut pairs = self.0.iter().zip(path.get(..self.0.len())?);
        let is_same =
            pairs.all(|(own, byte)| own == byte || (*own, *byte) == (ENCODED_SLASH, b'/'));
        is_same.then_some(self.0.len())
    }
}

fn trim_end<'t>(text: &'t [u8], bytes: &[u8]) -> &'t [u8] {
    let last = text.iter().rposition(|byte| !bytes.contains(byte));
    &text[..last.map_or(0, |last| last + 1)]
}

/// Returns `text` in lower case. Each letter goes through upper case, as in .NET and on Windows.
fn lower_case(text: &[u8]) -> Cow<'_, [u8]> {
    if text
        .iter()
        .all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase())
    {
        return text.into();
    }
    let mut lower = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        let letters = chunk.valid().chars().flat_map(char::to_uppercase);
        for letter in letters.flat_map(char::to_lowercase) {
            lower.extend(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        lower.extend(chunk.invalid());
    }
    lower.into()
}

/// Returns the first byte of `text`, percent-decoded, and its encoded length.
fn decode_first(text: &[u8]) -> (u8, usize) {
    match text {
        [b'%', b'2', b'F' | b'f', ..] => (ENCODED_SLASH, 3),
        [b'%', high, low, ..] => octet(*high, *low).map_or((b'%', 1), |byte| (byte, 3)),
        _ => (text.first().copied().unwrap_or_default(), 1),
    }
}

/// Returns the name if `text` starts with `:name`.
fn name_at(text: &str) -> Option<&str> {
    let text = text.strip_prefix(':')?;
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let name = &text[..end.unwrap_or(text.len())];
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        .then_some(name)
}

/// Appends `text`, with the bytes that a URL cannot contain and those in `special` percent-encoded.
pub(crate) fn escape(text: &[u8], special: &[u8], url: &mut String) {
    let is_special = |byte| b"\\\"<>".contains(&byte) || special.contains(&byte);
    *url += &encoded(text, |byte| byte.is_ascii_graphic() && !is_special(byte));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(pattern: &PathPattern, path: &str) -> bool {
        pattern.matches(&DecodedPath::new(path.as_bytes()))
    }

    #[test]
    fn long_path_takes_few_steps() {
        for filler in ["a", ".", "/", "/p", ".cs", "%20", "%2F"] {
            let path = format!("/s/{}", filler.repeat(20_000));
            let path = DecodedPath::new(path.as_bytes());
            for pattern in ["*.css", "/s/*", "*/pool/", "*aaaab*.js", "/:a/:b/*/x$"] {
                let mut steps = 0;
                PathPattern::new(pattern).scan(path.as_bytes(), |_, _| steps += 1);
                assert!(steps < 10, "{pattern} {filler}: {steps}");
            }
        }
    }

    #[test]
    fn patterns_match_by_extension_segment_and_end() {
        for (pattern, matching, others) in [
            ("/a/", "/a/ /a/b /%61/", "/a /a%2Fb /b/a/"),
            (
                "*.css",
                "/a.css /a/b.css /a.css.css /a%2Ecss",
                "/a.css/b /a.cssx",
            ),
            ("/s/*.js", "/s/a.js /s/a/b.js", "/a.js /s/a.json"),
            ("*/pool/", "/pool/a /debian/pool/", "/spool/a /pool"),
            (
                "/blog/:year/*",
                "/blog/2026/ /blog/x/a/b",
                "/blog//a /blog/2026",
            ),
            ("/u/:id/edit$", "/u/1/edit", "/u/1/2/edit /u/1/edit/"),
            ("/$", "/ /$metadata", "/a"),
            ("/café%2Fb", "/caf%c3%a9%2fb /café/b", "/cafe/b"),
            ("/a%2Ab", "/a*b /a%2ab", "/axb"),
            ("*20", "/a20", "/a%20"),
            ("*a%2Fb/", "/aa%2Fb/ /aa/b/", "/aab/ /a/b%2F"),
        ] {
            let compiled = PathPattern::new(pattern);
            for path in matching.split(' ') {
                assert!(matches(&compiled, path), "{pattern} {path}");
            }
            for path in others.split(' ') {
                assert!(!matches(&compiled, path), "{pattern} {path}");
            }
        }
    }

    #[test]
    fn longer_literal_prefix_wins_then_more_literal_characters() {
        let order = [
            "/account/$",
            "/account/",
            "/a/*.css",
            "/a/",
            "*.min.css",
            "*.css",
            "/",
        ];
        let ranks = order.map(|pattern| PathPattern::new(pattern).specificity());
        assert!(ranks.is_sorted_by(|a, b| a > b), "{ranks:?}");
    }

    #[test]
    fn captures_fill_a_template_and_never_name_a_host() {
        for (pattern, path, template, expected) in [
            ("/api/", "/api/a%20b/c", "/v2/:splat", "/v2/a%20b/c"),
            ("/é/*.md", "/%C3%A9/%61%2F.md", "/:splat", "/%61%2F"),
            ("/b/:y/*", "/b/26/x/y", "/p/:y-1/:splat", "/p/26-1/x/y"),
            ("/*/x/*.md", "/a/x/b/c.md", "/:splat.html", "/b/c.html"),
            ("/old/*", "/old//evil.test", "/:splat", "/evil.test"),
            ("/old/*", "/old/\\evil.test", "/:splat", "/%5Cevil.test"),
            ("/s/*", "/s/a&b=c", "/find?q=:splat", "/find?q=a%26b%3Dc"),
            (
                "/*",
                "/a",
                "https://b.test:8443/é/:splat",
                "https://b.test:8443/%C3%A9/a",
            ),
        ] {
            let filled = PathPattern::new(pattern).fill(path, template);
            assert_eq!(filled.as_deref(), Some(expected));
        }
        let pattern = PathPattern::new("/b/:year/");
        assert_eq!(pattern.undefined_in("/:year/:splat/:month"), Some("month"));
    }

    fn matches_naively(pattern: &[u8], path: &[u8]) -> bool {
        match pattern {
            [] => path.is_empty(),
            [b'*', rest @ ..] => (0..=path.len()).any(|at| matches_naively(rest, &path[at..])),
            [first, rest @ ..] => path.first() == Some(first) && matches_naively(rest, &path[1..]),
        }
    }

    proptest! {
        #[test]
        fn agrees_with_exhaustive_search(pattern in "[ab/*]{0,7}", path in "[ab/]{0,9}") {
            let expected = matches_naively(pattern.as_bytes(), path.as_bytes());
            prop_assert_eq!(matches(&PathPattern::whole(&pattern), &path), expected);
        }
    }
}
