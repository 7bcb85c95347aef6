//! Percent-encoding (RFC 3986 §2.1).

pub use settings::path::decoded_bytes as decoded;
use settings::path::octet;

/// Checks whether every percent sign is followed by two hex digits.
pub(super) fn is_well_encoded(text: &[u8]) -> bool {
    let mut behind = text.split(|b| *b == b'%').skip(1);
    behind.all(|rest| matches!(rest, [high, low, ..] if octet(*high, *low).is_some()))
}

/// Checks whether `byte` is unreserved, so that encoding it does not change its meaning (RFC 3986 §2.3).
pub(super) const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_only_once() {
        for (text, plain) in [
            ("/a", "/a"),
            ("/%61%2F%2f", "/a//"),
            ("%2561", "%61"),
            ("%%611%", "%a1%"),
            ("%4", "%4"),
            ("%zz", "%zz"),
        ] {
            assert_eq!(decoded(text.as_bytes()), plain.as_bytes(), "{text}");
        }
    }
}
