//! Large objects from several edges at once: [from their holders](multi_source), as the [scheduler] decides, or
//! [among edges that fetch the same object at the same time](swarm).

pub mod multi_source;
mod scheduler;
pub mod swarm;

pub use self::scheduler::{WINDOW_MAX, WINDOW_MIN};

use self::multi_source::ReadAheadBudget;
use crate::peers::Peers;

/// The entry point for transfers of large objects. Clones share the memory budget for pieces.
#[derive(Clone)]
pub struct Transfers {
    peers: Peers,
    read_ahead: ReadAheadBudget,
}

impl Transfers {
    pub(crate) fn new(peers: Peers, read_ahead_bytes: usize) -> Self {
        Self {
            peers,
            read_ahead: ReadAheadBudget::new(read_ahead_bytes),
        }
    }
}
