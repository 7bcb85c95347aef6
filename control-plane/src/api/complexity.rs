//! Limits the number of values in a request body before it is parsed. Pure.
//!
//! A limit on bytes does not bound memory: a table takes two bytes of TOML, and about 1 KiB once it is parsed.

use axum::http::StatusCode;
use toml_parser::{Source, lexer::TokenKind};

use super::ApiError;

/// Maximum number of values in a body or a site, and in a body with several sites.
pub(super) const VALUES_MAX: usize = 500_000;
pub(super) const BATCH_VALUES_MAX: usize = 2_000_000;
/// The number of values that a table counts as.
const TABLE_VALUES: usize = 16;
/// Maximum number of nested inline tables in TOML, and of dots in a key. The parser's own limits allow 80 times 80
/// levels, which overflow the stack.
const LEVELS_MAX: usize = 8;

/// Checks that JSON has at most `values_max` values. A string can be a list, so its commas and lines count too.
pub(super) fn check_json(text: &str, values_max: usize) -> Result<(), ApiError> {
    let mut values = 0;
    let mut is_string = false;
    let mut bytes = text.as_bytes().iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_string = !is_string,
            b'\\' => {
                let is_separator = matches!(
                    bytes.as_slice(),
                    [b'n', ..] | [b'u', b'0', b'0', b'2', b'c' | b'C', ..]
                );
                values += usize::from(is_separator);
                bytes.next();
            }
            b',' => values += 1,
            b'[' if !is_string => values += 1,
            b'{' if !is_string => values += TABLE_VALUES,
            _ => {}
        }
    }
    check(values, values_max)
}

/// Checks that JSON has at most [`BATCH_VALUES_MAX`] values, if its strings are not parsed.
pub(super) fn check_outer_json(json: &[u8]) -> Result<(), ApiError> {
    let mut values = 0;
    let mut is_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_string = !is_string,
            b'\\' => _ = bytes.next(),
            b',' if !is_string => check(values, BATCH_VALUES_MAX).map(|()| values += 1)?,
            _ => {}
        }
    }
    Ok(())
}

/// Checks that TOML has at most [`VALUES_MAX`] values and [`LEVELS_MAX`] levels.
pub(super) fn check_toml(text: &str) -> Result<(), ApiError> {
    let mut values = 0;
    let mut depth = 0_usize;
    let mut dots = 0;
    for token in Source::new(text).lex() {
        // The parser keeps every token, so empty lines count too.
        values += match token.kind() {
            TokenKind::LeftCurlyBracket | TokenKind::LeftSquareBracket | TokenKind::Dot => {
                TABLE_VALUES
            }
            TokenKind::Whitespace => 0,
            _ => 1,
        };
        check(values, VALUES_MAX)?;
        match token.kind() {
            TokenKind::LeftCurlyBracket => depth += 1,
            TokenKind::RightCurlyBracket => depth = depth.saturating_sub(1),
            TokenKind::Dot => dots += 1,
            TokenKind::Equals | TokenKind::Comma | TokenKind::Newline => dots = 0,
            _ => {}
        }
        if depth.max(dots) > LEVELS_MAX {
            let reason = format!(
                "tables nest more than {LEVELS_MAX} deep: check for a missing }} or quotation mark"
            );
            return Err(ApiError::bad_request(reason));
        }
    }
    Ok(())
}

/// Checks a number of values.
pub(super) fn check(values: usize, values_max: usize) -> Result<(), ApiError> {
    if values <= values_max {
        return Ok(());
    }
    let reason = format!(
        "the request body has too many values: more than {values_max}, with {TABLE_VALUES} for each table. Shorten its \
         lists, or split it into several requests"
    );
    Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brackets_count_only_outside_json_strings() {
        for (text, values) in [
            ("[1, [2]]", 3),
            (r#""a\nb\u002cc\u00e4""#, 2),
            (r#"["{[\"{", "a,b"]"#, 3),
            (r#"["\\", {}]"#, 2 + TABLE_VALUES),
        ] {
            assert!(check_json(text, values).is_ok(), "{text}");
            assert!(check_json(text, values - 1).is_err(), "{text}");
        }
    }

    #[test]
    fn the_longest_valid_lists_fit_in_toml() {
        let takedown = "[[site.takedown]]\nurl = '/a.b'\nreason = 'r' # c.\nby = 'b'\n\n";
        let redirects = "/a.html,https://a.test/{b}.html,301\n".repeat(10_000);
        let site = format!("redirects = '''{redirects}'''\n{}", takedown.repeat(5_000));
        assert!(check_toml(&site).is_ok());
    }

    #[test]
    fn deeply_nested_toml_is_refused() {
        for (dots, depth, is_accepted) in
            [(8, 8, true), (9, 1, false), (0, 9, false), (70, 70, false)]
        {
            let text = format!("{}a = {{", "a.".repeat(dots)).repeat(depth) + &"}".repeat(depth);
            assert_eq!(check_toml(&text).is_ok(), is_accepted, "{dots} {depth}");
        }
    }
}
