//! Untrusted nodes: those that are revoked or quarantined, and those that this node has caught sending false data.
//! Objects that they signed are not used, whichever node sends them; the next request fetches the object again. The
//! same applies to unsigned objects received before then, because any node may have produced them.
//!
//! A node that an operator has reinstated is trusted from then on, but its earlier objects stay unused. So do this
//! node's own earlier objects, if it is listed.
//!
//! **Cost per hit:** none. When the list changes, the purge check runs again for every stored object,
//! and its result is cached as usual.
//!
//! Affected objects that are in the OS page cache are removed from the digest in the background. The others are removed
//! when a peer's request for them first misses.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{Arc, Mutex, OnceLock},
};

use arc_swap::ArcSwapOption;
use membership::node::NodeId;
use object::{key::Key, manifest::author::Author};
use runtime::sync::locked;
use tokio::runtime::Handle;

use super::Cache;
use crate::{entry::Head, memory::Item};

/// Maximum number of nodes that this node distrusts locally. Beyond it, the entry that expires first is dropped.
const AVOIDED_MAX: usize = 256;
/// Number of keys checked in one job on the thread pool: about 100 µs.
const KEYS_PER_JOB: usize = 16;

/// The nodes that are not trusted. A clone-able handle.
#[derive(Clone, Default)]
pub struct Distrust(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// The untrusted nodes; `None` if there are none.
    nodes: ArcSwapOption<UntrustedNodes>,
    /// Held while the list changes.
    write_lock: Mutex<()>,
    subscriber: OnceLock<Subscriber>,
}

/// The subscriber to changes of the list.
struct Subscriber {
    /// This node's ID. It always uses the objects that it fetches itself.
    me: NodeId,
    /// Called when the list has changed.
    on_change: Box<dyn Fn() + Send + Sync>,
}

/// A node that the control planes list as untrusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listing {
    /// When this node learned of the listing, in Unix milliseconds.
    pub since_ms: u64,
    /// The reason, as a phrase that completes "the node is ...".
    pub reason: &'static str,
    /// Whether only the node's objects from before `since_ms` are rejected: it was reinstated, or it is this node.
    pub is_lifted: bool,
}

#[derive(Clone, Default)]
struct UntrustedNodes {
    listed: BTreeMap<NodeId, Listing>,
    /// Locally distrusted nodes, with the start and end of the distrust in Unix milliseconds.
    avoided: BTreeMap<NodeId, Range<u64>>,
}

impl UntrustedNodes {
    /// Replaces the cluster's list with `nodes`. A node that is no longer listed was reinstated by an operator, which
    /// overrides local distrust. Returns whether the new list may affect objects that the old one did not.
    fn list(&mut self, nodes: BTreeMap<NodeId, Listing>) -> bool {
        let is_in = |list: &BTreeMap<NodeId, Listing>, node: &NodeId| {
            list.get(node).is_some_and(|listing| !listing.is_lifted)
        };
        let is_reinstated = |node: &NodeId| is_in(&self.listed, node) && !is_in(&nodes, node);
        self.avoided.retain(|node, _| !is_reinstated(node));
        let is_wider = nodes
            .iter()
            .any(|(node, now)| self.listed.get(node) != Some(now));
        self.listed = nodes;
        is_wider
    }

    fn avoid(&mut self, node: NodeId, until_ms: u64, now_ms: u64) {
        self.avoided.retain(|_, time| now_ms < time.end);
        self.avoided.insert(node, now_ms..until_ms);
        if self.avoided.len() > AVOIDED_MAX {
            let first = self.avoided.iter().min_by_key(|(_, time)| time.end);
            if let Some(first) = first.map(|(node, _)| node.clone()) {
                self.avoided.remove(&first);
            }
        }
    }

    fn reason(&self, node: &NodeId, now_ms: u64) -> Option<&'static str> {
        let is_avoided = || self.avoided.get(node).is_some_and(|time| now_ms < time.end);
        match self.listed.get(node) {
            Some(listing) if !listing.is_lifted => Some(listing.reason),
            _ => is_avoided().then_some("avoided by this edge because it sent a forged object"),
        }
    }

    /// Returns why an object that came from `node` at `then_ms` is not used; `None` if it is trusted.
    fn reason_at(&self, node: &NodeId, then_ms: u64, now_ms: u64) -> Option<&'static str> {
        let listing = self.listed.get(node).filter(|one| then_ms <= one.since_ms);
        (self.reason(node, now_ms)).or_else(|| Some(listing?.reason))
    }

    /// Returns a node that was still trusted at `then_ms` and is not any more.
    fn trusted_at(&self, then_ms: u64, now_ms: u64) -> Option<&NodeId> {
        let listing = self.listed.iter().map(|(node, one)| (node, one.since_ms));
        let avoided = self.avoided.iter().filter(|(_, time)| now_ms < time.end);
        let mut all = listing.chain(avoided.map(|(node, time)| (node, time.start)));
        all.find_map(|(node, since_ms)| (then_ms <= since_ms).then_some(node))
    }
}

/// An untrusted node and its role in a stored object. Displays as a sentence.
#[derive(Debug)]
pub struct Taint {
    node: NodeId,
    role: &'static str,
    reason: &'static str,
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            node,
            role: part,
            reason,
        } = self;
        write!(f, "{part} {node}, which is {reason}")
    }
}

impl Distrust {
    /// Checks whether `node` is untrusted.
    pub fn has(&self, node: &NodeId, now_ms: u64) -> bool {
        self.reason(node, now_ms).is_some()
    }

    /// Checks whether an object was fetched `by` an untrusted node, or an untrusted node has countersigned its
    /// `author`.
    pub fn has_signed(&self, by: &NodeId, author: Option<&Author>, now_ms: u64) -> bool {
        let voucher = author.and_then(|author| author.voucher.as_ref());
        self.has(by, now_ms) || voucher.is_some_and(|voucher| self.has(&voucher.by, now_ms))
    }

    /// Returns why the stored object with this `head` is not used; `None` if it is trusted.
    pub fn taint(&self, head: &Head, now_ms: u64) -> Option<Taint> {
        let nodes = self.0.nodes.load();
        let nodes = nodes.as_deref()?;
        let by = |node: &NodeId, part| {
            let reason = nodes.reason_at(node, head.requested_ms, now_ms)?;
            let node = node.clone();
            Some(Taint {
                node,
                role: part,
                reason,
            })
        };
        by(&head.fetched_by, "it was fetched by").or_else(|| match &head.author {
            Some(author) => by(&author.voucher.as_ref()?.by, "it was vouched for by"),
            None if self.is_me(&head.fetched_by) => None,
            None => by(
                nodes.trusted_at(head.requested_ms, now_ms)?,
                "it has no signature, and may be from",
            ),
        })
    }

    /// Returns why `node` is untrusted, as a phrase that completes "the node is ..."; `None` if it is trusted.
    fn reason(&self, node: &NodeId, now_ms: u64) -> Option<&'static str> {
        self.0.nodes.load().as_deref()?.reason(node, now_ms)
    }

    /// Checks whether any node is untrusted.
    pub fn any(&self) -> bool {
        self.0.nodes.load().is_some()
    }

    /// Registers `on_change` to be called whenever the list changes. Call once, before the first change.
    pub fn subscribe(&self, me: NodeId, on_change: impl Fn() + Send + Sync + 'static) {
        let on_change = Box::new(on_change);
        let _ = self.0.subscriber.set(Subscriber { me, on_change });
    }

    fn is_me(&self, node: &NodeId) -> bool {
        let subscriber = self.0.subscriber.get();
        subscriber.is_some_and(|subscriber| subscriber.me == *node)
    }

    fn change<T>(&self, change: impl FnOnce(&mut UntrustedNodes) -> T) -> T {
        let _changing = locked(&self.0.write_lock);
        let before = self.0.nodes.load_full();
        let mut nodes = before.map_or_else(UntrustedNodes::default, |nodes| {
            UntrustedNodes::clone(&nodes)
        });
        let changed = change(&mut nodes);
        let is_empty = nodes.listed.is_empty() && nodes.avoided.is_empty();
        self.0.nodes.store((!is_empty).then(|| Arc::new(nodes)));
        if let Some(subscriber) = self.0.subscriber.get() {
            (subscriber.on_change)();
        }
        changed
    }
}

impl Cache {
    /// Replaces the list of nodes that the control planes report as untrusted.
    pub fn distrust(&self, mut nodes: BTreeMap<NodeId, Listing>) {
        let distrust = self.distrusted();
        for (_, listing) in nodes.iter_mut().filter(|(node, _)| distrust.is_me(node)) {
            listing.is_lifted = true;
        }
        if distrust.change(|all| all.list(nodes)) {
            self.unlist_distrusted();
        }
    }

    /// Distrusts `node` locally until `until_ms`.
    pub fn avoid(&self, node: &NodeId, until_ms: u64, now_ms: u64) {
        let distrust = self.distrusted();
        if !distrust.is_me(node) {
            distrust.change(|all| all.avoid(node.clone(), until_ms, now_ms));
            self.unlist_distrusted();
        }
    }

    /// Returns the untrusted nodes.
    pub fn distrusted(&self) -> &Distrust {
        &self.shared.distrust
    }

    /// Removes the objects of untrusted nodes from the digest, in the background.
    fn unlist_distrusted(&self) {
        let (Ok(runtime), true) = (Handle::try_current(), self.distrusted().any()) else {
            return;
        };
        let cache = self.clone();
        runtime.spawn(async move {
            let pool = cache.pool();
            let own = cache.clone();
            let Ok(keys) = pool.run(move || own.store().digest_keys()).await else {
                return;
            };
            for keys in keys.chunks(KEYS_PER_JOB) {
                let cache = cache.clone();
                let keys = keys.to_vec();
                let job = pool.run(move || {
                    for key in keys.into_iter().filter(|key| cache.is_distrusted(*key)) {
                        cache.digest().remove(key);
                    }
                });
                if job.await.is_err() {
                    return;
                }
            }
        });
    }

    /// Checks whether an untrusted node fetched the object under `key`, or one of its variants, as far as that can be
    /// determined without blocking.
    fn is_distrusted(&self, key: Key) -> bool {
        let is_tainted = |item: &Item| match item {
            // Pass 0 as the current time: reading the clock is not worth it just to skip nodes whose distrust has
            // expired.
            Item::Entry(entry) => self.distrusted().taint(&entry.head, 0).is_some(),
            Item::Variants(_) => false,
        };
        match self.peek(key) {
            Some(Item::Variants(variants)) => {
                let mut variants = variants.known.iter().filter_map(|one| self.peek(one.key));
                variants.any(|item| is_tainted(&item))
            }
            item => item.as_ref().is_some_and(is_tainted),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use crypto::identity::NodeKey;
    use http::{HeaderMap, StatusCode};
    use purge::Position;

    use super::*;
    use crate::policy::{Freshness, Rules};

    fn since(since_ms: u64) -> Listing {
        Listing {
            since_ms,
            reason: "in quarantine",
            is_lifted: false,
        }
    }

    fn id(text: &str) -> NodeId {
        text.parse().unwrap()
    }

    #[test]
    fn a_node_is_distrusted_until_the_quarantine_is_lifted_or_the_time_is_over() {
        let distrust = Distrust::default();
        let changes = Arc::new(AtomicU64::new(0));
        let counted = changes.clone();
        distrust.subscribe(id("me"), move || {
            counted.fetch_add(1, Relaxed);
        });
        assert!(!distrust.any() && !distrust.has(&id("a"), 5));
        let is_wider = || distrust.change(|nodes| nodes.list([(id("a"), since(3))].into()));
        assert!(is_wider() && !is_wider());
        assert!(distrust.has(&id("a"), 5) && !distrust.has(&id("b"), 5));
        distrust.change(|nodes| nodes.avoid(id("b"), 10, 5));
        assert!(distrust.has(&id("b"), 9) && !distrust.has(&id("b"), 10));
        distrust.change(|nodes| nodes.avoid(id("a"), 10, 5));
        distrust.change(|nodes| nodes.list(BTreeMap::new()));
        assert!(!distrust.has(&id("a"), 5) && distrust.has(&id("b"), 5));
        // Expired entries are dropped on the next change.
        distrust.change(|nodes| nodes.avoid(id("c"), 30, 20));
        assert!(!distrust.has(&id("b"), 9));
        assert_eq!(changes.load(Relaxed), 6);
    }

    #[test]
    fn objects_that_may_come_from_an_untrusted_node_are_not_used() {
        let distrust = Distrust::default();
        let key = NodeKey::generate();
        distrust.subscribe(id("me"), || {});
        let over = Listing {
            is_lifted: true,
            ..since(20)
        };
        let listing = [(id("liar"), since(100)), (id("back"), over)];
        distrust.change(|nodes| nodes.list(listing.into()));
        let unsigned = Some("it has no signature, and may be from liar");
        for (by, signers, requested_ms, expected) in [
            ("liar", &["liar"][..], 200, Some("it was fetched by liar")),
            ("back", &["back"], 10, Some("it was fetched by back")),
            ("back", &["back"], 50, None),
            ("a", &["a"], 50, None),
            ("a", &["a", "b"], 50, None),
            ("a", &["a", "liar"], 200, Some("it was vouched for by liar")),
            ("a", &[], 50, unsigned),
            ("a", &[], 200, None),
            ("me", &[], 50, None),
        ] {
            let status = StatusCode::OK;
            let headers = HeaderMap::new();
            let mut head = Head {
                status,
                freshness: Freshness::of(status, &headers, &Rules::default(), requested_ms),
                headers: headers.into(),
                requested_ms,
                selected_by: Vec::new(),
                length: Some(0),
                part: None,
                fetched_by: id(by),
                fetched_at: requested_ms,
                as_of: Position::default(),
                author: None,
            };
            let manifest = head.manifest(0, Vec::new());
            for signer in signers {
                head.author = Some(Arc::new(match &head.author {
                    None => Author::sign(&key, Key(1), &manifest),
                    Some(author) => author.with_voucher(&id(signer), &key, Key(1), &manifest),
                }));
            }
            let taint = distrust.taint(&head, 1_000).map(|taint| taint.to_string());
            let expected = expected.map(|text| format!("{text}, which is in quarantine"));
            assert_eq!(taint, expected, "{by} {signers:?} {requested_ms}");
        }
    }

    #[test]
    fn avoided_nodes_are_bounded() {
        let mut nodes = UntrustedNodes::default();
        for n in 0..=AVOIDED_MAX as u64 {
            nodes.avoid(id(&format!("edge-{n}")), 100 + n, 1);
        }
        assert_eq!(nodes.avoided.len(), AVOIDED_MAX);
        let is_avoided = |node: &str| nodes.reason(&id(node), 1).is_some();
        assert!(!is_avoided("edge-0") && is_avoided("edge-1"));
    }
}
