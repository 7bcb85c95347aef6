//! Logins that belong to a connection (NTLM, and Negotiate as many servers implement it): the origin treats all later
//! requests on that connection as logged in. On a shared connection, the next visitor would be logged in as well. So
//! each visitor with such a login gets its own connection to the origin, for as long as the visitor's connection lives.

use std::sync::{Arc, Mutex};

use http::{HeaderMap, header};
use tokio::sync::MutexGuard;

use super::opener::Link;
use crate::locked;

/// Authentication schemes that log in a connection instead of a request (RFC 4559, and Microsoft's NTLM).
const SCHEMES: [&[u8]; 2] = [b"ntlm", b"negotiate"];

/// Checks whether these credentials or challenges use a connection-based scheme.
pub(super) fn is_connection_based(value: &[u8]) -> bool {
    value.split(|&byte| byte == b',').any(|part| {
        let scheme = part.trim_ascii().split(|&byte| byte == b' ').next();
        let scheme = scheme.unwrap_or_default();
        SCHEMES.iter().any(|own| scheme.eq_ignore_ascii_case(own))
    })
}

/// Checks whether a request with these headers starts or continues a connection-based login.
pub fn is_login_request(headers: &HeaderMap) -> bool {
    has(headers, header::AUTHORIZATION)
}

/// Checks whether a response with these headers offers or continues a connection-based login.
pub(super) fn is_offered(headers: &HeaderMap) -> bool {
    has(headers, header::WWW_AUTHENTICATE) || has(headers, header::PROXY_AUTHENTICATE)
}

fn has(headers: &HeaderMap, name: header::HeaderName) -> bool {
    let mut values = headers.get_all(name).iter();
    values.any(|value| is_connection_based(value.as_bytes()))
}

/// The connection to the origin that is reserved for one connection of a visitor. Clones share it; dropping the last
/// one closes it. A request carries it among its extensions.
#[derive(Clone, Default)]
pub struct Login(Arc<Inner>);

#[derive(Default)]
struct Inner {
    is_pinned: bool,
    /// Held while a request is being sent: over HTTP/2, a visitor sends several at once.
    send_lock: tokio::sync::Mutex<()>,
    reserved: Mutex<Option<ReservedConnection>>,
}

/// A connection, and the origin that it leads to.
struct ReservedConnection {
    origin: String,
    link: Link,
}

runtime::debug_by_name!(Login);

impl Login {
    /// Creates the login of a visitor's connection, which pins all its further requests to the reserved connection.
    pub fn pinned() -> Self {
        Self(Arc::new(Inner {
            is_pinned: true,
            ..Inner::default()
        }))
    }

    /// Checks whether the login belongs to a visitor's connection, and not only to one request.
    pub(super) fn is_pinned(&self) -> bool {
        self.0.is_pinned
    }

    /// Waits until no other request is being sent on the connection. The caller sets the deadline.
    pub(super) async fn lock_sending(&self) -> MutexGuard<'_, ()> {
        self.0.send_lock.lock().await
    }

    /// Returns the origin of the reserved connection, if there is one.
    pub(crate) fn origin(&self) -> Option<String> {
        locked(&self.0.reserved)
            .as_ref()
            .map(|reserved| reserved.origin.clone())
    }

    /// Takes the connection if it leads to `origin`, and drops it otherwise.
    pub(super) fn take(&self, origin: &str) -> Option<Link> {
        let reserved = locked(&self.0.reserved)
            .take()
            .filter(|reserved| reserved.origin == origin);
        reserved.map(|reserved| reserved.link)
    }

    pub(super) fn keep(&self, origin: String, link: Link) {
        *locked(&self.0.reserved) = Some(ReservedConnection { origin, link });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ntlm_and_negotiate_are_connection_based() {
        for (value, expected) in [
            ("NTLM", true),
            ("NTLM TlRMTVNTUAABAAAA", true),
            ("ntlm", true),
            ("Negotiate", true),
            ("Negotiate YIIJvwYG", true),
            ("Basic realm=\"a\", NTLM", true),
            ("Basic bnRsbTpuZWdvdGlhdGU=", false),
            ("Basic realm=\"ntlm\"", false),
            ("Digest realm=\"x\", nonce=\"ntlm\"", false),
            ("Bearer ntlm", false),
            ("NTLMv3", false),
            ("", false),
        ] {
            assert_eq!(is_connection_based(value.as_bytes()), expected, "{value}");
        }
    }
}
