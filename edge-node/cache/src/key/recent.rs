//! A bounded table of the most recently written cache keys. No operation scans it. Pure.

use object::key::{Key, KeyMap};

/// A table that keeps the last `KEPT` keys, and at most twice as many.
#[derive(Debug)]
pub(crate) struct RecentMap<V, const KEPT: usize> {
    newer: KeyMap<V>,
    older: KeyMap<V>,
}

impl<V, const KEPT: usize> Default for RecentMap<V, KEPT> {
    fn default() -> Self {
        Self {
            newer: KeyMap::default(),
            older: KeyMap::default(),
        }
    }
}

impl<V, const KEPT: usize> RecentMap<V, KEPT> {
    pub(crate) fn get(&self, key: Key) -> Option<&V> {
        self.newer.get(&key).or_else(|| self.older.get(&key))
    }

    pub(crate) fn insert(&mut self, key: Key, value: V) {
        if self.newer.len() >= KEPT {
            std::mem::swap(&mut self.newer, &mut self.older);
            self.newer.clear();
        }
        self.newer.insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: Key) {
        self.newer.remove(&key);
        self.older.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_takes_new_keys_and_drops_the_oldest() {
        let mut table = RecentMap::<u128, 4>::default();
        for number in 0..10 {
            table.insert(Key(number), number);
        }
        let kept = Vec::from_iter((0..10).filter_map(|number| table.get(Key(number)).copied()));
        assert_eq!(kept, [4, 5, 6, 7, 8, 9]);
        table.insert(Key(4), 0);
        assert_eq!(table.get(Key(4)), Some(&0));
        table.remove(Key(4));
        assert_eq!(table.get(Key(4)), None);
    }
}
