//! The text of a signing key or a bucket's secret, as people write and save it. No I/O.

use settings::{
    pattern::{trim_invisible, trim_quotes},
    text::entries,
};

/// The word that is printed in place of a secret.
pub const HIDDEN: &str = "hidden";
/// The error for a file name in place of a secret.
pub(crate) const FILE_NAME: &str =
    "is a file name, which anyone can guess; to read the file, write { file = \"…\" }";
/// Extensions of the files in which people keep secrets.
const EXTENSIONS: &str =
    "b64 bin conf dat env hex json key keys pem secret token toml txt yaml yml";
/// Beginnings of paths. A key in Base64 can start with a slash too.
const DIRECTORIES: &str = "./ ../ ~/ /etc/ /home/ /opt/ /root/ /run/ /srv/ /var/";
/// Minimum length of the text after `name=` that is taken for the secret whatever the name is.
const VALUE_BYTES_MIN: usize = 16;

/// Returns the secret in `text`, without comments, quotation marks, and the `export NAME=` of an environment file. A
/// text with several secrets is only trimmed.
pub fn parse(text: &str) -> &str {
    let mut lines = entries(text.trim_start_matches('\u{FEFF}'));
    let (Some(line), None) = (lines.next(), lines.next()) else {
        return text.trim();
    };
    let comment = [" #", "\t#"]
        .iter()
        .filter_map(|sign| line.find(sign))
        .min();
    let line = trim_invisible(&line[..comment.unwrap_or(line.len())]);
    let assignment = line.split_once(": ").or_else(|| line.split_once('='));
    match assignment.filter(|(name, value)| is_assignment(name, value)) {
        Some((_, value)) => trim_quotes(value.trim_end().trim_end_matches(';')),
        None if line.starts_with(['`', '“']) && line.ends_with(['`', '”']) => trim_quotes(line),
        None => entries(line).next().unwrap_or_default(),
    }
}

/// Checks whether the parts of a line are a name and its value, and not one secret with an equals sign in it.
fn is_assignment(name: &str, value: &str) -> bool {
    let name = name.trim_start_matches("export ").trim();
    let has_word = ["key", "secret", "token"].map(|word| name.to_lowercase().contains(word));
    let is_padding =
        value.bytes().all(|b| b == b'=') && (value.len(), name.len()) > (0, VALUE_BYTES_MIN);
    name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
        && (is_variable(name) || has_word.contains(&true) || value.len() >= VALUE_BYTES_MIN)
        && !is_padding
}

/// Returns why anyone could guess a secret from [`parse`], and how to fix it. The message does not include the secret.
pub fn mistake(secret: &str) -> Option<&'static str> {
    let is_extension = |part: &str| {
        EXTENSIONS
            .split(' ')
            .any(|own| own.eq_ignore_ascii_case(part))
    };
    let is_path = DIRECTORIES.split(' ').any(|own| secret.starts_with(own))
        || secret.contains('/') && !secret.contains(|c: char| c.is_uppercase() || c.is_numeric());
    if is_placeholder(secret) {
        Some("is empty or a placeholder, which anyone can guess; write the secret itself")
    } else {
        (is_path || secret.split('.').skip(1).any(is_extension)).then_some(FILE_NAME)
    }
}

/// Checks whether `text` is empty, [`HIDDEN`], a comment, or a variable that no program has replaced.
pub(crate) fn is_placeholder(text: &str) -> bool {
    ["", HIDDEN].contains(&&*trim_quotes(text).to_lowercase())
        || ["# ", "${", "$(", "{{", "env:"]
            .iter()
            .any(|start| text.starts_with(start))
        || text.strip_prefix('$').is_some_and(is_variable)
        || text.starts_with('<') && text.ends_with('>')
}

fn is_variable(name: &str) -> bool {
    name.len() > 2
        && name
            .bytes()
            .all(|b| matches!(b, b'A'..=b'Z' | b'0'..=b'9' | b'_'))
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
            "s3cr+t== # videos",
            "s3cr+t==\t# videos",
            "`s3cr+t==`",
            "“s3cr+t==”",
            "\u{200B}s3cr+t==\u{A0}",
            "\"s3cr+t==\" # videos",
            "CDN_V2=\"s3cr+t==\";",
            "key: s3cr+t==",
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
            "my-signing-secret==",
            "mysecret==",
            "app-secret=1",
            "MFRGGZDFMZTWQLK=====",
            "k9/x2mq7vb4t8zr1w6yn3pd5",
            "{3f9c2a00-1111-2222}",
            "it's'",
            "aKeyAAAAAAAAAAAAAAAAAA==",
            "KEY=a\nOLD_KEY=b",
        ] {
            assert_eq!((parse(text), mistake(text)), (text, None));
        }
    }

    #[test]
    fn file_names_and_placeholders_are_rejected_as_secrets() {
        for (texts, reason) in [
            (
                "video.key|Video.KEY|.env|/run/secrets/video|./video|keys/video|/home/Ann/video|a.key.old|C:\\keys\\a.txt",
                "file name",
            ),
            (
                "hidden|'hidden'|\"\"|KEY=|# todo|$KEY_2|$(cat a)|env:KEY|${key}|{{ key }}|<your key>",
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
