//! Header access for the caching rules: by name, line by line, and as members of comma-separated lists (RFC 9110
//! §5.6.1). [`cookie`] parses the `Cookie` header.

pub mod cookie;

use http::{HeaderMap, HeaderName, HeaderValue};

/// Headers that can be looked up by name. Usually a map; for a plain miss, the raw bytes in the read buffer.
pub trait HeaderLines {
    /// Returns the values of the headers with this name, in order.
    fn lines<'a>(&'a self, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]>;

    /// Returns the names of the headers, in lower case. A name may be repeated.
    fn line_names(&self) -> impl Iterator<Item = &[u8]>;

    /// Checks whether there is a header with this name.
    fn has(&self, name: &HeaderName) -> bool {
        self.lines(name).next().is_some()
    }

    /// Checks whether the list header `name` contains the member `wanted`, ignoring case.
    fn lists(&self, name: &HeaderName, wanted: &[u8]) -> bool {
        let mut listed = self.lines(name).flat_map(members);
        listed.any(|member| member.eq_ignore_ascii_case(wanted))
    }
}

impl HeaderLines for HeaderMap {
    fn lines<'a>(&'a self, name: &'a HeaderName) -> impl Iterator<Item = &'a [u8]> {
        self.get_all(name).iter().map(HeaderValue::as_bytes)
    }

    fn line_names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys().map(|name| name.as_str().as_bytes())
    }

    fn has(&self, name: &HeaderName) -> bool {
        self.contains_key(name)
    }
}

/// Returns the members of one line of a list header: split at commas outside quoted strings, and trimmed. Empty members
/// are skipped, as §5.6.1.2 requires.
///
/// An unclosed quote is an ordinary character, and so is every later quote, so that a directive after such a mistake is
/// still seen.
pub fn members(line: &[u8]) -> Members<'_> {
    Members {
        rest: Some(line),
        quotes: true,
    }
}

/// Iterates over the members of a list; see [`members`].
#[derive(Clone, Debug)]
pub struct Members<'a> {
    rest: Option<&'a [u8]>,
    /// Whether quotes still mean something; cleared by the first quote that is never closed, which also keeps the whole
    /// walk linear.
    quotes: bool,
}

impl<'a> Iterator for Members<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        loop {
            let rest = self.rest?;
            let end = self.end_of_first(rest);
            self.rest = rest.get(end + 1..);
            let member = rest[..end].trim_ascii();
            if !member.is_empty() {
                return Some(member);
            }
        }
    }
}

impl Members<'_> {
    fn end_of_first(&mut self, line: &[u8]) -> usize {
        let mut opened = None;
        let mut at = 0;
        while at < line.len() {
            match (line[at], opened) {
                (b'"', None) if self.quotes => opened = Some(at),
                (b'"', Some(_)) => opened = None,
                (b'\\', Some(_)) => at += 1,
                (b',', None) => return at,
                _ => {}
            }
            at += 1;
        }
        let Some(opened) = opened else {
            return line.len();
        };
        self.quotes = false;
        let comma = line[opened..].iter().position(|b| *b == b',');
        comma.map_or(line.len(), |n| opened + n)
    }
}

/// Checks whether `byte` is allowed in a token (RFC 9110 §5.6.2): any visible character except delimiters.
pub(super) const fn is_tchar(byte: u8) -> bool {
    let delimits = matches!(byte, b'"' | b'(' | b')' | b',' | b'/' | b'{' | b'}');
    byte.is_ascii_graphic() && !delimits && !matches!(byte, b':'..=b'@' | b'['..=b']')
}

/// Splits `text` at the first `separator`.
pub fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|b| *b == separator)?;
    Some((&text[..at], &text[at + 1..]))
}

/// Parses a string of digits only. Saturates at `u64::MAX`.
pub fn number(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let digits = digits.iter().map(|d| u64::from(d - b'0'));
    Some(digits.fold(0u64, |n, d| n.saturating_mul(10).saturating_add(d)))
}

/// The names in a data file, sorted by their first letter and their length.
pub(crate) struct NameList(Vec<Vec<&'static str>>);

impl NameList {
    /// The number of different letters and lengths in the index.
    const CLASSES: usize = 32;

    /// Parses a file that has one name on each line, and comments. A final `*` matches any ending.
    pub(crate) fn parse(file: &'static str) -> Self {
        let mut lists = vec![Vec::new(); Self::CLASSES * Self::CLASSES];
        let is_name = |line: &&str| !line.is_empty() && !line.starts_with('#');
        for name in file.lines().filter(is_name) {
            let lengths = match name.strip_suffix('*') {
                Some(prefix) => prefix.len()..=prefix.len().max(Self::CLASSES - 1),
                None => name.len()..=name.len(),
            };
            for length in lengths {
                lists[Self::index(name.as_bytes(), length)].push(name);
            }
        }
        Self(lists)
    }

    /// Returns the names that may match `name`, in either case.
    pub(crate) fn candidates(&self, name: &[u8]) -> &[&'static str] {
        &self.0[Self::index(name, name.len())]
    }

    fn index(name: &[u8], length: usize) -> usize {
        let letter = usize::from(name.first().map_or(0, u8::to_ascii_lowercase));
        letter % Self::CLASSES * Self::CLASSES + length.min(Self::CLASSES - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_values_are_split_at_commas_outside_quotes() {
        for (line, expected) in [
            ("a, b ,c", vec!["a", "b", "c"]),
            (" , a,, ,", vec!["a"]),
            ("", vec![]),
            (r#"a="x, y", b"#, vec![r#"a="x, y""#, "b"]),
            (r#"a="x\", y", b"#, vec![r#"a="x\", y""#, "b"]),
            // The quotes pair up as the grammar says; the last one is never closed.
            (r#"a="x, b, c="d", e"#, vec![r#"a="x, b, c="d""#, "e"]),
            (r#"a="x, b"#, vec![r#"a="x"#, "b"]),
        ] {
            let found: Vec<_> = members(line.as_bytes()).collect();
            let expected: Vec<_> = expected.iter().map(|m| m.as_bytes()).collect();
            assert_eq!(found, expected, "{line}");
        }
    }
}
