//! TLS for visitors, other servers and other nodes. The only crate that uses rustls.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod accept;
mod any_certificate;
pub mod client;
pub mod link;
pub mod quic;
pub mod stream;
pub mod tickets;
pub mod tunnel;

use std::sync::Arc;

use async_trait::async_trait;
use runtime::debug_by_name;
use rustls::{
    CipherSuite, SignatureScheme,
    crypto::{
        CryptoProvider,
        aws_lc_rs::{
            self,
            kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768},
            sign::any_supported_type,
        },
        ring,
    },
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::CertifiedKey,
};
use settings::text;

/// Read buffer size for a link or a tunnel. On its own, rustls would read 4 KiB at a time, a quarter of a full record.
const READ_BYTES: usize = 32 << 10;

/// Returns aws-lc's key exchange and signatures with ring's ciphers. On CPUs without AVX-512, ring's AES is so much
/// faster that a large response takes a fifth less CPU time.
fn default_provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: ring::DEFAULT_CIPHER_SUITES.to_vec(),
        // rustls puts P-384 before X25519, although it is much slower, and few other programs prefer it.
        kx_groups: vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1],
        ..aws_lc_rs::default_provider()
    }
}

/// Returns the cryptography for visitors, nodes and connectors. It prefers post-quantum key exchange, and AES-128, the
/// fastest cipher. A client sends an X25519 share as well, so that an older node needs no second round trip.
fn provider() -> Arc<CryptoProvider> {
    let is_slower = |suite: CipherSuite| {
        !matches!(
            suite,
            CipherSuite::TLS13_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        )
    };
    let mut provider = default_provider();
    (provider.cipher_suites).sort_by_key(|suite| is_slower(suite.suite()));
    Arc::new(provider)
}

/// Returns the cryptography for other servers. It sends only an X25519 share, because the large ClientHello of
/// post-quantum key exchange breaks some firewalls. A server can still ask for that.
fn provider_for_other_servers() -> Arc<CryptoProvider> {
    let mut provider = default_provider();
    (provider.kx_groups).sort_by_key(|group| group.name() == X25519MLKEM768.name());
    Arc::new(provider)
}

/// Converts ALPN protocol names to the form that rustls expects.
fn alpn(protocols: &[&str]) -> Vec<Vec<u8>> {
    let names = protocols.iter().map(|name| name.as_bytes().to_vec());
    names.collect()
}

/// A certificate chain with its key, ready for handshakes. Clones share it.
#[derive(Clone)]
pub struct Identity(Arc<CertifiedKey>);

impl Identity {
    /// Reads a chain and its key from PEM.
    ///
    /// # Errors
    ///
    /// The chain or the key is missing or malformed, or the key does not match the certificate.
    pub fn read(chain: &[u8], key: &[u8]) -> Result<Self, String> {
        let chain: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(&text::ascii(chain)).collect();
        let chain = chain.map_err(|_| {
            "the certificate is not valid PEM: each block needs its BEGIN and END lines, with base64 between them"
        })?;
        if chain.is_empty() {
            return Err("it contains no certificate".to_owned());
        }
        let key = text::ascii(key);
        let has = |word: &[u8]| key.windows(word.len()).any(|part| part == word);
        let key = PrivateKeyDer::from_pem_slice(&key).map_err(|_| if has(b"ENCRYPTED") {
"the private key has a password: remove it with `openssl pkey -in FILE -out NEW_FILE`"
} else {
"it contains no private key"
})?;
        let key = any_supported_type(&key)
            .map_err(|error| format!("the private key cannot be used: {error}"))?;
        let identity = CertifiedKey::new(chain, key);
        identity
            .keys_match()
            .map_err(|_| "the private key does not match the certificate".to_owned())?;
        Ok(Self(Arc::new(identity)))
    }

    /// Returns the certificates as DER, leaf first.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.0.cert.iter().map(AsRef::as_ref)
    }
}

debug_by_name!(Identity);

/// The signature schemes that a client accepts. The default accepts any key.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientSchemes<'a>(Option<&'a [SignatureScheme]>);

impl ClientSchemes<'_> {
    /// Checks whether the client can use the key of `identity`. Some clients support only RSA.
    pub fn accepts(self, identity: &Identity) -> bool {
        self.0
            .is_none_or(|schemes| identity.0.key.choose_scheme(schemes).is_some())
    }
}

/// A source of certificates, looked up by the client's server name (SNI).
#[async_trait]
pub trait Identities: Send + Sync + 'static {
    /// Returns the identity for `name` (lower case), which is `None` if the client sent no server name.
    fn find(&self, name: Option<&str>) -> Option<Identity>;

    /// Returns the identity like [`find`](Self::find), but prefers one that the client can use.
    fn find_for(&self, name: Option<&str>, _client: ClientSchemes<'_>) -> Option<Identity> {
        self.find(name)
    }

    /// Checks whether `name` can be served: its identity exists, or will be created for the first client.
    fn has(&self, name: &str) -> bool {
        self.find(Some(name)).is_some()
    }

    /// Waits for the identity for `name` when [`find`](Self::find) has none because its certificate is being ordered.
    /// Returns immediately if none is coming. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// There is no certificate. The error is a log message with advice for the operator.
    async fn wait(&self, name: &str) -> Result<Identity, String>;
}

#[cfg(test)]
mod tests;
