//! A condition of an access rule.

use std::ops::{Deref, DerefMut};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A list or table of an access rule.
// It remembers whether it was written. An absent condition matches every request, so every node must be able to tell it
// from an empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline)]
pub struct Condition<T> {
    pub(super) entries: T,
    #[serde(skip, default = "written")]
    pub(super) is_written: bool,
}

const fn written() -> bool {
    true
}

impl<T: Default + PartialEq> Condition<T> {
    pub(super) fn is_absent(&self) -> bool {
        !self.is_written
    }

    /// Checks whether the condition is written, but has no entry.
    pub(super) fn is_blank(&self) -> bool {
        self.is_written && self.entries == T::default()
    }
}

impl<T> Deref for Condition<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.entries
    }
}

impl<T> DerefMut for Condition<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.entries
    }
}
