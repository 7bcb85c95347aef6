//! Per-client accounting by IP address: connection counts, rate limits, and aggregated reports for the log.
//!
//! A client is an IPv4 address or an IPv6 /64 prefix. Providers give each customer at least a /64, so a single machine
//! can have any number of IPv6 addresses.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use crate::sync::locked;
use settings::network::masked;
use tokio::time::Instant;

/// The window over which rates are averaged. It allows bursts from many users behind one address.
const WINDOW_S: u32 = 10;
/// Maximum number of clients whose rates are tracked at once. Further clients are not limited: a per-client limit does
/// not stop a flood from that many addresses.
const RATES_MAX: usize = 65_536;
/// Minimum interval between two log reports about one kind of client event.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between two reports of a rare event.
const RARE_REPORT_INTERVAL: Duration = Duration::from_hours(1);
/// Maximum number of distinct clients in a report.
const REPORTED_MAX: usize = 1_000;

/// Length of the IPv6 prefix that all machines of a network share.
const NETWORK_BITS: u8 = 64;

/// Returns the client that an address belongs to.
pub fn client(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        v4 @ IpAddr::V4(_) => v4,
        v6 @ IpAddr::V6(_) => masked(v6, NETWORK_BITS),
    }
}

/// Connection counts and rates per client. Clones share the table.
#[derive(Clone, Debug, Default)]
pub struct Clients(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// Number of open connections per client. Clients without any are omitted.
    connections: HashMap<IpAddr, usize>,
    /// Number of rate-limited operations per client in the current window.
    operations: HashMap<IpAddr, u32>,
    window: Option<Instant>,
}

/// A guard that counts as one connection of a client until it is dropped. The default value counts for no client.
#[derive(Debug, Default)]
#[must_use]
pub struct ConnectionGuard(Option<(Clients, IpAddr)>);

impl Clients {
    /// Counts a connection from `address`. Returns `None` if its client already has `max` connections.
    pub fn connect(&self, address: IpAddr, max: usize) -> Option<ConnectionGuard> {
        let client = client(address);
        let mut table = self.table();
        let count = table.connections.get(&client).copied().unwrap_or(0);
        if count >= max {
            return None;
        }
        table.connections.insert(client, count + 1);
        Some(ConnectionGuard(Some((self.clone(), client))))
    }

    /// Returns the number of open connections of the client at `address`.
    pub fn connections(&self, address: IpAddr) -> usize {
        let table = self.table();
        let count = table.connections.get(&client(address));
        count.copied().unwrap_or(0)
    }

    /// Counts an operation, such as a handshake, for the client at `address`. Returns `false` if the client exceeds
    /// `per_s` operations per second, averaged over several seconds.
    pub fn allow(&self, address: IpAddr, per_s: u32, now: Instant) -> bool {
        let window = Duration::from_secs(WINDOW_S.into());
        let mut table = self.table();
        if (table.window).is_none_or(|since| now.duration_since(since) >= window) {
            table.window = Some(now);
            table.operations.clear();
        }
        let is_full = table.operations.len() >= RATES_MAX;
        match table.operations.entry(client(address)) {
            Entry::Occupied(mut begun) => {
                let count = begun.get_mut();
                *count = count.saturating_add(1);
                *count <= per_s.saturating_mul(WINDOW_S)
            }
            Entry::Vacant(begun) => {
                if !is_full {
                    begun.insert(1);
                }
                true
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // A poisoned lock is safe to use, because no update can panic half-way.
        locked(&self.0)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let Some((clients, client)) = self.0.take() else {
            return;
        };
        let mut table = clients.table();
        let left = table.connections.get(&client).map_or(0, |count| count - 1);
        match left {
            0 => table.connections.remove(&client),
            left => table.connections.insert(client, left),
        };
    }
}

/// A counter of events caused by clients, so that they can be logged as one line.
#[derive(Debug, Default)]
pub struct Tally {
    times: u64,
    by: HashMap<IpAddr, u64>,
    /// When the first unreported event was counted.
    since: Option<Instant>,
    reported: Option<Instant>,
}

/// A summary of the events since the last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The number of events.
    pub times: u64,
    /// The number of distinct clients, capped at a thousand.
    pub clients: usize,
    /// The client that caused the most events.
    pub most_from: IpAddr,
    /// The number of events caused by `most_from`.
    pub most_times: u64,
}

impl Tally {
    /// Counts one event for the client at `address`.
    pub fn add(&mut self, address: IpAddr, now: Instant) {
        self.times += 1;
        self.since.get_or_insert(now);
        let client = client(address);
        if self.by.len() < REPORTED_MAX || self.by.contains_key(&client) {
            *self.by.entry(client).or_default() += 1;
        }
    }

    /// Returns a report if one is due, at most once a minute. Events that occur fewer than `few` times a minute are
    /// reported once an hour.
    pub fn due(&mut self, few: u64, now: Instant) -> Option<Report> {
        let since = self.since?;
        let is_known = self
            .reported
            .is_some_and(|at| now - at < RARE_REPORT_INTERVAL);
        let few = if is_known { few } else { 1 };
        let is_recent = |at: Instant| now.duration_since(at) < REPORT_INTERVAL;
        if self.reported.is_some_and(is_recent) || (self.times < few && is_recent(since)) {
            return None;
        }
        let max = self.by.iter().max_by_key(|(_, times)| **times);
        let report = max.map(|(client, times)| Report {
            times: self.times,
            clients: self.by.len(),
            most_from: *client,
            most_times: *times,
        });
        let report = report.filter(|report| report.times >= few);
        *self = Self {
            reported: report.map_or(self.reported, |_| Some(now)),
            ..Self::default()
        };
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn clients_are_identified_by_ipv4_address_or_ipv6_prefix() {
        for (one, other, is_same) in [
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "::ffff:192.0.2.1", true),
            ("192.0.2.1", "192.0.2.2", false),
            ("2001:db8:0:1::1", "2001:db8:0:1:ffff::2", true),
            ("2001:db8:0:1::1", "2001:db8:0:2::1", false),
        ] {
            assert_eq!(
                client(at(one)) == client(at(other)),
                is_same,
                "{one} {other}"
            );
        }
    }

    #[test]
    fn connections_count_until_they_are_dropped() {
        let clients = Clients::default();
        let one = at("2001:db8::1");
        let other = at("192.0.2.1");
        let first = clients.connect(one, 2).unwrap();
        let second = clients.connect(at("2001:db8::2"), 2).unwrap();
        assert!(clients.connect(one, 2).is_none());
        let third = clients.connect(other, 2).unwrap();
        assert_eq!(
            (clients.connections(one), clients.connections(other)),
            (2, 1)
        );
        drop(first);
        drop(clients.connect(one, 2).unwrap());
        assert_eq!(clients.connections(one), 1);
        drop((second, third, ConnectionGuard::default()));
        assert!(clients.table().connections.is_empty());
    }

    #[test]
    fn the_rate_limit_is_averaged_over_ten_seconds() {
        let clients = Clients::default();
        let now = Instant::now();
        let may_begin = |address, after_s| {
            let now = now + Duration::from_secs(after_s);
            clients.allow(address, 2, now)
        };
        let one = at("192.0.2.1");
        let other = at("192.0.2.2");
        assert!((0..20).all(|_| may_begin(one, 0)));
        assert!(!may_begin(one, 0) && !may_begin(one, 9) && may_begin(other, 9));
        assert!(may_begin(one, 10));
    }

    #[test]
    fn rates_of_a_bounded_number_of_clients_are_measured() {
        let clients = Clients::default();
        let now = Instant::now();
        for number in 0..100_000_u32 {
            let address = IpAddr::V4(number.into());
            assert!(clients.allow(address, 1, now));
        }
        assert_eq!(clients.table().operations.len(), RATES_MAX);
    }

    #[test]
    fn events_are_reported_at_most_once_a_minute_and_none_is_lost() {
        let mut tally = Tally::default();
        let now = Instant::now();
        let after = |seconds| now + Duration::from_secs(seconds);
        let [one, other] = ["192.0.2.1", "192.0.2.2"].map(at);
        assert_eq!(tally.due(1, now), None);
        for address in [one, other, other] {
            tally.add(address, now);
        }
        let first = Report {
            times: 3,
            clients: 2,
            most_from: other,
            most_times: 2,
        };
        assert_eq!(tally.due(1, after(1)), Some(first));
        tally.add(one, after(2));
        tally.add(one, after(50));
        assert_eq!(tally.due(1, after(60)), None);
        let second = Report {
            times: 2,
            clients: 1,
            most_from: one,
            most_times: 2,
        };
        assert_eq!(tally.due(1, after(61)), Some(second));
        assert_eq!(tally.due(1, after(600)), None);
    }

    #[test]
    fn rare_events_are_reported_once_an_hour() {
        let mut tally = Tally::default();
        let now = Instant::now();
        let after = |seconds| now + Duration::from_secs(seconds);
        for minute in 0..6 {
            tally.add(at("192.0.2.1"), after(60 * minute));
            let report = tally.due(3, after(60 * minute + 1));
            assert_eq!(report.is_some(), minute == 0, "{minute}");
        }
        // The unreported event from the loop's last minute counts towards the next report.
        tally.add(at("192.0.2.1"), after(310));
        tally.add(at("192.0.2.1"), after(311));
        assert_eq!(tally.due(3, after(312)).map(|report| report.times), Some(3));
        tally.add(at("192.0.2.1"), after(4_000));
        assert!(tally.due(3, after(4_001)).is_some());
    }

    #[test]
    fn the_number_of_clients_in_a_report_is_bounded() {
        let mut tally = Tally::default();
        let now = Instant::now();
        for number in 0..5_000_u32 {
            tally.add(IpAddr::V4(number.into()), now);
        }
        let report = tally.due(1, now).unwrap();
        assert_eq!((report.times, report.clients), (5_000, REPORTED_MAX));
    }
}
