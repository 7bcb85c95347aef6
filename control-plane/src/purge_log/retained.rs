//! The retained part of the purge log: records with at least one scope that no later purge has superseded. No I/O.
//!
//! A scope is superseded by a later purge of the same scope or of [`Scope::All`], but a soft purge never supersedes a
//! hard one. A record is deleted once all its scopes are superseded, and rewritten with the remaining ones once most
//! are. The log thus holds at most about twice as many scopes as there are distinct ones. Beyond [`scopes_max`]
//! distinct scopes, the oldest scopes of the site that has the most are merged into one purge of the whole site.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use purge::{Position, Purge, Record, Scope};
use serde::{Deserialize, Serialize};

/// Maximum number of purge scopes in the log. They take about 300 MB on a control plane; an edge with plenty of memory
/// keeps the same number.
pub(crate) const SCOPES_MAX: usize = 1_000_000;
/// Memory that a scope takes.
const SCOPE_BYTES: u64 = 300;
/// Purge records with at most this many scopes are not rewritten to drop their superseded scopes.
const REWRITTEN_MIN: usize = 8;
/// Bytes that a log record takes on the wire in addition to the purge that it contains.
const RECORD_BYTES: usize = 160;

/// Returns the maximum number of scopes on a machine with this much memory, of which they get a quarter.
pub(crate) fn scopes_max(memory_bytes: Option<u64>) -> usize {
    let fitting = memory_bytes.unwrap_or(u64::MAX) / 4 / SCOPE_BYTES;
    fitting.min(SCOPES_MAX as u64) as usize
}

/// A record in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPurge {
    /// The sequence number of a rewritten record. If absent, the commit's revision is the sequence number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seq: Option<u64>,
    /// The purge, with the scopes that remained when the record was last written.
    pub purge: Purge,
    /// When the purge was accepted, in Unix milliseconds.
    pub taken_at: u64,
    /// The name of the caller that requested the purge.
    pub by: String,
}

/// A cleanup operation on the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cleanup {
    /// Delete a record whose scopes are all superseded.
    Delete { key: String, seq: u64 },
    /// Rewrite a record with its remaining scopes.
    Rewrite {
        key: String,
        revision: u64,
        stored: StoredPurge,
    },
}

/// The retained records, in log order.
#[derive(Debug, Default)]
pub(crate) struct RetainedLog {
    log: u64,
    records: BTreeMap<u64, Entry>,
    keys: HashMap<String, u64>,
    sites: HashMap<String, SiteScopes>,
    scopes: usize,
    /// Records to delete or to rewrite, because most of their scopes are superseded.
    needs_cleanup: BTreeSet<u64>,
}

#[derive(Debug)]
struct Entry {
    key: String,
    revision: u64,
    stored: Arc<StoredPurge>,
    /// Number of the record's scopes that are not superseded.
    live: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
struct SiteScopes {
    all: LastPurges,
    others: HashMap<Scope, LastPurges>,
}

/// The sequence numbers of the last hard and the last soft purge of a scope; 0 means none. A hard purge supersedes an
/// earlier soft one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LastPurges {
    hard: u64,
    soft: u64,
}

impl LastPurges {
    /// Checks whether a later purge supersedes the purge `seq`.
    fn covers(self, seq: u64, soft: bool) -> bool {
        self.hard > seq || (soft && self.soft > seq)
    }

    /// Removes and returns the purges that the purge `seq` supersedes.
    fn take_superseded(&mut self, seq: u64, soft: bool) -> [u64; 2] {
        let mut superseded = [0, 0];
        if !soft && self.hard < seq {
            superseded[0] = std::mem::take(&mut self.hard);
        }
        if self.soft < seq {
            superseded[1] = std::mem::take(&mut self.soft);
        }
        superseded
    }
}

impl RetainedLog {
    /// Creates an empty log with the ID `log`.
    pub(crate) fn new(log: u64) -> Self {
        Self {
            log,
            ..Self::default()
        }
    }

    /// Returns the log ID; see [`Position::log`].
    pub(crate) fn log(&self) -> u64 {
        self.log
    }

    /// Sets a new ID for the log and all its records.
    pub(crate) fn set_log(&mut self, log: u64) {
        self.log = log;
    }

    /// Returns the position of the last record.
    pub(crate) fn head(&self) -> Position {
        Position {
            log: self.log,
            seq: self.records.keys().next_back().copied().unwrap_or(0),
        }
    }

    /// Returns the number of purge scopes that no later purge has superseded.
    pub(crate) fn scopes(&self) -> usize {
        self.scopes
    }

    /// Adds the record written to `key` at `revision`. Returns its sequence number and those of the records that are
    /// now fully superseded. Records may arrive in any order and more than once.
    pub(crate) fn put(
        &mut self,
        key: String,
        revision: u64,
        stored: StoredPurge,
    ) -> (u64, Vec<u64>) {
        let seq = stored.seq.unwrap_or(revision);
        self.delete(&key);
        let stored = Arc::new(stored);
        let encoded = serde_json::to_vec(&*stored).map_or(0, |bytes| bytes.len());
        let entry = Entry {
            key: key.clone(),
            revision,
            stored: stored.clone(),
            live: 0,
            bytes: encoded + RECORD_BYTES,
        };
        self.records.insert(seq, entry);
        self.keys.insert(key, seq);
        let mut ended = Vec::new();
        for scope in &stored.purge.scopes {
            self.add_scope(&stored.purge, scope, seq, &mut ended);
        }
        self.mark_if_superseded(seq);
        (seq, ended)
    }

    /// Removes the record stored under `key`.
    pub(crate) fn delete(&mut self, key: &str) {
        let Some(seq) = self.keys.remove(key) else {
            return;
        };
        self.needs_cleanup.remove(&seq);
        let Some(entry) = self.records.remove(&seq) else {
            return;
        };
        let purge = &entry.stored.purge;
        let Some(site) = self.sites.get_mut(&purge.site) else {
            return;
        };
        for scope in &purge.scopes {
            let purges = match scope {
                Scope::All => Some(&mut site.all),
                other => site.others.get_mut(other),
            };
            let Some(purges) = purges else { continue };
            for slot in [&mut purges.hard, &mut purges.soft] {
                if *slot == seq {
                    *slot = 0;
                    self.scopes -= 1;
                }
            }
            if *scope != Scope::All && *purges == LastPurges::default() {
                site.others.remove(scope);
            }
        }
    }

    /// Returns the record with sequence number `seq`.
    pub(crate) fn record(&self, seq: u64) -> Option<Record> {
        let entry = self.records.get(&seq)?;
        let before = self.records.range(..seq).next_back();
        Some(self.record_of(seq, before.map_or(0, |(before, _)| *before), entry))
    }

    /// Returns up to `limit` records after `after`, and the sequence number up to which they cover the log. The records
    /// total at most `bytes_max` bytes, unless the first alone is larger.
    pub(crate) fn page(&self, after: u64, limit: usize, bytes_max: usize) -> (Vec<Record>, u64) {
        let mut prev = self.records.range(..=after).next_back();
        let mut records = Vec::new();
        let mut bytes = 0;
        for (seq, entry) in self.records.range(after.saturating_add(1)..) {
            bytes += entry.bytes;
            if records.len() >= limit || (bytes > bytes_max && !records.is_empty()) {
                return (records, prev.map_or(0, |(seq, _)| *seq));
            }
            records.push(self.record_of(*seq, prev.map_or(0, |(seq, _)| *seq), entry));
            prev = Some((seq, entry));
        }
        (records, self.head().seq.max(after))
    }

    /// Returns the sequence number just before the last `count` records.
    pub(crate) fn before_last(&self, count: usize) -> u64 {
        let before = self.records.keys().rev().nth(count);
        before.copied().unwrap_or(0)
    }

    /// Counts the records accepted by `until_ms` among the first `limit` records after `after`. Also returns when the
    /// oldest of them was accepted.
    pub(crate) fn missing(&self, after: u64, until_ms: u64, limit: usize) -> (usize, Option<u64>) {
        let records = self.records.range(after.saturating_add(1)..).take(limit);
        let taken = records.map(|(_, entry)| entry.stored.taken_at);
        let taken = taken.filter(|at| *at <= until_ms);
        (taken.clone().count(), taken.min())
    }

    /// Returns the pending cleanup operations, each only once.
    pub(crate) fn take_cleanups(&mut self, scopes_max: usize) -> Vec<Cleanup> {
        let worn = std::mem::take(&mut self.needs_cleanup);
        let mut all: Vec<_> = worn
            .iter()
            .filter_map(|seq| self.cleanup_for(*seq))
            .collect();
        if self.scopes > scopes_max {
            all.extend(self.merge_oldest());
        }
        all
    }

    fn record_of(&self, seq: u64, prev: u64, entry: &Entry) -> Record {
        Record {
            at: Position { log: self.log, seq },
            prev,
            purge: entry.stored.purge.clone(),
            taken_at: entry.stored.taken_at,
            by: entry.stored.by.clone(),
        }
    }

    fn add_scope(&mut self, purge: &Purge, scope: &Scope, seq: u64, ended: &mut Vec<u64>) {
        let site = self.sites.entry(purge.site.clone()).or_default();
        if site.all.covers(seq, purge.soft) {
            return;
        }
        let purges = match scope {
            Scope::All => &mut site.all,
            other => site.others.entry(other.clone()).or_default(),
        };
        if purges.covers(seq, purge.soft) {
            return;
        }
        let mut superseded = purges.take_superseded(seq, purge.soft).to_vec();
        if purge.soft {
            purges.soft = seq;
        } else {
            purges.hard = seq;
        }
        if *scope == Scope::All {
            site.others.retain(|_, purges| {
                superseded.extend(purges.take_superseded(seq, purge.soft));
                *purges != LastPurges::default()
            });
        }
        self.scopes += 1;
        if let Some(entry) = self.records.get_mut(&seq) {
            entry.live += 1;
        }
        for seq in superseded.into_iter().filter(|seq| *seq != 0) {
            self.scopes -= 1;
            if let Some(entry) = self.records.get_mut(&seq) {
                entry.live -= 1;
                if entry.live == 0 {
                    ended.push(seq);
                }
            }
            self.mark_if_superseded(seq);
        }
    }

    /// Marks a record for deletion or rewriting if most of its scopes are superseded.
    fn mark_if_superseded(&mut self, seq: u64) {
        if let Some(entry) = self.records.get(&seq) {
            let all = entry.stored.purge.scopes.len();
            if entry.live == 0 || (all > REWRITTEN_MIN && entry.live * 2 < all) {
                self.needs_cleanup.insert(seq);
            }
        }
    }

    fn cleanup_for(&self, seq: u64) -> Option<Cleanup> {
        let entry = self.records.get(&seq)?;
        let key = entry.key.clone();
        if entry.live == 0 {
            return Some(Cleanup::Delete { key, seq });
        }
        let mut stored = (*entry.stored).clone();
        let site = self.sites.get(&stored.purge.site)?;
        stored.seq = Some(seq);
        stored.purge.scopes.retain(|scope| {
            let purges = match scope {
                Scope::All => Some(&site.all),
                other => site.others.get(other),
            };
            purges.is_some_and(|purges| purges.hard == seq || purges.soft == seq)
        });
        Some(Cleanup::Rewrite {
            key,
            revision: entry.revision,
            stored,
        })
    }

    /// Merges the oldest quarter of the scopes of the site with the most scopes into one purge of the whole site.
    fn merge_oldest(&self) -> Option<Cleanup> {
        let size = |site: &SiteScopes| site.others.len();
        let (name, site) = self.sites.iter().max_by_key(|(_, site)| size(site))?;
        let others = site.others.values();
        let mut numbers: Vec<u64> = others
            .flat_map(|purges| [purges.hard, purges.soft])
            .filter(|seq| *seq != 0)
            .collect();
        if numbers.is_empty() {
            return None;
        }
        let quarter = numbers.len() / 4;
        let (_, last, _) = numbers.select_nth_unstable(quarter);
        let last = *last;
        let hard = site
            .others
            .values()
            .any(|purges| (1..=last).contains(&purges.hard));
        let entry = self.records.get(&last)?;
        Some(Cleanup::Rewrite {
            key: entry.key.clone(),
            revision: entry.revision,
            stored: StoredPurge {
                seq: Some(last),
                purge: Purge {
                    site: name.clone(),
                    scopes: vec![Scope::All],
                    soft: !hard,
                },
                taken_at: entry.stored.taken_at,
                by: entry.stored.by.clone(),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_small_machine_keeps_fewer_scopes() {
        let limits = [None, Some(8 << 30), Some(256 << 20)].map(scopes_max);
        assert_eq!(limits, [SCOPES_MAX, SCOPES_MAX, 223_696]);
    }

    fn stored(site: &str, scopes: &[Scope], soft: bool) -> StoredPurge {
        StoredPurge {
            seq: None,
            purge: Purge {
                site: site.to_owned(),
                scopes: scopes.to_vec(),
                soft,
            },
            taken_at: 7,
            by: "me".into(),
        }
    }

    const NONE: [u64; 0] = [];

    fn tag(n: usize) -> Scope {
        Scope::Tag(format!("t{n}"))
    }

    fn numbers(page: &(Vec<Record>, u64)) -> Vec<(u64, u64)> {
        page.0.iter().map(|r| (r.prev, r.at.seq)).collect()
    }

    fn clean_up(retained: &mut RetainedLog) {
        for cleanup in retained.take_cleanups(SCOPES_MAX) {
            match cleanup {
                Cleanup::Delete { key, .. } => retained.delete(&key),
                Cleanup::Rewrite { key, stored, .. } => drop(retained.put(key, 1 << 40, stored)),
            }
        }
    }

    #[test]
    fn a_record_is_deleted_once_all_its_scopes_are_superseded() {
        let mut log = RetainedLog::new(9);
        let put = |log: &mut RetainedLog, seq: u64, scopes: &[Scope], soft| {
            let ended = log.put(format!("k{seq}"), seq, stored("a", scopes, soft)).1;
            clean_up(log);
            ended
        };
        assert_eq!(put(&mut log, 3, &[tag(1), tag(2)], false), NONE);
        assert_eq!(
            put(&mut log, 5, &[tag(1)], true),
            NONE,
            "a soft purge does not supersede a hard one"
        );
        assert_eq!(put(&mut log, 8, &[tag(1)], false), [5]);
        assert_eq!(numbers(&log.page(0, 9, 9_999)), [(0, 3), (3, 8)]);
        assert_eq!(put(&mut log, 9, &[tag(2)], false), [3]);
        assert_eq!(numbers(&log.page(0, 9, 9_999)), [(0, 8), (8, 9)]);
        assert_eq!(put(&mut log, 12, &[Scope::All], true), NONE);
        assert_eq!(put(&mut log, 13, &[tag(3)], true), NONE);
        assert_eq!(put(&mut log, 14, &[Scope::All], true), [12, 13]);
        assert_eq!(put(&mut log, 20, &[Scope::All], false).len(), 3);
        assert_eq!(numbers(&log.page(0, 9, 9_999)), [(0, 20)]);
        assert_eq!(log.scopes(), 1);
        assert_eq!(log.head(), Position { log: 9, seq: 20 });
        // Purges of different sites are independent.
        log.put("k21".into(), 21, stored("b", &[tag(1)], false));
        assert_eq!(log.scopes(), 2);
    }

    #[test]
    fn a_page_includes_its_last_sequence_number() {
        let mut log = RetainedLog::new(9);
        assert_eq!(log.page(0, 9, 9_999), (vec![], 0));
        for seq in [2, 4, 7] {
            log.put(
                format!("k{seq}"),
                seq,
                stored("a", &[tag(seq as usize)], false),
            );
        }
        let page = log.page(0, 2, 9_999);
        assert_eq!((numbers(&page), page.1), (vec![(0, 2), (2, 4)], 4));
        let page = log.page(3, 2, 9_999);
        assert_eq!((numbers(&page), page.1), (vec![(2, 4), (4, 7)], 7));
        let page = log.page(2, 9, 1);
        assert_eq!(
            (numbers(&page), page.1),
            (vec![(2, 4)], 4),
            "at least one record"
        );
        assert_eq!(log.page(7, 9, 9_999), (vec![], 7));
        assert_eq!(log.page(u64::MAX, 9, 9_999).0, []);
        let last = [1, 2, 3, 4].map(|count| log.before_last(count));
        assert_eq!(last, [4, 2, 0, 0]);
        assert_eq!(log.missing(2, 7, 9), (2, Some(7)));
        assert_eq!(log.missing(2, 7, 1), (1, Some(7)));
        assert_eq!(
            log.missing(2, 6, 9),
            (0, None),
            "newer records do not count as missing"
        );
        assert_eq!(log.missing(7, 7, 9), (0, None));
    }

    #[test]
    fn a_mostly_superseded_record_is_rewritten_with_its_sequence_number() {
        let mut log = RetainedLog::new(9);
        let many: Vec<_> = (0..20).map(tag).collect();
        log.put("k1".into(), 1, stored("a", &many, false));
        log.put("k2".into(), 2, stored("a", &many[..10], false));
        assert_eq!(log.take_cleanups(SCOPES_MAX), []);
        log.put("k3".into(), 3, stored("a", &many[9..12], false));
        let cleanup = log.take_cleanups(SCOPES_MAX);
        let [
            Cleanup::Rewrite {
                key,
                revision: 1,
                stored,
            },
        ] = &cleanup[..]
        else {
            panic!("{cleanup:?}");
        };
        assert_eq!((&**key, stored.seq), ("k1", Some(1)));
        assert_eq!(stored.purge.scopes, many[12..]);
        assert_eq!(log.put(key.clone(), 4, stored.clone()), (1, vec![]));
        assert_eq!(log.scopes(), 20);
        assert_eq!(numbers(&log.page(0, 9, 99_999)), [(0, 1), (1, 2), (2, 3)]);
    }

    #[test]
    fn excess_scopes_are_merged_into_one_purge_of_their_site() {
        let mut log = RetainedLog::new(9);
        let per_record = 1_000;
        let records = SCOPES_MAX / per_record;
        for seq in 1..=records {
            let scopes: Vec<_> = (0..per_record).map(|n| tag(seq * per_record + n)).collect();
            log.put(
                format!("k{seq}"),
                seq as u64,
                stored("a", &scopes, seq % 2 == 0),
            );
        }
        assert_eq!(
            (log.scopes(), log.take_cleanups(SCOPES_MAX)),
            (SCOPES_MAX, vec![])
        );
        log.put("b".into(), 5_000, stored("b", &[tag(1)], true));
        clean_up(&mut log);
        // Clean up the records that the merge superseded.
        clean_up(&mut log);
        let quarter = SCOPES_MAX / 4;
        // The merge removes a quarter of the scopes, plus the rest of the record in which that quarter ends.
        assert!(log.scopes() <= SCOPES_MAX - quarter + 2, "{}", log.scopes());
        assert!(log.scopes() > SCOPES_MAX - quarter - 2 * per_record);
        let first = &log.page(0, 1, 1).0[0];
        assert_eq!(first.purge.scopes, [Scope::All]);
        assert!(!first.purge.soft, "one merged purge was hard");
        assert_eq!(first.at.seq, records as u64 / 4 + 1);
    }

    fn some_stored() -> impl Strategy<Value = StoredPurge> {
        let scope = prop_oneof![
            4 => (0_usize..5).prop_map(tag),
            1 => Just(Scope::All),
        ];
        let scopes = proptest::collection::btree_set(scope, 1..4);
        ("[ab]", scopes, any::<bool>()).prop_map(|(site, scopes, soft)| {
            let all = scopes.contains(&Scope::All).then(|| vec![Scope::All]);
            let scopes = all.unwrap_or_else(|| scopes.into_iter().collect());
            stored(&site, &scopes, soft)
        })
    }

    /// Returns, for each scope of each site, the last hard purge, and the last soft purge if it came later.
    fn effect<'a>(
        records: impl Iterator<Item = (u64, &'a StoredPurge)>,
    ) -> BTreeMap<(String, usize), (u64, u64)> {
        let mut effect = BTreeMap::<_, (u64, u64)>::new();
        let mut records: Vec<_> = records.collect();
        records.sort_by_key(|(seq, _)| *seq);
        for (seq, stored) in records {
            for n in 0..5 {
                let scopes = &stored.purge.scopes;
                if scopes.contains(&tag(n)) || scopes.contains(&Scope::All) {
                    let purges = effect.entry((stored.purge.site.clone(), n)).or_default();
                    if stored.purge.soft {
                        purges.1 = seq;
                    } else {
                        *purges = (seq, 0);
                    }
                }
            }
        }
        effect
    }

    proptest! {
        /// The retained records have the same effect as the whole log, for any arrival order and any cleanup schedule.
        #[test]
        fn retained_records_have_the_effect_of_the_whole_log(
            history in proptest::collection::vec(some_stored(), 1..30),
            order in any::<u64>(),
            tidied in any::<u64>(),
        ) {
            let mut log = RetainedLog::new(9);
            let mut numbered: Vec<_> = history.iter().enumerate().collect();
            if order % 2 == 1 {
                let len = numbered.len() as u64;
                numbered.sort_by_key(|(n, _)| (*n as u64).wrapping_mul(order) % (len + 7));
            }
            for (step, (n, stored)) in numbered.into_iter().enumerate() {
                let seq = n as u64 + 1;
                log.put(format!("k{seq}"), seq, stored.clone());
                if tidied >> (step % 64) & 1 == 1 {
                    clean_up(&mut log);
                }
            }
            clean_up(&mut log);
            let whole = history.iter().enumerate().map(|(n, s)| (n as u64 + 1, s));
            let kept: Vec<_> = log.page(0, 100, usize::MAX).0;
            let kept: Vec<_> = kept.into_iter().map(|r| (r.at.seq, StoredPurge {
                seq: None, purge: r.purge, taken_at: 0, by: String::new(),
            })).collect();
            prop_assert_eq!(effect(kept.iter().map(|(seq, s)| (*seq, s))), effect(whole));
            // The log keeps at most one hard and one soft purge for each distinct scope of the two sites.
            prop_assert!(kept.len() <= 24);
            let live: usize = log.records.values().map(|entry| entry.live).sum();
            prop_assert_eq!(live, log.scopes());
        }
    }
}
