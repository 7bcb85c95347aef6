//! What the visitor's edge knows about a client, as far as the origin queue needs it. Pure.

use std::{fmt, str::FromStr};

use runtime::label;
use serde::{Deserialize, Serialize};
use wire::VisitorTag;

/// The seconds of waiting from which on unknown browsers are challenged.
pub(in crate::origin) const CHALLENGE_AFTER: f64 = 1.0;

label! {
    /// The kind of client, in ascending order of trust.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Standing {
        /// Nothing is known about the client.
        #[default]
        Newcomer = "newcomer",
        /// The address belongs to a search engine.
        Search = "search",
        /// The client has passed a challenge, or most new browsers load the files of their pages.
        Solved = "solved",
        /// The address has loaded a page and then its files, or has returned after an hour or more.
        Reader = "reader",
        /// The client has a session that the origin created at a login.
        Member = "member",
    }
}

impl Standing {
    /// Returns the weight of this standing's share of the origin's time.
    pub(super) const fn weight(self) -> f64 {
        match self {
            Self::Newcomer => 1.0,
            Self::Search => 2.0,
            Self::Solved => 4.0,
            Self::Reader => 16.0,
            Self::Member => 256.0,
        }
    }
}

/// The order of requests with the same standing and URL shape. The lowest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    /// How much the address or session has requested recently, on a logarithmic scale. A person has 0.
    pub usage: u8,
    /// The seconds since its last response, so that a visit in progress comes before a new one.
    pub idle_s: u8,
    /// Like `usage`, for the client's network.
    pub network_usage: u8,
}

impl Default for Rank {
    fn default() -> Self {
        Self {
            usage: 0,
            idle_s: u8::MAX,
            network_usage: 0,
        }
    }
}

/// A request's claim to the origin's time. It travels to a shield as text: `reader 1 0 0 2 1 87`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The kind of client.
    pub standing: Standing,
    /// Whether this is a browser's request for a page.
    pub is_page: bool,
    /// Whether the address has requested nothing else from the origin recently.
    pub is_first: bool,
    /// The order among similar requests.
    pub rank: Rank,
    /// The visitor, for reports. Earlier versions do not send it.
    #[serde(default)]
    pub visitor: VisitorTag,
}

impl Claim {
    /// Checks whether the request gets a challenge instead of being refused.
    pub fn may_be_challenged(self) -> bool {
        self.standing == Standing::Newcomer && self.is_page
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.standing.label())?;
        let numbers = [
            self.is_page.into(),
            self.is_first.into(),
            self.rank.usage,
            self.rank.idle_s,
            self.rank.network_usage,
            self.visitor.0,
        ];
        (numbers.iter()).try_for_each(|number| write!(out, " {number}"))
    }
}

impl FromStr for Claim {
    type Err = ();

    /// Ignores further words, so that a later release can add some.
    fn from_str(text: &str) -> Result<Self, ()> {
        let mut words = text.split(' ');
        let first = words.next();
        let mut standings = Standing::ALL.into_iter();
        let standing = standings.find(|standing| Some(standing.label()) == first);
        let mut number = || words.next().and_then(|word| word.parse().ok()).ok_or(());
        Ok(Self {
            standing: standing.ok_or(())?,
            is_page: number()? == 1,
            is_first: number()? == 1,
            rank: Rank {
                usage: number()?,
                idle_s: number()?,
                network_usage: number()?,
            },
            visitor: number().map(VisitorTag).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_claim_survives_the_way_to_a_shield() {
        for standing in Standing::ALL {
            for is_page in [false, true] {
                let rank = Rank {
                    usage: 1,
                    idle_s: 255,
                    network_usage: 3,
                };
                let claim = Claim {
                    standing,
                    is_page,
                    is_first: !is_page,
                    rank,
                    visitor: VisitorTag(87),
                };
                assert_eq!(claim.to_string().parse(), Ok(claim));
                assert_eq!(format!("{claim} more").parse(), Ok(claim));
            }
        }
        assert!("reader 1 0 0 2 1".parse::<Claim>().is_ok());
        for text in ["", "reader", "king 1 0 0 0 0", "reader 1 0 0 256 0"] {
            assert_eq!(text.parse::<Claim>(), Err(()), "{text}");
        }
    }
}
