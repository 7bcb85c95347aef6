//! One invitation: how many machines may join, until when, and which machines presented its token. Pure: the time is an
//! argument.

use std::{net::IpAddr, time::Duration};

use crypto::identity::PublicKey;
use membership::node::NodeId;
use runtime::{
    clock::{millis, utc},
    label,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::quantity::Span;
use wire::Trust;

/// Maximum number of machines per invitation.
const USES_MAX: u32 = 100;
/// Default lifetime of an invitation.
const TTL_DEFAULT: Duration = Duration::from_secs(3_600);
const TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum lifetime of an invitation. It is limited because the token grants access to the cluster.
const TTL_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Maximum length of a region label, as in the edge configuration.
const REGION_BYTES_MAX: usize = 64;
/// Maximum number of refused attempts that are recorded and reported; a copied token may be retried indefinitely.
const REFUSED_MAX: usize = 20;
/// How long a name stays reserved for the machine that was admitted with it, to give gossip time to discover it.
const NAME_RESERVED_MS: u64 = 120_000;
/// Maximum number of machines named in an error message.
const NAMED_MAX: usize = 3;

/// The body of `POST /v1/invitations`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct InvitationRequest {
    /// The number of machines that may join; defaults to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = USES_MAX))]
    pub uses: Option<u32>,
    /// The invitation's lifetime; defaults to [`TTL_DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(description = "The invitation's lifetime; 1h by default, 7d at most.")]
    pub ttl: Option<Span>,
    /// The region of the joining machines; by default, it is derived from each machine's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = REGION_BYTES_MAX))]
    pub region: String,
    /// The base URLs at which the machines reach control planes; defaults to the advertised URLs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        description = "The base URLs at which the machines reach control planes, at most 4; defaults to the \
            advertised URLs."
    )]
    pub urls: Vec<String>,
}

impl InvitationRequest {
    /// Validates everything except the URLs.
    pub(crate) fn check(&self) -> Result<(), (&'static str, String)> {
        let uses = self.uses.unwrap_or(1);
        if !(1..=USES_MAX).contains(&uses) {
            return Err(("uses", format!("1 to {USES_MAX}, not {uses}")));
        }
        if !(TTL_MIN..=TTL_MAX).contains(&self.lifetime()) {
            let reason = format!("{} to {}", Span(TTL_MIN), Span(TTL_MAX));
            return Err(("ttl", reason));
        }
        let is_label =
            self.region.len() <= REGION_BYTES_MAX && !self.region.chars().any(char::is_control);
        if is_label {
            Ok(())
        } else {
            let reason = format!("at most {REGION_BYTES_MAX} printable characters");
            Err(("region", reason))
        }
    }

    fn lifetime(&self) -> Duration {
        self.ttl.map_or(TTL_DEFAULT, |ttl| ttl.0)
    }
}

/// A machine's attempt to join with the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JoiningMachine")]
pub(crate) struct Attempt {
    /// The time of the attempt, in Unix milliseconds.
    pub at: u64,
    /// The node name that the machine requested.
    pub node: NodeId,
    /// The machine's address, as the control plane saw it.
    pub from: IpAddr,
    /// The machine's public key.
    pub key: PublicKey,
}

/// A stored invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitation {
    /// The public ID: 12 hex digits.
    pub id: String,
    /// Creation time, in Unix milliseconds.
    pub created_at: u64,
    pub created_by: String,
    /// Expiry time, in Unix milliseconds.
    pub expires_at: u64,
    /// The number of machines that may join with the invitation.
    pub uses: u32,
    /// The region of the joining machines; if empty, it is derived from their addresses.
    #[serde(default)]
    pub region: String,
    /// The token's secret, encrypted with the cluster secret.
    pub secret: String,
    /// The machines that have joined, each once.
    #[serde(default)]
    pub admitted: Vec<Attempt>,
    /// The machines that tried to join after the invitation was no longer valid.
    #[serde(default)]
    pub refused: Vec<Attempt>,
    /// The time of withdrawal, in Unix milliseconds, and its cause: the name of an API token, or a node's revocation.
    #[serde(default)]
    pub withdrawn: Option<(u64, String)>,
}

label! {
    /// The validity of an invitation.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[schemars(inline)]
    pub(crate) enum State {
        Open = "open",
        /// The maximum number of machines has joined.
        Used = "used",
        Expired = "expired",
        Withdrawn = "withdrawn",
    }
}

/// The result of an [`Attempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinResult {
    Admitted,
    /// The machine was already admitted, and is retrying, for example after a lost response.
    AlreadyAdmitted,
    /// Another machine has just been admitted with this name.
    NameTaken,
    Refused(State),
    /// The attempt is refused, and not recorded because there have been too many refusals.
    RefusedUnrecorded(State),
}

impl Invitation {
    /// Creates an invitation from a validated request.
    pub(crate) fn new(
        request: &InvitationRequest,
        id: String,
        secret: String,
        now_ms: u64,
        by: &str,
    ) -> Self {
        let lifetime = millis(request.lifetime());
        Self {
            id,
            created_at: now_ms,
            created_by: by.to_owned(),
            expires_at: now_ms.saturating_add(lifetime),
            uses: request.uses.unwrap_or(1),
            region: request.region.clone(),
            secret,
            admitted: Vec::new(),
            refused: Vec::new(),
            withdrawn: None,
        }
    }

    /// Withdraws the invitation if a node was revoked after its creation, because that node may know the token.
    pub(crate) fn apply_revocations(&mut self, trust: &Trust) {
        let since = self.created_at;
        let revoked = trust.revoked.iter().find(|one| one.at >= since);
        if let Some(revoked) = revoked.filter(|_| self.withdrawn.is_none()) {
            self.withdrawn = Some((revoked.at, format!("the revocation of {}", revoked.node)));
        }
    }

    /// Returns the invitation's state at `now_ms`.
    pub(crate) fn state(&self, now_ms: u64) -> State {
        match () {
            () if self.withdrawn.is_some() => State::Withdrawn,
            () if self.admitted.len() >= self.uses as usize => State::Used,
            () if self.expires_at <= now_ms => State::Expired,
            () => State::Open,
        }
    }

    /// Decides and records an attempt to join.
    pub(crate) fn record_attempt(&mut self, attempt: Attempt) -> JoinResult {
        let now_ms = attempt.at;
        let is_known = self.admitted.iter().any(|one| one.key == attempt.key);
        let is_unexpired = self.withdrawn.is_none() && self.expires_at > now_ms;
        if is_known && is_unexpired {
            return JoinResult::AlreadyAdmitted;
        }
        let state = self.state(now_ms);
        if state != State::Open {
            if self.refused.len() >= REFUSED_MAX {
                return JoinResult::RefusedUnrecorded(state);
            }
            self.refused.push(attempt);
            return JoinResult::Refused(state);
        }
        let is_new = |one: &&Attempt| one.at.saturating_add(NAME_RESERVED_MS) > now_ms;
        let mut others = self.admitted.iter().filter(is_new);
        if others.any(|one| one.node == attempt.node) {
            return JoinResult::NameTaken;
        }
        self.admitted.push(attempt);
        JoinResult::Admitted
    }

    /// Explains to the operator why the invitation is no longer valid, and what to do.
    pub(crate) fn end_reason(&self, state: State) -> String {
        let id = &self.id;
        let another = "create a new token with `control-plane nodes invite`";
        match state {
            State::Open => format!("invitation {id} is valid"),
            State::Expired => format!(
                "this token (invitation {id}) expired at {}: {another}",
                format_time(self.expires_at)
            ),
            State::Withdrawn => {
                let (at, by) = self.withdrawn.clone().unwrap_or_default();
                format!(
                    "this token (invitation {id}) was withdrawn by {by} at {}: {another}",
                    format_time(at)
                )
            }
            State::Used => format!(
                "this token (invitation {id}) is used up: {}. If you do not know that machine, the token was copied: \
                 lock it out with `control-plane nodes revoke NAME`. Otherwise, {another}",
                self.users()
            ),
        }
    }

    /// Describes the last machines that joined: when, and from which address.
    pub(crate) fn users(&self) -> String {
        let more = self.admitted.len().saturating_sub(NAMED_MAX);
        let last = self.admitted.iter().skip(more).map(|one| {
            let Attempt { at, node, from, .. } = one;
            format!("{node} joined with it from {from} at {}", format_time(*at))
        });
        let mut description: Vec<_> = last.collect();
        if more > 0 {
            description.insert(0, format!("{more} others"));
        }
        description.join(", ")
    }
}

/// Formats a time such as `2026-12-18 09:05 UTC`.
pub(crate) fn format_time(unix_ms: u64) -> String {
    utc(unix_ms).strftime("%F %R UTC").to_string()
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;
    use wire::RevokedNode;

    use super::*;

    const NOW: u64 = 1_780_000_000_000;

    fn invitation(uses: u32) -> Invitation {
        let request = InvitationRequest {
            uses: Some(uses),
            ..InvitationRequest::default()
        };
        Invitation::new(&request, "0123456789ab".into(), "sealed".into(), NOW, "ops")
    }

    fn attempt(node: &str, after_ms: u64) -> Attempt {
        Attempt {
            at: NOW + after_ms,
            node: node.parse().unwrap(),
            from: [192, 0, 2, 7].into(),
            key: NodeKey::generate().public(),
        }
    }

    #[test]
    fn an_invitation_admits_only_its_number_of_uses() {
        let mut one = invitation(2);
        let first = attempt("a", 0);
        assert_eq!(one.record_attempt(first.clone()), JoinResult::Admitted);
        // A second machine with the same host name is refused.
        assert_eq!(
            one.record_attempt(attempt("a", 5_000)),
            JoinResult::NameTaken
        );
        assert_eq!(
            one.record_attempt(attempt("b", 5_000)),
            JoinResult::Admitted
        );
        assert_eq!(one.state(NOW), State::Used);
        assert_eq!(
            one.record_attempt(attempt("c", 6_000)),
            JoinResult::Refused(State::Used)
        );
        // The same machine may retry after a lost response or a restart.
        let again = Attempt {
            at: NOW + 3_599_999,
            ..first.clone()
        };
        assert_eq!(one.record_attempt(again), JoinResult::AlreadyAdmitted);
        let late = Attempt {
            at: NOW + 3_600_000,
            ..first
        };
        assert_eq!(one.record_attempt(late), JoinResult::Refused(State::Used));
        assert_eq!((one.admitted.len(), one.refused.len()), (2, 2));
        for _ in 2..REFUSED_MAX {
            one.record_attempt(attempt("c", 6_000));
        }
        let often = JoinResult::RefusedUnrecorded(State::Used);
        assert_eq!(one.record_attempt(attempt("c", 6_000)), often);
        assert_eq!(one.refused.len(), REFUSED_MAX);
    }

    #[test]
    fn an_ended_invitation_gives_the_reason() {
        let mut used = invitation(1);
        used.record_attempt(attempt("fra-1", 60_000));
        let description = used.end_reason(used.state(NOW));
        let by = "is used up: fra-1 joined with it from 192.0.2.7 at 2026-05-28 20:27 UTC. If you";
        assert!(description.contains(by), "{description}");
        let expired = invitation(1);
        let after = expired.expires_at;
        assert_eq!(expired.state(after - 1), State::Open);
        let description = expired.end_reason(expired.state(after));
        assert!(
            description.contains("expired at 2026-05-28 21:26 UTC"),
            "{description}"
        );
        let mut withdrawn = invitation(1);
        withdrawn.withdrawn = Some((NOW, "ops".into()));
        assert_eq!(
            withdrawn.record_attempt(attempt("a", 0)),
            JoinResult::Refused(State::Withdrawn)
        );
        let description = withdrawn.end_reason(State::Withdrawn);
        assert!(
            description.contains("was withdrawn by ops at 2026"),
            "{description}"
        );
        let mut many = invitation(5);
        for n in 0..5 {
            many.record_attempt(attempt(&format!("edge-{n}"), 0));
        }
        let description = many.users();
        assert!(
            description.starts_with("2 others, edge-2 joined"),
            "{description}"
        );
    }

    /// Checks that a revocation ends earlier invitations, even for the revoked node itself, whose key is known.
    #[test]
    fn a_revocation_withdraws_earlier_invitations() {
        let mut one = invitation(2);
        let node = attempt("fra-1", 0);
        one.record_attempt(node.clone());
        let revoked = |at| Trust {
            revoked: vec![RevokedNode {
                node: "fra-1".parse().unwrap(),
                at,
                by: "ops".into(),
            }],
            ..Trust::default()
        };
        one.apply_revocations(&revoked(NOW - 1));
        assert_eq!(
            one.record_attempt(node.clone()),
            JoinResult::AlreadyAdmitted
        );
        one.apply_revocations(&revoked(NOW + 1));
        for attempt in [node, attempt("vir-1", 9)] {
            assert_eq!(
                one.record_attempt(attempt),
                JoinResult::Refused(State::Withdrawn)
            );
        }
        let description = one.end_reason(State::Withdrawn);
        assert!(
            description.contains("withdrawn by the revocation of fra-1"),
            "{description}"
        );
    }

    #[test]
    fn invitation_requests_are_validated() {
        for (text, field) in [
            ("{}", None),
            (r#"{"uses": 100, "ttl": "7d", "region": "eu"}"#, None),
            (r#"{"uses": 0}"#, Some("uses")),
            (r#"{"uses": 101}"#, Some("uses")),
            (r#"{"ttl": "8d"}"#, Some("ttl")),
            (r#"{"ttl": "0s"}"#, Some("ttl")),
            (r#"{"region": "a\nb"}"#, Some("region")),
        ] {
            let request: InvitationRequest = serde_json::from_str(text).unwrap();
            let refused = request.check().err();
            assert_eq!(refused.map(|(field, _)| field), field, "{text}");
        }
    }
}
