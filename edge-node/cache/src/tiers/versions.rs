//! The current version of each file that is cached in slices.
//!
//! A record without a body has the headers of the newest response for the file. Once it names a version, no slice or copy
//! of an earlier one is served, whatever its lifetime. The digest lists the record, so that changes to the file are
//! reported to this node.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, header};
use object::key::Key;

use super::Cache;
use crate::{
    entry::{Body, Entry, Head, Provenance, meta::Meta},
    key::version_key,
    memory::Item,
    policy::{
        Rules,
        version::{Version, whole_length},
    },
    store::{IN_DIGEST, new_object_id},
};

/// A record is written again for a response of its version that is this much newer.
const RENEWAL_MS: u64 = 60_000;

/// The relation of a response to the current version of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionOrder {
    /// The response is of an earlier version.
    Older,
    /// Nothing shows that the versions differ.
    Same,
    /// The file has changed.
    Newer,
}

impl Cache {
    /// Checks whether a file of `length` bytes is too large to be fetched whole for a request with these `headers`.
    pub fn is_sliced(&self, length: u64, headers: &HeaderMap, rules: &Rules) -> bool {
        length > self.object_bytes_max()
            || length > rules.whole_bytes_max && headers.contains_key(header::RANGE)
    }

    /// Returns the length of the file `whole`, according to its [record](Self::version_record).
    pub fn recorded_length(&self, whole: Key) -> Option<u64> {
        whole_length(&self.version_record(whole)?.head.headers)
    }

    /// Returns the record of the file `whole`, if it can be read without blocking.
    pub fn version_record(&self, whole: Key) -> Option<Arc<Entry>> {
        entry_of(self.item_nonblocking(version_key(whole))?)
    }

    /// Checks whether `head` is of an earlier version than the [record](Self::version_record) of `whole`.
    pub fn is_superseded(&self, whole: Key, head: &Head) -> bool {
        self.version_record(whole)
            .is_some_and(|record| compare(head, &record.head) == VersionOrder::Older)
    }

    /// Makes the version of `head` the current one of the file `whole`, unless it is older.
    pub async fn adopt_version(&self, whole: Key, head: &Head) -> VersionOrder {
        let key = version_key(whole);
        let loaded = self.item(key).await;
        let (order, record) = {
            let _fills = self.fills();
            let current = self.shared.memory.peek(key).or(loaded).and_then(entry_of);
            let order = current
                .as_ref()
                .map_or(VersionOrder::Same, |current| compare(head, &current.head));
            let is_due = current.is_none_or(|current| renews(head, &current.head));
            if order != VersionOrder::Newer && !is_due {
                return order;
            }
            let record = Arc::new(Entry::new(
                key,
                new_object_id(),
                head.clone(),
                Body::Whole(Bytes::new()),
                Provenance::Store,
            ));
            self.shared.memory.insert(key, Item::Entry(record.clone()));
            (order, record)
        };
        self.digest().list(key, head);
        let store = self.shared.store.target(key, 0);
        if let Some(meta) = Meta::encode_small(head, &[])
            && let Some(slot) = store.reserve(meta.len()).await
        {
            store.append_in_background(slot, key, record.object, IN_DIGEST, meta, Bytes::new());
        }
        order
    }
}

fn entry_of(item: Item) -> Option<Arc<Entry>> {
    match item {
        Item::Entry(entry) => Some(entry),
        Item::Variants(_) => None,
    }
}

fn compare(head: &Head, current: &Head) -> VersionOrder {
    // Each content coding of one version has its own validator.
    let is_comparable =
        head.headers.get(header::CONTENT_ENCODING) == current.headers.get(header::CONTENT_ENCODING);
    let versions = Version::of(&head.headers).zip(Version::of(&current.headers));
    if !is_comparable || versions.is_none_or(|(one, other)| one == other) {
        VersionOrder::Same
    } else if head.fetched_at < current.fetched_at {
        VersionOrder::Older
    } else {
        VersionOrder::Newer
    }
}

/// Checks whether `head` is so much newer than the `current` record that it replaces it.
fn renews(head: &Head, current: &Head) -> bool {
    let later_ms = head.fetched_at.saturating_sub(current.fetched_at);
    later_ms > RENEWAL_MS || later_ms > 0 && !current.freshness.is_fresh(head.fetched_at)
}
