//! A set of the nodes in one swarm.

use std::ops::{BitAnd, BitOr, Sub};

/// A set of node numbers. It iterates in ascending order.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeSet(u64);

impl NodeSet {
    pub(super) const CAPACITY: usize = u64::BITS as usize;

    pub(super) fn insert(&mut self, node: usize) {
        self.0 |= 1 << node;
    }

    pub(super) fn remove(&mut self, node: usize) {
        self.0 &= !(1 << node);
    }

    pub(super) fn contains(self, node: usize) -> bool {
        self.0 & (1 << node) != 0
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl Iterator for NodeSet {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        let node = (!self.is_empty()).then(|| self.0.trailing_zeros() as usize)?;
        self.remove(node);
        Some(node)
    }

    fn count(self) -> usize {
        self.0.count_ones() as usize
    }
}

impl FromIterator<usize> for NodeSet {
    fn from_iter<I: IntoIterator<Item = usize>>(nodes: I) -> Self {
        Self(nodes.into_iter().fold(0, |bits, node| bits | 1 << node))
    }
}

impl BitOr for NodeSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for NodeSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for NodeSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
