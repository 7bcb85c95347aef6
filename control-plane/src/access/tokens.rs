//! Bearer tokens and their roles. Pure: time and random bytes are arguments.
//!
//! A token has the form `cdn_<id>_<secret>`. The ID is public: it identifies the token in lists, logs and commands. The
//! secret is 256 random bits and is shown once; only its hash is stored.
//!
//! The hash is BLAKE3 in key derivation mode, not a slow password hash. A slow hash protects guessable secrets, and 256
//! random bits cannot be guessed at any speed. It would also make requests with random tokens expensive for the control
//! plane. Hashes are compared in constant time; the ID used for the lookup is not secret.
//!
//! **Invariant:** a non-empty set contains an admin token that does not expire. That token is created first and revoked
//! last, because every change needs one.
//!
//! Control planes of the first preview release reject a list that contains an unknown role, and then refuse all tokens.
//! So tokens with [newer roles](Role::is_newer) are in a separate list, which those control planes ignore.

mod requests;

use std::{collections::HashMap, time::Duration};

use runtime::{clock::millis, debug_by_name, label};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use requests::{NewToken, TokenList, TokenRequest, TokenRotation, TokenStatus};

/// Maximum number of tokens in a cluster. With [`SITES_MAX`], it keeps the set below the store's value size limit.
pub(crate) const TOKENS_MAX: usize = 500;
/// Maximum combined number of sites and certificates in one token.
pub(crate) const SITES_MAX: usize = 20;
/// Maximum length of a token name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 64;
/// Maximum lifetime of an expiring token. For longer use, create a token that does not expire.
pub(crate) const LIFETIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);
/// How long a replaced secret stays valid unless the request says otherwise.
pub(crate) const GRACE_DEFAULT: Duration = Duration::from_secs(3_600);
/// Maximum grace period of a replaced secret. It is limited because the secret may have leaked.
pub(crate) const GRACE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Maximum length of a header value that is parsed as a token.
const TOKEN_BYTES_MAX: usize = 256;

/// The token prefix, which lets secret scanners find leaked tokens.
const PREFIX: &str = "cdn";
const ID_BYTES: usize = 6;
const SECRET_BYTES: usize = 32;
const HASH_CONTEXT: &str = "geo cdn 2025 api token v1";

label! {
    /// The rights of a token.
    #[derive(Hash, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
    #[serde(rename_all = "lowercase")]
    pub(crate) enum Role {
        /// Permission to do everything.
        Admin = "admin",
        /// Permission to purge the token's sites, and to read the receipts.
        Purge = "purge",
        /// Read access to sites, nodes, purges and jobs.
        Read = "read",
        /// Permission to upload and delete the token's certificates, and those that its sites use.
        Certificates = "certificates",
    }
}

impl Role {
    /// Checks whether the role is unknown to the first preview release.
    pub(crate) fn is_newer(self) -> bool {
        match self {
            Self::Admin | Self::Purge | Self::Read => false,
            Self::Certificates => true,
        }
    }
}

/// A stored token, with only the hash of its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token {
    /// The public ID: 12 hex digits.
    pub id: String,
    /// The human-readable name. Logs and receipts show it as `by`.
    pub name: String,
    pub role: Role,
    /// The sites that a [`Role::Purge`] token may purge, or for which a [`Role::Certificates`] token may change
    /// certificates; empty for the other roles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<String>,
    /// The certificates that a [`Role::Certificates`] token may change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<String>,
    /// Creation time, in Unix milliseconds.
    pub created_at: u64,
    pub created_by: String,
    /// Expiry time, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// Time of the last secret rotation, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_at: Option<u64>,
    secret: SecretHash,
    /// The previous secret and the end of its grace period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former: Option<PreviousSecret>,
}

/// A replaced secret that is still valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PreviousSecret {
    secret: SecretHash,
    until: u64,
}

/// The hash of a secret, as hex in JSON. Equality takes constant time.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct SecretHash(blake3::Hash);

impl SecretHash {
    fn of(secret: &[u8; SECRET_BYTES]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(HASH_CONTEXT);
        hasher.update(secret);
        Self(hasher.finalize())
    }
}

impl TryFrom<String> for SecretHash {
    type Error = String;

    fn try_from(hex: String) -> Result<Self, String> {
        let hash = blake3::Hash::from_hex(hex);
        hash.map(Self)
            .map_err(|_| "not the hash of a secret".into())
    }
}

impl From<SecretHash> for String {
    fn from(hash: SecretHash) -> Self {
        hash.0.to_hex().to_string()
    }
}

/// Proof of possession of a token. The token's text cannot be recovered from it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proof {
    id: String,
    secret: SecretHash,
}

impl Proof {
    /// Derives the proof from a token's text.
    pub(crate) fn of(text: &str) -> Result<Self, InvalidToken> {
        let (id, secret) = parts(text).ok_or(InvalidToken::Unknown)?;
        Ok(Self {
            id: id.to_owned(),
            secret: SecretHash::of(&secret),
        })
    }

    /// Checks whether both have the same token ID. Does not compare the secret hashes.
    pub(crate) fn is_same_token(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

/// The random bytes of a new token.
#[derive(Clone, Copy)]
pub(crate) struct RandomBytes {
    id: [u8; ID_BYTES],
    secret: [u8; SECRET_BYTES],
}

impl RandomBytes {
    /// Generates a random ID and secret.
    pub(crate) fn new() -> Self {
        Self {
            id: rand::random(),
            secret: rand::random(),
        }
    }
}

/// The text of a token, with its secret. Its `Debug` output hides it from logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Secret(String);

impl Secret {
    fn new(id: &str, secret: &[u8; SECRET_BYTES]) -> Self {
        Self(format!("{PREFIX}_{id}_{}", hex(secret)))
    }

    /// Returns the token's text, which is shown once, when the token is created.
    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

debug_by_name!(SecretHash, Proof, RandomBytes, Secret);

impl Token {
    /// Creates a token from a validated request.
    pub(crate) fn create(
        request: &TokenRequest,
        random: &RandomBytes,
        now_ms: u64,
        by: &str,
    ) -> (Self, Secret) {
        let id = hex(&random.id);
        let secret = Secret::new(&id, &random.secret);
        let lifetime = request.expires.map(|span| millis(span.0));
        let token = Self {
            id,
            name: request.name.clone(),
            role: request.role,
            sites: request.sites.clone(),
            certificates: request.certificates.clone(),
            created_at: now_ms,
            created_by: by.to_owned(),
            expires_at: lifetime.map(|lifetime| now_ms.saturating_add(lifetime)),
            rotated_at: None,
            secret: SecretHash::of(&random.secret),
            former: None,
        };
        (token, secret)
    }

    /// Replaces the secret. The current one stays valid for `grace`; any older one becomes invalid immediately.
    pub(crate) fn rotate(&mut self, random: &RandomBytes, grace: Duration, now_ms: u64) -> Secret {
        let current = std::mem::replace(&mut self.secret, SecretHash::of(&random.secret));
        self.former = (!grace.is_zero()).then(|| PreviousSecret {
            secret: current,
            until: now_ms.saturating_add(millis(grace)),
        });
        self.rotated_at = Some(now_ms);
        Secret::new(&self.id, &random.secret)
    }

    /// Returns the entry that the trust list gets when the token's current secret ends.
    pub(crate) fn withdrawal_id(&self) -> String {
        wire::withdrawal_id(self.secret.0.as_bytes())
    }

    /// Checks whether the token has expired.
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at.is_some_and(|at| at <= now_ms)
    }

    /// Returns the public part of the token.
    pub(crate) fn status(&self, now_ms: u64) -> TokenStatus {
        let former = self.former.as_ref().map(|former| former.until);
        TokenStatus {
            id: self.id.clone(),
            name: self.name.clone(),
            role: self.role,
            sites: self.sites.clone(),
            certificates: self.certificates.clone(),
            created_at: self.created_at,
            created_by: self.created_by.clone(),
            expires_at: self.expires_at,
            rotated_at: self.rotated_at,
            former_until: former.filter(|until| *until > now_ms),
            expired: self.is_expired(now_ms),
        }
    }

    fn accepts_secret(&self, secret: &SecretHash, now_ms: u64) -> bool {
        let former = self.former.as_ref().filter(|f| f.until > now_ms);
        // Always compare with both secrets, so that timing does not reveal which one matched.
        let current = self.secret == *secret;
        former.is_some_and(|former| former.secret == *secret) | current
    }
}

/// The reason why a token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidToken {
    /// The ID or the secret is unknown; the response does not reveal which.
    #[error("unknown token: it is misspelt, or was revoked or replaced")]
    Unknown,
    #[error("this token has expired: create a new one with `control-plane tokens create`")]
    Expired,
}

/// The reason why a change to the token set is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokensError {
    #[error("the limit of {TOKENS_MAX} tokens is reached: revoke some")]
    TooMany,
    /// The first token is not a non-expiring admin token, so administrators could be locked out.
    #[error(
        "the first token must be an admin token that does not expire: once it exists, every change requires a token"
    )]
    NoAdmin,
    /// The token is the last non-expiring admin token, so revoking it could lock administrators out.
    #[error(
        "this is the last admin token that does not expire: first create another one, or revoke all other tokens"
    )]
    LastAdmin,
    /// Another token has this name, so logs would not distinguish them.
    #[error("token {id} already has this name: revoke it, or choose another name")]
    SameName { id: String },
    #[error("no such token; `control-plane tokens list` lists them")]
    NoToken,
}

/// A snapshot of all tokens of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tokens(HashMap<String, Token>);

impl Tokens {
    /// Parses the output of [`Tokens::to_json`].
    pub(crate) fn from_json(json: &[u8]) -> Result<Self, serde_json::Error> {
        let tokens: Vec<Token> = serde_json::from_slice(json)?;
        let by_id = tokens.into_iter().map(|token| (token.id.clone(), token));
        Ok(Self(by_id.collect()))
    }

    /// Adds the tokens from the output of [`Tokens::newer_roles_to_json`].
    pub(crate) fn with_newer_roles(mut self, json: &[u8]) -> Result<Self, serde_json::Error> {
        self.0.extend(Self::from_json(json)?.0);
        Ok(self)
    }

    /// Serializes the tokens whose roles the first preview release knows, in creation order.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        self.part(false)
    }

    /// Serializes the tokens with [newer roles](Role::is_newer).
    pub(crate) fn newer_roles_to_json(&self) -> Vec<u8> {
        self.part(true)
    }

    fn part(&self, is_newer: bool) -> Vec<u8> {
        let mut tokens = self.in_order();
        tokens.retain(|token| token.role.is_newer() == is_newer);
        serde_json::to_vec(&tokens).expect("tokens are plain data")
    }

    /// Checks whether there are no tokens, in which case only local requests may change anything. Tokens with newer
    /// roles do not count: a control plane of the first preview release may have revoked all the others.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.values().all(|token| token.role.is_newer())
    }

    /// Looks up and verifies a token by its text.
    pub(crate) fn find(&self, text: &str, now_ms: u64) -> Result<&Token, InvalidToken> {
        self.verify(&Proof::of(text)?, now_ms)
    }

    /// Returns the token that a proof belongs to, if the token and the proof's secret are still valid.
    pub(crate) fn verify(&self, proof: &Proof, now_ms: u64) -> Result<&Token, InvalidToken> {
        let token = self.0.get(&proof.id).ok_or(InvalidToken::Unknown)?;
        if !token.accepts_secret(&proof.secret, now_ms) {
            return Err(InvalidToken::Unknown);
        }
        // Check expiry after the secret, so that only the owner of the token learns that it has expired.
        if token.is_expired(now_ms) {
            Err(InvalidToken::Expired)
        } else {
            Ok(token)
        }
    }

    /// Returns all tokens in creation order.
    pub(crate) fn in_order(&self) -> Vec<&Token> {
        let mut tokens: Vec<&Token> = self.0.values().collect();
        tokens.sort_by_key(|token| (token.created_at, &token.id));
        tokens
    }

    /// Returns the token with this ID.
    pub(crate) fn get(&self, id: &str) -> Option<&Token> {
        self.0.get(id)
    }

    /// Returns a copy of the set with `token` added.
    pub(crate) fn with(&self, token: Token) -> Result<Self, TokensError> {
        if self.0.len() >= TOKENS_MAX {
            return Err(TokensError::TooMany);
        }
        if self.is_empty() && !is_permanent_admin(&token) {
            return Err(TokensError::NoAdmin);
        }
        if let Some(other) = self.0.values().find(|other| other.name == token.name) {
            let id = other.id.clone();
            return Err(TokensError::SameName { id });
        }
        let mut tokens = self.clone();
        tokens.0.insert(token.id.clone(), token);
        Ok(tokens)
    }

    /// Returns a copy of the set without this token, and the removed token.
    pub(crate) fn without(&self, id: &str) -> Result<(Self, Token), TokensError> {
        let mut tokens = self.clone();
        let token = tokens.0.remove(id).ok_or(TokensError::NoToken)?;
        let is_last = is_permanent_admin(&token) && !tokens.0.values().any(is_permanent_admin);
        if is_last && !tokens.0.is_empty() {
            return Err(TokensError::LastAdmin);
        }
        Ok((tokens, token))
    }

    /// Rotates a token's secret. Returns the new set, the token, and its new secret.
    pub(crate) fn rotated(
        &self,
        id: &str,
        random: &RandomBytes,
        grace: Duration,
        now_ms: u64,
    ) -> Result<(Self, Token, Secret), TokensError> {
        let mut tokens = self.clone();
        let token = tokens.0.get_mut(id).ok_or(TokensError::NoToken)?;
        let secret = token.rotate(random, grace, now_ms);
        let token = token.clone();
        Ok((tokens, token, secret))
    }

    /// Returns a copy of the set plus the admin token created by `tokens reset`; with `revoke_others`, all other tokens
    /// are dropped. If the name is taken, a number is appended.
    pub(crate) fn with_reset_token(&self, mut token: Token, revoke_others: bool) -> Self {
        let mut tokens = if revoke_others {
            Self::default()
        } else {
            self.clone()
        };
        let taken = |name: &str| tokens.0.values().any(|other| other.name == name);
        let name = token.name.clone();
        let mut number = 2;
        while taken(&token.name) {
            token.name = format!("{name}-{number}");
            number += 1;
        }
        tokens.0.insert(token.id.clone(), token);
        tokens
    }

    /// Returns the set in which the token `id` expires at `now_ms`, and that token. It may be the last admin token.
    pub(crate) fn expired(&self, id: &str, now_ms: u64) -> Result<(Self, Token), TokensError> {
        let mut token = self.get(id).ok_or(TokensError::NoToken)?.clone();
        token.expires_at = Some(now_ms);
        let mut tokens = self.clone();
        tokens.0.insert(token.id.clone(), token.clone());
        Ok((tokens, token))
    }

    /// Returns the [`Token::withdrawal_id`] of each token.
    pub(crate) fn withdrawal_ids(&self) -> std::collections::BTreeSet<String> {
        self.0.values().map(Token::withdrawal_id).collect()
    }
}

fn is_permanent_admin(token: &Token) -> bool {
    token.role == Role::Admin && token.expires_at.is_none()
}

/// Splits a token's text into its ID and secret.
fn parts(text: &str) -> Option<(&str, [u8; SECRET_BYTES])> {
    if text.len() > TOKEN_BYTES_MAX {
        return None;
    }
    let (id, secret) = text
        .strip_prefix(PREFIX)?
        .strip_prefix('_')?
        .split_once('_')?;
    // Reuse the hex parser for hashes: a hash is as long as a secret, and the parser accepts either case.
    let secret = *blake3::Hash::from_hex(secret).ok()?.as_bytes();
    Some((id, secret))
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests;
