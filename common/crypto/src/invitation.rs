//! Invitations: the token with which a new machine proves that it may join a cluster, and the keys that both sides
//! derive from it.
//!
//! A token's secret acts as a separate [`ClusterSecret`] that authenticates the join request and its response
//! (`link::auth`), so both may pass through plain HTTP and proxies. The response contains the cluster secret.
//! Its encryption key also depends on an [`Exchange`], so a token that leaks later cannot decrypt a recorded response.

use std::str::FromStr;

use aws_lc_rs::{
    agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral},
    rand::SystemRandom,
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use data_encoding::HEXLOWER;
use runtime::debug_by_name;
use serde::{Deserialize, Serialize};

use super::{
    secret::ClusterSecret,
    token::{BadToken, TokenKind},
};

const KIND: &TokenKind = &TokenKind {
    name: "join",
    prefix: "cdnjoin_",
    command: "control-plane nodes invite",
};
const ID_BYTES: usize = 6;
/// Length of a join token's secret: 128 random bits.
const SECRET_BYTES: usize = 16;
/// Maximum number of URLs in a token.
pub const URLS_MAX: usize = 4;
/// Maximum length of a URL in a token, in bytes.
pub const URL_BYTES_MAX: usize = 256;

/// The token of an invitation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    id: [u8; ID_BYTES],
    cluster: String,
    urls: Vec<String>,
    secret: [u8; SECRET_BYTES],
}

debug_by_name!(Token);

impl Token {
    /// Generates a token for a cluster whose control planes are at these base URLs.
    pub fn new(cluster: &str, urls: Vec<String>) -> Self {
        Self {
            id: rand::random(),
            cluster: cluster.to_owned(),
            urls,
            secret: rand::random(),
        }
    }

    /// Returns the invitation's public ID: 12 hex digits.
    pub fn id(&self) -> String {
        HEXLOWER.encode(&self.id)
    }

    /// Returns the cluster name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the base URLs of the control planes that accept the token.
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Returns the secret, which the control planes store.
    pub fn secret(&self) -> &[u8] {
        &self.secret
    }

    /// Returns the token as text, including its secret: one word of letters, digits, `-` and `_`.
    pub fn reveal(&self) -> String {
        KIND.write(self)
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        KIND.read(text)
    }
}

/// Derives the keys with which both sides authenticate each other from a token's secret.
pub fn keys(secret: &[u8]) -> ClusterSecret {
    let text = URL_SAFE_NO_PAD.encode(secret);
    ClusterSecret::from_bytes(text.as_bytes()).expect("the secret of a token is long enough")
}

/// Returns the message that a joining machine signs with its own key. It ties the request to this key exchange, so that
/// another machine with the same token cannot obtain the response.
pub fn message_to_sign(invitation: &str, exchange: &str) -> Vec<u8> {
    format!("geo cdn 2026 admission v1 {invitation} {exchange}").into_bytes()
}

/// One side of an X25519 key exchange, used for a single response.
pub struct Exchange {
    private: EphemeralPrivateKey,
    public: String,
}

debug_by_name!(Exchange);

impl Exchange {
    /// Begins a key exchange.
    pub fn begin() -> Self {
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new());
        let private = private.expect("the system random number generator is available");
        let public = private.compute_public_key();
        let public = public.expect("every private key has a public one");
        Self {
            private,
            public: URL_SAFE_NO_PAD.encode(public),
        }
    }

    /// Returns the public key to send to the other side.
    pub fn public(&self) -> &str {
        &self.public
    }

    /// Derives the shared key from the token's secret and the `other` side's public key. Returns `None` if `other` is
    /// invalid.
    pub fn agree(self, secret: &[u8], other: &str) -> Option<ClusterSecret> {
        let other = URL_SAFE_NO_PAD.decode(other).ok()?;
        let other = UnparsedPublicKey::new(&X25519, other);
        let both = agree_ephemeral(self.private, other, (), |shared| {
            Ok([secret, shared].concat())
        });
        both.ok().map(|both| keys(&both))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{sealed, token::checksum};

    fn token() -> Token {
        let url = "http://control.example.com:7900".to_owned();
        Token::new("my-cdn", vec![url, "http://[2001:db8::1]:7900".into()])
    }

    #[test]
    fn a_token_is_one_word_that_survives_copying() {
        let token = token();
        let text = token.reveal();
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        assert!(text.chars().all(fits), "{text}");
        assert_eq!(token.id().len(), 12);
        for copied in [
            text.clone(),
            format!(" {text}\r\n"),
            format!("{}\n{}", &text[..40], &text[40..]),
            format!("> {}=\n> {}", &text[..40], &text[40..]),
            format!("\u{201c}{}\u{200b}{}\u{201d}.", &text[..40], &text[40..]),
            format!("edge-node join {text}"),
        ] {
            assert!(copied.parse::<Token>() == Ok(token.clone()), "{copied:?}");
        }
    }

    #[test]
    fn invalid_tokens_are_classified() {
        let text = token().reveal();
        let rejected = |text: &str| text.parse::<Token>().unwrap_err();
        for end in KIND.prefix.len()..text.len() {
            assert_eq!(rejected(&text[..end]), BadToken::Damaged(KIND), "{end}");
        }
        assert_eq!(rejected(&text.to_lowercase()), BadToken::Damaged(KIND));
        assert_eq!(rejected(&format!("{text}a")), BadToken::Damaged(KIND));
        assert_eq!(rejected(&text[1..]), BadToken::NotAToken(KIND));
        assert_eq!(rejected(""), BadToken::NotAToken(KIND));
        assert_eq!(rejected("cdn_0123456789ab_00"), BadToken::ApiToken(KIND));
        let mut later = vec![2, 7];
        let checksum = checksum(&later);
        later.extend(checksum);
        let later = format!("{}{}", KIND.prefix, URL_SAFE_NO_PAD.encode(later));
        assert_eq!(rejected(&later), BadToken::NewerVersion);
    }

    #[test]
    fn only_the_two_sides_of_a_key_exchange_can_decrypt_the_response() {
        let token = token();
        let machine = Exchange::begin();
        let control = Exchange::begin();
        let [machine_key, control_key] = [&machine, &control].map(|end| end.public().to_owned());
        let sealed = sealed::seal(
            &control.agree(token.secret(), &machine_key).unwrap(),
            "a",
            b"b",
        );
        let opened = machine.agree(token.secret(), &control_key).unwrap();
        assert_eq!(sealed::open(&opened, "a", &sealed).unwrap(), b"b");
        // An attacker has the token and a recording of the exchange.
        for public in [&machine_key, &control_key] {
            let late = Exchange::begin().agree(token.secret(), public).unwrap();
            assert!(sealed::open(&late, "a", &sealed).is_err());
        }
        assert!(sealed::open(&keys(token.secret()), "a", &sealed).is_err());
        assert!(Exchange::begin().agree(token.secret(), "?").is_none());
        assert!(Exchange::begin().agree(token.secret(), "AAAA").is_none());
    }
}
