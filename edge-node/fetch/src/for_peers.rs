//! Serving other edges: this edge fetches for them as their shield, and distributes large objects as they arrive.

mod frame_sender;
mod pass;
mod private;
pub(super) mod relay_response;
pub(crate) mod shield;
pub(crate) mod swarm;
