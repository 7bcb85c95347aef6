//! Serving other edges: this edge fetches for them as their shield, sends the files of pages, and distributes
//! large objects as they arrive.

mod fill_request;
mod frame_sender;
mod page_files;
mod pass;
mod private;
pub(crate) mod shield;
pub(crate) mod swarm;
