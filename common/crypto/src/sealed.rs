//! Encrypts (seals) small secrets, such as the private keys of certificates, for storage and for transfer between
//! nodes. The key is derived from the cluster secret.
//!
//! ```text
//! base64 of: version 1 | key id 8 | nonce 24 | XChaCha20-Poly1305 of the value
//! ```
//!
//! A value's *context* (its key in the store) is authenticated with it, so a value moved elsewhere fails to decrypt.
//! While the cluster secret is being rotated, values sealed under either secret can be decrypted; [`is_current`] shows
//! which must be re-encrypted before the old secret is removed.

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::{
    aead::{self, NONCE_BYTES},
    secret::ClusterSecret,
};

const VERSION: u8 = 1;
const KEY_ID_BYTES: usize = 8;

/// The reason why a sealed value cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    /// Not a sealed value, or one of a later version.
    #[error("not an encrypted value in a format that this version supports")]
    Malformed,
    /// None of this node's secrets can decrypt the value.
    #[error(
        "encrypted with another cluster secret: keep the old secret as the second line of the secret file until \
         everything is re-encrypted with the new one"
    )]
    OtherSecret,
    /// The value was altered, or sealed for another context.
    #[error("failed authentication: the value was altered, or copied from another key")]
    NotAuthentic,
}

/// Seals `value` for `context`.
pub fn seal(secret: &ClusterSecret, context: &str, value: &[u8]) -> String {
    seal_with_nonce(secret, context, value, rand::random())
}

/// Seals `value` for `context` deterministically, so that sealed values can be compared. The nonce is a keyed hash of
/// both, so no two values share one.
pub fn seal_deterministic(secret: &ClusterSecret, context: &str, value: &[u8]) -> String {
    let mut hasher = blake3::Hasher::new_keyed(&secret.sending().sealed_nonces);
    hasher.update(&(context.len() as u64).to_le_bytes());
    hasher.update(context.as_bytes());
    hasher.update(value);
    let mut nonce = [0; NONCE_BYTES];
    hasher.finalize_xof().fill(&mut nonce);
    seal_with_nonce(secret, context, value, nonce)
}

fn seal_with_nonce(
    secret: &ClusterSecret,
    context: &str,
    value: &[u8],
    nonce: [u8; NONCE_BYTES],
) -> String {
    let keys = secret.sending();
    let sealed = aead::encrypt(&keys.sealed, &nonce, context.as_bytes(), value);
    let mut bytes = vec![VERSION];
    bytes.extend(keys.sealed_id);
    bytes.extend(nonce);
    bytes.extend(sealed);
    STANDARD.encode(bytes)
}

/// Decrypts a value that was sealed for `context`.
///
/// # Errors
///
/// The value is malformed or altered, or was sealed for another context or under an unknown secret.
pub fn open(secret: &ClusterSecret, context: &str, sealed: &str) -> Result<Vec<u8>, UnsealError> {
    let bytes = STANDARD
        .decode(sealed)
        .map_err(|_| UnsealError::Malformed)?;
    let (id, rest) = parts(&bytes).ok_or(UnsealError::Malformed)?;
    let (nonce, sealed) = rest
        .split_first_chunk::<NONCE_BYTES>()
        .ok_or(UnsealError::Malformed)?;
    let opening = secret.decryption_keys();
    let keys = opening.iter().find(|keys| keys.sealed_id == *id);
    let key = keys
        .map(|keys| keys.sealed)
        .or_else(|| secret.former_key(*id));
    let key = &key.ok_or(UnsealError::OtherSecret)?;
    aead::decrypt(key, nonce, context.as_bytes(), sealed).ok_or(UnsealError::NotAuthentic)
}

/// Like [`open`], for messages and credentials that must end with the secret that sealed them.
///
/// # Errors
///
/// As [`open`]; a former secret counts as unknown.
pub fn open_accepted(
    secret: &ClusterSecret,
    context: &str,
    sealed: &str,
) -> Result<Vec<u8>, UnsealError> {
    let bytes = STANDARD.decode(sealed).unwrap_or_default();
    let (id, _) = parts(&bytes).ok_or(UnsealError::Malformed)?;
    if secret.accepted().iter().all(|keys| keys.sealed_id != *id) {
        return Err(UnsealError::OtherSecret);
    }
    open(secret, context, sealed)
}

/// Checks whether a value is sealed under the first secret, so that the second may be removed.
pub fn is_current(secret: &ClusterSecret, sealed: &str) -> bool {
    let bytes = STANDARD.decode(sealed).unwrap_or_default();
    parts(&bytes).is_some_and(|(id, _)| *id == secret.sending().sealed_id)
}

fn parts(bytes: &[u8]) -> Option<(&[u8; KEY_ID_BYTES], &[u8])> {
    let (version, rest) = bytes.split_first()?;
    (*version == VERSION)
        .then(|| rest.split_first_chunk())
        .flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> ClusterSecret {
        ClusterSecret::from_bytes(text.as_bytes()).unwrap()
    }

    #[test]
    fn decryption_needs_the_same_secret_and_context() {
        let old = secret("0123456789abcdef");
        let new = secret("fedcba9876543210");
        let sealed = seal(&old, "certificates/now/www", b"key");
        assert_eq!(open(&old, "certificates/now/www", &sealed).unwrap(), b"key");
        assert_eq!(
            open(&old, "certificates/now/b", &sealed),
            Err(UnsealError::NotAuthentic)
        );
        assert_eq!(
            open(&new, "certificates/now/www", &sealed),
            Err(UnsealError::OtherSecret)
        );
        let mut altered = STANDARD.decode(&sealed).unwrap();
        *altered.last_mut().unwrap() ^= 1;
        let altered = STANDARD.encode(altered);
        assert_eq!(
            open(&old, "certificates/now/www", &altered),
            Err(UnsealError::NotAuthentic)
        );
        for other in ["", "?", "AAAA", &sealed[..20]] {
            let rejected = open(&old, "certificates/now/www", other);
            assert_eq!(rejected, Err(UnsealError::Malformed), "{other:?}");
        }
    }

    #[test]
    fn a_secret_is_replaced_without_losing_a_value() {
        let old = secret("0123456789abcdef");
        let both = secret("fedcba9876543210\n0123456789abcdef");
        let sealed = seal(&old, "a", b"key");
        assert!(is_current(&old, &sealed) && !is_current(&both, &sealed));
        let value = open(&both, "a", &sealed).unwrap();
        let again = seal(&both, "a", &value);
        assert!(is_current(&both, &again));
        assert!(open(&secret("fedcba9876543210"), "a", &again).is_ok());
    }
}
