//! Purges: their scopes, their position in the purge log, and the table that decides whether an object is purged. No
//! I/O.
//!
//! A purge does not search for objects. Instead, the table stores the log position of the last purge of each [`Scope`].
//! An object is valid if its `as_of` (the position that it is known to be newer than) is not before the position of any
//! scope that covers it. Stored positions only increase, so records may arrive twice, late or out of order with the
//! same result.
//!
//! A [`Record`] has its scopes as written in the request. `scope` turns it into a [`Step`] with hashed scopes, which
//! the [`PurgeTable`] stores.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod scope;
mod table;
#[cfg(test)]
mod tests;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    scope::{CanonicalTarget, Canonicalizer, Mark, Step},
    table::{ALL_SITES, Content, Hit, LogRange, Object, PurgeEffect, PurgeTable},
};

/// Maximum number of scopes in one purge.
pub const SCOPES_MAX: usize = 1_000;
/// Maximum length of a scope, in bytes.
pub const SCOPE_BYTES_MAX: usize = 2_048;

/// The origin response headers that carry tags, including all that `wire::purge_dialects` supports.
pub const TAG_HEADERS: [&str; 8] = [
    "surrogate-key",
    "cache-tag",
    "xkey",
    "x-magento-tags",
    "x-cache-tags",
    "x-cache-tag",
    "cache-tags",
    "purge-cache-tags",
];

/// The query parameter with a node's idempotency key for a purge request. The node sends the same key to every control
/// plane that it tries, so that a purge accepted by several of them is logged only once.
pub const NAME_PARAMETER: &str = "name";
/// The query parameter with the visitor's request that made a node purge on its own.
pub const CAUSE_PARAMETER: &str = "cause";

/// A position in the purge log. All positions of a later log sort after those of an earlier log.
///
/// Each log has its own ID, because a control plane that lost its data starts again at record 1. Nodes must not mistake
/// its records for old ones that they have already applied.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[schemars(inline)]
pub struct Position {
    /// The log's ID: its start time in Unix milliseconds, or 0 for no log.
    pub log: u64,
    /// The sequence number within the log; 0 before its first record.
    pub seq: u64,
}

/// How far in the future a log's start time may be on this node's clock. A clock that is off by a century is broken.
const LOG_AHEAD_MS: u64 = 100 * 365 * 24 * 3_600_000;

impl Position {
    /// Checks whether the log ID is plausible at `now_ms` (Unix milliseconds). A malicious member could otherwise claim
    /// the highest possible ID: no log could follow it, and no later purge would take effect.
    pub fn is_plausible(self, now_ms: u64) -> bool {
        self.log <= now_ms.saturating_add(LOG_AHEAD_MS)
    }

    /// Checks whether a node at this position has the record at `other`. A node in a later log ignores earlier ones.
    pub fn includes(self, other: Self) -> bool {
        self.log == other.log && self.seq >= other.seq
    }
}

/// A set of objects within a site.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// One URL with all its variants: `//host/path?query`, or `/path?query` on every host of the site.
    Url(String),
    /// URLs with this prefix: `//host/path`, or `/path` on every host of the site.
    Prefix(String),
    /// Objects with this tag, in one of the [`TAG_HEADERS`].
    #[schemars(description = "Objects with this tag in `Surrogate-Key`, `Cache-Tag` or `xkey`.")]
    Tag(String),
    /// All objects of the site.
    All,
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url) => f.write_str(url),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
            Self::Tag(tag) => write!(f, "tag {tag}"),
            Self::All => f.write_str("everything"),
        }
    }
}

/// An invalidation, as requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct Purge {
    /// The site's name.
    pub site: String,
    /// The scopes: at least one, at most [`SCOPES_MAX`].
    #[schemars(description = "The objects to purge.")]
    pub scopes: Vec<Scope>,
    /// Whether the objects become stale instead of unusable. Stale objects may be revalidated, or served stale.
    #[serde(default)]
    pub soft: bool,
}

/// A purge with its position in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PurgeRecord")]
pub struct Record {
    /// The position. Sequence numbers increase, but need not be consecutive.
    pub at: Position,
    /// The sequence number of the previous record in the same log, or 0 for the first. A node that has applied the log
    /// up to that number has no gap before this record.
    pub prev: u64,
    /// The request.
    pub purge: Purge,
    /// When the control plane accepted the purge, in Unix milliseconds.
    pub taken_at: u64,
    /// The requester: a token's name, a node, `loopback`.
    pub by: String,
}

/// Checks whether `part` of `all` edges are a majority. Edges that form one keep serving without a control plane, so
/// a purge is not complete while such a group is silent.
pub fn is_majority(part: usize, all: usize) -> bool {
    part > all / 2
}
