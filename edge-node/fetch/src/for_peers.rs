//! Serving other edges: this edge fetches for them as their shield, sends the files of pages, and distributes
//! large objects as they arrive.

mod frame_sender;
pub(crate) mod links;
mod page_files;
mod pass;
mod private;
pub(crate) mod shield;
pub(super) mod shield_result;
mod slice_from_whole;
pub(crate) mod swarm;
