//! The text form of the tokens that people copy between machines.
//!
//! ```text
//! a prefix and, in base64: version 1 | content | checksum 4
//! ```

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Serialize, de::DeserializeOwned};

/// Prefix of API tokens, which users may supply by mistake.
const API_TOKEN_PREFIX: &str = "cdn_";
const VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 4;
/// Maximum token length in characters: enough for a few URLs of the maximum length that gossip allows.
const TOKEN_BYTES_MAX: usize = 8 << 10;

/// A kind of token.
#[derive(Debug, PartialEq, Eq)]
pub struct TokenKind {
    pub(super) name: &'static str,
    /// The prefix, by which people and secret scanners recognise a token.
    pub(super) prefix: &'static str,
    /// The command that creates one.
    pub(super) command: &'static str,
}

/// The reason why a string is not a valid token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// The string is not a token of this kind.
    #[error("not a {name} token: a {name} token begins with {prefix}; create one with `{command}`", name = .0.name, prefix = .0.prefix, command = .0.command)]
    NotAToken(&'static TokenKind),
    /// The string is a token for the control plane API.
    #[error("this is an API token, not a {name} token: create a {name} token with `{command}`", name = .0.name, command = .0.command)]
    ApiToken(&'static TokenKind),
    /// The token is truncated or corrupt.
    #[error("this token is truncated or corrupt: copy the whole token that `{}` printed", .0.command)]
    Damaged(&'static TokenKind),
    /// The token has an unsupported version.
    #[error(
        "this token is from a newer version: install the same version as the control plane on this machine"
    )]
    NewerVersion,
}

impl TokenKind {
    /// Returns a token with this content: one word of letters, digits, `-` and `_`.
    pub(super) fn write(&self, content: &impl Serialize) -> String {
        let mut bytes = vec![VERSION];
        bytes.extend(postcard::to_stdvec(content).expect("plain data always serializes"));
        let checksum = checksum(&bytes);
        bytes.extend(checksum);
        format!("{}{}", self.prefix, URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Parses a pasted token. Ignores line breaks, quotes, email quote markers and a preceding command.
    pub(super) fn read<T: DeserializeOwned>(&'static self, text: &str) -> Result<T, BadToken> {
        let is_letter = |c: &char| c.is_ascii_alphanumeric() || matches!(*c, '-' | '_');
        let letters = text.chars().filter(is_letter);
        let text: String = letters.take(TOKEN_BYTES_MAX).collect();
        let Some((_, encoded)) = text.split_once(self.prefix) else {
            return Err(if text.starts_with(API_TOKEN_PREFIX) {
                BadToken::ApiToken(self)
            } else {
                BadToken::NotAToken(self)
            });
        };
        let damaged = BadToken::Damaged(self);
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| damaged)?;
        let parts = bytes.split_last_chunk::<CHECKSUM_BYTES>();
        let whole = parts.filter(|(content, found)| checksum(content) == **found);
        match whole.and_then(|(content, _)| content.split_first()) {
            Some((&VERSION, content)) => postcard::from_bytes(content).map_err(|_| damaged),
            Some(_) => Err(BadToken::NewerVersion),
            None => Err(damaged),
        }
    }
}

pub(super) fn checksum(content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut checksum = [0; CHECKSUM_BYTES];
    checksum.copy_from_slice(&blake3::hash(content).as_bytes()[..CHECKSUM_BYTES]);
    checksum
}
