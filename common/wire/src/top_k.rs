//! Finds the most frequent names in a stream of any length, in bounded space (the space-saving algorithm).
//!
//! A new name replaces the rarest one and inherits its count. The inherited part may belong to other names, so it is
//! subtracted in the result: counts are never overestimated.

use std::collections::HashMap;

use crate::Share;

/// Length in bytes at which names are truncated.
pub const NAME_BYTES_MAX: usize = 256;

/// The most frequent names so far.
#[derive(Clone, Debug)]
pub struct TopNames {
    names_max: usize,
    names: HashMap<Box<str>, Count>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    requests: u64,
    /// The part of `requests` that was inherited from an evicted name, and so may belong to other names.
    inherited: u64,
    bytes: u64,
}

impl TopNames {
    /// Creates a table of up to `names_max` names, of which the top quarter is reliable.
    pub fn new(names_max: usize) -> Self {
        Self {
            names_max: names_max.max(1),
            names: HashMap::new(),
        }
    }

    /// Checks whether nothing has been counted.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Counts requests for a name.
    pub fn add(&mut self, name: &str, requests: u64, bytes: u64) {
        let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        if !self.names.contains_key(name) {
            let inherited = self.make_room();
            let count = Count {
                requests: inherited,
                inherited,
                bytes: 0,
            };
            self.names.insert(name.into(), count);
        }
        if let Some(count) = self.names.get_mut(name) {
            count.requests = count.requests.saturating_add(requests);
            count.bytes = count.bytes.saturating_add(bytes);
        }
    }

    /// Evicts the rarest name if the table is full. Returns its count, or 0.
    fn make_room(&mut self) -> u64 {
        if self.names.len() < self.names_max {
            return 0;
        }
        let rarest = self.names.iter().min_by_key(|(_, count)| count.requests);
        let rarest = rarest.map(|(name, count)| (name.clone(), count.requests));
        rarest.map_or(0, |(name, requests)| {
            self.names.remove(&name);
            requests
        })
    }

    /// Returns up to `shares_max` names, most frequent first.
    pub fn largest(&self, shares_max: usize) -> Vec<Share> {
        let shares = self.names.iter().map(|(name, count)| Share {
            name: name.to_string(),
            requests: count.requests - count.inherited,
            bytes: count.bytes,
        });
        let mut shares: Vec<_> = shares.filter(|share| share.requests > 0).collect();
        shares.sort_by(|a, b| (b.requests, &a.name).cmp(&(a.requests, &b.name)));
        shares.truncate(shares_max);
        shares
    }
}

impl Extend<Share> for TopNames {
    fn extend<I: IntoIterator<Item = Share>>(&mut self, shares: I) {
        for share in shares {
            self.add(&share.name, share.requests, share.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_names_are_found_among_many_and_never_overstated() {
        let mut frequent = TopNames::new(40);
        for n in 0..20_000_u64 {
            // Every second request is for one of ten names, the others are all different.
            match n % 2 {
                0 => frequent.add(&format!("/{}", n / 2 % 10), 1, 100),
                _ => frequent.add(&format!("/once/{n}"), 1, 100),
            }
        }
        assert!(frequent.names.len() <= 40);
        let found = frequent.largest(10);
        assert_eq!(found.len(), 10);
        for share in found {
            assert!(!share.name.starts_with("/once"), "{share:?}");
            assert!(
                share.requests <= 1_000 && share.bytes <= 100_000,
                "{share:?}"
            );
            assert!(share.requests > 900, "{share:?}");
        }
    }

    #[test]
    fn a_few_names_are_counted_exactly_and_long_names_are_truncated() {
        let mut frequent = TopNames::new(4);
        assert!(frequent.is_empty() && frequent.largest(4).is_empty());
        frequent.add("b", 2, 20);
        frequent.add("a", 2, 10);
        frequent.add(&"é".repeat(1_000), 1, 0);
        frequent.add("b", 1, 1);
        let largest = frequent.largest(2);
        let named = largest
            .iter()
            .map(|one| (&*one.name, one.requests, one.bytes));
        assert!(named.eq([("b", 3, 21), ("a", 2, 10)]));
        assert_eq!(frequent.largest(9)[2].name.len(), NAME_BYTES_MAX);
        let mut other = TopNames::new(4);
        other.extend(frequent.largest(9));
        assert_eq!(other.largest(9), frequent.largest(9));
    }
}
