//! Tests of the scheduler with model origins and visitors, in simulated time.

mod bursts;
mod floods;
mod origin;
mod random;
mod world;

use super::meter::Seconds;
