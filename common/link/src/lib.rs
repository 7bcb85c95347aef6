//! Links: TLS 1.3 connections between nodes. Nobody in between can read or alter the traffic, and each end knows which
//! node is at the other.
//!
//! A node presents a self-signed certificate. Other nodes trust it on two grounds:
//!
//! - Gossip, which only members can send, publishes each node's key. A node known from gossip must have that key.
//! - The certificate proves that its owner knows the cluster secret. That is enough for a node not yet known from
//!   gossip, such as a control plane at a configured URL.
//!
//! Nodes of the first preview release use plaintext. [`PlainLinks`] controls whether this node allows that.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod auth;
pub mod envelope;
mod policy;
mod refusals;
mod stats;
mod tamper_detection;
mod trust;

use std::{
    collections::{BTreeSet, HashMap},
    io,
    net::IpAddr,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::BytesMut;
use crypto::{
    identity::{NodeKey, PublicKey},
    secret::ClusterSecret,
};
use membership::{node::NodeId, view::ClusterView};
use runtime::{
    debug_by_name,
    net::{BoxStream, Net},
    sync::locked,
};
use tls::link::{ConnectionStart, LinkTls, PeerCertificate, is_forged};
use tokio::sync::watch;
use wire::RefusedLink;

pub use self::{
    policy::PlainLinks,
    stats::LinkStats,
    trust::{LinkPeer, TrustError},
};
use self::{
    policy::{LinkMode, LinkPolicy},
    refusals::Refusals,
    tamper_detection::TamperDetector,
    trust::Trust,
};

/// An accepted connection.
pub enum AcceptedConnection {
    /// A TLS connection from another node, with that node's identity.
    Link(BoxStream, LinkPeer),
    /// A plaintext connection, with the bytes already read from it.
    Plain(BoxStream, BytesMut),
}

/// The reason why a link could not be established.
enum Failure {
    Untrusted(TrustError),
    Broken(io::Error),
}

impl From<TrustError> for Failure {
    fn from(untrusted: TrustError) -> Self {
        Self::Untrusted(untrusted)
    }
}

impl From<io::Error> for Failure {
    /// Classifies a handshake error.
    fn from(error: io::Error) -> Self {
        if is_forged(&error) {
            Self::Untrusted(TrustError::Forged)
        } else {
            Self::Broken(error)
        }
    }
}

/// The arguments for creating a node's links.
pub struct LinksParts {
    /// This node's ID.
    pub me: NodeId,
    /// This node's key.
    pub key: NodeKey,
    /// The cluster's secret.
    pub secret: ClusterSecret,
    /// The policy for plaintext connections.
    pub plain: PlainLinks,
    /// The cluster view from gossip.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// Node addresses (`host:port`) that override those from gossip.
    pub reach: HashMap<NodeId, String>,
}

/// A handle that opens and accepts links. Clones share their state.
#[derive(Clone)]
pub struct Links(Arc<Inner>);

struct Inner {
    me: NodeId,
    key: NodeKey,
    secret: ClusterSecret,
    tls: LinkTls,
    /// The public IDs of the cluster secrets for which this node's current certificate was generated.
    certified_key_ids: Mutex<Vec<[u8; 8]>>,
    policy: LinkPolicy,
    trust: Trust,
    refusals: Refusals,
    stats: LinkStats,
}

debug_by_name!(Links);

impl Links {
    /// Creates the link handle for this node.
    pub fn new(parts: LinksParts) -> Self {
        let LinksParts {
            me,
            key,
            secret,
            plain,
            view,
            reach,
        } = parts;
        let names = secret.key_ids();
        let proof = auth::membership_proof(&secret, me.as_str(), &key.public());
        Self(Arc::new(Inner {
            tls: LinkTls::new(&key, me.as_str(), &proof),
            certified_key_ids: Mutex::new(names),
            policy: LinkPolicy::new(plain, view.clone(), reach),
            trust: Trust::new(me.clone(), secret.clone(), view),
            refusals: Refusals::default(),
            stats: LinkStats::default(),
            me,
            key,
            secret,
        }))
    }

    /// Replaces the set of revoked nodes, whose links are refused.
    pub fn revoke(&self, revoked: BTreeSet<NodeId>) {
        let before = self.0.trust.revoke(revoked.clone());
        for readmitted in before.difference(&revoked) {
            let why = TrustError::Revoked(readmitted.clone()).to_string();
            self.0.refusals.forget(&why);
        }
    }

    /// Checks whether an operator has revoked the node `id`.
    pub fn is_revoked(&self, id: &NodeId) -> bool {
        self.0.trust.is_revoked(id)
    }

    /// Checks whether a request that claims to be from `id` is from that node and not another member. `has_signed`
    /// checks the request's signature against a key. A node without a key in gossip is trusted.
    pub fn verify_sender(&self, id: &NodeId, has_signed: impl Fn(&PublicKey) -> bool) -> bool {
        self.0.trust.verify_sender(id, has_signed)
    }

    /// Returns this node's key.
    pub fn key(&self) -> &NodeKey {
        &self.0.key
    }

    /// Returns the link counters.
    pub fn stats(&self) -> &LinkStats {
        &self.0.stats
    }

    /// Checks whether [`Self::secure`] requires TLS for a connection to `to` (`host:port`).
    pub fn requires_tls(&self, to: &str) -> bool {
        matches!(self.0.policy.mode(to), LinkMode::Link(_))
    }

    /// Returns the connections with other nodes that were refused in the last ten minutes, one per address and reason,
    /// up to [`HEALTH_PROBLEMS_MAX`](wire::HEALTH_PROBLEMS_MAX). Those of a revoked node are dropped when it is
    /// readmitted.
    pub fn refusals(&self) -> Vec<RefusedLink> {
        self.0.refusals.recent()
    }

    /// Checks whether a new connection to `to` (`host:port`) would be plaintext. Cheap if all nodes support links.
    pub fn is_plain(&self, to: &str) -> bool {
        self.0.policy.is_plain(to)
    }

    /// Checks whether `to` recently responded to a TLS handshake in plaintext, as an HTTP-only proxy does. Requests to
    /// a control plane there are sent as an [envelope].
    pub fn needs_envelopes(&self, to: &str) -> bool {
        self.0.policy.needs_envelopes(to)
    }

    /// Opens a connection to `to` (`host:port`) and [secures](Self::secure) it. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// The connection cannot be opened, or [`Self::secure`] fails.
    pub async fn open(&self, net: &dyn Net, to: &str) -> io::Result<BoxStream> {
        let failure = match self.try_secure(net.connect(to).await?, to).await {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        };
        if matches!(failure, Failure::Untrusted(TrustError::Plain)) {
            if self.0.policy.is_older_node(to).await {
                return self.secure(net.connect(to).await?, to).await;
            }
            self.0.policy.note_without_tls(to);
        }
        Err(self.fail(to, failure))
    }

    /// Upgrades a new connection to `to` (`host:port`) to a link, or leaves it as plaintext for a node that does not
    /// support links. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// The other end is not trusted, or the connection failed.
    pub async fn secure(&self, stream: BoxStream, to: &str) -> io::Result<BoxStream> {
        let secured = self.try_secure(stream, to).await;
        secured.map_err(|failure| self.fail(to, failure))
    }

    async fn try_secure(&self, stream: BoxStream, to: &str) -> Result<BoxStream, Failure> {
        let expected = match self.0.policy.mode(to) {
            LinkMode::Link(expected) => expected,
            LinkMode::Plain => {
                self.0.stats.plain.fetch_add(1, Relaxed);
                return Ok(stream);
            }
            LinkMode::Refused => return Err(TrustError::Plain.into()),
        };
        self.refresh_certificate();
        let (stream, certificate) = match self.0.tls.connect(stream, to).await {
            Ok(link) => link,
            // The response is not a TLS record, so the other end uses plaintext.
            Err(error) if is_plaintext_response(&error) => return Err(TrustError::Plain.into()),
            Err(error) => return Err(error.into()),
        };
        self.0.trust.verify_peer(&certificate, &expected)?;
        Ok(self.register(stream, &certificate, to))
    }

    /// Upgrades a new connection to `to` to a link for data that only `peer` may read. The other end must have the key
    /// of `peer`, whatever gossip currently says. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// Another node responds, or the connection failed.
    pub async fn secure_to(
        &self,
        stream: BoxStream,
        to: &str,
        peer: &LinkPeer,
    ) -> io::Result<BoxStream> {
        self.refresh_certificate();
        let (stream, certificate) = self.0.tls.connect(stream, to).await?;
        let found = self
            .0
            .trust
            .verify_peer(&certificate, std::slice::from_ref(&peer.id));
        let found = found.and_then(|found| {
            if found.key == peer.key {
                Ok(())
            } else {
                Err(TrustError::OtherKey(found.id))
            }
        });
        found.map_err(|untrusted| self.refuse(to, untrusted))?;
        Ok(self.register(stream, &certificate, to))
    }

    /// Opens a link to `to` (`host:port`) and returns the node found there. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// No trusted node responds.
    pub async fn identify(&self, net: &dyn Net, to: &str) -> io::Result<LinkPeer> {
        self.refresh_certificate();
        let (_, certificate) = self.0.tls.connect(net.connect(to).await?, to).await?;
        Ok(self.0.trust.verify_peer(&certificate, &[])?)
    }

    /// Accepts a connection from `from`, waiting up to `first_byte` for its first byte. A plaintext connection is
    /// returned unchanged.
    ///
    /// # Errors
    ///
    /// The other end is not trusted, or the connection failed.
    pub async fn accept(
        &self,
        stream: BoxStream,
        from: IpAddr,
        first_byte: Duration,
    ) -> io::Result<AcceptedConnection> {
        self.refresh_certificate();
        let start = self.0.tls.accept(stream, first_byte).await;
        let (stream, certificate) = match start.map_err(|error| self.fail(from, error.into()))? {
            ConnectionStart::Link(stream, certificate) => (stream, certificate),
            ConnectionStart::Plain(stream, read) => {
                return Ok(AcceptedConnection::Plain(stream, read));
            }
        };
        let peer = self.0.trust.verify_peer(&certificate, &[]);
        let peer = peer.map_err(|untrusted| self.refuse(from, untrusted))?;
        Ok(AcceptedConnection::Link(
            self.register(stream, &certificate, from),
            peer,
        ))
    }

    /// Counts a link to a trusted node, and wraps its stream to report tampering.
    fn register(
        &self,
        stream: BoxStream,
        certificate: &PeerCertificate,
        other: impl ToString,
    ) -> BoxStream {
        // The two secrets agree again. On loopback, the refused node may be another one.
        let address = other.to_string();
        if !address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            self.0.refusals.end(&RefusedLink {
                other: address,
                why: TrustError::OtherSecret.to_string(),
            });
        }
        let stats = &self.0.stats;
        stats.links.fetch_add(1, Relaxed);
        stats
            .resumed
            .fetch_add(certificate.is_resumed.into(), Relaxed);
        Box::new(TamperDetector {
            stream,
            links: self.clone(),
            other: other.to_string(),
        })
    }

    /// Checks whether the node at `from` may currently use plaintext, and counts the connection.
    ///
    /// # Errors
    ///
    /// Plaintext is not allowed. The refusal is logged.
    pub fn accept_plain(&self, from: IpAddr) -> io::Result<()> {
        if !self.0.policy.accepts_plain() {
            return Err(self.refuse(from, TrustError::Plain));
        }
        self.0.stats.plain.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Regenerates this node's certificate if the cluster secret has changed.
    fn refresh_certificate(&self) {
        let Inner {
            me, key, secret, ..
        } = &*self.0;
        let names = secret.key_ids();
        let mut proved = locked(&self.0.certified_key_ids);
        if *proved != names {
            let proof = auth::membership_proof(secret, me.as_str(), &key.public());
            self.0.tls.set_certificate(key, me.as_str(), &proof);
            *proved = names;
        }
    }

    fn fail(&self, other: impl ToString, failure: Failure) -> io::Error {
        match failure {
            Failure::Untrusted(untrusted) => self.refuse(other, untrusted),
            Failure::Broken(error) => error,
        }
    }

    /// Forgets the refusals of nodes with another secret, after this node's secret was replaced.
    pub fn forget_refusals(&self) {
        self.0.refusals.forget(&TrustError::OtherSecret.to_string());
    }

    /// Counts a refusal, and logs it once for each address and reason.
    fn refuse(&self, other: impl ToString, untrusted: TrustError) -> io::Error {
        self.0.stats.refused.fetch_add(1, Relaxed);
        self.0.refusals.add(RefusedLink {
            other: other.to_string(),
            why: untrusted.to_string(),
        });
        untrusted.into()
    }

    /// Logs which nodes use plaintext, and when the last one is gone. Returns when gossip stops.
    pub async fn watch_plain(self) {
        self.0.policy.watch().await;
    }
}

/// Checks whether a TLS client received something other than TLS.
fn is_plaintext_response(error: &io::Error) -> bool {
    use tls::client::HandshakeFailure;
    HandshakeFailure::of(error) == Some(HandshakeFailure::NotTls)
}

#[cfg(test)]
mod tests;
