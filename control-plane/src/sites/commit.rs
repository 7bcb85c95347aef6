//! Writes a change of any size to the store atomically.
//!
//! A change that does not fit into one store commit goes through a redo log:
//!
//! 1. Its records are staged under `sites/next/HASH/NAME`, where no reader looks.
//! 2. One commit writes `sites/pending`. From then on the change is decided, and blocks all others.
//! 3. The records are moved into place. The last commit writes `sites/set`, which readers follow.
//!
//! After a crash, the next start or change of any control plane completes step 3.

use std::sync::Arc;

use super::{
    change::PlannedChange,
    snapshot::{Record, Records, SetRecord, Snapshot},
    stored::{SET_KEY, changes_of_all},
};
use crate::{
    journal::{Entry, add_to_commit},
    store::{
        COMMIT_BYTES_MAX, COMMIT_MAX, Change, CommitOutcome, Condition, Item, Store, StoreError,
        json, versions::Document,
    },
};

/// Key of the set record of a change that is decided, but not yet in place.
pub(super) const PENDING_KEY: &str = "sites/pending";
pub(super) const STAGED_PREFIX: &str = "sites/next/";
/// Maximum size of the changes in one commit, which leaves room for its conditions.
const BATCH_BYTES_MAX: usize = COMMIT_BYTES_MAX - 1_024;

/// Returns the conditions that the sites are still those of `revision`, and that no change is pending.
pub(crate) fn unchanged_since(revision: u64) -> Vec<Condition> {
    vec![
        Condition::at(SET_KEY, revision),
        Condition::absent(PENDING_KEY),
    ]
}

/// Stores a change of `before`, with its journal entries. Returns false on a conflict.
pub(super) async fn write(
    store: &Store,
    before: &Snapshot,
    planned: &PlannedChange,
    entries: &[Entry],
) -> Result<bool, StoreError> {
    let conditions = unchanged_since(before.revision);
    let updates = &planned.changed;
    // A change adds only one version to a history, so when several sites change, pruning one from each is enough.
    let prune_max = if updates.len() == 1 { usize::MAX } else { 1 };
    let mut changes = changes_of_all(store, updates, prune_max).await?;
    let gap = store
        .gap_record(Document::Sites, before.version(), planned.head.version)
        .await?;
    changes.extend([Change::put(SET_KEY, json(&planned.head)), gap.clone()]);
    let is_staged = batch_length(&changes) < changes.len();
    if is_staged {
        let prefix = format!("{STAGED_PREFIX}{}/", planned.head.hash);
        let staged = updates
            .iter()
            .map(|(name, record)| Change::put(format!("{prefix}{name}"), record.to_value()));
        if write_in_batches(store, &conditions, staged.collect()).await? == CommitOutcome::Conflict
        {
            return Ok(false);
        }
        changes = vec![Change::put(PENDING_KEY, json(&planned.head)), gap];
    }
    add_to_commit(&mut changes, entries);
    let store = store.clone();
    // Use a task, so that a decided change is completed even if the client disconnects.
    let committing = runtime::spawn(async move {
        let is_decided = store.commit(conditions, changes).await? != CommitOutcome::Conflict;
        if is_decided && is_staged {
            complete_pending(&store).await?;
        }
        Ok(is_decided)
    });
    committing
        .await
        .map_err(|error| StoreError::Failed(error.to_string()))?
}

/// Moves the pending change, if there is one, into place. Several control planes may do this at once.
pub(super) async fn complete_pending(store: &Store) -> Result<(), StoreError> {
    let Some(pending) = store.get(PENDING_KEY).await? else {
        return Ok(());
    };
    let head: SetRecord = parse(&pending, |value| Ok(serde_json::from_slice(value)?))?;
    let prefix = format!("{STAGED_PREFIX}{}/", head.hash);
    let (staged, _) = store.list_all(STAGED_PREFIX).await?;
    let mut records = Records::new();
    for item in &staged {
        if let Some(name) = item.key.strip_prefix(&prefix) {
            records.insert(name.to_owned(), Arc::new(parse(item, Record::from_value)?));
        }
    }
    let mut changes = changes_of_all(store, &records, 1).await?;
    // This also deletes what abandoned changes have staged.
    changes.extend(staged.into_iter().map(|item| Change::delete(item.key)));
    // A conflict means that another control plane has completed the change.
    let conditions = vec![Condition::at(PENDING_KEY, pending.revision)];
    write_in_batches(store, &conditions, changes).await?;
    let last = vec![
        Change::put(SET_KEY, pending.value),
        Change::delete(PENDING_KEY),
    ];
    store.commit(conditions, last).await.map(drop)
}

/// Writes changes in order, in as many commits as they need, and stops at a conflict. Returns the last outcome.
pub(crate) async fn write_in_batches(
    store: &Store,
    conditions: &[Condition],
    mut changes: Vec<Change>,
) -> Result<CommitOutcome, StoreError> {
    loop {
        let batch = changes.drain(..batch_length(&changes)).collect();
        let outcome = store.commit(conditions.to_vec(), batch).await?;
        if changes.is_empty() || outcome == CommitOutcome::Conflict {
            return Ok(outcome);
        }
    }
}

/// Returns how many of the changes fit into one commit. The first always counts.
fn batch_length(changes: &[Change]) -> usize {
    let mut bytes = 0;
    let fitting = changes.iter().take(COMMIT_MAX).take_while(|change| {
        let is_first = bytes == 0;
        bytes += change.bytes();
        is_first || bytes <= BATCH_BYTES_MAX
    });
    fitting.count()
}

fn parse<T>(item: &Item, read: fn(&[u8]) -> std::io::Result<T>) -> Result<T, StoreError> {
    let parsed = read(&item.value);
    parsed.map_err(|error| StoreError::Failed(format!("{} cannot be read: {error}", item.key)))
}
