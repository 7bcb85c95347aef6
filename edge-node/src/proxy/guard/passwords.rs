//! Verifies the passwords of Basic authentication (RFC 7617). A hash can take a second, so few are computed at once,
//! successes are remembered, and each address gets few attempts.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use cluster::site::htpasswd;
use http::HeaderValue;
use runtime::sync::locked;
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::limiter::Counter;

/// Maximum number of hashes computed at once, so that wrong passwords cannot take more of the machine.
const HASHING_MAX: usize = 1;
/// Maximum number of requests that wait for a hash. A page may send many with the same password.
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

/// The password checks of all sites on this node.
pub(super) struct Passwords {
    waiting: Semaphore,
    hashing: Arc<Semaphore>,
    /// Keyed hashes of each rule's ID with credentials that it has accepted.
    remembered: Mutex<HashSet<blake3::Hash>>,
    key: [u8; 32],
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self {
            waiting: Semaphore::new(WAITING_MAX),
            hashing: Arc::new(Semaphore::new(HASHING_MAX)),
            remembered: Mutex::default(),
            key: rand::random(),
        }
    }

    /// Checks `authorization` against the `users` of the access rule with this ID. A failure counts in `failures`.
    pub(super) async fn verify<'a>(
        &self,
        authorization: &HeaderValue,
        (rule, users): (u128, impl FnOnce() -> Option<String>),
        failures: impl Fn() -> Counter<'a>,
    ) -> Result<(), LoginError> {
        let credentials = basic_credentials(authorization).ok_or(LoginError::Wrong)?;
        let login =
            blake3::keyed_hash(&self.key, &[&rule.to_le_bytes()[..], &credentials].concat());
        // An address that is over its limit must not be able to test remembered passwords either.
        failures().check().map_err(LoginError::TooMany)?;
        if locked(&self.remembered).contains(&login) {
            return Ok(());
        }
        let _waiting = self.waiting.try_acquire().map_err(|_| LoginError::Busy)?;
        let hashing = self.hashing.clone().acquire_owned().await;
        if locked(&self.remembered).contains(&login) {
            return Ok(());
        }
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
}

/// Returns `user:password` from an `Authorization` header.
fn basic_credentials(authorization: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = authorization.to_str().ok()?.split_once(' ')?;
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
