//! TLS 1.3 between nodes. Each end presents its node's self-signed certificate and receives the other's.
//! The crate `link` decides whether to trust it.
//!
//! Later connections resume a session, which saves both ends the signatures. A resumed session reuses the certificates
//! from the first handshake. Certificates prove knowledge of the cluster secret, so all sessions are discarded when
//! this node's secret changes.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::BytesMut;
use crypto::identity::{NodeKey, PublicKey};
use runtime::{debug_by_name, net::BoxStream};
use rustls::{
    ClientConfig, HandshakeKind, ServerConfig, SignatureScheme,
    client::{ResolvesClientCert, Resumption},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName},
    server::{ClientHello, ProducesTickets, ResolvesServerCert},
    sign::CertifiedKey,
    version::TLS13,
};
use tokio::{
    io::{AsyncReadExt as _, BufReader},
    time::timeout,
};
use tokio_rustls::TlsConnector;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::{
    accept::{handshake, hello},
    alpn,
    any_certificate::{AnyCertVerifier, certified},
    provider,
};

/// The ALPN protocol name that distinguishes links from visitors' connections.
const PROTOCOL: &str = "cdn-link";
/// Timeout for the other end's part of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial buffer size for the ClientHello.
const HELLO_BYTES_USUAL: usize = 2 << 10;
/// Number of tickets sent per connection. A node uses each ticket once, and may open several connections at a time.
const TICKETS: usize = 4;
/// Maximum number of stored tickets: eight from each of 1,024 nodes.
const SESSIONS_MAX: usize = 8 * 1024;

/// The content of the other end's certificate. Its ownership of the key is proven; the name and proof are unverified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The name of the node.
    pub name: String,
    /// The proof that the node knows the cluster secret.
    pub proof: String,
    /// The key of the node.
    pub key: PublicKey,
    /// Whether the certificate comes from an earlier connection whose session was resumed.
    pub is_resumed: bool,
}

/// The way in which an accepted connection starts.
pub enum ConnectionStart {
    /// The connection starts with a successful TLS handshake.
    Link(BoxStream, PeerCertificate),
    /// The connection does not use TLS. Contains the stream and the bytes already read.
    Plain(BoxStream, BytesMut),
}

/// The TLS state for opening and accepting links.
pub struct LinkTls {
    client: TlsConnector,
    server: Arc<ServerConfig>,
    certificate: Arc<ArcSwap<CertifiedKey>>,
    tickets: Arc<Tickets>,
    /// The number of times this node's certificate has changed. It keeps older TLS sessions from being resumed.
    changes: AtomicU64,
}

debug_by_name!(LinkTls);

impl LinkTls {
    /// Creates the TLS state, with a certificate for `key` that contains `name` and `proof`.
    pub fn new(key: &NodeKey, name: &str, proof: &str) -> Self {
        let provider = provider();
        let certificate = Arc::new(ArcSwap::from_pointee(certified(key, name, proof)));
        let mine = Arc::new(NodeCertResolver(certificate.clone()));
        let any = Arc::new(AnyCertVerifier(provider.clone()));
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider offers TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(any.clone())
            .with_client_cert_resolver(mine.clone());
        client.alpn_protocols = alpn(&[PROTOCOL]);
        client.enable_sni = false;
        client.resumption = Resumption::in_memory_sessions(SESSIONS_MAX);
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider offers TLS 1.3")
            .with_client_cert_verifier(any)
            .with_cert_resolver(mine);
        server.alpn_protocols = alpn(&[PROTOCOL]);
        server.send_tls13_tickets = TICKETS;
        let tickets = Arc::new(Tickets(ArcSwap::from_pointee(ticketer())));
        server.ticketer = tickets.clone();
        Self {
            client: TlsConnector::from(Arc::new(client)),
            server: Arc::new(server),
            certificate,
            tickets,
            changes: AtomicU64::new(0),
        }
    }

    /// Replaces this node's certificate, and invalidates all sessions.
    pub fn set_certificate(&self, key: &NodeKey, name: &str, proof: &str) {
        self.certificate
            .store(Arc::new(certified(key, name, proof)));
        self.tickets.0.store(Arc::new(ticketer()));
        self.changes.fetch_add(1, Relaxed);
    }

    /// Performs the client handshake over a stream to `to`. The caller sets the timeout.
    pub async fn connect(
        &self,
        stream: BoxStream,
        to: &str,
    ) -> io::Result<(BoxStream, PeerCertificate)> {
        // This server name is never sent; it is only the session cache key.
        let session = format!("{} {to}", self.changes.load(Relaxed));
        let session = format!("{}.link", &blake3::hash(session.as_bytes()).to_hex()[..32]);
        let session = ServerName::try_from(session).map_err(io::Error::other)?;
        let stream = BufReader::with_capacity(super::READ_BYTES, stream);
        let stream = self.client.connect(session, stream).await?;
        let tls = stream.get_ref().1;
        let is_resumed = tls.handshake_kind() == Some(HandshakeKind::Resumed);
        let peer = peer_certificate(tls.peer_certificates(), is_resumed)?;
        Ok((Box::new(stream), peer))
    }

    /// Performs the handshake on an accepted connection, waiting up to `first_byte` for its first byte.
    pub async fn accept(
        &self,
        mut stream: BoxStream,
        first_byte: Duration,
    ) -> io::Result<ConnectionStart> {
        let mut read = BytesMut::with_capacity(HELLO_BYTES_USUAL);
        if timeout(first_byte, stream.read_buf(&mut read)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let hello = timeout(HANDSHAKE_TIMEOUT, hello(&mut stream, &mut read)).await;
        let Some(accepted) = hello?? else {
            return Ok(ConnectionStart::Plain(stream, read));
        };
        let stream = handshake(accepted, self.server.clone(), stream, HANDSHAKE_TIMEOUT).await?;
        let peer = peer_certificate(stream.peer_certificates(), stream.session_info().is_resumed)?;
        Ok(ConnectionStart::Link(Box::new(stream), peer))
    }
}

fn ticketer() -> Arc<dyn ProducesTickets> {
    aws_lc_rs::Ticketer::new().expect("the system random number generator is available")
}

/// Checks whether a handshake failed because the other end lacks the necessary keys, as with an intercepting proxy or a replay.
/// Programs that do not support links fail in other ways.
pub fn is_forged(error: &io::Error) -> bool {
    use rustls::Error::{DecryptError, InvalidCertificate, PeerMisbehaved};
    let error = error
        .get_ref()
        .and_then(|error| error.downcast_ref::<rustls::Error>());
    matches!(
        error,
        Some(DecryptError | InvalidCertificate(_) | PeerMisbehaved(_))
    )
}

/// Extracts the other end's identity from its certificate chain.
fn peer_certificate(
    chain: Option<&[CertificateDer<'_>]>,
    is_resumed: bool,
) -> io::Result<PeerCertificate> {
    let read = chain
        .and_then(read)
        .map(|peer| PeerCertificate { is_resumed, ..peer });
    let unreadable = "not a node certificate";
    read.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, unreadable))
}

/// Parses a node's certificate.
fn read(chain: &[CertificateDer<'_>]) -> Option<PeerCertificate> {
    let (_, certificate) = X509Certificate::from_der(chain.first()?).ok()?;
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    let proof = subject.iter_organizational_unit().next()?.as_str().ok()?;
    let key = &certificate.public_key().subject_public_key.data;
    Some(PeerCertificate {
        name: name.to_owned(),
        proof: proof.to_owned(),
        key: PublicKey::from_bytes(key)?,
        is_resumed: false,
    })
}

/// A session ticket issuer whose key can be replaced to invalidate all tickets.
struct Tickets(ArcSwap<Arc<dyn ProducesTickets>>);

debug_by_name!(Tickets);

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        self.0.load().enabled()
    }

    fn lifetime(&self) -> u32 {
        self.0.load().lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.0.load().encrypt(session)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.0.load().decrypt(ticket)
    }
}

/// A resolver that always presents this node's certificate.
struct NodeCertResolver(Arc<ArcSwap<CertifiedKey>>);

debug_by_name!(NodeCertResolver);

impl ResolvesServerCert for NodeCertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }
}

impl ResolvesClientCert for NodeCertResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
