//! TLS session tickets (RFC 5077, RFC 8446 §4.6.1). A visitor can resume a session at any edge of the cluster, because
//! all edges derive the same keys.
//!
//! ```text
//! period 4 | nonce 24 | XChaCha20-Poly1305 of the session
//! ```
//!
//! Each key encrypts new tickets for one `PERIOD`. Tickets from the previous period are accepted, so that none expires
//! at the rotation, and so are tickets from the next period, to allow for clock skew. In TLS 1.3 a resumed session has
//! its own key exchange, so the ticket key alone cannot decrypt a recorded connection.

use std::time::Duration;

use crypto::{
    aead::{self, NONCE_BYTES},
    secret::{ClusterSecret, generate},
};
use runtime::{clock::Clock, debug_by_name};
use rustls::server::ProducesTickets;

/// The key rotation period. A ticket is valid for at least this long.
const PERIOD: Duration = Duration::from_hours(12);

const PERIOD_BYTES: usize = 4;

/// An issuer that encrypts and decrypts session tickets.
pub struct Tickets {
    /// The secret from which the key of each period is derived.
    secret: ClusterSecret,
    clock: Clock,
}

impl Tickets {
    /// Creates an issuer whose tickets every node with this secret accepts.
    pub fn of_cluster(secret: &ClusterSecret, clock: Clock) -> Self {
        Self {
            secret: secret.clone(),
            clock,
        }
    }

    /// Creates an issuer whose tickets only this process accepts.
    pub fn local(clock: Clock) -> Self {
        let own = ClusterSecret::from_bytes(generate().as_bytes());
        Self {
            secret: own.expect("a new secret is long enough"),
            clock,
        }
    }

    fn period(&self) -> u32 {
        let period = self.clock.unix_ms() / 1000 / PERIOD.as_secs();
        u32::try_from(period).unwrap_or(u32::MAX)
    }
}

fn key_of(secret: &[u8; 32], period: u32) -> [u8; 32] {
    blake3::keyed_hash(secret, &period.to_le_bytes()).into()
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(PERIOD.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        let period = self.period();
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let key = key_of(&self.secret.sending().tickets, period);
        let period = period.to_le_bytes();
        let sealed = aead::encrypt(&key, &nonce, &period, session);
        Some([&period[..], &nonce, &sealed].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (of, rest) = ticket.split_first_chunk::<PERIOD_BYTES>()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let period = u32::from_le_bytes(*of);
        if period.abs_diff(self.period()) > 1 {
            return None;
        }
        let accepted = self.secret.accepted();
        let mut keys = accepted.iter().map(|keys| key_of(&keys.tickets, period));
        keys.find_map(|key| aead::decrypt(&key, nonce, of, sealed))
    }
}

debug_by_name!(Tickets);

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    fn at(hours: u64) -> Clock {
        let time = UNIX_EPOCH + Duration::from_hours(480_000 + hours);
        Clock::fixed(time)
    }

    fn of(secret: &[u8], hours: u64) -> Tickets {
        Tickets::of_cluster(&ClusterSecret::from_bytes(secret).unwrap(), at(hours))
    }

    const OLD: &[u8] = b"0123456789abcdef";
    const NEW: &[u8] = b"fedcba9876543210";

    #[test]
    fn every_node_accepts_tickets_from_adjacent_periods() {
        let ticket = of(OLD, 13).encrypt(b"session").unwrap();
        for (hours, is_taken) in [(0, true), (13, true), (35, true), (36, false)] {
            let opened = of(OLD, hours).decrypt(&ticket);
            let expected = is_taken.then(|| b"session".to_vec());
            assert_eq!(opened, expected, "after {hours} hours");
        }
        assert_eq!(of(NEW, 13).decrypt(&ticket), None);
    }

    #[test]
    fn tickets_outlive_a_change_of_the_secret() {
        let both = [NEW, b"\n", OLD].concat();
        let before = of(OLD, 0).encrypt(b"session").unwrap();
        let after = of(&both, 0).encrypt(b"session").unwrap();
        assert!(of(&both, 0).decrypt(&before).is_some());
        assert!(of(NEW, 0).decrypt(&after).is_some());
        assert!(of(OLD, 0).decrypt(&after).is_none());
    }

    #[test]
    fn a_tampered_ticket_is_rejected() {
        let tickets = Tickets::local(Clock::fixed(SystemTime::UNIX_EPOCH));
        let ticket = tickets.encrypt(b"session").unwrap();
        assert!(tickets.decrypt(&ticket).is_some());
        for at in 0..ticket.len() {
            let mut altered = ticket.clone();
            altered[at] ^= 1;
            assert_eq!(tickets.decrypt(&altered), None, "byte {at}");
            assert_eq!(tickets.decrypt(&ticket[..at]), None, "{at} bytes");
        }
        assert_eq!(Tickets::local(tickets.clock).decrypt(&ticket), None);
    }
}
