//! Cluster trust: the untrusted nodes, the known control planes, and the state of secret rotation.
//!
//! The store holds `trust/list` with the revoked and quarantined nodes, the control planes' keys and the
//! [`tunnels`]; `trust/change`
//! with the latest secret rotation ([`change`]); `trust/taken/NODE` with the last rotation step that each control
//! plane has applied; and `trust/exposed` with the secrets that the last revoked node knows. All control planes watch
//! these keys. [`rotation`] rotates the secret on running nodes, [`delivery`] sends it to them, and [`proxied`] finds
//! the edges that would reject it.
//!
//! **Invariant:** the list's version never decreases, because a node keeps its list until it sees another version. The
//! version is at least the current time, so this holds even if the store is lost.

pub(crate) mod change;
pub(crate) mod delivery;
pub(crate) mod invitations;
pub(crate) mod proxied;
pub(crate) mod rotation;
mod tunnels;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crypto::secret::ClusterSecret;
use link::Links;
use membership::{Membership, node::NodeId};
use runtime::{clock::Clock, sync::publish};
use serde::de::DeserializeOwned;
use tokio::{sync::watch, time::sleep};
use tracing::{error, info, warn};
use wire::{
    ControlPlane, LISTED_MAX, QuarantinedNode, RevokedNode, StoreId, Trust, UNTRUSTED_MAX,
    WITHDRAWN_MAX,
};

use self::{change::SecretRotation, rotation::Exposure};
use crate::{
    journal::{Entry, add_to_commit},
    store::{
        Change, CommitOutcome, Condition, Item, Store, StoreError, json,
        mirror::{self, Mirror, wait_until},
        update,
        versions::{Document, next_version},
    },
};

const KEY_PREFIX: &str = "trust/";
const LIST_KEY: &str = "trust/list";
const ROTATION_KEY: &str = "trust/change";
const EXPOSED_KEY: &str = "trust/exposed";
const APPLIED_PREFIX: &str = "trust/taken/";
/// Delay before retrying after a store failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum length of a quarantine reason, and maximum number of witnesses. The whole list must fit in one store item.
const REASON_MAX: usize = 300;
const WITNESSES_MAX: usize = 5;

/// A handle to the trust list and the secret rotation state. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TrustStore {
    store: Store,
    clock: Clock,
    list: watch::Sender<Arc<Trust>>,
    rotation: watch::Sender<Arc<RotationState>>,
}

/// The state of the latest secret rotation.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RotationState {
    /// The rotation and the revision of its store item; `None` if there has never been one.
    pub last: Option<(SecretRotation, u64)>,
    /// The last step of the secret rotation that each control plane has applied.
    pub applied_steps: BTreeMap<NodeId, u64>,
    /// The secrets that the last revoked node knows.
    pub exposure: Option<Exposure>,
}

impl TrustStore {
    /// Loads the trust list and the rotation state from the store.
    pub(crate) async fn open(store: Store, clock: Clock) -> Result<Self, StoreError> {
        let trust_store = Self {
            store,
            clock,
            list: watch::Sender::default(),
            rotation: watch::Sender::default(),
        };
        trust_store.load().await?;
        Ok(trust_store)
    }

    /// Gives a store that has never been used its identity, so that it removes nothing from edges. Must come before
    /// any other change to the store.
    pub(crate) async fn identify_new_store(store: &Store, clock: &Clock) -> Result<(), StoreError> {
        if store.is_new().await? {
            let list = Trust {
                store: StoreId(clock.unix_ms()),
                ..Trust::default()
            };
            let put = vec![Change::put(LIST_KEY, json(&list))];
            // On a conflict, another control plane was first.
            store.commit(vec![Condition::absent(LIST_KEY)], put).await?;
        }
        Ok(())
    }

    /// Gives the store a new identity after a rollback, unless it no longer has the identity `before`. Returns whether it
    /// did.
    pub(crate) async fn mark_rollback(&self, before: StoreId) -> Result<bool, StoreError> {
        let changed = self.put_list(&[], |list| {
            let is_first = list.store == before;
            list.store = before.rolled_back(self.clock.unix_ms());
            Ok(is_first)
        });
        let is_first = changed.await?;
        if !wait_until(self.subscribe(), |now| now.store != before).await {
            return Err(busy());
        }
        Ok(is_first)
    }

    /// Takes what is newer in the `others`. The list gets a new version in any case.
    pub(crate) async fn recover(
        &self,
        others: &[Trust],
        secret: &ClusterSecret,
    ) -> Result<(), StoreError> {
        let changed = self.put_list(&[], |list| {
            *list = merged(list, others, secret);
            Ok(true)
        });
        changed.await.map(drop)
    }

    /// Removes the store's identity: from now on, edges drop what it lacks, if their copies are from `at_ms` or earlier.
    pub(crate) async fn discard_copies(&self, at_ms: u64) -> Result<(), StoreError> {
        let changed = self.put_list(&[], |list| {
            list.store = StoreId::default();
            list.recovered_at = at_ms;
            Ok(true)
        });
        changed.await.map(drop)
    }

    /// Records that the credential with this [ID](wire::withdrawal_id) has ended.
    pub(crate) async fn withdraw(&self, id: &str) -> Result<(), StoreError> {
        self.put_list(&[], |list| Ok(list.withdraw(id)))
            .await
            .map(drop)
    }

    /// Returns the current trust list.
    pub(crate) fn snapshot(&self) -> Arc<Trust> {
        self.list.borrow().clone()
    }

    /// Subscribes to the trust list.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Trust>> {
        self.list.subscribe()
    }

    /// Watches the store until the future is dropped.
    pub(crate) async fn run(self) {
        mirror::run(self.store.clone(), self).await;
    }

    fn apply_item(&self, item: &Item) -> Result<(), StoreError> {
        if item.key == LIST_KEY {
            publish(&self.list, Arc::new(read(item)?));
            return Ok(());
        }
        let mut rotation = RotationState::clone(&self.rotation.borrow());
        if item.key == ROTATION_KEY {
            rotation.last = Some((read(item)?, item.revision));
        } else if item.key == EXPOSED_KEY {
            rotation.exposure = Some(read(item)?);
        } else if let Some(node) = item.key.strip_prefix(APPLIED_PREFIX)
            && let Ok(node) = node.parse()
        {
            rotation.applied_steps.insert(node, read(item)?);
        }
        publish(&self.rotation, Arc::new(rotation));
        Ok(())
    }

    /// Revokes a node. Returns false if it was already revoked.
    pub(crate) async fn revoke(&self, node: &NodeId, by: &str) -> Result<bool, StoreError> {
        let revoked = RevokedNode {
            node: node.clone(),
            at: self.clock.unix_ms(),
            by: by.to_owned(),
        };
        let entry = Entry::new(revoked.at, by, "node", "revoked", node.as_str());
        self.change_list(entry, |list| {
            if is_revoked(list, node) {
                Ok(false)
            } else {
                list.control_planes.retain(|one| one.node != *node);
                push_bounded(&mut list.revoked, revoked.clone())
            }
        })
        .await
    }

    /// Keeps this control plane on the list of those that edges trust, until the future is dropped.
    pub(crate) async fn register_self(self, me: ControlPlane) {
        let mut list = self.subscribe();
        let mut is_logged = false;
        let lacks_it = |list: &Trust| !is_revoked(list, &me.node) && !list.lists(&me.node, &me.key);
        loop {
            if list.wait_for(|list| lacks_it(list)).await.is_err() {
                return;
            }
            let listed = self.put_list(&[], |list| {
                if !lacks_it(list) {
                    return Ok(false);
                }
                // Do not remove other entries with this control plane's name, or two control planes with one ID would
                // replace each other forever.
                list.control_planes.push(me.clone());
                let surplus = list.control_planes.len().saturating_sub(LISTED_MAX);
                list.control_planes.drain(..surplus);
                Ok(true)
            });
            if let Err(error) = listed.await
                && !std::mem::replace(&mut is_logged, true)
            {
                warn!(%error, "cannot add this control plane's key to the trust list; edges get its purges with a \
                    delay until then");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Lifts a node's revocation or quarantine. Returns whether there was one.
    pub(crate) async fn readmit(&self, node: &NodeId, by: &str) -> Result<bool, StoreError> {
        let now_ms = self.clock.unix_ms();
        let entry = Entry::new(now_ms, by, "node", "readmitted", node.as_str());
        self.change_list(entry, |list| Ok(list.readmit(node))).await
    }

    /// Quarantines a node. An existing quarantine is left unchanged.
    pub(crate) async fn quarantine(&self, mut entry: QuarantinedNode) -> Result<(), StoreError> {
        entry.reason = entry.reason.chars().take(REASON_MAX).collect();
        entry.by.truncate(WITNESSES_MAX);
        let witnesses: Vec<_> = entry.by.iter().map(NodeId::as_str).collect();
        let journal_entry = Entry {
            note: Some(entry.reason.clone()),
            ..Entry::new(
                entry.at,
                &witnesses.join(", "),
                "node",
                "quarantined",
                entry.node.as_str(),
            )
        };
        let changed = self.change_list(journal_entry, |list| {
            let mut known = list.quarantined.iter();
            if known.all(|known| known.node != entry.node) {
                push_bounded(&mut list.quarantined, entry.clone())
            } else {
                Ok(false)
            }
        });
        changed.await.map(drop)
    }

    /// Applies `change` to the list, journals `entry` and logs it. Does nothing if `change` returns false.
    async fn change_list(
        &self,
        entry: Entry,
        change: impl Fn(&mut Trust) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        let is_changed = self.put_list(std::slice::from_ref(&entry), change).await?;
        if is_changed {
            let Entry {
                by, what, subject, ..
            } = &entry;
            info!(by, what, node = subject, "node trust changed");
        }
        Ok(is_changed)
    }

    /// Applies `change` to the list and commits it together with the journal `entries`, retrying on conflicts.
    async fn put_list(
        &self,
        entries: &[Entry],
        change: impl Fn(&mut Trust) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        update(busy(), || async {
            let item = self.store.get(LIST_KEY).await?;
            let revision = item.as_ref().map_or(0, |item| item.revision);
            let mut list: Trust = item.as_ref().map(read).transpose()?.unwrap_or_default();
            if !change(&mut list)? {
                return Ok(Some(false));
            }
            let before = list.version;
            list.version = next_version(before, self.clock.unix_ms());
            let gap = self
                .store
                .gap_record(Document::Trust, before, list.version)
                .await?;
            let mut changes = vec![Change::put(LIST_KEY, json(&list)), gap];
            add_to_commit(&mut changes, entries);
            let unchanged = vec![Condition::at(LIST_KEY, revision)];
            if let CommitOutcome::At(_) = self.store.commit(unchanged, changes).await? {
                // Wait until the snapshot shows the new trust list. It is committed even if the wait times out.
                wait_until(self.subscribe(), |now| now.version >= list.version).await;
                return Ok(Some(true));
            }
            Ok(None)
        })
        .await
    }
}

impl Mirror for TrustStore {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = ();
    type Error = StoreError;

    async fn load(&self) -> Result<((), u64), StoreError> {
        let (items, revision) = self.store.list_all(KEY_PREFIX).await?;
        items.iter().try_for_each(|item| self.apply_item(item))?;
        Ok(((), revision))
    }

    async fn apply(
        &self,
        (): &mut (),
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), StoreError> {
        let mut items = changes
            .into_iter()
            .filter_map(|change| change.into_item(revision));
        items.try_for_each(|item| self.apply_item(&item))
    }

    async fn recover(&mut self, error: Option<StoreError>) {
        if let Some(error) = error {
            error!(%error, "cannot watch the trust list; using the last known one");
        }
        sleep(mirror::RETRY_DELAY).await;
    }
}

/// Enforces the trust list on this node, now and after each change: refuses links from revoked nodes, and excludes all
/// untrusted nodes from the cluster view. Runs until the future is dropped.
pub(crate) async fn enforce(
    mut list: watch::Receiver<Arc<Trust>>,
    links: Links,
    membership: Arc<Membership>,
) {
    loop {
        apply(&list.borrow_and_update(), &links, &membership);
        if list.changed().await.is_err() {
            return;
        }
    }
}

/// Applies the trust list to this node's links and cluster view.
pub(crate) fn apply(list: &Trust, links: &Links, membership: &Membership) {
    links.revoke(list.revoked.iter().map(|one| one.node.clone()).collect());
    membership.exclude(list.untrusted().cloned().collect());
}

/// Returns `list` with what is newer in the `others`. Pure.
pub(crate) fn merged(list: &Trust, others: &[Trust], secret: &ClusterSecret) -> Trust {
    let mut list = list.clone();
    for other in others {
        list.merge(other, secret);
        list.keep_withdrawn(other);
    }
    list.withdrawn
        .drain(..list.withdrawn.len().saturating_sub(WITHDRAWN_MAX));
    list.reseal(secret);
    list
}

fn is_revoked(list: &Trust, id: &NodeId) -> bool {
    list.revoked.iter().any(|one| one.node == *id)
}

/// Appends an entry to a list. Fails if the list is full.
fn push_bounded<T>(list: &mut Vec<T>, entry: T) -> Result<bool, StoreError> {
    if list.len() >= UNTRUSTED_MAX {
        let reason =
            format!("the limit of {UNTRUSTED_MAX} untrusted nodes is reached: readmit some");
        return Err(StoreError::Refused(reason));
    }
    list.push(entry);
    Ok(true)
}

fn read<T: DeserializeOwned>(item: &Item) -> Result<T, StoreError> {
    let damaged = |error| StoreError::Failed(format!("{} cannot be read: {error}", item.key));
    serde_json::from_slice(&item.value).map_err(damaged)
}

fn busy() -> StoreError {
    StoreError::Failed("too many concurrent changes; try again".to_owned())
}

#[cfg(test)]
mod tests {
    use crypto::identity::NodeKey;

    use super::*;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn control(node: NodeId) -> ControlPlane {
        let key = NodeKey::generate().public();
        ControlPlane { node, key }
    }

    async fn two() -> (tempfile::TempDir, [TrustStore; 2]) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(&dir.path().join("store")).unwrap();
        let open = || TrustStore::open(store.clone(), Clock::system());
        let both = [open().await.unwrap(), open().await.unwrap()];
        for one in &both {
            runtime::spawn(one.clone().run());
        }
        (dir, both)
    }

    #[tokio::test]
    async fn all_control_planes_distrust_the_same_nodes() {
        let (_dir, [one, other]) = two().await;
        assert!(one.revoke(&id("a"), "ops").await.unwrap());
        let first = one.snapshot().version;
        assert!(
            !one.revoke(&id("a"), "mara").await.unwrap(),
            "already revoked"
        );
        let liar = |node| QuarantinedNode {
            node: id(node),
            at: 7,
            reason: "x".repeat(1_000),
            by: vec![id("w"); 9],
        };
        other.quarantine(liar("b")).await.unwrap();
        other.quarantine(liar("b")).await.unwrap();
        assert!(wait_until(one.subscribe(), |now| now.quarantined.len() == 1).await);
        let now = one.snapshot();
        assert!(now.version > first);
        assert_eq!((&*now.revoked[0].by, now.revoked.len()), ("ops", 1));
        assert_eq!(now.quarantined[0].reason.len(), REASON_MAX);
        assert!(one.readmit(&id("b"), "ops").await.unwrap());
        assert!(one.readmit(&id("a"), "ops").await.unwrap());
        assert!(!one.readmit(&id("a"), "ops").await.unwrap());
        let empty = |now: &Trust| now.revoked.is_empty() && now.quarantined.is_empty();
        assert!(wait_until(other.subscribe(), empty).await);
        let (noted, _) = one.store.list_all("changes/").await.unwrap();
        assert_eq!(noted.len(), 4, "one journal entry per change");
    }

    #[tokio::test]
    async fn only_an_unused_store_gets_an_identity() {
        for (key, is_new) in [
            ("other/a", true),
            ("purges/log", false),
            ("sites/set", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::embedded(&dir.path().join("store")).unwrap();
            store
                .commit(Vec::new(), vec![Change::put(key, "1")])
                .await
                .unwrap();
            TrustStore::identify_new_store(&store, &Clock::system())
                .await
                .unwrap();
            let opened = TrustStore::open(store, Clock::system()).await.unwrap();
            assert_eq!(opened.snapshot().store.is_none(), !is_new, "{key}");
        }
    }

    /// Edges trust the control planes that are on the list.
    #[tokio::test]
    async fn control_planes_list_themselves_unless_they_are_revoked() {
        let (_dir, [one, other]) = two().await;
        let [a, b] = ["a", "b"].map(|name| control(id(name)));
        runtime::spawn(one.clone().register_self(a.clone()));
        runtime::spawn(other.clone().register_self(b.clone()));
        let lists = async |wanted: &ControlPlane| {
            wait_until(one.subscribe(), |now| now.lists(&wanted.node, &wanted.key)).await
        };
        assert!(lists(&a).await && lists(&b).await);
        assert!(!one.snapshot().lists(&a.node, &b.key));
        assert!(one.revoke(&b.node, "ops").await.unwrap());
        assert_eq!(one.snapshot().control_planes, [a]);
        assert!(one.readmit(&b.node, "ops").await.unwrap());
        assert!(lists(&b).await);
    }

    #[tokio::test]
    async fn the_largest_trust_list_fits_in_one_store_item() {
        let (_dir, [one, _]) = two().await;
        let long = |n: usize| id(&format!("{n:0>64}"));
        let full = Trust {
            version: u64::MAX / 2,
            revoked: (0..UNTRUSTED_MAX)
                .map(|n| RevokedNode {
                    node: long(n),
                    at: u64::MAX,
                    by: "x".repeat(64),
                })
                .collect(),
            quarantined: (0..UNTRUSTED_MAX)
                .map(|n| QuarantinedNode {
                    node: long(n),
                    at: u64::MAX,
                    reason: "x".repeat(REASON_MAX),
                    by: vec![long(n); WITNESSES_MAX],
                })
                .collect(),
            readmitted: (0..wire::READMITTED_MAX)
                .map(|n| wire::ReadmittedNode {
                    node: long(n),
                    untrusted_at: u64::MAX,
                })
                .collect(),
            control_planes: (0..LISTED_MAX).map(|n| control(long(n))).collect(),
            tunnels: (0..membership::tunnels::TUNNELS_MAX)
                .map(|n| wire::Tunnel {
                    name: long(n).to_string(),
                    sealed_secret: "x".repeat(108),
                    created_at: u64::MAX,
                    created_by: "x".repeat(64),
                })
                .collect(),
            store: StoreId(u64::MAX),
            withdrawn: vec![wire::withdrawal_id(b""); WITHDRAWN_MAX],
            recovered_at: u64::MAX,
        };
        let put = vec![Change::put(LIST_KEY, json(&full))];
        one.store.commit(Vec::new(), put).await.unwrap();
        let error = one.revoke(&id("a"), "ops").await.unwrap_err();
        assert!(error.to_string().contains("readmit some"), "{error}");
    }
}
