//! Serving other edges: this edge fetches for them as their shield, and distributes large objects as they arrive.

mod frame_sender;
mod pass;
mod private;
pub(super) mod relay_response;
pub(in crate::proxy) mod shield;
pub(in crate::proxy) mod swarm;
