//! The values of a rate limit.

use std::{fmt, time::Duration};

use http::HeaderName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{pattern::quote_for_error, quantity::Span};

/// Longest period of a rate. Counters are in memory, so a longer one would rarely be reached.
const PERIOD_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// A number of requests per period: `10/s`, `100/m`, `5/10m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline, with = "String")]
pub struct Rate {
    /// The number of requests; at least 1.
    pub requests: u32,
    /// The period.
    pub period: Duration,
}

impl TryFrom<String> for Rate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parse = || {
            let (requests, period) = text.split_once('/')?;
            // nginx writes `10r/s`.
            let requests = requests.trim().trim_end_matches('r').parse().ok()?;
            let period = period.trim();
            let one = if period.starts_with(|c: char| c.is_ascii_digit()) {
                ""
            } else {
                "1"
            };
            let Span(period) = format!("{one}{period}").parse().ok()?;
            (requests > 0 && !period.is_zero() && period <= PERIOD_MAX)
                .then_some(Self { requests, period })
        };
        parse().ok_or_else(|| {
            let shown = quote_for_error(&text);
            format!("{shown} is not a rate such as \"10/s\", \"100/m\" or \"5/10m\", with a period of at most a day")
        })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = Span(self.period).to_string();
        let unit = period.strip_prefix('1').filter(|unit| unit.len() == 1);
        write!(f, "{}/{}", self.requests, unit.unwrap_or(&period))
    }
}

impl From<Rate> for String {
    fn from(rate: Rate) -> Self {
        rate.to_string()
    }
}

/// Who shares the counter of a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline, with = "String")]
pub enum Per {
    /// The requests from one IPv4 address or IPv6 /64.
    #[default]
    Address,
    /// All requests.
    Site,
    /// The requests with one value of this header. Those without it count by address.
    Header(HeaderName),
}

impl TryFrom<String> for Per {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let word = text.trim().to_ascii_lowercase();
        let header = word
            .strip_prefix("header:")
            .and_then(|name| name.trim().parse().ok());
        match (&*word, header) {
            ("address", _) => Ok(Self::Address),
            ("site", _) => Ok(Self::Site),
            (_, Some(name)) => Ok(Self::Header(name)),
            _ => Err(format!(
                "{} is not \"address\", \"site\", or a header such as \"header:X-Api-Key\"",
                quote_for_error(&text)
            )),
        }
    }
}

impl From<Per> for String {
    fn from(per: Per) -> Self {
        match per {
            Per::Address => "address".to_owned(),
            Per::Site => "site".to_owned(),
            Per::Header(name) => format!("header:{name}"),
        }
    }
}

/// Which requests count for a limit, or are sent to an access service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Count {
    /// Every request.
    #[default]
    All,
    /// The requests that this edge cannot serve from its cache.
    Misses,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_parsed_and_formatted() {
        let read = |text: &str| Rate::try_from(text.to_owned()).ok().map(String::from);
        for (text, expected) in [
            ("10r/s", "10/s"),
            ("5 / min", "5/m"),
            ("5/10m", "5/10m"),
            ("9/hour", "9/h"),
        ] {
            assert_eq!(read(text).as_deref(), Some(expected));
        }
        for text in ["10", "0/s", "-1/s", "1/0s", "1/2d", "1.5/s", "1/"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
