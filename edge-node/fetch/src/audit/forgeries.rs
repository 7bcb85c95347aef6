//! Forged objects that recent audits have found, for `/explain`.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use object::key::Key;
use runtime::sync::locked;

/// Maximum number of remembered forgeries. The oldest are dropped first.
const FORGERIES_MAX: usize = 1_000;

/// The forged objects that audits have found. A cloneable handle.
#[derive(Clone, Default)]
pub struct Forgeries(Arc<Mutex<VecDeque<(Key, Forgery)>>>);

/// A forged object: one that the origin never sent.
#[derive(Clone)]
pub struct Forgery {
    /// A description of the node and what it sent, as a sentence without a full stop.
    pub description: String,
    /// When the forgery was found, in Unix milliseconds.
    pub at_ms: u64,
}

impl Forgeries {
    /// Records a forgery that was found under `key`.
    pub(super) fn record(&self, key: Key, forgery: Forgery) {
        let mut forgeries = locked(&self.0);
        forgeries.retain(|(other, _)| *other != key);
        forgeries.push_back((key, forgery));
        let old = forgeries.len().saturating_sub(FORGERIES_MAX);
        forgeries.drain(..old);
    }

    /// Returns the latest forgery that was found under `key`.
    pub fn find(&self, key: Key) -> Option<Forgery> {
        let forgeries = locked(&self.0);
        let found = forgeries.iter().find(|(other, _)| *other == key);
        found.map(|(_, forgery)| forgery.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_forgeries() {
        let forgeries = Forgeries::default();
        for n in 0..=FORGERIES_MAX as u64 {
            for at_ms in [n, n + 1] {
                let description = String::new();
                forgeries.record(Key(n.into()), Forgery { description, at_ms });
            }
        }
        assert!(forgeries.find(Key(0)).is_none());
        assert_eq!(forgeries.find(Key(7)).map(|forgery| forgery.at_ms), Some(8));
    }
}
