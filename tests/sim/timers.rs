//! Everything that waits for a timer, with the values of production. Time is simulated, so a minute takes a moment, and a
//! response time is exact on any machine.

mod connections;
mod control_plane;
mod origins;
mod stale;
mod world;
