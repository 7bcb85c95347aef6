//! The change journal: who changed which site, token, invitation or certificate, and when. Each commit adds one store
//! item under `changes/`, in the same commit as the change it describes. All control planes therefore see the same
//! journal, and no entry is lost.
//!
//! Older control planes neither write nor read these items.
//!
//! Entries about [`edges`] joining and leaving are recorded by each control plane separately, in memory only.

mod edges;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use runtime::{conditions::Condition, sync::locked, timer::TimeLimit};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use site::hidden::{self, HIDDEN};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::warn;
use wire::SiteDifference;

use crate::store::{
    COMMIT_BYTES_MAX, COMMIT_MAX, Change, Item, Store, StoreError, json,
    mirror::{self, Mirror},
};

/// Key prefix of the journal's items.
const KEY_PREFIX: &str = "changes/";
/// Maximum number of items kept. The oldest are deleted first.
const ITEMS_MAX: usize = 1_000;
/// Maximum size of an entry's diff. Further differences are only counted.
const DIFF_BYTES_MAX: usize = 4 << 10;
/// Maximum number of memory-only entries.
const LOCAL_ENTRIES_MAX: usize = 500;
/// Two entries with the same subject within this interval describe the same change.
const SAME_CHANGE_MS: u64 = 100;
/// Maximum number of entries per commit.
const ENTRIES_MAX: usize = 40;
/// Bytes reserved for the conditions of a commit that carries entries.
const CONDITION_BYTES_MAX: usize = 1 << 10;
/// Store timeout for an entry that is committed on its own.
const ADD_TIMEOUT: TimeLimit = TimeLimit::from_secs(1);

/// A journal entry. Reads as `by` `what` `subject`, for example "ops changed shop".
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Entry {
    /// Time of the change, in Unix milliseconds.
    pub at: u64,
    pub by: String,
    /// `site`, `switch`, `purge`, `token`, `invitation`, `certificate`, `edge`, `node`, `secret` or `tunnel`.
    #[schemars(extend("enum" = ["site", "switch", "purge", "certificate", "token", "invitation", "edge", "node", "secret", "tunnel"]))]
    pub kind: String,
    pub what: String,
    pub subject: String,
    /// The affected site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The differences between the old and the new site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub diff: Vec<SiteDifference>,
}

impl Entry {
    /// Creates an entry with no site, note or diff.
    pub(crate) fn new(at: u64, by: &str, kind: &str, what: &str, subject: &str) -> Self {
        Self {
            at,
            by: by.to_owned(),
            kind: kind.to_owned(),
            what: what.to_owned(),
            subject: subject.to_owned(),
            site: None,
            note: None,
            diff: Vec::new(),
        }
    }

    /// Checks whether only administrators may see the entry.
    pub(crate) fn is_confidential(&self) -> bool {
        matches!(&*self.kind, "token" | "invitation")
    }

    /// Hides the values that are not listed as safe. A truncated value is hidden too, because it may be JSON of any keys.
    pub(crate) fn hide(&mut self) {
        for one in &mut self.diff {
            for value in one.removed.iter_mut().chain(&mut one.added) {
                if value.as_str().is_some_and(|text| text.ends_with(" bytes)")) {
                    *value = HIDDEN.into();
                }
                hidden::hide(&one.field, value);
            }
        }
    }

    /// Checks whether both entries describe the same change. Their timestamps may differ slightly.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (&self.kind, &self.subject) == (&other.kind, &other.subject)
            && self.at.abs_diff(other.at) < SAME_CHANGE_MS
    }
}

/// Truncates a diff to the size limit of an entry.
pub(crate) fn truncate_diff(mut diff: Vec<SiteDifference>) -> Vec<SiteDifference> {
    let mut bytes = 0;
    let fitting = diff.iter().take_while(|one| {
        bytes += json(one).len();
        bytes <= DIFF_BYTES_MAX
    });
    let count = fitting.count();
    keep_first(&mut diff, count);
    diff
}

/// Keeps the first `count` differences, and adds one that says how many were dropped.
pub(crate) fn keep_first(diff: &mut Vec<SiteDifference>, count: usize) {
    if count < diff.len() {
        let more = diff.len() - count;
        diff.truncate(count);
        diff.push(SiteDifference {
            field: format!("and {more} more"),
            removed: None,
            added: None,
        });
    }
}

/// Adds a journal item with `entries` to `changes`, so that both are committed together. The entries are dropped if
/// they do not fit into the commit.
pub(crate) fn add_to_commit(changes: &mut Vec<Change>, entries: &[Entry]) {
    let Some(first) = entries.first() else {
        return;
    };
    let entries = &entries[..entries.len().min(ENTRIES_MAX)];
    let key = format!(
        "{KEY_PREFIX}{:012x}-{:016x}",
        first.at,
        rand::random::<u64>()
    );
    let item = Change::put(key, json(&entries));
    let bytes = changes.iter().map(Change::bytes).sum::<usize>() + item.bytes();
    // Leave room for the commit's conditions, which also count towards its size limit.
    if changes.len() < COMMIT_MAX && bytes + CONDITION_BYTES_MAX <= COMMIT_BYTES_MAX {
        changes.push(item);
    }
}

/// This control plane's view of the journal. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Journal {
    store: Store,
    /// Entries by item key, which sorts them by time.
    stored: Arc<Mutex<BTreeMap<String, Vec<Entry>>>>,
    /// Memory-only entries, oldest first.
    local: Arc<Mutex<VecDeque<Entry>>>,
    /// Update counter that wakes subscribers.
    updates: watch::Sender<u64>,
}

impl Journal {
    /// Creates a handle to the journal in `store`. It is empty until [`Journal::run`] has loaded it.
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            stored: Arc::default(),
            local: Arc::default(),
            updates: watch::Sender::new(0),
        }
    }

    /// Returns all entries.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        let mut entries: Vec<_> = locked(&self.stored).values().flatten().cloned().collect();
        entries.extend(locked(&self.local).iter().cloned());
        entries
    }

    /// Commits an entry on its own, for a change that is not written to the store.
    pub(crate) async fn add(&self, entry: Entry) {
        let mut changes = Vec::new();
        add_to_commit(&mut changes, &[entry]);
        let added = timeout(ADD_TIMEOUT.get(), self.store.commit(Vec::new(), changes)).await;
        let reason = match added {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {ADD_TIMEOUT:?}"),
        };
        Condition::Drop.occur("a journal entry", &reason);
        warn!(
            reason,
            "cannot write a journal entry; the change may be missing from the journal"
        );
    }

    /// Adds memory-only entries.
    fn add_local(&self, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        let mut local = locked(&self.local);
        local.extend(entries);
        let old = local.len().saturating_sub(LOCAL_ENTRIES_MAX);
        local.drain(..old);
        drop(local);
        self.notify();
    }

    /// Returns a receiver that is notified of new entries.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.updates.subscribe()
    }

    /// Watches the store until the future is dropped.
    pub(crate) async fn run(self) {
        let store = self.store.clone();
        let task = JournalMirror {
            journal: self,
            last_error: None,
        };
        mirror::run(store, task).await;
    }

    /// Deletes the oldest items beyond [`ITEMS_MAX`]. Every control plane does this; duplicate deletes are harmless.
    async fn prune(&self) -> Result<(), StoreError> {
        let old: Vec<String> = {
            let mut stored = locked(&self.stored);
            let count = stored.len().saturating_sub(ITEMS_MAX);
            let old = stored.keys().take(count).cloned().collect();
            let rest = stored.keys().nth(count).cloned();
            if let Some(rest) = rest.filter(|_| count > 0) {
                *stored = stored.split_off(&rest);
            }
            old
        };
        for batch in old.chunks(COMMIT_MAX) {
            let changes = batch.iter().cloned().map(Change::delete).collect();
            self.store.commit(Vec::new(), changes).await?;
        }
        Ok(())
    }

    fn notify(&self) {
        self.updates.send_modify(|count| *count += 1);
    }
}

/// The task that copies the stored entries into a [`Journal`].
struct JournalMirror {
    journal: Journal,
    /// The error that ended the previous watch. A repeated error is logged only once.
    last_error: Option<StoreError>,
}

impl Mirror for JournalMirror {
    const KEY_PREFIX: &str = KEY_PREFIX;
    type State = ();
    type Error = StoreError;

    async fn load(&self) -> Result<((), u64), StoreError> {
        let (items, revision) = self.journal.store.list_all(KEY_PREFIX).await?;
        let stored = items.into_iter().filter_map(read).collect();
        *locked(&self.journal.stored) = stored;
        self.journal.prune().await?;
        self.journal.notify();
        Ok(((), revision))
    }

    async fn apply(
        &self,
        (): &mut (),
        revision: u64,
        changes: Vec<Change>,
    ) -> Result<(), StoreError> {
        let mut is_new = false;
        for change in changes {
            if let Change::Delete { key } = &change {
                locked(&self.journal.stored).remove(key);
            } else {
                let entries = change.into_item(revision).and_then(read);
                locked(&self.journal.stored).extend(entries);
                is_new = true;
            }
        }
        if is_new {
            self.journal.prune().await?;
            self.journal.notify();
        }
        Ok(())
    }

    async fn recover(&mut self, error: Option<StoreError>) {
        if let Some(error) = error.as_ref().filter(|_| error != self.last_error) {
            warn!(error = error.to_string(), "cannot watch the change journal");
        }
        self.last_error = error;
        sleep(mirror::RETRY_DELAY).await;
    }
}

fn read(item: Item) -> Option<(String, Vec<Entry>)> {
    match serde_json::from_slice(&item.value) {
        Ok(entries) => Some((item.key, entries)),
        // A newer version may have written the item in another format.
        Err(error) => {
            warn!(key = item.key, %error, "skipping an unreadable journal item");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::task::JoinSet;

    use super::*;

    fn entry(at: u64) -> Entry {
        Entry::new(at, "ops", "site", "changed", "shop")
    }

    #[tokio::test]
    async fn all_control_planes_see_the_most_recent_journal_entries() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::embedded(dir.path()).unwrap();
        let times: Vec<_> = (1..=ITEMS_MAX as u64).collect();
        for batch in times.chunks(COMMIT_MAX) {
            let mut changes = Vec::new();
            batch
                .iter()
                .for_each(|at| add_to_commit(&mut changes, &[entry(*at)]));
            store.commit(vec![], changes).await.unwrap();
        }
        let mut tasks = JoinSet::new();
        let journals = [Journal::new(store.clone()), Journal::new(store.clone())];
        for journal in &journals {
            tasks.spawn(journal.clone().run());
            let mut updates = journal.subscribe();
            updates.wait_for(|count| *count > 0).await.unwrap();
        }
        let last = [entry(5_000), entry(5_001)];
        let mut changes = Vec::new();
        add_to_commit(&mut changes, &last);
        store.commit(vec![], changes).await.unwrap();
        for journal in &journals {
            let mut updates = journal.subscribe();
            updates.wait_for(|count| *count > 1).await.unwrap();
            let stored = journal.entries();
            assert_eq!(stored.len(), ITEMS_MAX + 1);
            assert_eq!((stored[0].at, &stored[ITEMS_MAX - 1..]), (2, &last[..]));
        }
        while store.list_all(KEY_PREFIX).await.unwrap().0.len() > ITEMS_MAX {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn no_journal_entry_is_added_to_a_full_commit() {
        let mut changes = vec![Change::delete("sites/a"); COMMIT_MAX];
        add_to_commit(&mut changes, &[entry(1)]);
        assert_eq!(changes.len(), COMMIT_MAX);
        let mut large = vec![Change::put("sites/a", vec![0; COMMIT_BYTES_MAX - 1_100])];
        add_to_commit(&mut large, &[entry(1)]);
        add_to_commit(&mut large, &[]);
        assert_eq!(large.len(), 1);
    }

    #[test]
    fn long_diffs_are_truncated() {
        let difference = |added: Value| SiteDifference {
            field: "hosts".into(),
            removed: None,
            added: Some(added),
        };
        let short = vec![difference(json!("a"))];
        assert_eq!(truncate_diff(short.clone()), short);
        let long = vec![difference(json!("x".repeat(1_000))); 20];
        let cut = truncate_diff(long);
        assert_eq!(cut.len(), 4);
        assert_eq!(cut[3].field, "and 17 more");
    }
}
