//! Decodes text files as editors and spreadsheets save them: with a byte-order mark, in UTF-16 or Latin-1 (which gets a
//! helpful error), and with any of three line endings. All operator-written files are read here. No I/O except in
//! [`read`].

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Read},
    path::Path,
};

const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";
const UTF16_LE_BOM: &[u8] = b"\xFF\xFE";
const UTF16_BE_BOM: &[u8] = b"\xFE\xFF";
/// The start of each block in a PEM file.
const PEM_BEGIN: &str = "-----BEGIN";
const NOT_PEM: &str = "it is DER or PKCS #12, not PEM: convert it with `openssl x509 -inform der`, or with `openssl \
    pkcs12 -nodes`";

/// The reason why bytes are not valid text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadText {
    /// A byte is invalid in UTF-8.
    #[error(
        "line {line}, column {column}: the byte 0x{byte:02X} is not UTF-8 (Latin-1 or Windows-1252?); save the file \
         as UTF-8"
    )]
    NotUtf8 {
        /// The line number, starting at 1.
        line: usize,
        /// The column in characters, starting at 1.
        column: usize,
        /// The byte.
        byte: u8,
    },
    /// The UTF-16 text is truncated, or has an unpaired surrogate.
    #[error("line {line}: not valid UTF-16; save the file as UTF-8")]
    NotUtf16 {
        /// The line number, starting at 1.
        line: usize,
    },
    /// There is a zero byte, which indicates a binary file or UTF-16 without a byte-order mark.
    #[error("line {line} has a zero byte, so the file is UTF-16 or binary; save the file as UTF-8")]
    Binary {
        /// The line number, starting at 1.
        line: usize,
    },
}

/// Decodes UTF-8, with or without a byte-order mark, and UTF-16 with one. All line ends become `\n`.
///
/// # Errors
///
/// The text has another encoding. The error has the position of the first invalid byte.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, BadText> {
    let text = match bytes {
        _ if bytes.starts_with(UTF16_LE_BOM) => from_utf16(&bytes[2..], u16::from_le_bytes)?,
        _ if bytes.starts_with(UTF16_BE_BOM) => from_utf16(&bytes[2..], u16::from_be_bytes)?,
        _ => Cow::Borrowed(from_utf8(bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes))?),
    };
    if let Some(at) = text.bytes().position(|byte| byte == 0) {
        let line = line_of(&text.as_bytes()[..at]);
        return Err(BadText::Binary { line });
    }
    Ok(if text.contains('\r') {
        Cow::Owned(text.replace("\r\n", "\n").replace('\r', "\n"))
    } else {
        text
    })
}

fn from_utf8(bytes: &[u8]) -> Result<&str, BadText> {
    std::str::from_utf8(bytes).map_err(|error| {
        let (good, bad) = bytes.split_at(error.valid_up_to());
        let begin = good.iter().rposition(|byte| matches!(byte, b'\n' | b'\r'));
        let line = &good[begin.map_or(0, |at| at + 1)..];
        let is_first_of_character = |byte: &&u8| **byte & 0xC0 != 0x80;
        BadText::NotUtf8 {
            line: line_of(good),
            column: 1 + line.iter().filter(is_first_of_character).count(),
            byte: bad.first().copied().unwrap_or_default(),
        }
    })
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, BadText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units = pairs.iter().map(|pair| unit(*pair));
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(units) {
        let line = || line_of(text.as_bytes());
        text.push(character.map_err(|_| BadText::NotUtf16 { line: line() })?);
    }
    match rest {
        [] => Ok(Cow::Owned(text)),
        _ => Err(BadText::NotUtf16 {
            line: line_of(text.as_bytes()),
        }),
    }
}

/// Returns the number of the line on which `before` ends, starting at 1. `\r\n`, `\r` and `\n` each end one line.
fn line_of(before: &[u8]) -> usize {
    let ends = before.iter().enumerate().filter(|(at, byte)| match byte {
        b'\n' => *at == 0 || before[at - 1] != b'\r',
        b'\r' => true,
        _ => false,
    });
    1 + ends.count()
}

/// Normalizes an ASCII file such as PEM: removes a byte-order mark, converts UTF-16, and unindents PEM copied from a
/// nested structure. Other encodings differ only in comments, so such files are returned unchanged.
pub fn ascii(bytes: &[u8]) -> Cow<'_, [u8]> {
    let Ok(text) = decode(bytes) else {
        return Cow::Borrowed(bytes);
    };
    let is_indented =
        |line: &str| line.starts_with([' ', '\t']) && line.trim_start().starts_with(PEM_BEGIN);
    if text.lines().any(is_indented) {
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        return Cow::Owned(lines.join("\n").into_bytes());
    }
    match text {
        Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    }
}

/// Reads a PEM file as [`read`] does.
///
/// # Errors
///
/// [`read`] fails, or the file is in one of the binary formats in which Windows saves certificates.
pub fn read_pem(path: &Path, bytes_max: u64) -> io::Result<String> {
    read(path, bytes_max).map_err(|error| {
        let problem = error
            .get_ref()
            .and_then(|problem| problem.downcast_ref::<BadText>());
        // Binary certificate files start with a DER sequence: 0x30, which is valid UTF-8, and then a length byte.
        let is_der = matches!(
            problem,
            Some(BadText::NotUtf8 {
                line: 1,
                column: 2,
                byte: 0x80..=0x84
            })
        );
        if is_der {
            io::Error::new(io::ErrorKind::InvalidData, NOT_PEM)
        } else {
            error
        }
    })
}

/// Reads a text file of at most `bytes_max` bytes. Blocks.
///
/// # Errors
///
/// The file cannot be read, is too large, or is in another encoding ([`BadText`]).
pub fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    from_reader(File::open(path)?, bytes_max)
}

/// Reads at most `bytes_max` bytes of text from an open file or standard input.
///
/// # Errors
///
/// See [`read`].
pub fn from_reader(reader: impl Read, bytes_max: u64) -> io::Result<String> {
    let bytes = read_limited(reader, bytes_max)?;
    let text = decode(&bytes);
    text.map(Cow::into_owned)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a file of at most `bytes_max` bytes, even if it is a device or a pipe, which report no length. Blocks.
///
/// # Errors
///
/// The file cannot be read, or is too large.
pub fn read_bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, bytes_max)
}

fn read_limited(reader: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = reader
        .take(bytes_max.saturating_add(1))
        .read_to_end(&mut bytes)?;
    if length as u64 > bytes_max {
        let reason = format!("larger than {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Returns the entries of a list with one per line. Skips blank lines and comments (`#` at the start of a line), and
/// strips the whitespace and quotes that spreadsheets add around an entry.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.lines().filter_map(|line| {
        let entry = line.trim();
        let inner = ['"', '\'']
            .into_iter()
            .find_map(|quote| entry.strip_prefix(quote)?.strip_suffix(quote));
        let entry = inner.unwrap_or(entry).trim();
        (!entry.is_empty() && !entry.starts_with('#')).then_some(entry)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        let marked = format!("\u{FEFF}{text}");
        marked.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn boms_line_endings_and_utf16_are_normalized() {
        let text = "ä = 1\nb = 2\n";
        for saved in [
            text.as_bytes().to_vec(),
            format!("\u{FEFF}{text}").into_bytes(),
            text.replace('\n', "\r\n").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            utf16(text, u16::to_le_bytes),
            utf16(&text.replace('\n', "\r\n"), u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(text), "{saved:?}");
        }
    }

    #[test]
    fn ascii_files_are_normalized() {
        for (saved, plain) in [
            (&b"\xEF\xBB\xBF-----BEGIN\r\n"[..], &b"-----BEGIN\n"[..]),
            (b"\xFF\xFE-\0\n\0", b"-\n"),
            (b"  -----BEGIN A\n  YQ==\n", b"-----BEGIN A\nYQ=="),
            (b" a\n", b" a\n"),
            (b"# Z\xFCrich\n-----BEGIN", b"# Z\xFCrich\n-----BEGIN"),
        ] {
            assert_eq!(*ascii(saved), *plain);
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_a_position() {
        let latin1 = b"[[site]]\r\nname = \"\xC3\xA4\" # Z\xFCrich\r\n";
        let rejected = BadText::NotUtf8 {
            line: 2,
            column: 15,
            byte: 0xFC,
        };
        assert_eq!(decode(latin1), Err(rejected));
        assert_eq!(decode(b"a\r\0"), Err(BadText::Binary { line: 2 }));
        assert_eq!(
            decode(b"\xFF\xFEa\0\n\0\0"),
            Err(BadText::NotUtf16 { line: 2 })
        );
        let half = [0xFF, 0xFE, 0x00, 0xD8];
        assert_eq!(decode(&half), Err(BadText::NotUtf16 { line: 1 }));
    }

    #[test]
    fn a_list_has_an_entry_on_each_line() {
        let list = "# pages\n/a\n\n  \"/b?x=1\"  \n'/c'\n/d#e\n\"";
        let found: Vec<_> = entries(list).collect();
        assert_eq!(found, ["/a", "/b?x=1", "/c", "/d#e", "\""]);
    }

    #[test]
    fn binary_certificates_are_rejected_with_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.cer");
        for (bytes, message) in [
            (&b"\x30\x82\x01\x92"[..], "openssl x509 -inform der"),
            (b"-----BEGIN\n\xFC", "is not UTF-8"),
        ] {
            std::fs::write(&path, bytes).unwrap();
            let error = read_pem(&path, 99).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn file_size_is_limited() {
        assert_eq!(from_reader(&b"ab"[..], 2).unwrap(), "ab");
        let error = from_reader(&b"abc"[..], 2).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        let endless = read_bytes(Path::new("/dev/zero"), 2).unwrap_err();
        assert_eq!(endless.kind(), io::ErrorKind::FileTooLarge);
    }
}
