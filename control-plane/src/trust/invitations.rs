//! Invitations, with which new machines join the cluster. Each is one item in the store, so its token is valid at every
//! control plane, and its limit on uses applies across all of them.
//!
//! A token's secret is encrypted with the cluster secret, so the token becomes invalid once that secret is retired. An
//! ended invitation is kept for a while: a machine that presents its token is told which machine used it, and the
//! attempt is recorded in the journal, because the token may have been copied.

mod invitation;

use crypto::{
    invitation::Token,
    sealed::{self, UnsealError},
    secret::ClusterSecret,
};
use runtime::clock::Clock;
use tracing::{info, warn};
use wire::Trust;

pub(crate) use self::invitation::{
    Attempt, Invitation, InvitationRequest, JoinResult, State, format_time,
};
use crate::{
    access::rights::Caller,
    journal::{Entry, add_to_commit},
    store::{Change, CommitOutcome, Condition, Item, Store, StoreError, json, update},
};

/// Key prefix of the invitations in the store.
const KEY_PREFIX: &str = "invitations/";
/// Maximum number of invitations that are valid at the same time.
const OPEN_MAX: usize = 100;
/// Maximum number of stored invitations. The oldest ended ones are deleted first.
const STORED_MAX: usize = 300;
/// Maximum number of invitations deleted per commit, well within a commit's limit.
const DELETED_MAX: usize = 50;
/// The `kind` of the journal entries about invitations.
const KIND: &str = "invitation";

/// The reason why an invitation cannot be created, changed or used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvitationsError {
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("this invitation was changed concurrently: try again")]
    Conflict,
    #[error("the limit of {OPEN_MAX} open invitations is reached: withdraw some")]
    TooMany,
    #[error("no such invitation; `control-plane nodes invitations` lists them")]
    Unknown,
    #[error("{0}")]
    Ended(String),
}

/// A handle to the cluster's invitations. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Invitations {
    store: Store,
    secret: ClusterSecret,
    clock: Clock,
}

impl Invitations {
    /// Creates a handle to the invitations in `store`.
    pub(crate) fn new(store: Store, secret: ClusterSecret, clock: Clock) -> Self {
        Self {
            store,
            secret,
            clock,
        }
    }

    /// Returns all stored invitations, oldest first.
    pub(crate) async fn all(&self) -> Result<Vec<Invitation>, StoreError> {
        let (items, _) = self.store.list_all(KEY_PREFIX).await?;
        let now = self.clock.unix_ms();
        let mut all: Vec<Invitation> = items.iter().filter_map(read).collect();
        for invitation in &mut all {
            if invitation.state(now) == State::Open && self.decrypt_secret(invitation).is_err() {
                invitation.withdrawn = Some((now, "a cluster secret rotation".to_owned()));
            }
        }
        all.sort_by(|a, b| (a.created_at, &a.id).cmp(&(b.created_at, &b.id)));
        Ok(all)
    }

    /// Creates an invitation for this token from a validated request.
    pub(crate) async fn create(
        &self,
        request: &InvitationRequest,
        token: &Token,
        by: &Caller,
    ) -> Result<Invitation, InvitationsError> {
        let all = self.all().await?;
        let now = self.clock.unix_ms();
        let is_open = |invitation: &&Invitation| invitation.state(now) == State::Open;
        if all.iter().filter(is_open).count() >= OPEN_MAX {
            return Err(InvitationsError::TooMany);
        }
        let key = key(&token.id());
        let sealed = sealed::seal(&self.secret, &key, token.secret());
        let created = Invitation::new(request, token.id(), sealed, now, &by.name);
        let excess = (all.len() + 1).saturating_sub(STORED_MAX).min(DELETED_MAX);
        let ended = all
            .iter()
            .filter(|invitation| !is_open(invitation))
            .take(excess);
        let mut changes: Vec<_> = ended
            .map(|invitation| Change::delete(self::key(&invitation.id)))
            .collect();
        changes.push(Change::put(key.clone(), json(&created)));
        let entry = Entry {
            note: Some(format!(
                "for {} until {}",
                machines(created.uses),
                format_time(created.expires_at)
            )),
            ..entry(now, &by.name, "made", &created)
        };
        add_to_commit(&mut changes, &[entry]);
        let committed = self.store.commit(vec![Condition::absent(key)], changes);
        match committed.await? {
            CommitOutcome::Conflict => Err(InvitationsError::Conflict),
            CommitOutcome::At(_) => {
                info!(
                    by = by.name,
                    id = created.id,
                    uses = created.uses,
                    "invitation created"
                );
                Ok(created)
            }
        }
    }

    /// Withdraws an invitation that is still valid.
    pub(crate) async fn withdraw(
        &self,
        id: &str,
        by: &Caller,
    ) -> Result<Invitation, InvitationsError> {
        update(InvitationsError::Conflict, || async {
            let (mut invitation, revision) = self.load(id).await?;
            let now = self.clock.unix_ms();
            match invitation.state(now) {
                State::Open => {}
                state => return Err(InvitationsError::Ended(invitation.end_reason(state))),
            }
            invitation.withdrawn = Some((now, by.name.clone()));
            let entry = entry(now, &by.name, "withdrew", &invitation);
            if self.replace(&invitation, revision, &entry).await? {
                info!(by = by.name, id, "invitation withdrawn");
                return Ok(Some(invitation));
            }
            Ok(None)
        })
        .await
    }

    /// Returns the secret of this invitation's token.
    pub(crate) async fn token_secret(&self, id: &str) -> Result<Vec<u8>, InvitationsError> {
        let (invitation, _) = self.load(id).await?;
        self.decrypt_secret(&invitation).map_err(|error| {
            info!(id, %error, "cannot decrypt the invitation token");
            InvitationsError::Ended(
                "this token is older than the cluster secret: create a new one with `control-plane nodes \
                 invite`".to_owned(),
            )
        })
    }

    /// Decrypts an invitation's token secret. Fails if the cluster secret has been replaced since its creation.
    fn decrypt_secret(&self, invitation: &Invitation) -> Result<Vec<u8>, UnsealError> {
        sealed::open_accepted(&self.secret, &key(&invitation.id), &invitation.secret)
    }

    /// Decides and records an attempt to join, taking revoked nodes into account. Returns the updated invitation and
    /// the outcome.
    pub(crate) async fn admit(
        &self,
        id: &str,
        attempt: &Attempt,
        trust: &Trust,
    ) -> Result<(Invitation, JoinResult), InvitationsError> {
        let Attempt { at, node, from, .. } = attempt;
        update(InvitationsError::Conflict, || async {
            let (mut invitation, revision) = self.load(id).await?;
            invitation.apply_revocations(trust);
            let users = invitation.users();
            let outcome = invitation.record_attempt(attempt.clone());
            let (action, note) = match outcome {
                JoinResult::AlreadyAdmitted
                | JoinResult::NameTaken
                | JoinResult::RefusedUnrecorded(_) => {
                    info!(id, %node, %from, ?outcome, "join attempt with an invitation token");
                    return Ok(Some((invitation, outcome)));
                }
                JoinResult::Admitted => ("joined with", format!("from {from}")),
                JoinResult::Refused(State::Used) => (
                    "was refused with the used token of",
                    format!("from {from}; {users}"),
                ),
                JoinResult::Refused(_) => (
                    "was refused with the ended token of",
                    format!("from {from}"),
                ),
            };
            let entry = Entry {
                note: Some(note),
                ..entry(*at, node.as_str(), action, &invitation)
            };
            if !self.replace(&invitation, revision, &entry).await? {
                return Ok(None);
            }
            match outcome {
                JoinResult::Refused(state) => warn!(
                    id, %node, %from, state = state.label(), users,
                    "join attempt with a token that is no longer valid; it may have been copied"
                ),
                _ => info!(id, %node, %from, "machine joined with an invitation token"),
            }
            Ok(Some((invitation, outcome)))
        })
        .await
    }

    /// Reads an invitation and its revision from the store.
    async fn load(&self, id: &str) -> Result<(Invitation, u64), InvitationsError> {
        let is_id = id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
        let item = if is_id {
            self.store.get(&key(id)).await?
        } else {
            None
        };
        let found = item.and_then(|item| Some((read(&item)?, item.revision)));
        found.ok_or(InvitationsError::Unknown)
    }

    /// Stores an invitation if it is still at `revision`. Returns false if another change was committed first.
    async fn replace(
        &self,
        invitation: &Invitation,
        revision: u64,
        entry: &Entry,
    ) -> Result<bool, StoreError> {
        let key = key(&invitation.id);
        let mut changes = vec![Change::put(key.clone(), json(invitation))];
        add_to_commit(&mut changes, std::slice::from_ref(entry));
        let committed = self
            .store
            .commit(vec![Condition::at(key, revision)], changes);
        Ok(committed.await? != CommitOutcome::Conflict)
    }
}

fn key(id: &str) -> String {
    format!("{KEY_PREFIX}{id}")
}

fn read(item: &Item) -> Option<Invitation> {
    let read = serde_json::from_slice(&item.value);
    // Skip items that cannot be parsed: a newer version of this program may use another format.
    read.inspect_err(|error| warn!(key = item.key, %error, "skipping an unreadable invitation"))
        .ok()
}

fn entry(at_ms: u64, by: &str, action: &str, about: &Invitation) -> Entry {
    Entry::new(at_ms, by, KIND, action, &about.id)
}

/// Formats a number of machines: `1 machine`, `3 machines`.
pub(crate) fn machines(count: u32) -> String {
    match count {
        1 => "1 machine".to_owned(),
        _ => format!("{count} machines"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crypto::identity::NodeKey;
    use tokio::task::JoinSet;

    use super::*;

    struct Fixture {
        invitations: Invitations,
        _dir: tempfile::TempDir,
    }

    fn fixture() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(dir.path()).unwrap();
        let secret = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        Fixture {
            invitations: Invitations::new(store, secret, Clock::system()),
            _dir: dir,
        }
    }

    fn request(uses: u32) -> InvitationRequest {
        InvitationRequest {
            uses: Some(uses),
            ..InvitationRequest::default()
        }
    }

    fn attempt(node: &str) -> Attempt {
        Attempt {
            at: Clock::system().unix_ms(),
            node: node.parse().unwrap(),
            from: [192, 0, 2, 1].into(),
            key: NodeKey::generate().public(),
        }
    }

    #[tokio::test]
    async fn concurrent_joins_do_not_exceed_the_allowed_uses() {
        let fixture = fixture();
        let all = &fixture.invitations;
        let by = Caller::loopback();
        let token = Token::new("cdn", vec![]);
        let created = all.create(&request(2), &token, &by).await.unwrap();
        assert_eq!(all.token_secret(&created.id).await.unwrap(), token.secret());
        assert!(!created.secret.contains(&token.reveal()));
        let mut coming = JoinSet::new();
        let id = Arc::<str>::from(&*created.id);
        for n in 0..5 {
            let all = all.clone();
            let id = id.clone();
            coming.spawn(async move {
                let attempt = attempt(&format!("edge-{n}"));
                all.admit(&id, &attempt, &Trust::default()).await
            });
        }
        let outcomes = coming.join_all().await;
        let admitted = outcomes
            .iter()
            .filter(|invitation| matches!(invitation, Ok((_, JoinResult::Admitted))));
        assert_eq!(admitted.count(), 2);
        let kept = all.all().await.unwrap();
        assert_eq!((kept[0].admitted.len(), kept[0].refused.len()), (2, 3));
        let ended = all.withdraw(&created.id, &by).await.unwrap_err();
        assert!(ended.to_string().contains("is used up"), "{ended}");
    }

    #[tokio::test]
    async fn a_new_cluster_secret_ends_all_invitations() {
        let fixture = fixture();
        let all = &fixture.invitations;
        let by = Caller::loopback();
        let token = Token::new("cdn", vec![]);
        let created = all.create(&request(1), &token, &by).await.unwrap();
        let state = async || all.all().await.unwrap()[0].state(created.created_at);
        for (secret, expected) in [
            ("0123456789abcdef\nfedcba9876543210", State::Open),
            ("fedcba9876543210\n0123456789abcdef", State::Open),
            ("fedcba9876543210", State::Withdrawn),
        ] {
            let new = ClusterSecret::from_bytes(secret.as_bytes()).unwrap();
            all.secret.replace(&new);
            assert_eq!(state().await, expected, "{secret}");
        }
        let lost = all.token_secret(&created.id).await.unwrap_err();
        assert!(lost.to_string().contains("is older than"), "{lost}");
    }

    #[tokio::test]
    async fn only_open_invitations_count_towards_the_limit() {
        let fixture = fixture();
        let all = &fixture.invitations;
        let by = Caller::loopback();
        let make = async || {
            let token = Token::new("cdn", vec![]);
            all.create(&request(1), &token, &by).await
        };
        let first = make().await.unwrap();
        all.withdraw(&first.id, &by).await.unwrap();
        for _ in 0..OPEN_MAX {
            make().await.unwrap();
        }
        assert_eq!(make().await, Err(InvitationsError::TooMany));
        let attempt = attempt("a");
        let trust = Trust::default();
        let attempted = all.admit(&first.id, &attempt, &trust).await.unwrap();
        assert_eq!(attempted.1, JoinResult::Refused(State::Withdrawn));
        for id in ["", "0123456789ab", "../tokens/all"] {
            let unknown = all.withdraw(id, &by).await;
            assert_eq!(unknown, Err(InvitationsError::Unknown), "{id:?}");
        }
    }
}
