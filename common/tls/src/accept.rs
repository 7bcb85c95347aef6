//! Accepts TLS connections from visitors. The ClientHello is read first, so that the connection can wait for a new
//! certificate, and so that a client without TLS can get a response.

use std::{future::poll_fn, io, net::IpAddr, sync::Arc, time::Duration};

use bytes::{Buf as _, BytesMut};
use runtime::{debug_by_name, net::BoxStream};
use rustls::{
    CipherSuite, ServerConfig,
    server::{self, ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    time::timeout,
};

use super::{
    ClientSchemes, Identities, Identity, alpn, provider, stream::TlsStream, tickets::Tickets,
    tunnel,
};

/// Timeout for the ClientHello, and again for the rest of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a client waits for a certificate that is being ordered. Browsers wait for half a minute.
const ORDER_TIMEOUT: Duration = Duration::from_secs(20);
/// Initial buffer size for the ClientHello, which is about 1.8 KB with post-quantum key shares.
const HELLO_BYTES_USUAL: usize = 2 << 10;
/// Number of tickets sent per new TLS 1.3 session. Clients use a ticket once, and get the next when they resume.
const TICKETS: usize = 1;
/// The first byte of a TLS handshake record.
const HANDSHAKE_RECORD: u8 = 22;
/// The TLS record of a fatal `unrecognized_name` alert (RFC 6066 §3).
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// An acceptor for TLS 1.2 and 1.3. Clones share their state.
#[derive(Clone)]
pub struct Acceptor {
    identities: Arc<dyn Identities>,
    /// The default configuration, which prefers AES-128, the fastest cipher.
    config: Arc<ServerConfig>,
    /// A configuration that follows the client's cipher order, for clients that lack AES hardware and prefer ChaCha20.
    as_client_prefers: Arc<ServerConfig>,
    accepts_connectors: bool,
}

/// The reason why a connection did not complete a TLS handshake.
pub enum AcceptError {
    /// The client does not use TLS. Contains the stream and the bytes already read.
    NotTls(BoxStream, BytesMut),
    /// There is no certificate for the server name, or the client sent no name and there is no default certificate.
    NoCertificate {
        /// The server name, if the client sent one.
        name: Option<String>,
        /// The reason, with advice for the operator.
        reason: String,
    },
    /// The client was too slow, disconnected, or violated the protocol.
    Failed(io::Error),
}

impl From<io::Error> for AcceptError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl Acceptor {
    /// Creates an acceptor that uses `identities` and offers the ALPN `protocols`, in order of preference.
    pub fn new(identities: Arc<dyn Identities>, tickets: Tickets, protocols: &[&str]) -> Self {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has ciphers for both versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SniResolver(identities.clone())));
        config.ticketer = Arc::new(tickets);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = TICKETS;
        config.alpn_protocols = alpn(protocols);
        let as_client_prefers = Arc::new(config.clone());
        config.ignore_client_order = true;
        Self {
            identities,
            config: Arc::new(config),
            as_client_prefers,
            accepts_connectors: false,
        }
    }

    /// Also accepts the connectors of tunnels. Their streams have a [binding](TlsStream::tunnel_binding).
    #[must_use]
    pub fn with_connectors(mut self) -> Self {
        self.accepts_connectors = true;
        self
    }

    /// Returns a copy of the rustls configuration.
    pub(super) fn config(&self) -> ServerConfig {
        ServerConfig::clone(&self.config)
    }

    /// Performs the handshake. `read` holds the bytes already read from the stream. `local_ip` is the address that the
    /// client connected to, needed because a request to an IP address has no server name (RFC 6066 §3).
    ///
    /// # Errors
    ///
    /// The handshake failed. Any alert has been sent to the client.
    pub async fn accept(
        &self,
        mut stream: BoxStream,
        mut read: BytesMut,
        local_ip: Option<IpAddr>,
    ) -> Result<TlsStream, AcceptError> {
        let hello = timeout(HANDSHAKE_TIMEOUT, hello(&mut stream, &mut read)).await;
        let Some(accepted) = hello.map_err(io::Error::from)?? else {
            return Err(AcceptError::NotTls(stream, read));
        };
        let hello = accepted.client_hello();
        let protocol = hello.alpn().and_then(|mut offered| offered.next());
        if self.accepts_connectors && protocol == Some(tunnel::PROTOCOL.as_bytes()) {
            let stream = Box::new(BufReader::with_capacity(super::READ_BYTES, stream));
            let config = Arc::new(tunnel::server_config());
            return Ok(handshake(accepted, config, stream, HANDSHAKE_TIMEOUT).await?);
        }
        let prefers_chacha =
            hello.cipher_suites().first() == Some(&CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
        let mut config = if prefers_chacha {
            self.as_client_prefers.clone()
        } else {
            self.config.clone()
        };
        let name = hello.server_name().map(str::to_ascii_lowercase);
        let of_address = match (&name, local_ip) {
            (None, Some(address)) => self.of_address(address).await,
            _ => None,
        };
        if of_address.is_some() || self.identities.find(name.as_deref()).is_none() {
            let identity = match of_address {
                Some(identity) => Ok(identity),
                None => self.wait(name).await,
            };
            match identity {
                Ok(identity) => {
                    let mut with_it = ServerConfig::clone(&config);
                    with_it.cert_resolver = Arc::new(FixedResolver(identity));
                    config = Arc::new(with_it);
                }
                Err(refusal) => {
                    // Ignore a failure to send the alert: the operator needs the reason for the refusal.
                    let _ =
                        timeout(HANDSHAKE_TIMEOUT, refuse(&mut stream, &UNRECOGNIZED_NAME)).await;
                    return Err(refusal);
                }
            }
        }
        Ok(handshake(accepted, config, stream, HANDSHAKE_TIMEOUT).await?)
    }

    async fn of_address(&self, address: IpAddr) -> Option<Identity> {
        let address = address.to_canonical().to_string();
        match self.identities.find(Some(&address)) {
            None if self.identities.has(&address) => self.identities.wait(&address).await.ok(),
            found => found,
        }
    }

    async fn wait(&self, name: Option<String>) -> Result<Identity, AcceptError> {
        let reason = match &name {
            None => {
                "the client sent no server name, and there is no default certificate".to_owned()
            }
            Some(name) => match timeout(ORDER_TIMEOUT, self.identities.wait(name)).await {
                Ok(Ok(identity)) => return Ok(identity),
                Ok(Err(reason)) => reason,
                Err(_) => "its certificate is still being ordered".to_owned(),
            },
        };
        Err(AcceptError::NoCertificate { name, reason })
    }
}

debug_by_name!(Acceptor);

/// Completes the handshake for the ClientHello in `accepted`, with the timeout `limit`. A client that is
/// incompatible with `config` is sent an alert.
pub(super) async fn handshake(
    accepted: server::Accepted,
    config: Arc<ServerConfig>,
    mut stream: BoxStream,
    limit: Duration,
) -> io::Result<TlsStream> {
    let tls = match accepted.into_connection(config) {
        Ok(tls) => tls,
        Err((error, mut alert)) => {
            let mut bytes = Vec::new();
            alert.write_all(&mut bytes)?;
            // Ignore a failure to send the TLS alert, because the other end may have disconnected.
            let _ = timeout(limit, refuse(&mut stream, &bytes)).await;
            return Err(io::Error::new(io::ErrorKind::InvalidData, error));
        }
    };
    let mut stream = TlsStream::new(stream, tls);
    let handshake = poll_fn(|context| stream.poll_handshake(context));
    timeout(limit, handshake).await??;
    Ok(stream)
}

/// Reads the ClientHello. Returns `None` if the client does not use TLS; its bytes are then left in `read`.
pub(super) async fn hello(
    stream: &mut BoxStream,
    read: &mut BytesMut,
) -> io::Result<Option<server::Accepted>> {
    let mut acceptor = server::Acceptor::default();
    let mut is_first = true;
    loop {
        if read.is_empty() {
            read.reserve(HELLO_BYTES_USUAL);
            if stream.read_buf(read).await? == 0 {
                return Err(if is_first {
                    io::Error::new(io::ErrorKind::NotConnected, "closed before the first byte")
                } else {
                    io::ErrorKind::UnexpectedEof.into()
                });
            }
        }
        if std::mem::take(&mut is_first) && read.first() != Some(&HANDSHAKE_RECORD) {
            return Ok(None);
        }
        while !read.is_empty() {
            let count = acceptor.read_tls(&mut &read[..])?;
            read.advance(count);
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok(Some(accepted)),
            Ok(None) => {}
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes)?;
                refuse(stream, &bytes).await?;
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}

/// Sends an alert and closes the stream.
async fn refuse(stream: &mut BoxStream, alert: &[u8]) -> io::Result<()> {
    stream.write_all(alert).await?;
    stream.shutdown().await
}

/// A resolver that selects the certificate by the client's server name.
struct SniResolver(Arc<dyn Identities>);

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().map(str::to_ascii_lowercase);
        // rustls has already removed the schemes that fit none of the client's cipher suites.
        let client = ClientSchemes(Some(hello.signature_schemes()));
        Some(self.0.find_for(name.as_deref(), client)?.0)
    }
}

debug_by_name!(SniResolver);

/// A resolver that always returns one certificate.
struct FixedResolver(Identity);

impl ResolvesServerCert for FixedResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.0.clone())
    }
}

debug_by_name!(FixedResolver);
