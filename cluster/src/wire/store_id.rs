//! The identity of a control plane's store.

use serde::{Deserialize, Serialize};

/// The identity of a store, which is sent with the sites, the certificates and the trust list. An edge remembers it for
/// each of the three. The default means none: the store is older than identities, or an operator has recovered it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreId(pub u64);

impl StoreId {
    /// Checks whether this is the default.
    pub fn is_none(&self) -> bool {
        self.0 == 0
    }

    /// Checks whether this store may remove items from a copy that came from the store `source`. Any store may add and
    /// replace items, and becomes the source of a copy once it has all of the copy's items.
    pub fn may_remove_from(self, source: Self) -> bool {
        self.is_none() || self == source
    }
}
