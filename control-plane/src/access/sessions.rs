//! Browser sessions. Each represents a token, and ends when that token is revoked, expires, or gets a new secret (after
//! the old secret's grace period).
//!
//! Sessions are kept only in memory, keyed by the hash of their secret. They end when the control plane restarts, and
//! are not shared with other control planes.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use runtime::{clock::millis, sync::locked};

use super::tokens::{Proof, Tokens, hex};

/// How long a session lasts.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// Maximum number of sessions per token; the oldest is evicted. Tokens are limited too, so the total is bounded.
const SESSIONS_PER_TOKEN_MAX: usize = 20;

/// All sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<HashMap<blake3::Hash, Session>>);

#[derive(Debug)]
struct Session {
    proof: Proof,
    /// Expiry time, in Unix milliseconds.
    expires_at: u64,
}

impl Sessions {
    /// Starts a session, and returns its secret for the cookie.
    pub(crate) fn begin(&self, proof: Proof, tokens: &Tokens, now_ms: u64) -> String {
        let secret = hex(&rand::random::<[u8; 32]>());
        let lifetime = millis(SESSION_LIFETIME);
        let mut all = locked(&self.0);
        all.retain(|_, session| {
            session.expires_at > now_ms && tokens.verify(&session.proof, now_ms).is_ok()
        });
        let token_sessions = all
            .iter()
            .filter(|(_, session)| session.proof.is_same_token(&proof));
        let token_sessions: Vec<_> = token_sessions
            .map(|(key, one)| (one.expires_at, *key))
            .collect();
        if token_sessions.len() >= SESSIONS_PER_TOKEN_MAX
            && let Some((_, oldest)) = token_sessions.iter().min_by_key(|(ends_at, _)| *ends_at)
        {
            all.remove(oldest);
        }
        let session = Session {
            proof,
            expires_at: now_ms.saturating_add(lifetime),
        };
        all.insert(key(&secret), session);
        secret
    }

    /// Returns the proof of a session's token, unless the session has ended.
    pub(crate) fn find(&self, secret: &str, tokens: &Tokens, now_ms: u64) -> Option<Proof> {
        let all = locked(&self.0);
        let session = all.get(&key(secret))?;
        let is_open = session.expires_at > now_ms && tokens.verify(&session.proof, now_ms).is_ok();
        is_open.then(|| session.proof.clone())
    }

    /// Ends a session.
    pub(crate) fn end(&self, secret: &str) {
        locked(&self.0).remove(&key(secret));
    }
}

fn key(secret: &str) -> blake3::Hash {
    blake3::hash(secret.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::tokens::{RandomBytes, Role, Token, TokenRequest};

    const NOW: u64 = 1_780_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    fn with_token(tokens: &Tokens, name: &str, expires: Option<&str>) -> (Tokens, Proof, String) {
        let request = TokenRequest {
            name: name.into(),
            role: Role::Admin,
            sites: vec![],
            certificates: vec![],
            expires: expires.map(|span| span.parse().unwrap()),
        };
        let (token, secret) = Token::create(&request, &RandomBytes::new(), NOW, "x");
        let id = token.id.clone();
        let proof = Proof::of(secret.reveal()).unwrap();
        (tokens.with(token).unwrap(), proof, id)
    }

    #[test]
    fn a_session_ends_with_its_token_and_after_a_week() {
        let (tokens, proof, _) = with_token(&Tokens::default(), "lasting", None);
        let (tokens, short, short_id) = with_token(&tokens, "short", Some("1d"));
        let sessions = Sessions::default();
        let long = sessions.begin(proof, &tokens, NOW);
        let brief = sessions.begin(short, &tokens, NOW);
        let is_open =
            |secret: &str, tokens: &Tokens, now| sessions.find(secret, tokens, now).is_some();
        for (after, expected) in [
            (0, (true, true)),
            (DAY_MS, (true, false)),
            (7 * DAY_MS, (false, false)),
        ] {
            let now = NOW + after;
            let found = (is_open(&long, &tokens, now), is_open(&brief, &tokens, now));
            assert_eq!(found, expected, "{after}");
        }
        assert!(!is_open("", &tokens, NOW) && !is_open("x", &tokens, NOW));
        let (revoked, _) = tokens.without(&short_id).unwrap();
        assert!(!is_open(&brief, &revoked, NOW));
        // Rotating a secret without a grace period ends the sessions of the old secret.
        let (rotated, ..) = tokens
            .rotated(&short_id, &RandomBytes::new(), Duration::ZERO, NOW)
            .unwrap();
        assert!(!is_open(&brief, &rotated, NOW));
        sessions.end(&long);
        assert!(!is_open(&long, &tokens, NOW) && is_open(&brief, &tokens, NOW));
    }

    #[test]
    fn sessions_are_limited_per_token() {
        let (tokens, proof, _) = with_token(&Tokens::default(), "a", None);
        let (tokens, other, _) = with_token(&tokens, "b", None);
        let sessions = Sessions::default();
        let of_other = sessions.begin(other, &tokens, NOW);
        let all: Vec<_> = (1..=30)
            .map(|n| sessions.begin(proof.clone(), &tokens, NOW + n))
            .collect();
        let open = all
            .iter()
            .map(|secret| sessions.find(secret, &tokens, NOW + 30).is_some());
        let open: Vec<_> = open.collect();
        assert_eq!(
            open.iter().filter(|open| **open).count(),
            SESSIONS_PER_TOKEN_MAX
        );
        assert!(!open[0] && open[29]);
        assert!(sessions.find(&of_other, &tokens, NOW + 30).is_some());
    }
}
