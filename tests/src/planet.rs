//! A discrete-event simulation of up to some thousand nodes at real sites, in virtual time. All decisions are made by
//! the project's own code: digests, ranking, selection, health, placement.
//!
//! In reading order: [`world`]: places and round trips; [`demand`]: requests of clients; [`plan`]: parameters; `edge`:
//! one node; [`run`](mod@run): the events; [`outcome`]: results; [`report`]: the table of results.
//!
//! **Simplified**: a message takes half a round trip. A node sends its transfers one after the other, each at most as
//! fast as one window per round trip. Transfers of a node that dies still arrive, as if the next holder had taken over.
//! Gossip and digests reach every node every two seconds. Round trips that other nodes measured are not used.

pub mod demand;
mod edge;
pub mod outcome;
pub mod plan;
pub mod report;
pub mod run;
pub mod world;

pub use run::run;
