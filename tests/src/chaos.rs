//! `cargo chaos`: real processes under steady load while they are killed, suspended, partitioned and run out of disk.
//! Every response is verified, and every error must be explained by an injected fault.
//!
//! In reading order: [`schedule`]: when each fault occurs; [`world`]: the origin's objects and their versions;
//! [`verifier`]: response verification; [`judge`]: what purges forbid and faults excuse; [`ledger`]: counts and
//! findings per minute; `scene`: shared state; `visitors`, `editors` and `stage`: requests, purges and fault injection;
//! `diagnosis`: what `doctor` says meanwhile;
//! `bounds`: final checks of counters, memory and disk; [`run`](fn@run): one run.

mod bounds;
mod diagnosis;
mod editors;
pub mod judge;
pub mod ledger;
pub mod run;
mod scene;
pub mod schedule;
mod stage;
pub mod verifier;
mod visitors;
pub mod world;

pub use run::{ChaosResult, Options, SLOW_SHARE_MAX, run};
