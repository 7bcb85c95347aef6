//! The [authors](object::manifest::author) of objects that nodes exchange: verifies incoming objects and signs
//! outgoing ones.
//!
//! An object that this node fetched itself is signed when a node first requests it, never for a visitor. The caller
//! stores the signature with the object. An object from another node is forwarded with its author's signature, which
//! this node vouches for if others could not verify it. An unsigned object, from a node of the first preview release,
//! is served only to visitors.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex},
};

use crypto::identity::{NodeKey, PublicKey};
use membership::{node::NodeId, view::ClusterView};
use object::{
    key::Key,
    manifest::{
        Manifest,
        author::{Author, KeyStatus, SignatureError},
    },
};
use tokio::sync::watch;

use super::{PeerError, Peers};
use crate::locked;

/// Maximum number of nodes whose keys are remembered, so that their objects stay usable after they leave. Among
/// departed nodes, the one that joined first is forgotten first.
const NODES_MAX: usize = 4_096;
/// Maximum number of keys per node. A node gets a new key when it loses its data directory.
const KEYS_MAX: usize = 4;

/// The signer and verifier of objects. Clones share all state.
#[derive(Clone)]
pub(super) struct Authors(Arc<Inner>);

struct Inner {
    me: NodeId,
    /// This node's signing key; `None` if it cannot sign.
    own_key: Option<NodeKey>,
    view: watch::Receiver<Arc<ClusterView>>,
    key_history: Mutex<KeyHistory>,
}

/// The public keys seen in gossip.
#[derive(Default)]
struct KeyHistory {
    keys: HashMap<NodeId, Vec<PublicKey>>,
    /// The nodes in the order in which they were first seen.
    order: VecDeque<NodeId>,
}

impl KeyHistory {
    fn record(&mut self, view: &ClusterView) {
        let Self { keys, order } = self;
        let named = view.nodes().filter_map(|node| Some((&node.id, node.key?)));
        for (id, key) in named {
            let existing = keys.entry(id.clone()).or_insert_with(|| {
                order.push_back(id.clone());
                Vec::new()
            });
            if !existing.contains(&key) {
                existing.push(key);
                let surplus = existing.len().saturating_sub(KEYS_MAX);
                existing.drain(..surplus);
            }
        }
        while order.len() > NODES_MAX
            && let Some(gone) = order.iter().position(|id| view.node(id).is_none())
        {
            if let Some(id) = order.remove(gone) {
                keys.remove(&id);
            }
        }
    }
}

impl Authors {
    pub(super) fn new(
        me: NodeId,
        own_key: Option<NodeKey>,
        view: watch::Receiver<Arc<ClusterView>>,
    ) -> Self {
        Self(Arc::new(Inner {
            me,
            own_key,
            view,
            key_history: Mutex::default(),
        }))
    }

    /// Remembers the keys in each view, until gossip ends.
    pub(super) async fn follow(self) {
        let mut view = self.0.view.clone();
        loop {
            let newest = view.borrow_and_update().clone();
            locked(&self.0.key_history).record(&newest);
            if view.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the key that gossip currently lists for a node.
    fn current(&self, id: &NodeId) -> Option<PublicKey> {
        self.0.view.borrow().node(id)?.key
    }

    fn key_status(&self, id: &NodeId, key: &PublicKey) -> KeyStatus {
        let current = self.current(id);
        let is_own =
            || *id == self.0.me && self.0.own_key.as_ref().map(NodeKey::public) == Some(*key);
        if current == Some(*key) || is_own() {
            return KeyStatus::Known;
        }
        match locked(&self.0.key_history).keys.get(id) {
            Some(keys) if keys.contains(key) => KeyStatus::Known,
            None if current.is_none() => KeyStatus::UnknownNode,
            _ => KeyStatus::Mismatch,
        }
    }

    /// Checks whether a node is known to sign objects. One that was rolled back to the first preview no longer does.
    pub(super) fn signs(&self, id: &NodeId) -> bool {
        let now = (self.0.view.borrow().node(id)).map(|node| node.key.is_some());
        now.unwrap_or_else(|| locked(&self.0.key_history).keys.contains_key(id))
    }

    fn verify_author(
        &self,
        from: &NodeId,
        key: Key,
        manifest: &Manifest,
        author: Option<Author>,
    ) -> Result<Option<Author>, PeerError> {
        let Some(author) = author else {
            return if self.signs(from) {
                Err(PeerError::Forged)
            } else {
                Ok(None)
            };
        };
        let verified = author.verify(key, manifest, |id, key| self.key_status(id, key));
        match verified {
            Ok(()) => Ok(Some(author)),
            // This node has lost the key that it signed with. Trust the sender, or else this node would have to fetch
            // all its former objects again.
            Err(SignatureError::Unknown) if author.by == self.0.me => Ok(None),
            Err(SignatureError::Forged) => Err(PeerError::Forged),
            Err(SignatureError::Unknown) => Err(PeerError::UnknownAuthor),
        }
    }

    fn witness<'a>(&self, manifest: &Manifest, author: &'a Author) -> Option<&'a NodeId> {
        let Inner { me, own_key, .. } = &*self.0;
        let key = if author.by == *me {
            own_key.as_ref().map(NodeKey::public)
        } else {
            self.current(&author.by)
        };
        let is_alone = key == Some(author.key) && author.matches_headers(manifest);
        is_alone.then_some(&author.by)
    }

    fn author_to_send(
        &self,
        key: Key,
        manifest: &Manifest,
        stored_author: Option<&Arc<Author>>,
    ) -> Option<Arc<Author>> {
        let Inner { me, own_key, .. } = &*self.0;
        let own_key = own_key.as_ref()?;
        let Some(author) = stored_author else {
            let is_own = manifest.fetched_by == *me;
            return is_own.then(|| Arc::new(Author::sign(own_key, key, manifest)));
        };
        let is_current = |id: &NodeId, key| self.current(id) == Some(key);
        let is_verifiable = is_current(&author.by, author.key) && author.matches_headers(manifest);
        let voucher = author.voucher.as_ref();
        if is_verifiable || voucher.is_some_and(|voucher| is_current(&voucher.by, voucher.key)) {
            return Some(author.clone());
        }
        Some(Arc::new(author.with_voucher(me, own_key, key, manifest)))
    }
}

impl Peers {
    /// Checks whether this node can sign objects. If so, nodes that verify signatures reject unsigned objects from it.
    pub fn can_sign(&self) -> bool {
        self.0.authors.0.own_key.is_some()
    }

    /// Checks whether everything that the shield `id` forwards must be signed. While nodes of the first preview release
    /// are alive, it may have an unsigned object from one of them.
    pub fn requires_signatures(&self, id: &NodeId) -> bool {
        self.0.authors.signs(id) && !self.view().has_older()
    }

    /// Checks whether gossip lists, or once listed, the key of `author`.
    pub fn knows_author(&self, author: &Author) -> bool {
        self.0.authors.key_status(&author.by, &author.key) == KeyStatus::Known
    }

    /// Verifies and returns the author of the object `key` received from `from`. Returns `None` if `from` runs the
    /// first preview release, or if this node signed the object itself with a key that it no longer has.
    ///
    /// # Errors
    ///
    /// [`PeerError::Forged`]: `from` sent something other than what the author signed. [`PeerError::UnknownAuthor`]:
    /// the author is unknown to this node.
    pub fn verify_author(
        &self,
        from: &NodeId,
        key: Key,
        manifest: &Manifest,
        author: Option<Author>,
    ) -> Result<Option<Author>, PeerError> {
        self.0.authors.verify_author(from, key, manifest, author)
    }

    /// Returns the node that fetched the object with this `manifest`, if it is currently in the cluster and is solely
    /// responsible for both body and headers. `author` must be [verified](Self::verify_author).
    pub fn witness<'a>(&self, manifest: &Manifest, author: &'a Author) -> Option<&'a NodeId> {
        self.0.authors.witness(manifest, author)
    }

    /// Returns the author to send with the object `key`, signing if necessary. `stored_author` is the author that came
    /// with the object; any voucher in it must be for exactly this `manifest`. `None`: this node cannot prove the
    /// object's source.
    pub fn author_to_send(
        &self,
        key: Key,
        manifest: &Manifest,
        stored_author: Option<&Arc<Author>>,
    ) -> Option<Arc<Author>> {
        self.0.authors.author_to_send(key, manifest, stored_author)
    }
}

#[cfg(test)]
mod tests {
    use membership::node::{NodeInfo, Role};
    use purge::Position;

    use super::*;

    const KEY: Key = Key(7);

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn node(name: &str, key: Option<&NodeKey>) -> NodeInfo {
        let mut node = NodeInfo::new(id(name), Role::Edge);
        node.key = key.map(NodeKey::public);
        node
    }

    fn manifest(node_name: &str) -> Manifest {
        Manifest {
            status: 200,
            fields: vec![("etag".into(), b"\"a\"".to_vec())],
            selected_by: vec![],
            length: 0,
            pieces: vec![],
            fetched_by: id(node_name),
            fetched_at: 1,
            as_of: Position::default(),
        }
    }

    fn authors(me: &str, own_key: &NodeKey, view: &watch::Sender<Arc<ClusterView>>) -> Authors {
        let authors = Authors::new(id(me), Some(own_key.clone()), view.subscribe());
        locked(&authors.0.key_history).record(&view.borrow());
        authors
    }

    #[test]
    fn object_is_forwarded_after_its_author_leaves() {
        let [a, b, c, d] = [(); 4].map(|()| NodeKey::generate());
        let named = |keys: &[(&str, &NodeKey)]| {
            let nodes = keys.iter().map(|(name, key)| node(name, Some(key)));
            Arc::new(ClusterView::new(nodes))
        };
        let view = watch::Sender::new(named(&[("a", &a), ("b", &b), ("c", &c)]));
        let [first, second, third] =
            [("a", &a), ("b", &b), ("c", &c)].map(|(me, own_key)| authors(me, own_key, &view));
        let one = manifest("a");
        let signed = first.author_to_send(KEY, &one, None).unwrap();
        let take = |node_name: &Authors, from: &str, manifest: &Manifest, author: &Arc<Author>| {
            node_name.verify_author(&id(from), KEY, manifest, Some(Author::clone(author)))
        };
        let retained = take(&second, "a", &one, &signed).unwrap().map(Arc::new);
        assert_eq!(retained.as_ref(), Some(&signed));
        // While all nodes know the author, its signature is forwarded unchanged.
        let passed = second.author_to_send(KEY, &one, retained.as_ref()).unwrap();
        assert!(Arc::ptr_eq(&passed, retained.as_ref().unwrap()));
        assert!(take(&third, "b", &one, &passed).is_ok());

        // A node joins that has never seen the author.
        view.send_replace(named(&[("b", &b), ("c", &c), ("d", &d)]));
        let fourth = authors("d", &d, &view);
        let unknown = take(&fourth, "b", &one, &signed);
        assert_eq!(unknown.unwrap_err(), PeerError::UnknownAuthor);
        let vouched = second.author_to_send(KEY, &one, retained.as_ref()).unwrap();
        assert_eq!(vouched.voucher.as_ref().unwrap().by, id("b"));
        let retained = take(&fourth, "b", &one, &vouched).unwrap().map(Arc::new);
        assert!(take(&third, "b", &one, &vouched).is_ok());
        let passed = fourth.author_to_send(KEY, &one, retained.as_ref()).unwrap();
        assert!(Arc::ptr_eq(&passed, retained.as_ref().unwrap()));
        view.send_replace(named(&[("c", &c), ("d", &d)]));
        let passed = fourth.author_to_send(KEY, &one, retained.as_ref()).unwrap();
        assert_eq!(passed.voucher.as_ref().unwrap().by, id("d"));
        assert!(take(&third, "d", &one, &passed).is_ok());

        // A node lost its key and has a new one. Objects that it signed with the old key still verify on other nodes.
        view.send_replace(named(&[("a", &d), ("c", &c)]));
        locked(&third.0.key_history).record(&view.borrow());
        assert!(take(&third, "c", &one, &signed).is_ok());
        let again = authors("a", &d, &view);
        let vouched = third.author_to_send(KEY, &one, retained.as_ref()).unwrap();
        assert_eq!(take(&again, "c", &one, &vouched), Ok(None));
    }

    /// A node can vouch for unknown authors, so a voucher does not prove that a second node fetched the object.
    #[test]
    fn witness_must_be_a_current_member_and_the_sole_author() {
        let [a, b, me] = [(); 3].map(|()| NodeKey::generate());
        let nodes = [node("a", Some(&a)), node("b", Some(&b))];
        let view = watch::Sender::new(Arc::new(ClusterView::new(nodes)));
        let here = authors("me", &me, &view);
        let signed =
            |node_name: &str, own_key: &NodeKey| Author::sign(own_key, KEY, &manifest(node_name));
        let is_witness = |manifest: &Manifest, author: &Author| {
            let witness = here.witness(manifest, author);
            assert!(witness.is_none_or(|witness| *witness == author.by));
            witness.is_some()
        };
        for (node_name, own_key, expected) in [
            ("a", &a, true),
            ("a", &b, false),
            ("me", &me, true),
            ("me", &a, false),
            ("stranger", &a, false),
        ] {
            let author = signed(node_name, own_key);
            assert_eq!(
                is_witness(&manifest(node_name), &author),
                expected,
                "{node_name}"
            );
        }
        let mut renewed = manifest("a");
        renewed.fetched_at = 2;
        let vouched = signed("a", &a).with_voucher(&id("b"), &b, KEY, &renewed);
        assert!(!is_witness(&renewed, &vouched));
        view.send_replace(Arc::new(ClusterView::new([node("b", Some(&b))])));
        assert!(
            !is_witness(&manifest("a"), &signed("a", &a)),
            "the author has left"
        );
    }

    #[test]
    fn unsigned_objects_are_accepted_only_from_the_first_preview_and_not_forwarded() {
        let own_key = NodeKey::generate();
        let other = NodeKey::generate();
        let nodes = [
            node("new", Some(&other)),
            node("old", None),
            node("me", Some(&own_key)),
        ];
        let view = watch::Sender::new(Arc::new(ClusterView::new(nodes)));
        let me = authors("me", &own_key, &view);
        let take = |from: &str, author: Option<Author>| {
            let manifest = manifest(from);
            me.verify_author(&id(from), KEY, &manifest, author)
        };
        assert_eq!(take("old", None), Ok(None));
        assert_eq!(take("new", None), Err(PeerError::Forged));
        let forged = Author::sign(&own_key, KEY, &manifest("new"));
        assert_eq!(take("new", Some(forged)), Err(PeerError::Forged));
        let elsewhere = Author::sign(&other, Key(8), &manifest("new"));
        assert_eq!(take("new", Some(elsewhere)), Err(PeerError::Forged));
        let author_for = |node_name: &str| me.author_to_send(KEY, &manifest(node_name), None);
        assert!(author_for("me").is_some() && author_for("old").is_none());
        // The node is rolled back to a release without signatures, so its unsigned objects are accepted again.
        let nodes = [node("new", None), node("me", Some(&own_key))];
        view.send_replace(Arc::new(ClusterView::new(nodes)));
        assert_eq!(take("new", None), Ok(None));
    }

    #[test]
    fn keys_of_departed_nodes_are_evicted_one_at_a_time() {
        let own_key = NodeKey::generate();
        let mut history = KeyHistory::default();
        let alive = |names: std::ops::Range<usize>| {
            let nodes = names.map(|n| node(&format!("edge-{n}"), Some(&own_key)));
            ClusterView::new(nodes)
        };
        history.record(&alive(0..NODES_MAX));
        history.record(&alive(1..2));
        assert_eq!(history.keys.len(), NODES_MAX);
        let mut view: Vec<_> = alive(1..2).nodes().map(|n| (**n).clone()).collect();
        view.push(node("new", Some(&own_key)));
        history.record(&ClusterView::new(view));
        let is_known = |name: &str| history.keys.contains_key(&id(name));
        assert!(!is_known("edge-0") && is_known("edge-1") && is_known("new"));
        assert_eq!(history.keys.len(), NODES_MAX);
    }
}
