//! Steering by DNS: sends each visitor to the nearest healthy edge. Each module uses only those listed after it:
//!
//! - [`dns`]: the name server, and a client for checking records;
//! - [`table`]: the edges for each network, as an immutable table that queries only read;
//! - [`learning`]: round-trip times of visitors, by city and network;
//! - [`health`]: the edges that can take visitors, from gossip and probes;
//! - [`load`]: the share of visitors that an edge sheds, by its load and traffic allowance;
//! - [`ranges`]: maps from IP address ranges to numbers.
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

use std::time::Duration;

pub mod dns;
pub mod health;
pub mod learning;
pub mod load;
pub mod ranges;
pub mod table;

/// The TTL of addresses, and of negative responses.
pub const TTL: Duration = Duration::from_secs(30);
