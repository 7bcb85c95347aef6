//! XChaCha20-Poly1305 encryption. The only file that uses the chacha20poly1305 crate.

use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305, XNonce,
    aead::{Aead, Payload},
};

/// The length of a nonce.
pub const NONCE_BYTES: usize = 24;

/// Encrypts `plain` and authenticates `associated` with it. Never use a nonce twice with one key; nonces are long
/// enough to be chosen at random.
pub fn encrypt(
    key: &[u8; 32],
    nonce: &[u8; NONCE_BYTES],
    associated: &[u8],
    plain: &[u8],
) -> Vec<u8> {
    let payload = Payload {
        msg: plain,
        aad: associated,
    };
    XChaCha20Poly1305::new(key.into())
        .encrypt(&XNonce::from(*nonce), payload)
        .expect("messages are far below the cipher's size limit")
}

/// Decrypts `sealed`. Returns `None` if the key or `associated` is wrong, or the ciphertext was altered.
pub fn decrypt(
    key: &[u8; 32],
    nonce: &[u8; NONCE_BYTES],
    associated: &[u8],
    sealed: &[u8],
) -> Option<Vec<u8>> {
    let payload = Payload {
        msg: sealed,
        aad: associated,
    };
    XChaCha20Poly1305::new(key.into())
        .decrypt(&XNonce::from(*nonce), payload)
        .ok()
}
