//! An entry in the `addresses` of an access rule.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{network::Network, pattern::quote_for_error};

/// The entry that stands for [`SEARCH_ENGINES`].
const SEARCH: &str = "@search";
/// The networks of search engines' crawlers, one per line. Source: see `data/README.md`.
pub const SEARCH_ENGINES: &str = include_str!("../../data/search-engines.txt");

/// A network, or `@search`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(inline)]
pub enum Addresses {
    /// One block of addresses.
    Network(Network),
    /// The published networks of search engines.
    Search,
}

impl Addresses {
    /// Checks whether the entry has all IPv4 or all IPv6 addresses.
    pub fn is_everything(self) -> bool {
        matches!(self, Self::Network(network) if network.prefix() == 0)
    }
}

impl TryFrom<String> for Addresses {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let name = text.trim();
        if name.eq_ignore_ascii_case(SEARCH) {
            Ok(Self::Search)
        } else if name.starts_with('@') {
            let name = quote_for_error(name);
            Err(format!(
                "{name} is not a list of addresses; the only one is \"{SEARCH}\""
            ))
        } else {
            let network = text.parse::<Network>().map(Self::Network);
            network.map_err(|error| error.to_string())
        }
    }
}

impl From<Addresses> for String {
    fn from(addresses: Addresses) -> Self {
        match addresses {
            Addresses::Network(network) => network.into(),
            Addresses::Search => SEARCH.to_owned(),
        }
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(network) => network.fmt(out),
            Self::Search => out.write_str("a search engine"),
        }
    }
}
