//! The text of a signing key or a bucket's secret, as people write and save it. No I/O.

use settings::{pattern::trim_quotes, text::entries};

/// The word that is printed in place of a secret.
pub const HIDDEN: &str = "hidden";
/// Extensions of the files in which people keep secrets.
const EXTENSIONS: &str = "b64 bin conf dat env hex json key keys pem secret token toml txt yaml";
/// Length of 16 bytes in Base64, without padding.
const BASE64_CHARS_MIN: usize = 22;

/// Returns the secret in `text`, without comments, quotation marks, and the `export NAME=` of an environment file. A
/// text with several secrets is only trimmed.
pub fn parse(text: &str) -> &str {
    let mut lines = entries(text.trim_start_matches('\u{FEFF}'));
    let (Some(line), None) = (lines.next(), lines.next()) else {
        return text.trim();
    };
    let Some((name, value)) = line.split_once('=') else {
        return line;
    };
    let is_padding = name.len() >= BASE64_CHARS_MIN && value.bytes().all(|b| b == b'=');
    let has_word = ["key", "secret", "token"].map(|word| name.to_lowercase().contains(word));
    match is_variable(name.trim_start_matches("export ")) || has_word.contains(&true) && !is_padding
    {
        true => trim_quotes(value.split(" #").next().unwrap_or_default()),
        false => line,
    }
}

/// Returns why anyone could guess a secret from [`parse`], and how to fix it. The message does not include the secret.
pub fn mistake(secret: &str) -> Option<&'static str> {
    let extension = secret.rsplit_once('.').unwrap_or_default().1.to_lowercase();
    // A key in Base64 can have slashes too, but it has capitals.
    let is_path = secret.contains('/') && !secret.contains(char::is_uppercase);
    if is_placeholder(secret) {
        Some("is empty or a placeholder, which anyone can guess; write the secret itself")
    } else if is_path || EXTENSIONS.split(' ').any(|own| own == extension) {
        Some("is a file name, which anyone can guess; to read the file, write { file = \"…\" }")
    } else {
        None
    }
}

/// Checks whether `text` is empty, [`HIDDEN`], a comment, or a variable that no program has replaced.
pub(super) fn is_placeholder(text: &str) -> bool {
    ["", HIDDEN].contains(&&*trim_quotes(text).to_lowercase())
        || text.starts_with("# ")
        || text.strip_prefix('$').is_some_and(is_variable)
        || text.starts_with(['$', '{', '<']) && text.ends_with(['}', '>'])
}

fn is_variable(name: &str) -> bool {
    name.len() > 2 && name.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::STANDARD};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn secret_is_found_in_an_environment_file() {
        for text in [
            " s3cr+t==\n",
            "\"s3cr+t==\"",
            "'s3cr+t=='",
            "\u{FEFF}KEY=“s3cr+t==”\r\n",
            "KEY=s3cr+t==",
            "VIDEO=s3cr+t== # rotated in May",
            "export LINK_KEY_2=\"s3cr+t==\"",
            "aws_secret_access_key = s3cr+t==",
            "#videos\n\n# KEY=old\nsigningKey='s3cr+t=='\n\n# end",
        ] {
            assert_eq!(parse(text), "s3cr+t==", "{text}");
        }
    }

    #[test]
    fn other_text_stays_unchanged() {
        for text in [
            "#a1",
            "a new key",
            "aB3=x",
            "it's'",
            "aKeyAAAAAAAAAAAAAAAAAA==",
            "KEY=a\nOLD_KEY=b",
        ] {
            assert_eq!((parse(text), mistake(text)), (text, None));
        }
    }

    #[test]
    fn file_names_and_placeholders_are_mistakes() {
        for (texts, reason) in [
            (
                "video.key|Video.KEY|.env|/run/secrets/video|./video|C:\\keys\\a.txt",
                "file name",
            ),
            (
                "hidden|'hidden'|\"\"|KEY=|# todo|$KEY|${key}|{{ key }}|<your key>",
                "placeholder",
            ),
        ] {
            for text in texts.split('|') {
                assert!(mistake(parse(text)).unwrap().contains(reason), "{text}");
            }
        }
    }

    proptest! {
        #[test]
        fn random_keys_are_accepted_unchanged(bytes: [u8; 32]) {
            for key in [STANDARD.encode(bytes), data_encoding::HEXLOWER.encode(&bytes)] {
                prop_assert_eq!((parse(&key), mistake(&key)), (&*key, None));
            }
        }
    }
}
