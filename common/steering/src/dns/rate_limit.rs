//! The limit on UDP responses per source network. Without it, queries with forged sources could flood a third party.
//! Pure.

use std::net::IpAddr;

use super::response::Transport;
use crate::ranges;

/// Number of counters. Networks that hash to the same counter share their limit.
const COUNTERS: usize = 1 << 16;

/// Counts the queries of each /24 or /56 in the current second, in constant memory.
pub(super) struct RateLimit {
    /// The second of each counter, and its count.
    counters: Vec<(u32, u32)>,
    /// A random number, so that nobody can choose networks that share a counter.
    salt: u64,
}

impl RateLimit {
    pub(super) fn new(salt: u64) -> Self {
        Self {
            counters: vec![(0, 0); COUNTERS],
            salt,
        }
    }

    /// Counts a query, and returns how to respond. Beyond `max` per second, every second query gets a truncated
    /// response, so that a real resolver in that network gets through over TCP.
    pub(super) fn admit(&mut self, from: IpAddr, max: u32, second: u32) -> Option<Transport> {
        let key = ranges::key(from);
        let network = ranges::block(key, ranges::subnet_prefix(key)).start;
        let counter = &mut self.counters[ranges::mix(network ^ self.salt) as usize % COUNTERS];
        let count = if counter.0 == second {
            counter.1.saturating_add(1)
        } else {
            1
        };
        *counter = (second, count);
        match count.saturating_sub(max) {
            0 => Some(Transport::Udp),
            excess => excess.is_multiple_of(2).then_some(Transport::UdpOverLimit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_shares_one_rate_limit_per_second() {
        let mut limit = RateLimit::new(1);
        let mut admit = |address: [u8; 4], second| limit.admit(address.into(), 2, second);
        let results = [1, 2, 3, 4, 5, 6].map(|host| admit([192, 0, 2, host], 7));
        let whole = Some(Transport::Udp);
        let truncated = Some(Transport::UdpOverLimit);
        assert_eq!(results, [whole, whole, None, truncated, None, truncated]);
        assert_eq!(admit([192, 0, 3, 1], 7), whole);
        assert_eq!(admit([192, 0, 2, 1], 8), whole);
    }
}
