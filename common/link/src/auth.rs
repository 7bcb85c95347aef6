//! Authenticates requests between nodes, and control plane documents, with the cluster secret.
//!
//! A request carries its sender, a timestamp, a nonce and a MAC (keyed BLAKE3). The MAC covers these three, the
//! recipient, the method, and the path with the query. The receiver rejects a request whose timestamp is off by more
//! than [`TIME_WINDOW`], that is meant for another node, or that it has accepted before. If there is a body, its hash
//! is in the query ([`body_parameter`]). The MAC therefore covers the body too, and an unauthenticated request is
//! rejected before its body is read.
//!
//! Any member can compute such a MAC for any sender, so in requests to control planes the sender also signs the MAC
//! with its own key ([`is_signed_with`]).

use std::{collections::HashSet, sync::Mutex, time::Duration};

use crypto::{
    identity::{NodeKey, PublicKey, Signature},
    secret::ClusterSecret,
};
use membership::node::NodeId;
use object::key::Key;
use wire::{MAC_HEADER, NODE_HEADER, NONCE_HEADER, SIGNATURE_HEADER, TIME_HEADER};

/// Maximum clock skew between a sender and this node, in either direction.
pub const TIME_WINDOW: Duration = Duration::from_secs(30);
/// Maximum number of nonces per shard and generation: 17,000 requests per second in total, and up to about 40 MiB.
/// Further requests are rejected, because forgetting a nonce would allow a replay.
const NONCES_MAX: usize = 1 << 16;
/// Number of nonce sets. With several sets, resizing one never blocks requests for long.
const SHARDS: usize = 16;
/// Minimum time to remember a nonce: a request is valid from [`TIME_WINDOW`] before its timestamp to [`TIME_WINDOW`]
/// after it.
const GENERATION_MS: u64 = 2 * TIME_WINDOW.as_millis() as u64;

/// Prefix of the message that a node signs for a request.
const REQUEST_PREFIX: &[u8] = b"cdn request 1\n";

/// Signs the requests of one node.
#[derive(Clone, Debug)]
pub struct Signer {
    secret: ClusterSecret,
    me: NodeId,
}

impl Signer {
    /// Creates a signer for the requests of node `me`.
    pub fn new(secret: ClusterSecret, me: NodeId) -> Self {
        Self { secret, me }
    }

    /// Returns the headers that authenticate a single request from this node to `to`. `now_ms` is in Unix milliseconds.
    pub fn sign(
        &self,
        to: &NodeId,
        method: &str,
        path_and_query: &str,
        now_ms: u64,
    ) -> [(&'static str, String); 4] {
        let nonce: [u8; 16] = rand::random();
        let signed = SignedRequest {
            from: self.me.as_str(),
            to: to.as_str(),
            method,
            path_and_query,
            time_ms: now_ms,
            nonce,
        };
        let mac = signed.mac(&self.secret.sending().request);
        [
            (NODE_HEADER, self.me.as_str().to_owned()),
            (TIME_HEADER, now_ms.to_string()),
            (NONCE_HEADER, Key(u128::from_be_bytes(nonce)).to_string()),
            (MAC_HEADER, mac.to_hex().to_string()),
        ]
    }

    /// Returns the authentication headers plus a signature by this node's `key`, which no other member can forge. Takes
    /// about 20 µs.
    pub fn sign_with(
        &self,
        key: &NodeKey,
        to: &NodeId,
        method: &str,
        path_and_query: &str,
        now_ms: u64,
    ) -> [(&'static str, String); 5] {
        let [from, time, nonce, mac] = self.sign(to, method, path_and_query, now_ms);
        let signature = key.sign(&signed_message(&mac.1)).to_text();
        [from, time, nonce, mac, (SIGNATURE_HEADER, signature)]
    }
}

/// Checks whether the owner of `key` signed a request whose MAC is already verified. `field` returns the value of a
/// header by its lower-case name. Takes about 50 µs.
pub fn is_signed_with<'a>(key: &PublicKey, field: impl Fn(&str) -> Option<&'a str>) -> bool {
    let signature = field(SIGNATURE_HEADER).and_then(Signature::from_text);
    let signed = signature.zip(field(MAC_HEADER));
    signed.is_some_and(|(signature, mac)| key.has_signed(&signed_message(mac), &signature))
}

/// Returns the message that a node signs for a request. The MAC in it covers the rest of the request.
fn signed_message(mac: &str) -> Vec<u8> {
    [REQUEST_PREFIX, mac.as_bytes()].concat()
}

/// Verifies requests to one node, and remembers their nonces to prevent replays.
#[derive(Debug)]
pub struct Verifier {
    secret: ClusterSecret,
    me: NodeId,
    nonces: [Mutex<NonceSet>; SHARDS],
}

impl Verifier {
    /// Creates a verifier for requests to node `me`.
    pub fn new(secret: ClusterSecret, me: NodeId) -> Self {
        Self {
            secret,
            me,
            nonces: Default::default(),
        }
    }

    /// Verifies a request and returns its sender. `field` returns the value of a header by its lower-case name;
    /// `now_ms` is in Unix milliseconds.
    ///
    /// # Errors
    ///
    /// The request is rejected. All errors except [`AuthError::Busy`] are the sender's fault.
    pub fn verify<'a>(
        &self,
        method: &str,
        path_and_query: &str,
        field: impl Fn(&str) -> Option<&'a str>,
        now_ms: u64,
    ) -> Result<NodeId, AuthError> {
        let get = |name: &'static str| field(name).ok_or(AuthError::Missing(name));
        let from = get(NODE_HEADER)?;
        let time_ms = get(TIME_HEADER)?
            .parse()
            .map_err(|_| AuthError::Malformed(TIME_HEADER))?;
        // A nonce has the same format as a cache key: 32 hex digits.
        let nonce: Key = get(NONCE_HEADER)?
            .parse()
            .map_err(|_| AuthError::Malformed(NONCE_HEADER))?;
        let nonce = nonce.0.to_be_bytes();
        let mac = blake3::Hash::from_hex(get(MAC_HEADER)?)
            .map_err(|_| AuthError::Malformed(MAC_HEADER))?;

        let signed = SignedRequest {
            from,
            to: self.me.as_str(),
            method,
            path_and_query,
            time_ms,
            nonce,
        };
        let authentic = self
            .secret
            .accepted()
            .iter()
            // blake3::Hash compares in constant time.
            .any(|keys| signed.mac(&keys.request) == mac);
        if !authentic {
            return Err(AuthError::WrongMac);
        }
        // The MAC is checked first, so that forged requests get no detailed error and use no space in the nonce table.
        let from = from
            .parse()
            .map_err(|_| AuthError::Malformed(NODE_HEADER))?;
        let apart_ms = now_ms.abs_diff(time_ms);
        if u128::from(apart_ms) > TIME_WINDOW.as_millis() {
            return Err(AuthError::WrongTime { apart_ms });
        }
        let [a, b, c, d, e, f, g, h, shard, ..] = nonce;
        super::locked(&self.nonces[usize::from(shard) % SHARDS])
            .accept(u64::from_le_bytes([a, b, c, d, e, f, g, h]), now_ms)?;
        Ok(from)
    }
}

/// The reason why a request between nodes was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// A header is missing.
    #[error("header {0} is missing")]
    Missing(&'static str),
    /// A header is malformed.
    #[error("header {0} is malformed")]
    Malformed(&'static str),
    /// The MAC was computed for another secret, node, method or path.
    #[error(
        "the request is not authentic: wrong cluster secret, wrong recipient, or altered in transit"
    )]
    WrongMac,
    /// The clocks are too far apart, or the request is too old.
    #[error("the request's timestamp differs from this node's clock by {apart_ms} ms")]
    WrongTime {
        /// The time difference, in milliseconds.
        apart_ms: u64,
    },
    /// The same request was accepted before.
    #[error("the request is a replay")]
    Replayed,
    /// The request names one node as its sender, but arrived on the TLS connection of another.
    #[error("the request's sender is not the node at the other end of the link")]
    OtherNode,
    /// An operator has revoked the node.
    #[error("the node was revoked")]
    Revoked,
    /// The nonce table is full. A retry may succeed.
    #[error("too many requests: the replay protection table is full")]
    Busy,
}

/// Recent nonces: the current set, and the previous one.
#[derive(Debug, Default)]
struct NonceSet {
    current: HashSet<u64>,
    previous: HashSet<u64>,
    since_ms: u64,
}

impl NonceSet {
    fn accept(&mut self, nonce: u64, now_ms: u64) -> Result<(), AuthError> {
        // The difference is absolute, so that nonces expire even if the clock was set back.
        if now_ms.abs_diff(self.since_ms) >= GENERATION_MS {
            self.previous = std::mem::take(&mut self.current);
            self.since_ms = now_ms;
        }
        if self.current.contains(&nonce) || self.previous.contains(&nonce) {
            return Err(AuthError::Replayed);
        }
        if self.current.len() >= NONCES_MAX {
            return Err(AuthError::Busy);
        }
        self.current.insert(nonce);
        Ok(())
    }
}

/// The parts of a request that its MAC covers.
struct SignedRequest<'a> {
    from: &'a str,
    to: &'a str,
    method: &'a str,
    path_and_query: &'a str,
    time_ms: u64,
    nonce: [u8; 16],
}

impl SignedRequest<'_> {
    fn mac(&self, key: &[u8; 32]) -> blake3::Hash {
        mac(
            key,
            &[
                self.from.as_bytes(),
                self.to.as_bytes(),
                self.method.as_bytes(),
                self.path_and_query.as_bytes(),
                &self.time_ms.to_le_bytes(),
                &self.nonce,
            ],
        )
    }
}

/// Returns the query parameter that carries the hash of a request body.
pub fn body_parameter(body: &[u8]) -> String {
    format!("body={}", blake3::hash(body).to_hex())
}

/// Returns the hex MAC of a document that the control plane serves at `path`.
pub fn document_mac(secret: &ClusterSecret, path: &str, body: &[u8]) -> String {
    mac(&secret.sending().document, &[path.as_bytes(), body])
        .to_hex()
        .to_string()
}

/// Checks whether `mac_hex` is the MAC of `body` served at `path`.
pub fn verify_document(secret: &ClusterSecret, path: &str, body: &[u8], mac_hex: &str) -> bool {
    let Ok(claimed) = blake3::Hash::from_hex(mac_hex) else {
        return false;
    };
    let accepted = secret.accepted();
    let mut keys = accepted.iter();
    keys.any(|keys| mac(&keys.document, &[path.as_bytes(), body]) == claimed)
}

/// Returns a hex proof that the node `id` with this key knows the cluster secret. Only the key's owner can use it.
pub(crate) fn membership_proof(secret: &ClusterSecret, id: &str, key: &PublicKey) -> String {
    let parts = [id.as_bytes(), key.as_bytes()];
    mac(&secret.sending().membership, &parts)
        .to_hex()
        .to_string()
}

/// Checks whether `proof` is a [`membership_proof`] for the node `id` with this key.
pub(crate) fn proves_membership(
    secret: &ClusterSecret,
    id: &str,
    key: &PublicKey,
    proof: &str,
) -> bool {
    let Ok(claimed) = blake3::Hash::from_hex(proof) else {
        return false;
    };
    let accepted = secret.accepted();
    let parts = [id.as_bytes(), key.as_bytes()];
    let mut keys = accepted.iter();
    keys.any(|keys| mac(&keys.membership, &parts) == claimed)
}

/// Computes a MAC over `parts`. Each part is prefixed with its length, so that different lists have different MACs.
fn mac(key: &[u8; 32], parts: &[&[u8]]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000_000;

    fn secret(text: &str) -> ClusterSecret {
        ClusterSecret::from_bytes(text.as_bytes()).unwrap()
    }

    fn id(text: &str) -> NodeId {
        text.parse().unwrap()
    }

    fn signed(text: &str) -> [(&'static str, String); 4] {
        Signer::new(secret(text), id("edge-1")).sign(&id("edge-2"), "GET", "/v1/hold/ab?x=1", NOW)
    }

    fn check(
        verifier: &Verifier,
        headers: &[(&'static str, String)],
        now: u64,
    ) -> Result<NodeId, AuthError> {
        verifier.verify("GET", "/v1/hold/ab?x=1", |name| header(headers, name), now)
    }

    fn header<'a>(headers: &'a [(&'static str, String)], name: &str) -> Option<&'a str> {
        headers
            .iter()
            .find(|(n, _)| *n == name)
            .map(|(_, v)| v.as_str())
    }

    #[test]
    fn a_signed_request_is_accepted_once() {
        let verifier = Verifier::new(secret("0123456789abcdef"), id("edge-2"));
        let headers = signed("0123456789abcdef");
        assert_eq!(check(&verifier, &headers, NOW), Ok(id("edge-1")));
        assert_eq!(
            check(&verifier, &headers, NOW + 29_000),
            Err(AuthError::Replayed)
        );
        assert_eq!(
            check(&verifier, &headers, NOW + 31_000),
            Err(AuthError::WrongTime { apart_ms: 31_000 })
        );
    }

    #[test]
    fn a_tampered_request_is_rejected() {
        let verifier = Verifier::new(secret("0123456789abcdef"), id("edge-2"));
        let headers = signed("0123456789abcdef");
        let get = |name: &str| header(&headers, name);
        let denied = Err(AuthError::WrongMac);
        assert_eq!(verifier.verify("POST", "/v1/hold/ab?x=1", get, NOW), denied);
        assert_eq!(verifier.verify("GET", "/v1/hold/ab?x=2", get, NOW), denied);
        let elsewhere = Verifier::new(secret("0123456789abcdef"), id("edge-3"));
        assert_eq!(check(&elsewhere, &headers, NOW), denied);
        let stranger = Verifier::new(secret("another secret 16"), id("edge-2"));
        assert_eq!(check(&stranger, &headers, NOW), denied);
        for (i, value, expected) in [
            (0, "edge-9".to_owned(), AuthError::WrongMac),
            (1, (NOW + 1).to_string(), AuthError::WrongMac),
            (1, "soon".to_owned(), AuthError::Malformed(TIME_HEADER)),
            (2, "00".repeat(16), AuthError::WrongMac),
            (2, "zz".repeat(16), AuthError::Malformed(NONCE_HEADER)),
            (3, "00".repeat(32), AuthError::WrongMac),
            (3, String::new(), AuthError::Malformed(MAC_HEADER)),
        ] {
            let mut altered = headers.clone();
            altered[i].1 = value;
            assert_eq!(check(&verifier, &altered, NOW), Err(expected));
        }
        for i in 0..4 {
            let mut fewer = headers.to_vec();
            let (name, _) = fewer.remove(i);
            assert_eq!(check(&verifier, &fewer, NOW), Err(AuthError::Missing(name)));
        }
        assert!(
            check(&verifier, &headers, NOW).is_ok(),
            "rejected requests do not use up the nonce"
        );
    }

    #[test]
    fn a_member_cannot_sign_requests_as_another_node() {
        let own = NodeKey::generate();
        let other = NodeKey::generate();
        let signer = Signer::new(secret("0123456789abcdef"), id("edge-1"));
        let sign = |key| signer.sign_with(key, &id("edge-2"), "GET", "/v1/hold/ab?x=1", NOW);
        let is_own = |headers: &[(&'static str, String)]| {
            is_signed_with(&own.public(), |name| header(headers, name))
        };
        let headers = sign(&own);
        let verifier = Verifier::new(secret("0123456789abcdef"), id("edge-2"));
        assert_eq!(check(&verifier, &headers, NOW), Ok(id("edge-1")));
        assert!(is_own(&headers) && !is_own(&headers[..4]));
        let mut forged = sign(&other);
        assert!(!is_own(&forged));
        // Attach the signature of another request.
        forged[4] = headers[4].clone();
        assert!(!is_own(&forged));
    }

    #[test]
    fn secrets_rotate_without_a_gap() {
        let both = "0123456789abcdef\nfedcba9876543210";
        let verifier = Verifier::new(secret(both), id("edge-2"));
        assert!(check(&verifier, &signed("fedcba9876543210"), NOW).is_ok());
        assert!(check(&verifier, &signed(both), NOW).is_ok());

        let mac = document_mac(&secret("fedcba9876543210"), "/v1/sites", b"{}");
        assert!(verify_document(&secret(both), "/v1/sites", b"{}", &mac));
        assert!(!verify_document(&secret(both), "/v1/sites", b"{ }", &mac));
        assert!(!verify_document(&secret(both), "/v1/peers", b"{}", &mac));
        assert!(!verify_document(
            &secret("0123456789abcdef"),
            "/v1/sites",
            b"{}",
            &mac
        ));
        assert!(!verify_document(&secret(both), "/v1/sites", b"{}", "é"));
    }

    #[test]
    fn a_full_nonce_set_rejects_requests_until_nonces_expire() {
        let mut nonces = NonceSet::default();
        for nonce in 0..NONCES_MAX as u64 {
            nonces.accept(nonce, NOW).unwrap();
        }
        assert_eq!(nonces.accept(u64::MAX, NOW), Err(AuthError::Busy));
        assert_eq!(
            nonces.accept(7, NOW + GENERATION_MS),
            Err(AuthError::Replayed)
        );
        assert_eq!(nonces.accept(u64::MAX, NOW + GENERATION_MS), Ok(()));
        assert_eq!(nonces.accept(7, NOW + 2 * GENERATION_MS), Ok(()));
    }
}
