//! Both ends of TLS connections, over a stream with partial reads and writes.

use std::{
    collections::HashMap,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::UNIX_EPOCH,
};

use async_trait::async_trait;
use bytes::BytesMut;
use crypto::secret::ClusterSecret;
use proptest::prelude::*;
use runtime::clock::Clock;
use rustls::{
    AlertDescription, ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion,
    pki_types::{CertificateDer, ServerName},
    version::{TLS12, TLS13},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf, duplex},
    sync::OnceCell,
};
use tokio_rustls::{TlsConnector, client::TlsStream as ClientStream};

use super::{
    Identities, Identity,
    accept::{AcceptError, Acceptor},
    stream::SessionInfo,
    tickets::Tickets,
};

/// Certificates by name. The one for `ordered.test` arrives only when a client waits for it.
struct TestIdentities {
    by_name: HashMap<&'static str, Identity>,
    roots: Vec<CertificateDer<'static>>,
}

const ORDERED: &str = "ordered.test";

impl TestIdentities {
    fn new() -> Arc<Self> {
        let mut by_name = HashMap::new();
        let mut roots = Vec::new();
        for name in ["a.test", "b.test", ORDERED] {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            let chain = made.cert.pem();
            let key = made.signing_key.serialize_pem();
            let identity = Identity::read(chain.as_bytes(), key.as_bytes()).unwrap();
            by_name.insert(name, identity);
            roots.push(made.cert.der().clone());
        }
        Arc::new(Self { by_name, roots })
    }
}

#[async_trait]
impl Identities for TestIdentities {
    fn find(&self, name: Option<&str>) -> Option<Identity> {
        let name = name.unwrap_or("a.test");
        self.by_name.get(name).filter(|_| name != ORDERED).cloned()
    }

    async fn wait(&self, name: &str) -> Result<Identity, String> {
        let ordered = self.by_name.get(name).filter(|_| name == ORDERED);
        ordered
            .cloned()
            .ok_or_else(|| "nobody ordered it".to_owned())
    }
}

fn acceptor(identities: &Arc<TestIdentities>, secret: &[u8]) -> Acceptor {
    let secret = ClusterSecret::from_bytes(secret).unwrap();
    let tickets = Tickets::of_cluster(&secret, Clock::fixed(UNIX_EPOCH));
    Acceptor::new(identities.clone(), tickets, &["h2", "http/1.1"])
}

fn client(identities: &TestIdentities, version: &'static SupportedProtocolVersion) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(identities.roots.clone());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config).into()
}

async fn connect(
    client: &TlsConnector,
    name: &'static str,
    wire: DuplexStream,
) -> io::Result<ClientStream<DuplexStream>> {
    client
        .connect(ServerName::try_from(name).unwrap(), wire)
        .await
}

/// A stream that reads and writes a few bytes at a time, and is often not ready.
struct FlakyStream {
    wire: DuplexStream,
    sizes: Vec<u8>,
    next: usize,
    /// Whether the last read, and the last write, had to wait.
    waited: [bool; 2],
}

/// Indexes into [`FlakyStream::waited`].
const READ: usize = 0;
const WRITE: usize = 1;

impl FlakyStream {
    /// Returns the number of bytes for this call, or `None` if the stream is not ready until the next call.
    fn next_size(&mut self, direction: usize, context: &mut Context<'_>) -> Option<usize> {
        let size = self.sizes[self.next % self.sizes.len()];
        self.next += 1;
        self.waited[direction] = size.is_multiple_of(4) && !self.waited[direction];
        if self.waited[direction] {
            context.waker().wake_by_ref();
            return None;
        }
        Some(1 + usize::from(size) * usize::from(size))
    }
}

impl AsyncRead for FlakyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(most) = self.next_size(READ, context) else {
            return Poll::Pending;
        };
        let mut space = vec![0; most.min(buffer.remaining())];
        let mut part = ReadBuf::new(&mut space);
        let read = Pin::new(&mut self.wire).poll_read(context, &mut part);
        buffer.put_slice(part.filled());
        read
    }
}

impl AsyncWrite for FlakyStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Some(most) = self.next_size(WRITE, context) else {
            return Poll::Pending;
        };
        let length = most.min(bytes.len());
        Pin::new(&mut self.wire).poll_write(context, &bytes[..length])
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(context)
    }
}

/// Sends `sent` in chunks of `part` bytes to an echo server, and returns the echo.
async fn echoed(sizes: Vec<u8>, sent: Vec<u8>, part: usize, is_old: bool) -> Vec<u8> {
    static IDENTITIES: OnceCell<Arc<TestIdentities>> = OnceCell::const_new();
    let identities = IDENTITIES.get_or_init(async || TestIdentities::new()).await;
    let (near, far) = duplex(4 << 10);
    let rough = Box::new(FlakyStream {
        wire: far,
        sizes,
        next: 0,
        waited: [false; 2],
    });
    let acceptor = acceptor(identities, b"0123456789abcdef");
    let server = runtime::spawn(async move {
        let Ok(stream) = acceptor.accept(rough, BytesMut::new(), None).await else {
            panic!("no handshake");
        };
        let (mut from, mut to) = tokio::io::split(stream);
        tokio::io::copy(&mut from, &mut to).await.unwrap();
        to.shutdown().await.unwrap();
    });
    let version = if is_old { &TLS12 } else { &TLS13 };
    let stream = connect(&client(identities, version), "a.test", near)
        .await
        .unwrap();
    let (mut from, mut to) = tokio::io::split(stream);
    let sending = async {
        for part in sent.chunks(part) {
            to.write_all(part).await.unwrap();
            to.flush().await.unwrap();
        }
        // Close only the client's sending side; the server continues to send the echo.
        to.shutdown().await.unwrap();
    };
    let mut back = Vec::new();
    let (_, read) = tokio::join!(sending, from.read_to_end(&mut back));
    // This would fail if the stream had ended without `close_notify`.
    read.unwrap();
    server.await.unwrap();
    back
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn partial_socket_reads_and_writes_lose_no_data(
        sizes in prop::collection::vec(any::<u8>(), 1..40),
        length in 0_usize..150_000,
        part in 1_usize..50_000,
        is_old in any::<bool>(),
    ) {
        let sent: Vec<u8> = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let part = part.max(length / 100 + 1);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let back = runtime.block_on(echoed(sizes, sent.clone(), part, is_old));
        prop_assert!(back == sent, "{} of {} bytes", back.len(), sent.len());
    }
}

#[tokio::test]
async fn a_client_can_read_the_start_of_a_response_before_a_full_record_has_arrived() {
    const SENT_BYTES: usize = 5 << 10;
    let identities = TestIdentities::new();
    let (near, far) = duplex(SENT_BYTES);
    let acceptor = acceptor(&identities, b"0123456789abcdef");
    let client = client(&identities, &TLS13);
    let accepting = acceptor.accept(Box::new(far), BytesMut::new(), None);
    let (Ok(mut server), Ok(mut client)) =
        tokio::join!(accepting, connect(&client, "a.test", near))
    else {
        panic!("no handshake");
    };
    // Without a flush, the server sends only what the wire accepts at once.
    server.write_all(&[7; 32 << 10]).await.unwrap();
    drop(server);
    assert_eq!(client.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn sni_selects_the_certificate_and_unknown_names_get_an_alert() {
    let identities = TestIdentities::new();
    let acceptor = acceptor(&identities, b"0123456789abcdef");
    let client = client(&identities, &TLS13);
    for (name, is_known) in [
        ("a.test", true),
        ("b.test", true),
        (ORDERED, true),
        ("c.test", false),
    ] {
        let (near, far) = duplex(64 << 10);
        let accepting = acceptor.accept(Box::new(far), BytesMut::new(), None);
        let (accepted, connected) = tokio::join!(accepting, connect(&client, name, near));
        match accepted {
            Ok(_) if is_known => {
                let connected = connected.unwrap();
                let shown = connected.get_ref().1.peer_certificates().unwrap();
                let expected = identities.by_name[name].chain().next().unwrap();
                assert_eq!(&*shown[0], expected, "{name}");
            }
            Err(AcceptError::NoCertificate {
                name: message,
                reason,
            }) if !is_known => {
                assert_eq!(
                    (message.as_deref(), &*reason),
                    (Some(name), "nobody ordered it")
                );
                let error = connected.err().unwrap().into_inner().unwrap();
                let error = error.downcast::<rustls::Error>().unwrap();
                let alert = rustls::Error::AlertReceived(AlertDescription::UnrecognisedName);
                assert_eq!(*error, alert);
            }
            _ => panic!("{name}"),
        }
    }
}

#[tokio::test]
async fn a_session_is_resumed_at_another_node_with_the_same_secret() {
    let identities = TestIdentities::new();
    let nodes: [&[u8]; 3] = [
        b"0123456789abcdef",
        b"0123456789abcdef",
        b"fedcba9876543210",
    ];
    for (version, name) in [(&TLS12, "1.2"), (&TLS13, "1.3")] {
        let client = client(&identities, version);
        for (secret, is_resumed) in nodes.into_iter().zip([false, true, false]) {
            let acceptor = acceptor(&identities, secret);
            let (near, far) = duplex(64 << 10);
            let serving = async {
                let Ok(mut stream) = acceptor.accept(Box::new(far), BytesMut::new(), None).await
                else {
                    panic!("no handshake");
                };
                stream.write_all(b"hello").await.unwrap();
                stream.shutdown().await.unwrap();
                stream.session_info()
            };
            let requesting = async {
                let mut stream = connect(&client, "a.test", near).await.unwrap();
                let mut read = String::new();
                stream.read_to_string(&mut read).await.unwrap();
                assert_eq!(read, "hello");
                stream.get_ref().1.handshake_kind()
            };
            let (agreed, kind) = tokio::join!(serving, requesting);
            let version = name;
            assert_eq!(
                agreed,
                SessionInfo {
                    version,
                    is_resumed
                }
            );
            assert_eq!(kind == Some(HandshakeKind::Resumed), is_resumed);
        }
    }
}

#[tokio::test]
async fn bytes_from_a_client_without_tls_are_returned() {
    let identities = TestIdentities::new();
    let (mut near, far) = duplex(64);
    near.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let acceptor = acceptor(&identities, b"0123456789abcdef");
    match acceptor.accept(Box::new(far), BytesMut::new(), None).await {
        Err(AcceptError::NotTls(_, read)) => assert_eq!(&read[..], b"GET / HTTP/1.1\r\n"),
        _ => panic!("expected AcceptError::NotTls"),
    }
}

#[test]
fn the_hint_for_an_encrypted_key_does_not_overwrite_the_key_file() {
    let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let key = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nYQ==\n-----END ENCRYPTED PRIVATE KEY-----\n";
    let error = Identity::read(made.cert.pem().as_bytes(), key.as_bytes()).unwrap_err();
    // OpenSSL truncates its output file before it reads the key, so the advice must name a new file.
    assert!(error.ends_with("-in FILE -out NEW_FILE`"), "{error}");
}

#[tokio::test]
async fn a_client_gets_its_preferred_key_exchange_in_one_round_trip() {
    use rustls::{HandshakeKind, NamedGroup};

    let identities = TestIdentities::new();
    let acceptor = acceptor(&identities, b"0123456789abcdef");
    let mut classical = (*super::provider()).clone();
    (classical.kx_groups).retain(|group| group.name() != NamedGroup::X25519MLKEM768);
    for (provider, expected) in [
        (super::provider(), NamedGroup::X25519MLKEM768),
        (Arc::new(classical), NamedGroup::X25519),
        (super::provider_for_other_servers(), NamedGroup::X25519),
    ] {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(identities.roots.clone());
        let config =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let client = Arc::new(config).into();
        let (near, far) = duplex(64 << 10);
        let accepting = acceptor.accept(Box::new(far), BytesMut::new(), None);
        let (_accepted, connected) = tokio::join!(accepting, connect(&client, "a.test", near));
        let (_, tls) = connected.unwrap().into_inner();
        assert_eq!(
            tls.negotiated_key_exchange_group().unwrap().name(),
            expected
        );
        assert_eq!(tls.handshake_kind(), Some(HandshakeKind::Full));
    }
}
