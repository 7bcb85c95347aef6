//! Cache invalidation: which objects must no longer be served, and how this node and others find out.

mod broadcast;
mod declared;
mod on_write;
pub(crate) mod targets;
mod withdrawn;

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::services::Services;

/// Maximum number of concurrent invalidation broadcasts. Further changes are not broadcast, so other nodes keep their
/// copies until they expire.
const BROADCASTS_MAX: usize = 256;

/// The component that invalidates changed objects, here and on other nodes. Clones share their state.
#[derive(Clone)]
pub(crate) struct Invalidation {
    services: Arc<Services>,
    /// The slots that limit concurrent broadcasts.
    broadcast_slots: Arc<Semaphore>,
    /// Purges declared by origins that are waiting to be submitted to a control plane.
    declared: Arc<declared::PendingPurges>,
    /// The rate limits for purges after writes.
    write_budgets: Arc<on_write::Budgets>,
}

impl Invalidation {
    pub(crate) fn new(services: Arc<Services>) -> Self {
        Self {
            services,
            broadcast_slots: Arc::new(Semaphore::new(BROADCASTS_MAX)),
            declared: Arc::default(),
            write_budgets: Arc::default(),
        }
    }
}
