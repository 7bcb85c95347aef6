//! The variants of a key, and the request headers that select them.

use object::key::Key;
use serde::{Deserialize, Serialize};

/// Maximum number of distinct `Vary` header lists for one key.
const SPECS_MAX: usize = 4;
/// Maximum number of variants of one key; the oldest are evicted first. Sites that vary by language and encoding have a
/// few dozen; a site that varies by `User-Agent` must not fill the cache with one page.
pub(crate) const VARIANTS_MAX: usize = 128;

/// The list of variants that is stored under a URL's key when its responses have `Vary`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variants {
    /// A salt in every variant's key; changing it makes all earlier variants unreachable.
    pub salt: u64,
    /// The distinct `Vary` header lists seen for this key, the newest first, at most [`SPECS_MAX`].
    pub specs: Vec<Vec<String>>,
    /// The variants, the newest first, at most [`VARIANTS_MAX`].
    pub known: Vec<Variant>,
}

/// One variant of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    /// The key of the requests that select it, under which it is stored.
    pub key: Key,
    /// Unused, but part of the stored format: older releases let several variants share one response.
    shared: (Key, Option<String>),
}

impl Variants {
    /// Makes `spec` the newest `Vary` header list of this key.
    #[must_use]
    pub fn with(mut self, spec: Vec<String>) -> Self {
        self.specs.retain(|s| *s != spec);
        self.specs.insert(0, spec);
        self.specs.truncate(SPECS_MAX);
        self
    }

    /// Adds the variant with this key as the newest; returns the variants that no longer fit.
    pub fn add(&mut self, key: Key) -> Vec<Variant> {
        self.known.retain(|known| known.key != key);
        let shared = (key, None);
        self.known.insert(0, Variant { key, shared });
        self.known.split_off(self.known.len().min(VARIANTS_MAX))
    }

    /// Returns the approximate size in memory.
    pub fn memory_bytes(&self) -> u64 {
        let names = self
            .specs
            .iter()
            .flatten()
            .map(|name| name.len() as u64 + 24);
        names.sum::<u64>() + size_of_val(&*self.known) as u64 + 64
    }
}
