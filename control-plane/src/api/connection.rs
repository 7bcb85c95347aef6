//! Request extensions that describe the connection on which a request arrived. The server adds them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// A flag that marks a connection's response as an open-ended stream, which lifts the connection lifetime limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct LongLivedFlag(Arc<AtomicBool>);

impl LongLivedFlag {
    /// Checks whether the connection is streaming a response.
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Sets whether the connection is streaming a response.
    pub(crate) fn set(&self, is_long_lived: bool) {
        self.0.store(is_long_lived, Ordering::Relaxed);
    }
}

/// A marker for requests received over a [link].
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverLink;
