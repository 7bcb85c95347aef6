//! The identity of a control plane's store, and the state of a store that an edge has a copy of.

use http::{HeaderMap, HeaderName, HeaderValue};
use runtime::headers::HeaderText as _;
use serde::{Deserialize, Serialize};

/// The number of low bits of an identity that hold the store's creation time, in Unix milliseconds.
const TIME_BITS: u32 = 44;
/// Site versions below this are from release 0.3.0 or earlier, and count seconds.
const VERSION_MS_MIN: u64 = 100_000_000_000;
/// The request header with an edge's [`CopyVersion`]. Earlier versions ignore it.
const COPY_HEADER: HeaderName = HeaderName::from_static("cdn-copy");

/// The identity of a store, which is sent with the sites, the certificates and the trust list. An edge remembers it for
/// each of the three. The default means none: the store is older than identities, or an operator has discarded the
/// edges' copies.
///
/// An identity is the store's creation time. The bits above that change whenever the store is found to be rolled back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreId(pub u64);

impl StoreId {
    /// Checks whether this is the default.
    pub fn is_none(&self) -> bool {
        self.0 == 0
    }

    /// Checks whether this store may remove items from a copy that came from the store `source`. Another store's items are
    /// merged with the copy, and it becomes the source once the copy has nothing newer.
    pub fn may_remove_from(self, source: Self) -> bool {
        self.is_none() || self == source
    }

    /// Returns the store's creation time in Unix milliseconds; 0 if it has no identity.
    pub fn created_ms(self) -> u64 {
        self.0 % (1 << TIME_BITS)
    }

    /// Returns the identity of this store after a rollback.
    #[must_use]
    pub fn rolled_back(self, now_ms: u64) -> Self {
        let created_ms = if self.is_none() {
            now_ms
        } else {
            self.created_ms()
        };
        let mark = rand::random_range(1..1_u64 << (u64::BITS - TIME_BITS));
        Self(mark << TIME_BITS | created_ms)
    }

    /// Checks whether the store has ever returned to an earlier state.
    pub fn is_rolled_back(self) -> bool {
        self.0 != self.created_ms()
    }

    /// Checks whether this is the store `source` after a rollback, so that its old items may be older than a copy's.
    pub fn is_rollback_of(self, source: Self) -> bool {
        self.is_rolled_back()
            && self != source
            && (source.is_none() || self.created_ms() == source.created_ms())
    }
}

/// The source and the version of an edge's sites, certificates or trust list. The edge sends it when it pulls them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyVersion {
    /// The last store whose state the copy was equal to.
    pub store: StoreId,
    /// The version that the edge last applied; 0 for none.
    pub version: u64,
}

impl CopyVersion {
    /// Adds this to the headers of a request.
    pub fn write(self, headers: &mut HeaderMap) {
        let value = HeaderValue::try_from(format!("{} {}", self.store.0, self.version));
        headers.insert(COPY_HEADER, value.expect("digits are valid in a header"));
    }

    /// Reads it from the headers of a request.
    pub fn read(headers: &HeaderMap) -> Option<Self> {
        let (store, version) = headers.text(COPY_HEADER)?.split_once(' ')?;
        Some(Self {
            store: StoreId(store.parse().ok()?),
            version: version.parse().ok()?,
        })
    }
}

/// Returns the time that a version stands for, in Unix milliseconds.
pub const fn version_time_ms(version: u64) -> u64 {
    if version < VERSION_MS_MIN {
        version * 1_000
    } else {
        version
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rolled_back_store_is_related_only_to_its_own_earlier_states() {
        let store = StoreId(1_000);
        let other = StoreId(2_000);
        let rolled_back = store.rolled_back(3_000);
        assert!(rolled_back.is_rollback_of(store) && !rolled_back.may_remove_from(store));
        assert!(rolled_back.is_rollback_of(StoreId::default()));
        assert!(!rolled_back.is_rollback_of(other) && !rolled_back.is_rollback_of(rolled_back));
        assert!(!other.is_rollback_of(store));
        assert_eq!(StoreId::default().rolled_back(3_000).created_ms(), 3_000);
    }
}
