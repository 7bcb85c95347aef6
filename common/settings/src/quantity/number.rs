//! Parses human-written numbers: `1.5`, `1_000`, `10 000`. They are kept as decimal digits, so that fractions have no
//! rounding errors.

use std::str::FromStr;

/// Unambiguous thousands separators: spaces of various widths, and apostrophes.
const THOUSANDS_SEPARATORS: [char; 6] = [' ', '\u{A0}', '\u{2009}', '\u{202F}', '\'', '\u{2019}'];

/// An unsigned decimal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Number {
    /// All digits of the number as one integer, without the decimal point.
    digits: u128,
    /// The number of digits after the decimal point.
    decimals: u32,
}

/// The reason why a string is not a [`Number`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NumberError {
    NotANumber,
    Ambiguous {
        flaw: &'static str,
        /// The possible meanings of an ambiguous number, each written unambiguously.
        clear: Vec<String>,
    },
}

impl Number {
    pub(super) fn is_zero(self) -> bool {
        self.digits == 0
    }

    pub(super) fn is_whole(self) -> bool {
        self.decimals == 0
    }

    /// Multiplies by `factor`, rounding down. Returns `None` on overflow, or if a non-zero value rounds to zero,
    /// because zero often means "none".
    pub(super) fn times(self, factor: u64) -> Option<u64> {
        let product = self.digits.checked_mul(factor.into())?;
        let whole = product / 10_u128.checked_pow(self.decimals)?;
        let whole = u64::try_from(whole).ok()?;
        (whole > 0 || self.is_zero()).then_some(whole)
    }
}

impl FromStr for Number {
    type Err = NumberError;

    fn from_str(text: &str) -> Result<Self, NumberError> {
        let text = text.trim();
        let marks: Vec<_> = text.match_indices(['.', ',']).collect();
        match marks[..] {
            [] => number(digits(text), ""),
            [(at, mark)] => parse_with_separator(&text[..at], mark, &text[at + 1..]),
            // A repeated point or comma can only be a thousands separator.
            [(_, mark), ..] => number(digits(&text.replace(mark, " ")), ""),
        }
    }
}

/// Reads a number with one point or comma.
fn parse_with_separator(whole: &str, mark: &str, part: &str) -> Result<Number, NumberError> {
    let is_part = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let digits = match whole {
        "" => Some("0".to_owned()),
        whole => digits(whole),
    };
    let Some(digits) = digits.filter(|_| is_part) else {
        return Err(NumberError::NotANumber);
    };
    // The mark could be a thousands separator in "1.000", but not in "0.125" or "1000.125".
    let may_be_thousands = part.len() == 3 && whole.len() <= 3 && !digits.starts_with('0');
    if may_be_thousands {
        let clear = match part.trim_end_matches('0') {
            "" => digits.clone(),
            short if short.len() < 3 => format!("{digits}.{short}"),
            _ => format!("{digits}.{part}0"),
        };
        return Err(NumberError::Ambiguous {
            flaw: "has a separator that could mean thousands or decimals",
            clear: vec![format!("{digits}{part}"), clear],
        });
    }
    if mark == "," {
        return Err(NumberError::Ambiguous {
            flaw: "has a comma",
            clear: vec![format!("{digits}.{part}")],
        });
    }
    number(Some(digits), part)
}

fn number(whole: Option<String>, part: &str) -> Result<Number, NumberError> {
    let read = || {
        let digits = whole? + part;
        Some(Number {
            digits: digits.parse().ok()?,
            decimals: u32::try_from(part.len()).ok()?,
        })
    };
    read().ok_or(NumberError::NotANumber)
}

/// Returns the digits of an integer without thousands separators, or `None` if `text` is not an integer.
fn digits(text: &str) -> Option<String> {
    // TOML allows underscores between any digits.
    let parts: Vec<_> = text.split('_').collect();
    let is_divided = parts.iter().all(|part| !part.is_empty());
    let text = parts.concat();
    let groups: Vec<_> = text.split(THOUSANDS_SEPARATORS).collect();
    let is_grouped = match &groups[..] {
        [first, rest @ ..] if !rest.is_empty() => {
            (1..=3).contains(&first.len()) && rest.iter().all(|group| group.len() == 3)
        }
        _ => true,
    };
    let digits = groups.concat();
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    (is_divided && is_grouped && is_number).then_some(digits)
}
