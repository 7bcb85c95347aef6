//! ACME challenges (RFC 8555 §8): how they are published and served, and the self-check that precedes an order.

use api_client::{Connection, read_body};
use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, header};
use runtime::{net::Net, timer::TimeLimit};
use tokio::time::timeout;

use crate::names::is_public;

/// The path prefix of HTTP challenges (RFC 8555 §8.3).
pub const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Maximum length of a token. CAs send 22 to 64 characters.
const TOKEN_BYTES_MAX: usize = 256;
/// The token that [`self_check`] requests. Nodes always respond to it.
const SELF_CHECK_TOKEN: &str = "geo-cdn-self-check";
/// Timeout for [`self_check`], including the DNS lookup.
const SELF_CHECK_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);

/// A way to prove control of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChallengeKind {
    /// HTTP-01. The published value is the token.
    Http,
    /// DNS-01. The published value is the text of the TXT record.
    Dns,
}

/// The nodes that serve challenges. `name` is the host or wildcard of an order.
#[async_trait]
pub trait AcmeChallenges: Send + Sync {
    /// Checks whether a CA that validates `name` would find a published value.
    async fn is_reachable(&self, kind: ChallengeKind, name: &str) -> bool;

    /// Publishes the value, and waits until all nodes serve it.
    ///
    /// # Errors
    ///
    /// The reason why the value is not published.
    async fn publish(&self, kind: ChallengeKind, name: &str, value: String) -> Result<(), String>;

    /// Removes the value of `name`, if there is one.
    async fn withdraw(&self, kind: ChallengeKind, name: &str);
}

/// Returns the token in the path of an HTTP challenge, or `None` for any other path.
pub fn acme_challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(ACME_CHALLENGE_PATH)?;
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
    ((1..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(is_allowed)).then_some(token)
}

/// Returns the response body for the HTTP challenge at `path`: the token, a dot and the account key's thumbprint.
/// Returns `None` unless the token `is_ours`, because the origin may have an ACME client of its own.
pub fn acme_challenge_response(
    path: &str,
    thumbprint: &str,
    is_ours: impl FnOnce(&str) -> bool,
) -> Option<String> {
    let token = acme_challenge_token(path)?;
    (token == SELF_CHECK_TOKEN || is_ours(token)).then(|| format!("{token}.{thumbprint}"))
}

/// Checks whether port 80 of `name` reaches a node with this account. A private name passes without a request, because
/// the check protects the rate limits of public CAs.
pub async fn self_check(net: &dyn Net, name: &str, thumbprint: &str) -> bool {
    if !is_public(name) {
        return !name.starts_with('*');
    }
    let expected = format!("{SELF_CHECK_TOKEN}.{thumbprint}");
    let fetch = async {
        let stream = net.connect(&format!("{name}:80")).await.ok()?;
        let mut connection = Connection::new(stream).await.ok()?;
        let request = Request::get(format!("{ACME_CHALLENGE_PATH}{SELF_CHECK_TOKEN}"))
            .header(header::HOST, name)
            .body(Bytes::new());
        let response = connection.send(request.ok()?).await.ok()?;
        read_body(response.into_body(), expected.len()).await.ok()
    };
    let body = timeout(SELF_CHECK_TIMEOUT.get(), fetch)
        .await
        .ok()
        .flatten();
    body.is_some_and(|body| body == expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_tokens_of_our_own_get_a_response() {
        for (path, response) in [
            ("/.well-known/acme-challenge/a-B_9", Some("a-B_9.thumb")),
            ("/.well-known/acme-challenge/foreign", None),
            ("/.well-known/acme-challenge/", None),
            ("/.well-known/acme-challenge/a/b", None),
            ("/.well-known/acme-challenge/a?b", None),
            ("/.well-known/acme-challenge/<p>", None),
            ("/.well-known/acme-challenge", None),
            ("/x/.well-known/acme-challenge/a", None),
        ] {
            let actual = acme_challenge_response(path, "thumb", |token| token != "foreign");
            assert_eq!(actual.as_deref(), response, "{path}");
        }
        let long = format!("{ACME_CHALLENGE_PATH}{}", "a".repeat(TOKEN_BYTES_MAX + 1));
        assert_eq!(acme_challenge_token(&long), None);
        let check = format!("{ACME_CHALLENGE_PATH}{SELF_CHECK_TOKEN}");
        assert!(acme_challenge_response(&check, "thumb", |_| false).is_some());
    }
}
