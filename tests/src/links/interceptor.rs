//! A man in the middle, which responds in place of the node behind it.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Result, anyhow};
use async_trait::async_trait;
use bytes::BytesMut;
use crypto::{
    identity::NodeKey,
    secret::{self, ClusterSecret},
};
use link::{Links, LinksParts, PlainLinks};
use membership::{node::NodeId, view::ClusterView};
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ED25519};
use runtime::{clock::Clock, net::SystemNet};
use tls::{Identities, Identity, accept::Acceptor, tickets::Tickets};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::timeout,
};

use crate::lock;

/// The response that the interceptor forges.
const FORGED: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nforged";
/// The protocol name of connections between nodes.
const PROTOCOL: &str = "cdn-link";
/// How long a connection is passed on while it is recorded.
const RECORDED_FOR: Duration = Duration::from_secs(1);
/// How long the interceptor waits for data from a node.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How the interceptor impersonates the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trick {
    /// It terminates TLS with its own key, and also connects to the node itself.
    TerminatesTls,
    /// It responds in cleartext.
    RespondsInCleartext,
    /// It forwards the first connection and replays the node's side of it on later ones.
    Replays,
}

/// An interceptor. Dropping it ends its connections.
pub struct Interceptor {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: JoinHandle<()>,
}

struct Shared {
    to: SocketAddr,
    trick: Trick,
    acceptor: Acceptor,
    /// The link settings of a cluster with a different secret.
    links: Links,
    /// The bytes that the node sent on the first connection.
    recording: Mutex<Option<Vec<u8>>>,
    /// The bytes that clients sent to the interceptor after the handshake.
    received: Mutex<Vec<u8>>,
}

impl Interceptor {
    /// Starts an interceptor in front of the peer listener `to` of the node `name`.
    ///
    /// # Errors
    ///
    /// No free port.
    pub async fn start(name: &str, to: SocketAddr, trick: Trick) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let id: NodeId = name.parse()?;
        let secret = ClusterSecret::from_bytes(secret::generate().as_bytes());
        let links = Links::new(LinksParts {
            me: id,
            key: NodeKey::generate(),
            secret: secret.map_err(|error| anyhow!("{error}"))?,
            plain: PlainLinks::Never,
            view: watch::channel(Arc::new(ClusterView::default())).1,
            reach: Default::default(),
        });
        let identity = Arc::new(FixedIdentity(identity(name)?));
        let shared = Arc::new(Shared {
            to,
            trick,
            acceptor: Acceptor::new(identity, Tickets::local(Clock::system()), &[PROTOCOL]),
            links,
            recording: Mutex::default(),
            received: Mutex::default(),
        });
        let serving = shared.clone();
        let accepting = runtime::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let serving = serving.clone();
                // The node disconnects as soon as it detects the interceptor.
                connections.spawn(async move { serving.handle(client).await });
            }
        });
        Ok(Self {
            address,
            shared,
            accepting,
        })
    }

    /// The address to use in place of the real one.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the bytes that clients sent to the interceptor after the handshake.
    pub fn received(&self) -> Vec<u8> {
        lock(&self.shared.received).clone()
    }
}

impl Drop for Interceptor {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Shared {
    async fn handle(&self, mut client: TcpStream) -> io::Result<()> {
        match self.trick {
            Trick::TerminatesTls => {
                // The node must reject this connection; otherwise its responses could be altered and forwarded.
                let _ = self.links.open(&SystemNet, &self.to.to_string()).await;
                let accepted = self
                    .acceptor
                    .accept(Box::new(client), BytesMut::new(), None);
                let Ok(mut stream) = accepted.await else {
                    return Ok(());
                };
                let mut request = BytesMut::new();
                let read = timeout(READ_TIMEOUT, stream.read_buf(&mut request)).await;
                lock(&self.received).extend_from_slice(&request);
                if matches!(read, Ok(Ok(1..))) {
                    stream.write_all(FORGED).await?;
                }
                stream.shutdown().await
            }
            Trick::RespondsInCleartext => {
                let mut hello = BytesMut::new();
                client.read_buf(&mut hello).await?;
                client.write_all(FORGED).await?;
                client.shutdown().await
            }
            Trick::Replays => {
                let known = lock(&self.recording).clone();
                let Some(recording) = known else {
                    return self.record(client).await;
                };
                let mut hello = BytesMut::new();
                client.read_buf(&mut hello).await?;
                client.write_all(&recording).await?;
                // Keep the connection open, so that the node rejects the bytes and not an early close.
                let _ = timeout(READ_TIMEOUT, client.read_buf(&mut hello)).await;
                Ok(())
            }
        }
    }

    /// Forwards a connection briefly, and records what the node sends on it.
    async fn record(&self, client: TcpStream) -> io::Result<()> {
        let (mut client_in, mut client_out) = client.into_split();
        let (mut node_in, mut node_out) = TcpStream::connect(self.to).await?.into_split();
        let mut recording = Vec::new();
        let there = tokio::io::copy(&mut client_in, &mut node_out);
        let back = async {
            let mut buffer = BytesMut::new();
            while node_in.read_buf(&mut buffer).await? > 0 {
                recording.extend_from_slice(&buffer);
                client_out.write_all(&buffer).await?;
                buffer.clear();
            }
            io::Result::Ok(())
        };
        let _ = timeout(RECORDED_FOR, async { tokio::join!(there, back) }).await;
        if !recording.is_empty() {
            lock(&self.recording).get_or_insert(recording);
        }
        Ok(())
    }
}

/// A certificate for `name` that looks like that of a node, apart from the proof that it knows the cluster's secret.
fn identity(name: &str) -> Result<Identity> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let mut parameters = CertificateParams::default();
    let subject = &mut parameters.distinguished_name;
    subject.push(DnType::CommonName, name);
    subject.push(DnType::OrganizationalUnitName, "0".repeat(64));
    let certificate = parameters.self_signed(&key)?;
    let identity = Identity::read(certificate.pem().as_bytes(), key.serialize_pem().as_bytes());
    identity.map_err(|error| anyhow!(error))
}

/// Presents one certificate to every client.
struct FixedIdentity(Identity);

#[async_trait]
impl Identities for FixedIdentity {
    fn find(&self, _: Option<&str>) -> Option<Identity> {
        Some(self.0.clone())
    }

    async fn wait(&self, _: &str) -> Result<Identity, String> {
        Ok(self.0.clone())
    }
}
