//! Human-readable fractions: `"1%"`, `0.01`, `true` for everything, `false` for nothing.

use std::{fmt, str::FromStr};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, Visitor},
};

/// A fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, JsonSchema)]
#[schemars(inline, extend("type" = ["boolean", "number", "string"], "examples" = ["1%"]))]
pub struct Share(f64);

/// An invalid fraction. The message says how to write a valid one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadShare {
    /// The value cannot be parsed.
    #[error("{0:?} is not a fraction such as \"1%\" or 0.01, true (all) or false (none)")]
    Unreadable(String),
    /// The value is below 0 or above 1.
    #[error("{0} is out of range: write \"{0}%\", or a number from 0 to 1")]
    OutOfRange(String),
}

impl Share {
    /// A share of 100 %.
    pub const ALL: Self = Self(1.0);

    /// One in a thousand.
    pub const PER_MILLE: Self = Self(0.001);

    fn new(part: f64) -> Result<Self, BadShare> {
        if (0.0..=1.0).contains(&part) {
            Ok(Self(part))
        } else {
            Err(BadShare::OutOfRange(part.to_string()))
        }
    }

    /// Checks whether the share is greater than zero.
    pub fn is_nonzero(self) -> bool {
        self.0 > 0.0
    }

    /// Returns `true` at random, with this share as the probability.
    pub fn sample(self) -> bool {
        self.0 >= 1.0 || self.is_nonzero() && rand::random::<f64>() < self.0
    }

    /// Returns the number of items up to and including the next one to sample. The gaps are nearly even, but
    /// unpredictable. Returns `None` if the share is zero.
    pub fn next_sample_gap(self) -> Option<u64> {
        let apart = rand::random_range(0.5..1.5) / self.0;
        self.is_nonzero().then(|| (apart.round() as u64).max(1))
    }
}

impl FromStr for Share {
    type Err = BadShare;

    fn from_str(text: &str) -> Result<Self, BadShare> {
        let word = text.trim().to_ascii_lowercase();
        match &*word {
            "true" | "yes" | "on" | "all" => return Ok(Self::ALL),
            "false" | "no" | "off" | "none" => return Ok(Self(0.0)),
            _ => {}
        }
        let (number, of) = match word.strip_suffix('%') {
            Some(number) => (number.trim_end(), 100.0),
            None => (&*word, 1.0),
        };
        let is_number = number.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        let part = number.parse::<f64>().ok().filter(|_| is_number);
        let part = part.ok_or_else(|| BadShare::Unreadable(text.to_owned()))?;
        if of > 1.0 && part > of {
            Err(BadShare::Unreadable(text.to_owned()))
        } else {
            Self::new(part / of)
        }
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Round away floating-point noise, as in 0.07 * 100.
        let percent = (self.0 * 1e8).round() / 1e6;
        write!(f, "{percent}%")
    }
}

impl Serialize for Share {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            all if all >= 1.0 => serializer.serialize_bool(true),
            none if none <= 0.0 => serializer.serialize_bool(false),
            part => serializer.serialize_f64(part),
        }
    }
}

struct Reader;

impl Visitor<'_> for Reader {
    type Value = Share;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("true, false, or a fraction such as \"1%\"")
    }

    fn visit_bool<E: Error>(self, all: bool) -> Result<Share, E> {
        Ok(Share(if all { 1.0 } else { 0.0 }))
    }

    fn visit_f64<E: Error>(self, part: f64) -> Result<Share, E> {
        Share::new(part).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, part: i64) -> Result<Share, E> {
        self.visit_f64(part as f64)
    }

    fn visit_u64<E: Error>(self, part: u64) -> Result<Share, E> {
        self.visit_f64(part as f64)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Share, E> {
        text.parse().map_err(E::custom)
    }
}

impl<'de> Deserialize<'de> for Share {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Reader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_parsed_and_formatted() {
        for (text, shown, json) in [
            ("1%", "1%", "0.01"),
            (" 0.5 % ", "0.5%", "0.005"),
            ("0.07", "7%", "0.07"),
            ("100%", "100%", "true"),
            ("1", "100%", "true"),
            ("yes", "100%", "true"),
            ("0", "0%", "false"),
            ("off", "0%", "false"),
        ] {
            let share: Share = text.parse().unwrap();
            assert_eq!(share.to_string(), shown, "{text}");
            assert_eq!(serde_json::to_string(&share).unwrap(), json, "{text}");
            assert_eq!(serde_json::from_str::<Share>(json).unwrap(), share);
        }
        for (bad, message) in [
            ("10", "write \"10%\""),
            ("", "not a fraction"),
            ("-1%", "not a fraction"),
            ("200%", "not a fraction"),
            ("inf", "not a fraction"),
            ("some", "not a fraction"),
        ] {
            let error = bad.parse::<Share>().unwrap_err().to_string();
            assert!(error.contains(message), "{bad}: {error}");
        }
        assert!(serde_json::from_str::<Share>("5").is_err());
    }

    #[test]
    fn sampling_gaps_are_near_the_mean() {
        let next = |share: Share| {
            let many = (0..10_000).map(|_| share.next_sample_gap().unwrap());
            many.collect::<Vec<_>>()
        };
        assert!(next(Share::ALL).iter().all(|apart| *apart == 1));
        let apart = next(Share::PER_MILLE);
        assert!(apart.iter().all(|apart| (500..=1_500).contains(apart)));
        let sum: u64 = apart.iter().sum();
        assert!((9_500_000..10_500_000).contains(&sum), "{sum}");
        assert_eq!(Share(0.0).next_sample_gap(), None);
    }

    #[test]
    fn sampling_at_0_and_100_percent_is_deterministic() {
        let share = |text: &str| text.parse::<Share>().unwrap();
        assert!((0..1_000).all(|_| Share::ALL.sample()));
        assert!(!(0..1_000).any(|_| share("0%").sample()));
        let drawn = (0..10_000).filter(|_| share("50%").sample()).count();
        assert!((4_000..6_000).contains(&drawn), "{drawn}");
    }
}
