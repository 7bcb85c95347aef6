//! The browser challenge. An edge signs a ticket for the visitor's network and browser. A script finds a number with
//! which the ticket's SHA-256 starts with enough zero bits, and stores both in a cookie. Edges keep no state. No I/O.

use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use cache::headers::cookie::{CHALLENGE, cookies};
use http::{HeaderMap, HeaderValue, header};
use site::privacy::ClientAddress;

/// How long a solved challenge is valid, in seconds.
const VALID_S: u64 = 7 * 24 * 60 * 60;
/// A ticket for any network ends up to this much earlier, at random, so that no two browsers get the same.
const ROAMING_SPREAD_S: u64 = 24 * 60 * 60;
/// Number of hex digits of the signature. With it, the cookie fits one SHA-256 block, as the script assumes.
const SIGNATURE_DIGITS: usize = 32;

/// The visitor for whom a ticket is valid.
pub(super) struct Holder<'a> {
    pub site: &'a str,
    /// `None` for a ticket that is valid in any network.
    pub address: Option<IpAddr>,
    pub headers: &'a HeaderMap,
}

impl Holder<'_> {
    /// Returns the part of the challenge page that solves a new ticket.
    pub(super) fn page_body(&self, key: &[u8; 32], difficulty: u8, now_s: u64) -> String {
        let valid_s = match self.address {
            Some(_) => VALID_S,
            None => VALID_S - rand::random_range(0..ROAMING_SPREAD_S),
        };
        include_str!("challenge.html")
            .replace("@TICKET@", &self.ticket(key, now_s + valid_s))
            .replace("@BITS@", &difficulty.to_string())
            // The `Refresh` of an overload's challenge would also go on, but without the URL's fragment.
            .replace("@NEEDS_COOKIE@", &self.address.is_some().to_string())
            .replace("@COOKIE@", CHALLENGE)
            .replace("@MAX_AGE@", &valid_s.to_string())
    }

    /// Checks whether the request has the cookie of a solved ticket that one of `keys` has signed.
    pub(super) fn has_solved(&self, keys: &[[u8; 32]], difficulty: u8, now_s: u64) -> bool {
        let is_solved = |value: &[u8]| {
            let (ticket, _) = std::str::from_utf8(value).ok()?.rsplit_once('.')?;
            let expires = ticket.split('.').next()?.parse().ok()?;
            // Comparing hashes takes the same time wherever the tickets differ.
            let sent = blake3::hash(ticket.as_bytes());
            let is_signed = |key| blake3::hash(self.ticket(key, expires).as_bytes()) == sent;
            Some(
                now_s <= expires
                    && work_of(value) >= difficulty.into()
                    && keys.iter().any(is_signed),
            )
        };
        let mut own = cookies(self.headers).filter(|(name, _)| *name == CHALLENGE.as_bytes());
        own.any(|(_, value)| is_solved(value) == Some(true))
    }

    fn ticket(&self, key: &[u8; 32], expires: u64) -> String {
        let network =
            (self.address).and_then(|address| ClientAddress::Truncated.disclosed(address));
        let agent = self.headers.get(header::USER_AGENT);
        let mut signature = blake3::Hasher::new_keyed(key);
        signature.update(format!("{expires} {} {network:?} ", self.site).as_bytes());
        signature.update(agent.map_or(&[], HeaderValue::as_bytes));
        format!(
            "{expires}.{}",
            &signature.finalize().to_hex()[..SIGNATURE_DIGITS]
        )
    }
}

/// Returns the number of zero bits, up to 32, with which the SHA-256 of `value` starts.
fn work_of(value: &[u8]) -> u32 {
    let first = digest(&SHA256, value).as_ref().first_chunk().copied();
    first.map_or(0, |bytes| u32::from_be_bytes(bytes).leading_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_cookie_needs_proof_of_work_and_is_bound_to_site_network_and_browser() {
        let key = [7; 32];
        let none = HeaderMap::new();
        let holder = |site, address: &str, headers| Holder {
            site,
            address: address.parse().ok(),
            headers,
        };
        let ticket = holder("www", "192.0.2.1", &none).ticket(&key, 100);
        let mut values = (0..).map(|number| format!("{ticket}.{number}"));
        let value = values.find(|value| work_of(value.as_bytes()) == 8).unwrap();
        let solved = HeaderMap::from_iter([(
            header::COOKIE,
            format!("a=1; {CHALLENGE}={value}").parse().unwrap(),
        )]);
        let mut other_browser = solved.clone();
        other_browser.insert(header::USER_AGENT, HeaderValue::from_static("curl"));

        let visitor = holder("www", "192.0.2.200", &solved);
        assert!(visitor.has_solved(&[[1; 32], key], 8, 100));
        assert!(!visitor.has_solved(&[key], 9, 100));
        assert!(!visitor.has_solved(&[key], 8, 101));
        assert!(!visitor.has_solved(&[[1; 32]], 8, 100));
        for other in [
            holder("shop", "192.0.2.1", &solved),
            holder("www", "192.0.3.1", &solved),
            holder("www", "any", &solved),
            holder("www", "192.0.2.1", &other_browser),
        ] {
            assert!(!other.has_solved(&[key], 8, 100));
        }
    }
}
