//! The ACME account key and the signed registration request, because instant-acme creates accounts only with
//! its own keys. All directories share one key, so that one
//! thumbprint works for every challenge.

use std::{fmt, fmt::Write as _, sync::Arc};

use aws_lc_rs::{
    digest, hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use serde_json::json;

use super::section::Binding;

/// An ACME account key (P-256); cheap to clone.
#[derive(Clone)]
pub struct AccountKey(Arc<Inner>);

struct Inner {
    pkcs8: Vec<u8>,
    pair: EcdsaKeyPair,
    thumbprint: String,
}

/// The text is not an account key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a P-256 key in PEM (PKCS #8)")]
pub struct BadKey;

impl AccountKey {
    /// Generates a new key.
    pub fn generate() -> Self {
        let made = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random());
        let made = made.expect("the system random number generator is available");
        Self::from_pkcs8(made.as_ref().to_vec()).expect("a newly generated key is valid")
    }

    /// Reads a key as [`pem`](Self::pem) writes it.
    ///
    /// # Errors
    ///
    /// The text is not a key, or is another type of key.
    pub fn read(pem: &str) -> Result<Self, BadKey> {
        let body: String = pem
            .lines()
            .map(str::trim)
            .filter(|line| !line.starts_with("-----"))
            .collect();
        Self::from_pkcs8(STANDARD.decode(body).map_err(|_| BadKey)?)
    }

    fn from_pkcs8(pkcs8: Vec<u8>) -> Result<Self, BadKey> {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, &pkcs8).map_err(|_| BadKey)?;
        let thumbprint = digest::digest(&digest::SHA256, jwk(&pair).as_bytes());
        Ok(Self(Arc::new(Inner {
            thumbprint: URL_SAFE_NO_PAD.encode(thumbprint),
            pkcs8,
            pair,
        })))
    }

    /// Returns the private key as PEM. Keep it secret.
    pub fn pem(&self) -> String {
        let mut pem = "-----BEGIN PRIVATE KEY-----\n".to_owned();
        let body = STANDARD.encode(&self.0.pkcs8);
        for line in body.as_bytes().chunks(64) {
            let _ = writeln!(pem, "{}", String::from_utf8_lossy(line));
        }
        pem + "-----END PRIVATE KEY-----\n"
    }

    /// Returns the key's thumbprint (RFC 7638), for challenge responses. The thumbprint is not secret.
    pub fn thumbprint(&self) -> &str {
        &self.0.thumbprint
    }

    /// Returns the key as DER (PKCS #8).
    pub(super) fn pkcs8(&self) -> &[u8] {
        &self.0.pkcs8
    }

    /// Builds the signed registration request for `url` (RFC 8555 §7.3), with an optional external account `binding`
    /// (§7.3.4).
    pub(super) fn registration(
        &self,
        url: &str,
        nonce: &str,
        contact: &[String],
        binding: Option<&Binding>,
    ) -> String {
        let jwk = jwk(&self.0.pair);
        let mut payload = json!({ "termsOfServiceAgreed": true, "contact": contact });
        if let Some(binding) = binding {
            let protected = json!({ "alg": "HS256", "kid": binding.key_id, "url": url });
            let key = hmac::Key::new(hmac::HMAC_SHA256, &binding.key);
            payload["externalAccountBinding"] = signed(&protected.to_string(), &jwk, |text| {
                hmac::sign(&key, text).as_ref().to_vec()
            });
        }
        let nonce = json!(nonce);
        let url = json!(url);
        let protected = format!(r#"{{"alg":"ES256","jwk":{jwk},"nonce":{nonce},"url":{url}}}"#);
        let sign = |text: &[u8]| {
            let signature = self.0.pair.sign(&random(), text);
            signature
                .expect("the system random number generator is available")
                .as_ref()
                .to_vec()
        };
        signed(&protected, &payload.to_string(), sign).to_string()
    }
}

impl fmt::Debug for AccountKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccountKey({})", self.thumbprint())
    }
}

fn random() -> SystemRandom {
    SystemRandom::new()
}

/// Returns the public key as a JWK, with its members in the order of RFC 7638 §3.2.
fn jwk(pair: &EcdsaKeyPair) -> String {
    // An uncompressed point: a byte for the format, and two coordinates.
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
    format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#)
}

/// Builds a flattened JSON web signature (RFC 7515 §7.2.2).
fn signed(protected: &str, payload: &str, sign: impl Fn(&[u8]) -> Vec<u8>) -> serde_json::Value {
    let [protected, payload] = [protected, payload].map(|part| URL_SAFE_NO_PAD.encode(part));
    let signature = sign(format!("{protected}.{payload}").as_bytes());
    let signature = URL_SAFE_NO_PAD.encode(signature);
    json!({ "protected": protected, "payload": payload, "signature": signature })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_key_round_trips_through_pem() {
        let key = AccountKey::generate();
        let read = AccountKey::read(&key.pem()).unwrap();
        assert_eq!(read.thumbprint(), key.thumbprint());
        assert_eq!(key.thumbprint().len(), 43);
        for text in ["", "hello", "-----BEGIN PRIVATE KEY-----\nAAAA\n"] {
            assert!(AccountKey::read(text).is_err(), "{text:?}");
        }
    }
}
