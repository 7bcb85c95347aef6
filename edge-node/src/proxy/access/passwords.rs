//! Verifies the passwords of Basic authentication (RFC 7617). A hash can take a second, so few are computed at once,
//! successes are remembered, and each address gets few attempts. Sites take turns, and so do the addresses at a site.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use http::HeaderValue;
use runtime::{sync::locked, task::spawn_blocking};
use site::htpasswd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::limiter::Counter;

/// Maximum number of hashes computed at once, so that wrong passwords cannot take more of the machine.
const HASHING_MAX: usize = 1;
/// Maximum number of an address's requests, and of a site's addresses, that wait for a hash. A page may send many
/// requests with the same password.
const WAITING_MAX: usize = 128;
/// Maximum number of remembered logins. When there are more, all are forgotten.
const REMEMBERED_MAX: usize = 16_384;
/// Maximum length of `user:password` in Base64, because the time for `$apr1$` grows with it.
const CREDENTIALS_BYTES_MAX: usize = 512;

/// Why a login is refused.
#[derive(Debug)]
pub(super) enum LoginError {
    /// The credentials are missing or wrong.
    Wrong,
    /// The address must wait this long before its next attempt.
    TooMany(Duration),
    /// Too many requests are waiting.
    Busy,
}

/// A site's name, and an address if the queue is not that of the whole site.
type QueueKey = (String, Option<IpAddr>);

/// The password checks of all sites on this node.
pub(super) struct Passwords {
    queues: Mutex<HashMap<QueueKey, Arc<Semaphore>>>,
    hashing: Arc<Semaphore>,
    /// Keyed hashes of each rule's ID with credentials that it has accepted.
    remembered: Mutex<HashSet<blake3::Hash>>,
    key: [u8; 32],
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self {
            queues: Mutex::default(),
            hashing: Arc::new(Semaphore::new(HASHING_MAX)),
            remembered: Mutex::default(),
            key: rand::random(),
        }
    }

    /// Checks `authorization` against the `users` of the access rule with this ID. A failure counts in `failures`.
    pub(super) async fn verify<'a>(
        &self,
        authorization: &HeaderValue,
        site: &str,
        address: IpAddr,
        rule: u128,
        users: impl FnOnce() -> Option<String>,
        failures: impl Fn() -> Counter<'a>,
    ) -> Result<(), LoginError> {
        let credentials = basic_credentials(authorization.as_bytes()).ok_or(LoginError::Wrong)?;
        let login =
            blake3::keyed_hash(&self.key, &[&rule.to_le_bytes()[..], &credentials].concat());
        // An address that is over its limit must not be able to test remembered passwords either.
        failures().check().map_err(LoginError::TooMany)?;
        if locked(&self.remembered).contains(&login) {
            return Ok(());
        }
        let _address_turn = self.turn((site.to_owned(), Some(address))).await?;
        failures().check().map_err(LoginError::TooMany)?;
        if locked(&self.remembered).contains(&login) {
            return Ok(());
        }
        let _site_turn = self.turn((site.to_owned(), None)).await?;
        let hashing = self.hashing.clone().acquire_owned().await;
        // Count the attempt before the hash, because a visitor who disconnects would never be counted after it.
        failures().take().map_err(LoginError::TooMany)?;
        let users = users().ok_or(LoginError::Wrong)?;
        // The permit moves along, because the thread continues if the visitor disconnects.
        let verifying = spawn_blocking(move || (is_valid(&credentials, &users), hashing));
        let Ok((true, _hashing)) = verifying.await else {
            return Err(LoginError::Wrong);
        };
        failures().give_back();
        let mut remembered = locked(&self.remembered);
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        remembered.insert(login);
        Ok(())
    }

    /// Waits until the request is the first in a queue.
    async fn turn(&self, key: QueueKey) -> Result<OwnedSemaphorePermit, LoginError> {
        let queue = {
            let mut queues = locked(&self.queues);
            // Each waiting request holds a reference to its queue.
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            let queue = queues
                .entry(key)
                .or_insert_with(|| Arc::new(Semaphore::new(1)));
            (Arc::strong_count(queue) <= WAITING_MAX).then(|| queue.clone())
        };
        let turn = queue.ok_or(LoginError::Busy)?.acquire_owned().await;
        turn.map_err(|_| LoginError::Busy)
    }
}

/// Returns `user:password` from an `Authorization` header.
pub(super) fn basic_credentials(authorization: &[u8]) -> Option<Vec<u8>> {
    let (scheme, encoded) = str::from_utf8(authorization).ok()?.split_once(' ')?;
    let is_usable = scheme.eq_ignore_ascii_case("basic") && encoded.len() <= CREDENTIALS_BYTES_MAX;
    STANDARD.decode(is_usable.then_some(encoded.trim())?).ok()
}

fn is_valid(credentials: &[u8], users: &str) -> bool {
    let mut parts = credentials.splitn(2, |byte| *byte == b':');
    let (Some(user), Some(password), Ok(users)) =
        (parts.next(), parts.next(), htpasswd::parse(users))
    else {
        return false;
    };
    let own = users.iter().find(|(name, _)| name.as_bytes() == user);
    // Hash for an unknown user too, so that the time does not reveal which names exist.
    let hash = own.or_else(|| users.first());
    hash.is_some_and(|(_, hash)| htpasswd::verify(password, hash)) && own.is_some()
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::join_all};

    use super::*;
    use crate::proxy::access::{
        LOGIN_FAILURES,
        limiter::{Limiter, Quota},
    };

    const USERS: &str = "ann:$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/";

    #[tokio::test]
    async fn wrong_passwords_do_not_delay_other_sites_or_addresses() {
        // The flood comes from one address at the user's site, or from many at another site.
        for (flooded, addresses) in [("www", 1), ("other", 200)] {
            let passwords = Passwords::new();
            let limiter = Limiter::new();
            let hashed = Mutex::new(Vec::new());
            let login = async |site: &str, address: u8, credentials: &str| {
                let value = format!("Basic {}", STANDARD.encode(credentials));
                let value = value.parse().unwrap();
                let from = (site, [10, 0, 0, address].into());
                let users = || {
                    locked(&hashed).push(address);
                    Some(USERS.to_owned())
                };
                let quota = Quota::new(LOGIN_FAILURES, None);
                let failures = || limiter.counter(from, quota);
                passwords
                    .verify(&value, from.0, from.1, 0, users, failures)
                    .await
            };
            let running = passwords.hashing.acquire().await.unwrap();
            let wrong = (0..200).map(|number| login(flooded, number % addresses, "ann:wrong"));
            let mut all: Vec<_> = wrong.map(Box::pin).collect();
            all.push(Box::pin(login("www", 255, "ann:secret")));
            // Each request joins a queue, unless that is full.
            all.retain_mut(|request| tokio::task::unconstrained(request).now_or_never().is_none());
            assert_eq!(all.len(), WAITING_MAX + 1);
            drop(running);
            assert!(join_all(all).await.last().unwrap().is_ok());
            assert_eq!(locked(&hashed)[1], 255);
        }
    }
}
