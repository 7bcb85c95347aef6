//! Normalises URL paths. No I/O.

use std::borrow::Cow;

/// Removes `.` and `..` from an absolute path (RFC 3986 §5.2.4). The result is shorter if there were any. Empty
/// segments stay, and percent-encoded dots are not decoded.
pub fn without_dot_segments(path: &[u8]) -> Cow<'_, [u8]> {
    let is_dots = |segment: &[u8]| matches!(segment, b"." | b"..");
    let segments = || path.split(|byte| *byte == b'/');
    if !segments().any(is_dots) {
        return Cow::Borrowed(path);
    }
    let mut plain = Vec::with_capacity(path.len());
    // The part before the first slash is empty.
    for segment in segments().skip(1) {
        match segment {
            b"." => {}
            b".." => plain.truncate(plain.iter().rposition(|byte| *byte == b'/').unwrap_or(0)),
            _ => {
                plain.push(b'/');
                plain.extend_from_slice(segment);
            }
        }
    }
    // A path that ends with a dot segment refers to a directory.
    if segments().next_back().is_some_and(is_dots) {
        plain.push(b'/');
    }
    Cow::Owned(plain)
}

/// Punctuation that clients send either literally (browsers) or percent-encoded (most other programs).
const PUNCTUATION: &[u8] = b"!\"$'()*,:;@[\\]^`{|}";

/// Percent-decodes optionally encoded punctuation and all non-ASCII bytes in a path and query: `/a%2Cb%28c)` becomes
/// `/a,b(c)`.
///
/// Cache keys keep these characters as sent, because an origin may distinguish `,` from `%2C` (RFC 3986 §2.2). Where
/// URLs are only compared, as in purges and takedowns, this form matches all spellings.
pub fn decode_punctuation(target: &[u8]) -> Cow<'_, [u8]> {
    decode_with(target, |byte, is_query| match byte {
        b'+' | b'&' | b'=' if !is_query => Some(byte),
        b'<' | b'>' => Some(byte),
        _ => literal_for(byte, is_query),
    })
}

/// Like [`decode_punctuation`], but leaves `+&=<>` encoded. Purges that were stored before an upgrade have this form.
pub fn decode_basic_punctuation(target: &[u8]) -> Cow<'_, [u8]> {
    decode_with(target, literal_for)
}

/// Percent-decodes only dots.
pub fn decode_dots(path: &[u8]) -> Cow<'_, [u8]> {
    decode_with(path, |byte, _| (byte == b'.').then_some(byte))
}

fn decode_with(target: &[u8], literal_for: impl Fn(u8, bool) -> Option<u8>) -> Cow<'_, [u8]> {
    if !target.contains(&b'%') {
        return Cow::Borrowed(target);
    }
    let mut plain = Vec::with_capacity(target.len());
    let mut rest = target;
    let mut is_query = false;
    while let [first, tail @ ..] = rest {
        is_query |= *first == b'?';
        let encoded = match rest {
            [b'%', high, low, tail @ ..] => octet(*high, *low).zip(Some(tail)),
            _ => None,
        };
        let sign = encoded.and_then(|(byte, tail)| Some((literal_for(byte, is_query)?, tail)));
        let (byte, tail) = sign.unwrap_or((*first, tail));
        plain.push(byte);
        rest = tail;
    }
    if plain.len() == target.len() {
        Cow::Borrowed(target)
    } else {
        Cow::Owned(plain)
    }
}

/// Returns the literal form of an encoded byte, or `None` if it stays encoded. In a query, `/` and `?` are not
/// delimiters, and a space is equivalent to `+`.
fn literal_for(byte: u8, is_query: bool) -> Option<u8> {
    match byte {
        b' ' if is_query => Some(b'+'),
        b'/' | b'?' if is_query => Some(byte),
        _ => (PUNCTUATION.contains(&byte) || !byte.is_ascii()).then_some(byte),
    }
}

/// Percent-encodes the bytes of `text` that `is_kept` rejects, and all that are not ASCII.
pub fn encoded(text: impl AsRef<[u8]>, is_kept: impl Fn(u8) -> bool) -> String {
    let mut encoded = String::with_capacity(text.as_ref().len());
    for &byte in text.as_ref() {
        if byte.is_ascii() && is_kept(byte) {
            encoded.push(char::from(byte))
        } else {
            encoded.push_str(&format!("%{byte:02X}"))
        }
    }
    encoded
}

/// Decodes two hex digits.
pub fn octet(high: u8, low: u8) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

/// Escapes each percent sign that is not followed by two hex digits.
pub fn escape_stray_percents(target: &str) -> String {
    let mut parts = target.split('%');
    let mut escaped = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_escape = matches!(part.as_bytes(), [high, low, ..] if octet(*high, *low).is_some());
        escaped.push_str(if is_escape { "%" } else { "%25" });
        escaped.push_str(part);
    }
    escaped
}

/// Percent-decodes part of a URL. Returns `None` if a `%` lacks its two hex digits, or the result is not UTF-8.
pub fn decoded(part: &str) -> Option<String> {
    let mut plain = Vec::with_capacity(part.len());
    let mut bytes = part.bytes();
    while let Some(byte) = bytes.next() {
        plain.push(match byte {
            b'%' => octet(bytes.next()?, bytes.next()?)?,
            other => other,
        });
    }
    String::from_utf8(plain).ok()
}

/// Percent-decodes `text`. A percent sign that is not followed by two hex digits is kept as it is.
pub fn decoded_bytes(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'%') {
        return Cow::Borrowed(text);
    }
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, tail @ ..] = rest {
        rest = tail;
        let byte = match (first, tail) {
            (b'%', [high, low, tail @ ..]) => octet(*high, *low).inspect(|_| rest = tail),
            _ => None,
        };
        plain.push(byte.unwrap_or(*first));
    }
    Cow::Owned(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(path: &str) -> String {
        String::from_utf8(without_dot_segments(path.as_bytes()).into_owned()).unwrap()
    }

    #[test]
    fn dot_segments_are_removed_as_rfc_3986_does() {
        // Examples from RFC 3986 §5.2.4, and from §5.4 merged with their base path, /b/c/d;p.
        for (path, plain) in [
            ("/a/b/c/./../../g", "/a/g"),
            ("/mid/content=5/../6", "/mid/6"),
            ("/b/c/g", "/b/c/g"),
            ("/b/c/./g", "/b/c/g"),
            ("/b/c/g/", "/b/c/g/"),
            ("/b/c/.", "/b/c/"),
            ("/b/c/./", "/b/c/"),
            ("/b/c/..", "/b/"),
            ("/b/c/../", "/b/"),
            ("/b/c/../g", "/b/g"),
            ("/b/c/../..", "/"),
            ("/b/c/../../", "/"),
            ("/b/c/../../g", "/g"),
            ("/b/c/../../../g", "/g"),
            ("/b/c/../../../../g", "/g"),
            ("/./g", "/g"),
            ("/../g", "/g"),
            ("/b/c/g.", "/b/c/g."),
            ("/b/c/.g", "/b/c/.g"),
            ("/b/c/g..", "/b/c/g.."),
            ("/b/c/..g", "/b/c/..g"),
            ("/b/c/./../g", "/b/g"),
            ("/b/c/./g/.", "/b/c/g/"),
            ("/b/c/g/./h", "/b/c/g/h"),
            ("/b/c/g/../h", "/b/c/h"),
            ("/b/c/g;x=1/./y", "/b/c/g;x=1/y"),
            ("/b/c/g;x=1/../y", "/b/c/y"),
        ] {
            assert_eq!(text(path), plain, "{path}");
        }
    }

    #[test]
    fn encoded_punctuation_is_normalized() {
        for (target, plain) in [
            ("/a,b(c)", "/a,b(c)"),
            ("/a%2Cb(c)", "/a,b(c)"),
            ("/a,b%28c%29", "/a,b(c)"),
            ("/a%2cb%28c)?q=%27x'", "/a,b(c)?q='x'"),
            ("/%22a%22%20%2F", "/\"a\"%20%2F"),
            ("/%5Ba%7cb]", "/[a|b]"),
            ("/caf%C3%a9", "/café"),
            ("/a%2Fb%3F?c=%2Fd%3f%20e%2B&f+g", "/a%2Fb%3F?c=/d?+e%2B&f+g"),
            ("/%2528", "/%2528"),
            ("/100%%28", "/100%("),
            ("/%2", "/%2"),
            ("/%", "/%"),
        ] {
            let found = decode_punctuation(target.as_bytes());
            assert_eq!(std::str::from_utf8(&found), Ok(plain), "{target}");
        }
    }

    #[test]
    fn percent_decoding_fails_on_any_invalid_escape() {
        for (part, plain) in [
            ("caf%C3%A9", Some("café")),
            ("a+b%20c", Some("a+b c")),
            ("100%", None),
            ("%zz", None),
            ("%E9", None),
        ] {
            assert_eq!(decoded(part).as_deref(), plain, "{part}");
        }
    }

    #[test]
    fn empty_segments_and_encoded_dots_are_kept() {
        for (path, plain) in [
            ("/", "/"),
            ("/.", "/"),
            ("/..", "/"),
            ("//..", "/"),
            ("/..//", "//"),
            ("/a//../b", "/a/b"),
            ("/a/.//b", "/a//b"),
            ("/a/%2e%2e/b", "/a/%2e%2e/b"),
            ("/...", "/..."),
        ] {
            assert_eq!(text(path), plain, "{path}");
        }
    }
}
