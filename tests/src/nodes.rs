//! The real programs: one [`process`], a whole [`cluster`], or each on one of several simulated [`machines`].

pub mod cluster;
pub mod machines;
mod pauses;
pub mod process;
