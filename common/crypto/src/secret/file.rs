//! Parses secret files as people, editors and scripts write them. No I/O.
//!
//! A secret may be arbitrary bytes. Comments, variable names and quotes are recognised only in text files.

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use settings::text;

use super::{BadSecret, SECRET_BYTES_MIN, SECRETS_MAX};

const UTF8_BOM: &[u8] = b"\xEF\xBB\xBF";
const UTF16_BOMS: [&[u8]; 2] = [b"\xFF\xFE", b"\xFE\xFF"];
/// Prefix of a hex-encoded secret, used to write a binary secret into a text file.
const HEX_PREFIX: &str = "secret-in-hex:";
/// Endings of variables that describe a secret instead of holding it, such as `SECRET_FILE`.
const SETTING_SUFFIXES: [&str; 5] = ["_FILE", "_PATH", "_NAME", "_ID", "_URL"];

/// Returns the one or two secrets in a file: one per line, trimmed. Comments start with `#`, `//`, `;` or `--`.
pub(super) fn secrets(bytes: &[u8]) -> Result<Vec<Vec<u8>>, BadSecret> {
    Ok(parse(bytes)?.0)
}

/// Returns the secrets in a file, and an error for each that its author probably did not mean as one. Such a line still
/// counts, because nodes of earlier releases use it.
pub(super) fn parse(bytes: &[u8]) -> Result<(Vec<Vec<u8>>, Vec<BadSecret>), BadSecret> {
    let is_utf16 = UTF16_BOMS.iter().any(|mark| bytes.starts_with(mark));
    let decoded = is_utf16.then(|| text::decode(bytes).ok()).flatten();
    let bytes = decoded.as_deref().map_or(bytes, str::as_bytes);
    let is_text = !bytes
        .iter()
        .any(|b| b.is_ascii_control() && !b.is_ascii_whitespace());
    let bytes = match bytes.strip_prefix(UTF8_BOM) {
        Some(text) if is_text => text,
        _ => bytes,
    };
    // Very old editors end lines with a lone `\r`.
    let end = if is_text && !bytes.contains(&b'\n') {
        b'\r'
    } else {
        b'\n'
    };
    let lines = bytes.split(|b| *b == end).map(<[u8]>::trim_ascii);
    let lines = (1..).zip(lines).filter(|(_, line)| !line.is_empty());
    let lines: Vec<_> = lines.collect();
    let is_alone = lines.len() == 1;
    let mut secrets = Vec::new();
    let mut has_comments = false;
    let mut text_lines = Vec::new();
    for (line, written) in lines {
        if is_text && (written.starts_with(b"#") || (!is_alone && is_comment_line(written))) {
            has_comments = true;
            continue;
        }
        let secret = if is_text {
            strip_syntax(written)
        } else {
            written
        };
        let digits = is_text.then(|| from_hex(secret)).flatten();
        let secret = digits.as_deref().unwrap_or(secret);
        if secret.len() < SECRET_BYTES_MIN {
            return Err(BadSecret::TooShort { line });
        }
        if secrets.len() == SECRETS_MAX {
            return Err(BadSecret::TooMany { line });
        }
        secrets.push(secret.to_vec());
        if is_text && digits.is_none() {
            text_lines.push((line, written));
        }
    }
    let doubts = text_lines.into_iter();
    let doubts = doubts.filter_map(|(line, written)| doubt(line, written, secrets.len() == 1));
    let doubts = doubts.collect();
    match (secrets.is_empty(), has_comments) {
        (false, _) => Ok((secrets, doubts)),
        (true, true) => Err(BadSecret::OnlyComments),
        (true, false) => Err(BadSecret::Empty),
    }
}

/// Returns the reason why a line is probably not meant as a whole to be a secret. A passphrase looks like a title, so
/// beside another secret it needs quotes.
fn doubt(line: usize, written: &[u8], is_alone: bool) -> Option<BadSecret> {
    let value = assigned_value(written).unwrap_or(written);
    if quoted(value).is_none() && has_stray_character(value) {
        return Some(BadSecret::StrayCharacter { line });
    }
    let text = String::from_utf8_lossy(written);
    let name = text.split_once('=').map_or("", |(name, _)| name.trim());
    if strip_syntax(written) != written {
        let name = name.to_ascii_uppercase();
        let is_setting = SETTING_SUFFIXES.iter().any(|end| name.ends_with(end));
        let is_setting = is_setting && assigned_value(written).is_some();
        return is_setting.then_some(BadSecret::NotSecret { line });
    }
    let (word, rest) = text.split_once([' ', '\t']).unwrap_or((&text, ""));
    let has_comment = ["#", "//", ";", "--"]
        .iter()
        .any(|sign| rest.trim_start().starts_with(sign));
    if has_comment && word.len() >= SECRET_BYTES_MIN {
        return Some(BadSecret::TrailingComment { line });
    }
    let is_variable =
        name.contains('_') && name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/_-".contains(c);
    let is_token = text.trim_end_matches('=').chars().all(is_base64);
    (!is_token && (is_variable || !is_alone)).then_some(BadSecret::NotSecret { line })
}

/// Checks whether an ASCII secret starts or ends with a character that chat programs and web pages add: a backtick, a
/// no-break or zero-width space, or a typographic quotation mark.
fn has_stray_character(secret: &[u8]) -> bool {
    let text = String::from_utf8_lossy(secret);
    let inner = text.trim_matches(|c: char| c == '`' || !(c.is_ascii() || c.is_alphanumeric()));
    inner.is_ascii() && (SECRET_BYTES_MIN..text.len()).contains(&inner.len())
}

/// Checks whether a line is a comment that starts with `//`, `;` or `--` and a space. Base64 secrets have no spaces.
/// The caller treats the only line of a file as the secret.
fn is_comment_line(line: &[u8]) -> bool {
    let signs: [&[u8]; 3] = [b"// ", b"; ", b"-- "];
    signs.iter().any(|sign| line.starts_with(sign))
}

/// Formats a secret as a line of text that [`secrets`] parses back to the same bytes.
pub(super) fn line(secret: &[u8]) -> String {
    // Check that the line parses back to the secret after a comment line, because the written file has comments.
    let reads_back = |line: &str| {
        let found = secrets(format!("# secret\n{line}\n").as_bytes());
        found.is_ok_and(|found| found == [secret])
    };
    match std::str::from_utf8(secret) {
        Ok(line) if reads_back(line) && !has_stray_character(secret) => line.to_owned(),
        _ => format!("{HEX_PREFIX}{}", HEXLOWER.encode(secret)),
    }
}

/// Joins these [lines](line()) into the content of a file.
pub(super) fn join_lines(lines: &[String]) -> String {
    let lines = lines.iter().map(|line| format!("{line}\n"));
    lines.collect()
}

/// Decodes a hex-encoded secret.
fn from_hex(line: &[u8]) -> Option<Vec<u8>> {
    let digits = line.strip_prefix(HEX_PREFIX.as_bytes())?;
    HEXLOWER_PERMISSIVE.decode(digits).ok()
}

/// Returns the secrets as the first preview release read them: every line, including comments and quotes.
pub(super) fn preview_secrets(bytes: &[u8]) -> Vec<&[u8]> {
    let lines = bytes.split(|b| *b == b'\n').map(<[u8]>::trim_ascii);
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    let is_long = |line: &&[u8]| line.len() >= SECRET_BYTES_MIN;
    if lines.len() <= SECRETS_MAX && lines.iter().all(is_long) {
        lines
    } else {
        Vec::new()
    }
}

/// Extracts the secret from a line, stripping script and configuration syntax such as `export SECRET="…"`.
fn strip_syntax(line: &[u8]) -> &[u8] {
    let value = assigned_value(line).unwrap_or(line);
    match quoted(value) {
        // Keep the quotes as part of a secret that would be too short without them, for compatibility.
        Some(inner) if inner.len() >= SECRET_BYTES_MIN || value != line => inner,
        _ => value,
    }
}

/// Returns the value of `SECRET=…`. A plain secret may contain `=`, so the name must include the word "secret".
fn assigned_value(line: &[u8]) -> Option<&[u8]> {
    let line = line.strip_prefix(b"export ").unwrap_or(line);
    let equals = line.iter().position(|b| *b == b'=')?;
    let name = line[..equals].trim_ascii();
    let value = line[equals + 1..].trim_ascii();
    let is_name = name.iter().all(|b| b.is_ascii_alphanumeric() || *b == b'_');
    let name = name.to_ascii_lowercase();
    let mentions_secret = name.windows(6).any(|word| word == b"secret");
    let is_comment = |at: &[u8]| at[0].is_ascii_whitespace() && at[1] == b'#';
    let end = value.windows(2).position(is_comment);
    (is_name && mentions_secret).then(|| match quoted(value) {
        Some(_) => value,
        None => value[..end.unwrap_or(value.len())].trim_ascii_end(),
    })
}

/// Returns the text between quotes, if nothing but a comment follows.
fn quoted(text: &[u8]) -> Option<&[u8]> {
    let (quote, rest) = text
        .split_first()
        .filter(|(b, _)| matches!(b, b'"' | b'\''))?;
    let end = rest.iter().position(|b| b == quote)?;
    let behind = rest[end + 1..].trim_ascii_start();
    (behind.is_empty() || behind.starts_with(b"#")).then_some(&rest[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "0123456789abcdef=";
    const TWO: &str = "fedcba9876543210";

    #[test]
    fn the_secret_is_parsed_from_every_supported_file_format() {
        let plain = |text: &str| text.replace("ONE", ONE).replace("TWO", TWO).into_bytes();
        let utf16 = |text: &str| -> Vec<u8> {
            let marked = format!("\u{FEFF}{}", text.replace("ONE", ONE));
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
        };
        for text in [
            plain("ONE"),
            plain("  ONE \r\n\r\n"),
            plain("\u{FEFF}ONE\n"),
            plain("# secret of the cluster\nONE"),
            plain("\u{FEFF}# secret\r\n\r\nONE\r\n# end\r\n"),
            b"# Schl\xFCssel\n0123456789abcdef=\n".to_vec(),
            plain("# secret\rONE\r"),
            plain("// secret of the cluster\nONE"),
            plain("; secret of the cluster\nONE"),
            plain("\"ONE\""),
            plain("'ONE'  # some"),
            plain("SECRET=ONE"),
            plain("SECRET=ONE # some"),
            plain("export CLUSTER_SECRET=\"ONE\""),
            plain("secret = \"ONE\" # some"),
            utf16("ONE\r\n"),
            utf16("# Geheimnis\r\nsecret='ONE'"),
        ] {
            let found = secrets(&text).unwrap();
            assert_eq!(found, [ONE.as_bytes()], "{}", text.escape_ascii());
        }
        for text in ["ONE\nTWO", "ONE\r\n# next\r\nTWO\r\n", "ONE\rTWO"] {
            let found = secrets(&plain(text)).unwrap();
            assert_eq!(found, [ONE.as_bytes(), TWO.as_bytes()], "{text:?}");
        }
    }

    #[test]
    fn a_line_that_does_not_look_like_a_secret_is_reported() {
        let stray = "does not look like a secret";
        let comment = "ends with a comment";
        for (text, expected) in [
            ("CLUSTER_NAME=production\nSECRET=ONE", Some((1, stray))),
            ("CLUSTER_NAME=production\n#SECRET=ONE", Some((1, stray))),
            ("ONE\n\nSECRET_FILE=/run/secrets/cluster", Some((3, stray))),
            ("Secret of the cluster\nONE", Some((1, stray))),
            ("[production-cluster]\nONE", Some((1, stray))),
            ("ONE # since May", Some((1, comment))),
            ("TWO\nONE\t// the old one", Some((2, comment))),
            ("a passphrase of several words", None),
            ("'a passphrase of several words'\nONE", None),
            ("# new\nSECRET=ONE # since May\nTWO", None),
        ] {
            let file = text.replace("ONE", ONE).replace("TWO", TWO);
            let (_, doubts) = parse(file.as_bytes()).unwrap();
            assert_eq!(doubts.len(), usize::from(expected.is_some()), "{text}");
            if let Some((line, reason)) = expected {
                let message = doubts[0].to_string();
                let start = format!("line {line} {reason}");
                assert!(message.starts_with(&start), "{text}: {message}");
            }
        }
    }

    #[test]
    fn stray_characters_are_reported_and_stay_part_of_the_secret() {
        for secret in [
            format!("`{ONE}`"),
            format!("{ONE}\u{A0}"),
            format!("\u{200B}{ONE}"),
            format!("“{ONE}”"),
        ] {
            for (text, is_reported) in [
                (secret.clone(), true),
                (format!("SECRET={secret}"), true),
                (format!("\"{secret}\""), false),
            ] {
                let (found, doubts) = parse(text.as_bytes()).unwrap();
                assert_eq!(found, [secret.as_bytes()], "{text}");
                let is_stray = matches!(doubts[..], [BadSecret::StrayCharacter { line: 1 }]);
                assert_eq!(is_stray, is_reported, "{text}");
            }
        }
    }

    #[test]
    fn a_secret_with_arbitrary_bytes_round_trips_through_the_file() {
        let text = "Schl\u{fc}ssel der Knoten".as_bytes();
        for (secret, is_readable) in [
            (&b"c2VjcmV0c2VjcmV0c2VjcmV0cw=="[..], true),
            (b"a passphrase = several words # or so", true),
            (text, true),
            (b"# looks like a comment", false),
            (b"SECRET=0123456789abcdef", false),
            (b"\"quoted to the last letter\"", false),
            (b"one line end\rin the middle", true),
            (
                b"\x01\x02\x03\x04\x05\x06\x07\x08\x0E\x0F\x10\x11\x12\x13\x14\x15",
                false,
            ),
            (b"\xFF\xFE\x80 is certainly no text", false),
            (b"secret-in-hex:00", false),
            (b"`0123456789abcdef`", false),
        ] {
            let line = line(secret);
            let file = format!("# some\n{line}\n{ONE}\n");
            let found = secrets(file.as_bytes()).unwrap();
            assert_eq!(found, [secret, ONE.as_bytes()], "{line}");
            assert_eq!(!line.starts_with(HEX_PREFIX), is_readable, "{line}");
        }
    }

    /// A plain secret gives the same keys as in earlier versions, whatever it contains.
    #[test]
    fn a_plain_secret_stays_as_it_is() {
        for text in [
            &b"c2VjcmV0c2VjcmV0c2VjcmV0cw=="[..],
            b"a passphrase = several words # or so",
            b"name=0123456789abcdef",
            b"'tis a \"secret\" of words",
            b"; a secret that stands alone",
            b"\"fifteen letters\"",
            b"\x01\x02# \xFF\xFE\"=secret=\r\x0012345",
            b"#\x01\x02\x03\x04\x05\x06\x07\x08\x0E\x0F\x10\x11\x12\x13\x14",
            b"\xEF\xBB\xBF\x01\x02\x03\x04\x05\x06\x07\x08\x0E\x0F\x10\x11\x12\x13",
        ] {
            assert_eq!(secrets(text).unwrap(), [text], "{}", text.escape_ascii());
            assert_eq!(preview_secrets(text), [text]);
        }
    }
}
