//! Link counters.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counters of connections between nodes.
#[derive(Debug, Default)]
pub struct LinkStats {
    /// Links opened and accepted.
    pub links: AtomicU64,
    /// Links that resumed a TLS session, which is cheaper than a full handshake.
    pub resumed: AtomicU64,
    /// Plaintext connections opened and accepted.
    pub plain: AtomicU64,
    /// Connections refused because the other end was not trusted.
    pub refused: AtomicU64,
}

impl LinkStats {
    /// Returns the counters with their metric labels.
    pub fn by_kind(&self) -> [(&'static str, u64); 3] {
        [
            ("tls", self.links.load(Relaxed)),
            ("clear", self.plain.load(Relaxed)),
            ("refused", self.refused.load(Relaxed)),
        ]
    }
}
