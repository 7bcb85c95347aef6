//! Human-readable sizes, durations and fractions: `"256MiB"`, `"1.5 GB"`, `"512m"`; `"30s"`, `"1h30m"`, `"2 days"`;
//! `"1%"`.

mod number;
mod share;

pub use self::share::{BadShare, Share};

use std::{fmt, marker::PhantomData, str::FromStr, time::Duration};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, Unexpected, Visitor},
};

use self::number::{Number, NumberError};

/// A number of bytes. Written as a plain number, or with `kB`, `MB`, `GB`, `TB` (powers of 1,000) or `KiB`, `MiB`,
/// `GiB`, `TiB` (powers of 1,024), in upper or lower case. `K`, `M`, `G` and `T` alone are powers of 1,024, as in
/// nginx, Docker and systemd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(into = "String")]
#[schemars(inline, with = "String", extend("type" = ["string", "integer"], "examples" = ["256MiB"]))]
pub struct Bytes(pub u64);

/// A duration. Written with the units `ms`, `s`, `m`, `h`, `d` or `w`, or their full names. Several units can be
/// combined, longest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(into = "String")]
#[schemars(inline, with = "String", extend("examples" = ["30s", "1h"]))]
pub struct Span(pub Duration);

/// The text is not a quantity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadQuantity {
    /// Not a number of bytes.
    #[error("{0:?} is not a size such as \"256MiB\", \"10GB\" or 4096")]
    Bytes(String),
    /// Not a length of time.
    #[error("{0:?} is not a duration such as \"500ms\", \"30s\", \"5m\", \"2h\" or \"7d\"")]
    Span(String),
    /// The quantity is ambiguous, or lacks a unit.
    #[error("{text} {flaw}: write {hint}")]
    Ambiguous {
        /// The quantity, as written.
        text: String,
        /// The reason why the quantity is ambiguous.
        flaw: &'static str,
        /// The unambiguous ways to write it.
        hint: String,
    },
}

/// The units for displaying sizes. All earlier versions can parse them.
const BYTE_UNITS: [(&str, u64); 4] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
];

/// The units for displaying durations, in milliseconds. All earlier versions can parse them.
const SPAN_UNITS: [(&str, u64); 5] = [
    ("ms", 1),
    ("s", 1_000),
    ("m", 60_000),
    ("h", 3_600_000),
    ("d", 86_400_000),
];

/// Returns the number of bytes in a unit, ignoring case.
fn bytes_in(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if matches!(&*unit, "" | "b" | "byte" | "bytes") {
        return Some(1);
    }
    let power = match unit.chars().next()? {
        'k' => 1,
        'm' => 2,
        'g' => 3,
        't' => 4,
        _ => return None,
    };
    match &unit[1..] {
        "" | "i" | "ib" => Some(1024_u64.pow(power)),
        "b" => Some(1000_u64.pow(power)),
        _ => None,
    }
}

/// Returns the number of milliseconds in a unit, ignoring case.
fn ms_in(unit: &str) -> Option<u64> {
    Some(match &*unit.to_ascii_lowercase() {
        "ms" | "msec" | "msecs" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
        "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        "w" | "week" | "weeks" => 604_800_000,
        _ => return None,
    })
}

impl Bytes {
    /// Detects a memory or body size so small that its unit was probably forgotten. Returns an error message with the
    /// fix, or `None` if the size is plausible.
    pub fn missing_unit_error(self) -> Option<String> {
        let is_slip = (1..1_024).contains(&self.0);
        is_slip.then(|| {
            format!(
                "{self} is too small and probably lacks a unit; write \"{}MiB\"",
                self.0
            )
        })
    }
}

impl FromStr for Bytes {
    type Err = BadQuantity;

    fn from_str(text: &str) -> Result<Self, BadQuantity> {
        let bad = || BadQuantity::Bytes(text.into());
        let unit = text.find(char::is_alphabetic).unwrap_or(text.len());
        let (number, unit) = text.split_at(unit);
        let factor = bytes_in(unit.trim()).ok_or_else(bad)?;
        let number = read(text, number, bad)?;
        // Fractions of a byte are not allowed.
        let fits = factor > 1 || number.is_whole();
        let bytes = number.times(factor).filter(|_| fits);
        bytes.map(Self).ok_or_else(bad)
    }
}

impl FromStr for Span {
    type Err = BadQuantity;

    fn from_str(text: &str) -> Result<Self, BadQuantity> {
        let bad = || BadQuantity::Span(text.into());
        let unclear = |problem, hint| BadQuantity::Ambiguous {
            text: format!("{text:?}"),
            flaw: problem,
            hint,
        };
        let mut rest = text.trim();
        let mut total = 0_u64;
        let mut longest = u64::MAX;
        while !rest.is_empty() || longest == u64::MAX {
            let end = rest.find(char::is_alphabetic).unwrap_or(rest.len());
            let (number, after) = rest.split_at(end);
            let end = after.find(|c: char| !c.is_alphabetic());
            let (unit, after) = after.split_at(end.unwrap_or(after.len()));
            let value = read(text, number, bad)?;
            let factor = match unit {
                "" if longest < u64::MAX => return Err(bad()),
                "" if value.is_zero() => 1,
                "" => {
                    let hint = format!("\"{}s\"", number.trim());
                    return Err(unclear("has no unit", hint));
                }
                // nginx uses `M` for months.
                "M" => {
                    let hint = format!("\"{}m\", or the number of days", number.trim());
                    return Err(unclear("may be minutes or months", hint));
                }
                _ => ms_in(unit).ok_or_else(bad)?,
            };
            // "30m1h" is more likely a typo than a sum.
            if factor >= longest {
                return Err(bad());
            }
            longest = factor;
            let sum = value.times(factor).and_then(|ms| total.checked_add(ms));
            total = sum.ok_or_else(bad)?;
            rest = after.trim_start();
        }
        Ok(Self(Duration::from_millis(total)))
    }
}

/// Parses `number`, which is the part of `text` before a unit.
fn read(text: &str, number: &str, bad: impl Fn() -> BadQuantity) -> Result<Number, BadQuantity> {
    Number::from_str(number).map_err(|problem| match problem {
        NumberError::NotANumber => bad(),
        NumberError::Ambiguous {
            flaw: problem,
            clear,
        } => {
            let clear = clear.iter().map(|clear| {
                let whole = text.trim().replacen(number.trim(), clear, 1);
                format!("{whole:?}")
            });
            BadQuantity::Ambiguous {
                text: format!("{text:?}"),
                flaw: problem,
                hint: clear.collect::<Vec<_>>().join(" or "),
            }
        }
    })
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = BYTE_UNITS
            .iter()
            .find(|(_, factor)| self.0 != 0 && self.0.is_multiple_of(*factor));
        match unit {
            Some((name, factor)) => write!(f, "{}{name}", self.0 / factor),
            None => write!(f, "{}B", self.0),
        }
    }
}

impl From<Bytes> for String {
    fn from(bytes: Bytes) -> Self {
        bytes.to_string()
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        let unit = SPAN_UNITS
            .iter()
            .rev()
            .find(|(_, factor)| ms.is_multiple_of(u128::from(*factor)));
        match unit {
            Some((name, factor)) if ms > 0 => write!(f, "{}{name}", ms / u128::from(*factor)),
            _ => write!(f, "{ms}ms"),
        }
    }
}

impl From<Span> for String {
    fn from(span: Span) -> Self {
        span.to_string()
    }
}

/// A quantity that is written as text or as a number.
trait Quantity: FromStr<Err = BadQuantity> {
    const EXPECTED: &'static str;

    fn from_number(number: u64) -> Result<Self, BadQuantity>;
}

impl Quantity for Bytes {
    const EXPECTED: &'static str = "a size such as \"256MiB\"";

    fn from_number(number: u64) -> Result<Self, BadQuantity> {
        Ok(Self(number))
    }
}

impl Quantity for Span {
    const EXPECTED: &'static str = "a duration such as \"30s\"";

    fn from_number(number: u64) -> Result<Self, BadQuantity> {
        match number {
            0 => Ok(Self::default()),
            _ => Err(BadQuantity::Ambiguous {
                text: number.to_string(),
                flaw: "has no unit",
                hint: format!("\"{number}s\""),
            }),
        }
    }
}

struct Reader<T>(PhantomData<T>);

impl<T: Quantity> Visitor<'_> for Reader<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(T::EXPECTED)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        T::from_str(text).map_err(E::custom)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        T::from_number(number).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<T, E> {
        match u64::try_from(number) {
            Ok(number) => self.visit_u64(number),
            Err(_) => Err(E::invalid_value(Unexpected::Signed(number), &self)),
        }
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Reader::<Self>(PhantomData))
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Reader::<Self>(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tiny_size_gets_a_hint_about_the_missing_unit() {
        for (size, hint) in [(0, None), (1_024, None), (256, Some("write \"256MiB\""))] {
            let message = Bytes(size).missing_unit_error();
            assert_eq!(message.is_some(), hint.is_some(), "{size}");
            assert!(
                message
                    .unwrap_or_default()
                    .ends_with(hint.unwrap_or_default())
            );
        }
    }

    #[test]
    fn sizes_are_parsed_and_formatted() {
        for (text, bytes) in [
            ("256MiB", 256 << 20),
            ("10GB", 10_000_000_000),
            ("4096", 4096),
            ("1 GiB", 1 << 30),
            ("0", 0),
            ("0B", 0),
            ("007kB", 7000),
            // Single-letter size units are powers of 1,024, as in nginx, Docker and systemd.
            ("1G", 1 << 30),
            ("512m", 512 << 20),
            ("512M", 512 << 20),
            ("64k", 64 << 10),
            ("2T", 2 << 40),
            ("256Mi", 256 << 20),
            ("1gib", 1 << 30),
            ("10 gb", 10_000_000_000),
            ("0.5GiB", 512 << 20),
            (".5GiB", 512 << 20),
            ("1.5 TB", 1_500_000_000_000),
            ("0.1kB", 100),
            ("0.3GB", 300_000_000),
            ("4.35MB", 4_350_000),
            ("0.1KiB", 102),
            ("1_000", 1000),
            ("10 000 MB", 10_000_000_000),
            ("1'000'000 bytes", 1_000_000),
            ("1,000,000", 1_000_000),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(Bytes(bytes)), "{text}");
        }
        for (bytes, text) in [
            (256 << 20, "256MiB"),
            (10_000_000_000, "9765625KiB"),
            (4096, "4KiB"),
            (1000, "1000B"),
            (0, "0B"),
        ] {
            assert_eq!(Bytes(bytes).to_string(), text);
        }
        for bad in [
            "",
            "MiB",
            "-1",
            "+1",
            "1 XB",
            "1.5",
            "1.5B",
            "0.0001kB",
            "1.MB",
            "1 0MB",
            "1GB 500MB",
            "1e9",
            "99999999999TiB",
            "18446744073709551616",
        ] {
            assert!(bad.parse::<Bytes>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn durations_are_parsed_and_formatted() {
        for (text, ms) in [
            ("500ms", 500),
            ("30s", 30_000),
            ("2h", 7_200_000),
            ("7d", 604_800_000),
        ] {
            assert_eq!(text.parse(), Ok(Span(Duration::from_millis(ms))));
            assert_eq!(Span(Duration::from_millis(ms)).to_string(), text);
        }
        for (text, again) in [
            ("1h30m", "90m"),
            ("1h 30min", "90m"),
            ("1d12h30m15s", "131415s"),
            ("90 sec", "90s"),
            ("1w", "7d"),
            ("2 days", "2d"),
            ("5 min", "5m"),
            ("5MIN", "5m"),
            ("1.5h", "90m"),
            ("0.5s", "500ms"),
            ("500 milliseconds", "500ms"),
            ("500 MS", "500ms"),
            ("10 000 s", "10000s"),
            ("0", "0ms"),
            ("0s", "0ms"),
        ] {
            let span = text.parse::<Span>();
            let span = span.unwrap_or_else(|error| panic!("{error}"));
            assert_eq!(span.to_string(), again, "{text}");
        }
        for bad in [
            "", " ", "s", "-5s", "30m1h", "1m2m", "1h30", "P1D", "1y", "0.1ms", "1e3s",
        ] {
            assert!(bad.parse::<Span>().is_err(), "{bad:?}");
        }
    }

    /// A quantity that is ambiguous or lacks a unit is rejected, and the error suggests how to write it.
    #[test]
    fn ambiguous_quantities_are_rejected_with_a_hint() {
        let bytes = |text: &str| text.parse::<Bytes>().unwrap_err().to_string();
        let span = |text: &str| text.parse::<Span>().unwrap_err().to_string();
        for (error, message) in [
            (bytes("1,5GB"), "write \"1.5GB\""),
            (bytes("1.000"), "write \"1000\" or \"1\""),
            (bytes("1,000 MB"), "write \"1000 MB\" or \"1 MB\""),
            (bytes("1.500GB"), "write \"1500GB\" or \"1.5GB\""),
            (bytes("1.125GB"), "write \"1125GB\" or \"1.1250GB\""),
            (span("3600"), "\"3600\" has no unit: write \"3600s\""),
            (span("10M"), "write \"10m\""),
            (span("1,5h"), "write \"1.5h\""),
        ] {
            assert!(error.contains(message), "{error}");
        }
        for clear in ["1.1250GB", "0.125GB", "1000.125GB", "1.25GB"] {
            assert!(clear.parse::<Bytes>().is_ok(), "{clear}");
        }
    }

    #[test]
    fn sizes_and_durations_deserialize_from_strings_or_numbers() {
        #[derive(Debug, Deserialize)]
        struct Both {
            size: Option<Bytes>,
            time: Option<Span>,
        }
        let toml = |text: &str| toml::from_str::<Both>(text).map_err(|e| e.message().to_owned());
        let json = |text: &str| serde_json::from_str::<Both>(text).map_err(|e| e.to_string());
        let both = toml("size = 4096\ntime = '1m'").unwrap();
        assert_eq!(both.size, Some(Bytes(4096)));
        assert_eq!(both.time, Some(Span(Duration::from_secs(60))));
        assert_eq!(json(r#"{"time": 0}"#).unwrap().time, Some(Span::default()));
        for (read, message) in [
            (toml("time = 3600"), "3600 has no unit: write \"3600s\""),
            (json(r#"{"time": 3600}"#), "write \"3600s\""),
            (toml("time = true"), "expected a duration such as \"30s\""),
            (toml("size = 1.5"), "expected a size such as \"256MiB\""),
            (toml("size = -1"), "expected a size such as \"256MiB\""),
        ] {
            let error = read.unwrap_err();
            assert!(error.contains(message), "{error}");
        }
    }
}
