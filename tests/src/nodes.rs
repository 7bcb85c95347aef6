//! The real programs: one [`process`], a whole [`cluster`], or each on one of several simulated [`machines`]; and
//! the connectors of [`tunnels`].

pub mod capacity;
pub mod cluster;
pub mod machines;
mod pauses;
pub mod process;
pub mod tunnels;
