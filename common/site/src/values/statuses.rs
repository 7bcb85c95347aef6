//! Status codes and ranges of them, as rules, error pages and health checks list them. No I/O.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of members of a list of statuses, because each is compared with every response.
pub(crate) const STATUSES_MAX: usize = 20;

/// A status code, or a range of them: `404`, `"404"`, `"500-599"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "StatusesRepr", into = "StatusesRepr")]
#[schemars(inline, with = "String", extend("type" = ["integer", "string"]))]
pub struct Statuses {
    /// The first status of the range.
    pub first: u16,
    /// The last status of the range, inclusive.
    pub last: u16,
}

impl Statuses {
    /// The default of a rule's `status`.
    pub const SUCCESS: Self = Self {
        first: 200,
        last: 299,
    };
}

/// The error for a text that is not a valid [`Statuses`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a status of 200 to 599, nor a range of them such as \"500-599\"")]
pub struct BadStatuses(String);

#[derive(Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "not a status such as 404, nor a range of them such as \"500-599\""
)]
enum StatusesRepr {
    Number(u16),
    Text(String),
}

impl TryFrom<StatusesRepr> for Statuses {
    type Error = BadStatuses;

    fn try_from(written: StatusesRepr) -> Result<Self, BadStatuses> {
        let (read, input) = match written {
            StatusesRepr::Number(code) => (Some((code, code)), code.to_string()),
            StatusesRepr::Text(text) => {
                let word = text.trim().to_ascii_lowercase();
                let read = match word.strip_suffix("xx").map(str::parse::<u16>) {
                    Some(Ok(class @ 2..=5)) => Some((class * 100, class * 100 + 99)),
                    _ => {
                        let (first, last) = word.split_once('-').unwrap_or((&word, &word));
                        first.trim().parse().ok().zip(last.trim().parse().ok())
                    }
                };
                (
                    read,
                    format!("{:?}", text.chars().take(80).collect::<String>()),
                )
            }
        };
        match read {
            Some((first, last)) if 200 <= first && first <= last && last <= 599 => {
                Ok(Self { first, last })
            }
            _ => Err(BadStatuses(input)),
        }
    }
}

impl std::str::FromStr for Statuses {
    type Err = BadStatuses;

    fn from_str(text: &str) -> Result<Self, BadStatuses> {
        StatusesRepr::Text(text.to_owned()).try_into()
    }
}

impl From<Statuses> for StatusesRepr {
    fn from(statuses: Statuses) -> Self {
        if statuses.first == statuses.last {
            Self::Number(statuses.first)
        } else {
            Self::Text(statuses.to_string())
        }
    }
}

impl fmt::Display for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last } = self;
        if first == last {
            write!(f, "{first}")
        } else {
            write!(f, "{first}-{last}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_parsed_and_formatted() {
        let read = |text: &str| Statuses::try_from(StatusesRepr::Text(text.into()));
        for (text, first, last) in [
            ("404", 404, 404),
            ("500-599", 500, 599),
            ("200 - 200", 200, 200),
            ("4xx", 400, 499),
            ("5XX", 500, 599),
        ] {
            assert_eq!(read(text), Ok(Statuses { first, last }));
        }
        assert_eq!(read("500-599").unwrap().to_string(), "500-599");
        let json = serde_json::to_string(&[read("404").unwrap(), read("500-504").unwrap()]);
        assert_eq!(json.unwrap(), r#"[404,"500-504"]"#);
        for bad in [
            "", "abc", "1xx", "99xx", "99", "600", "404-400", "-404", "404-", "199-299",
        ] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
        assert!(Statuses::try_from(StatusesRepr::Number(101)).is_err());
        let error = serde_json::from_str::<Statuses>("true").unwrap_err();
        assert!(error.to_string().contains("a status such as 404"));
    }
}
