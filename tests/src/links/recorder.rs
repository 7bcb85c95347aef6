//! Proxies between nodes that record every byte, and a search through the recording.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
};

use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream, UdpSocket,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    task::{JoinHandle, JoinSet},
};

use crate::lock;

/// Maximum number of bytes that are recorded of each direction of a connection.
const TRACK_BYTES_MAX: usize = 64 << 20;
/// Maximum number of bytes read at once; also the longest datagram.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of senders of datagrams at one proxy: the nodes of a cluster.
const SENDERS_MAX: usize = 64;
/// The longest TLS record (RFC 8446 §5.2).
const RECORD_BYTES_MAX: usize = (16 << 10) + 256;

/// Proxies that record what they pass on. Dropping it ends them.
#[derive(Default)]
pub struct Recorder {
    tracks: Tracks,
    proxies: Vec<JoinHandle<()>>,
}

/// The bytes of one direction of a connection, or of one datagram sender.
#[derive(Clone, Debug)]
pub struct Track {
    /// The proxy's target.
    pub at: SocketAddr,
    /// Whether the bytes went to the target rather than from it.
    pub is_to_target: bool,
    /// Whether the bytes were sent over TCP rather than UDP.
    pub is_stream: bool,
    /// The bytes.
    pub bytes: Vec<u8>,
}

impl Recorder {
    /// A proxy to a TCP listener. Returns the address to use in its place.
    ///
    /// # Errors
    ///
    /// No free port.
    pub async fn stream(&mut self, at: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let tracks = self.tracks.clone();
        self.proxies.push(runtime::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let tracks = tracks.clone();
                // Either end may leave at any time.
                connections.spawn(async move { tracks.carry(client, at).await });
            }
        }));
        Ok(address)
    }

    /// Starts a recording proxy to a UDP socket. Returns the address to use in its place.
    ///
    /// # Errors
    ///
    /// No free port.
    pub async fn datagrams(&mut self, at: SocketAddr) -> io::Result<SocketAddr> {
        let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?);
        let address = socket.local_addr()?;
        let tracks = self.tracks.clone();
        self.proxies.push(runtime::spawn(async move {
            // Dropped with this task, which stops all return paths.
            let mut back = JoinSet::new();
            let mut senders: HashMap<SocketAddr, (Arc<UdpSocket>, usize)> = HashMap::new();
            let mut buffer = vec![0; READ_BYTES];
            loop {
                // An error refers to an earlier datagram that was sent to a closed port.
                let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
                    continue;
                };
                if !senders.contains_key(&from) {
                    let Ok(own) = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await else {
                        continue;
                    };
                    assert!(senders.len() < SENDERS_MAX, "more senders than nodes");
                    let own = Arc::new(own);
                    let track = tracks.begin(at, false, false);
                    back.spawn(forward_replies(
                        own.clone(),
                        socket.clone(),
                        from,
                        tracks.clone(),
                        track,
                    ));
                    senders.insert(from, (own, tracks.begin(at, true, false)));
                }
                let (own, track) = &senders[&from];
                tracks.add(*track, &buffer[..length]);
                // Datagrams may be lost.
                let _ = own.send_to(&buffer[..length], at).await;
            }
        }));
        Ok(address)
    }

    /// Returns the recorded traffic.
    pub fn tracks(&self) -> Vec<Track> {
        lock(&self.tracks.0).clone()
    }

    /// Forgets what was recorded so far. Connections go on.
    pub fn forget(&self) {
        for track in lock(&self.tracks.0).iter_mut() {
            track.bytes = Vec::new();
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        for proxy in &self.proxies {
            proxy.abort();
        }
    }
}

/// Passes datagrams back to a sender.
async fn forward_replies(
    own: Arc<UdpSocket>,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    tracks: Tracks,
    track: usize,
) {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        if let Ok((length, _)) = own.recv_from(&mut buffer).await {
            tracks.add(track, &buffer[..length]);
            let _ = socket.send_to(&buffer[..length], to).await;
        }
    }
}

/// All tracks. Clones share them.
#[derive(Clone, Default)]
struct Tracks(Arc<Mutex<Vec<Track>>>);

impl Tracks {
    fn begin(&self, at: SocketAddr, is_to_target: bool, is_stream: bool) -> usize {
        let mut tracks = lock(&self.0);
        tracks.push(Track {
            at,
            is_to_target,
            is_stream,
            bytes: Vec::new(),
        });
        tracks.len() - 1
    }

    fn add(&self, track: usize, bytes: &[u8]) {
        let recorded = &mut lock(&self.0)[track].bytes;
        assert!(
            recorded.len() + bytes.len() <= TRACK_BYTES_MAX,
            "the recording is too long"
        );
        recorded.extend_from_slice(bytes);
    }

    async fn carry(&self, client: TcpStream, at: SocketAddr) -> io::Result<()> {
        let server = TcpStream::connect(at).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (client_in, client_out) = client.into_split();
        let (server_in, server_out) = server.into_split();
        let [there, back] = [true, false].map(|is_to_target| self.begin(at, is_to_target, true));
        tokio::try_join!(
            self.pass(client_in, server_out, there),
            self.pass(server_in, client_out, back),
        )?;
        Ok(())
    }

    async fn pass(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        track: usize,
    ) -> io::Result<()> {
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        while from.read_buf(&mut buffer).await? > 0 {
            self.add(track, &buffer);
            to.write_all(&buffer).await?;
            buffer.clear();
        }
        to.shutdown().await
    }
}

/// Whether these bytes are TLS records and nothing else. The last one may be cut off.
pub fn is_tls(mut bytes: &[u8]) -> bool {
    while let [kind, 3, _, high, low, rest @ ..] = bytes {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        if !(20..=23).contains(kind) || length > RECORD_BYTES_MAX {
            return false;
        }
        bytes = rest.get(length..).unwrap_or_default();
    }
    // Less than a record header.
    bytes.len() < 5
}

/// Texts and bodies that must not appear in cleartext. Any 15 consecutive bytes of one are detected.
pub struct Traces {
    names: Vec<String>,
    /// Maps each aligned 8-byte word to the text that contains it.
    words: HashMap<u64, usize>,
    /// A bit filter that quickly rules out most 8-byte words that are not in `words`.
    filter: Vec<bool>,
}

/// Log2 of the filter's size. It is large enough that most bytes of a recording need no table lookup.
const FILTER_BITS: u32 = 24;

impl Traces {
    /// Takes the texts, each with a name for reporting it.
    ///
    /// # Panics
    ///
    /// Panics if one is too short to rule out a chance match.
    pub fn new<'a>(all: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Self {
        let mut traces = Self {
            names: Vec::new(),
            words: HashMap::new(),
            filter: vec![false; 1 << FILTER_BITS],
        };
        for (name, bytes) in all {
            assert!(bytes.len() >= 15, "{name} is too short");
            let index = traces.names.len();
            traces.names.push(name.to_owned());
            for word in bytes.chunks_exact(8) {
                let word = u64::from_be_bytes(word.try_into().expect("the slice has eight bytes"));
                traces.words.entry(word).or_insert(index);
                traces.filter[filter_index(word)] = true;
            }
        }
        traces
    }

    /// Returns the names of the texts of which a part appears in `bytes`.
    pub fn found_in(&self, bytes: &[u8]) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        let mut word = 0;
        for (i, byte) in bytes.iter().enumerate() {
            word = (word << 8) | u64::from(*byte);
            if i >= 7
                && self.filter[filter_index(word)]
                && let Some(index) = self.words.get(&word)
            {
                found.insert(self.names[*index].as_str());
            }
        }
        found
    }

    /// Returns the names of the texts of which a part appears in a recording.
    pub fn found_on(&self, tracks: &[Track]) -> BTreeSet<&str> {
        let found = tracks.iter().map(|track| self.found_in(&track.bytes));
        found.flatten().collect()
    }
}

/// Returns a word's index in the filter.
fn filter_index(word: u64) -> usize {
    (word.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - FILTER_BITS)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clients::client::Client,
        doubles::origin::{MockResponse, Origin},
        pattern::Pattern,
    };

    #[tokio::test]
    async fn cleartext_is_found() {
        let origin = Origin::start().await.unwrap();
        let body = Pattern::new(1, 300_000);
        let other = Pattern::new(2, 300_000);
        origin.route("/a-path-that-is-known", MockResponse::pattern(&body));
        let mut recorder = Recorder::default();
        let at = recorder.stream(origin.address()).await.unwrap();
        let url = format!("http://{at}/a-path-that-is-known");
        assert_eq!(Client::new().get(&url).await.unwrap().body, body.bytes());
        let body = body.bytes();
        let other = other.bytes();
        let traces = Traces::new([
            ("path", &b"/a-path-that-is-known"[..]),
            ("body", &body),
            ("other", &other),
        ]);
        let tracks = recorder.tracks();
        assert_eq!(traces.found_on(&tracks), BTreeSet::from(["body", "path"]));
        assert!(tracks.iter().all(|track| !is_tls(&track.bytes)));
        // A fragment at any offset is enough.
        for at in 1_000..1_008 {
            let found = traces.found_in(&body[at..at + 15]);
            assert_eq!(found, BTreeSet::from(["body"]));
        }
        recorder.forget();
        assert!(traces.found_on(&recorder.tracks()).is_empty());
    }

    #[test]
    fn tls_is_recognized_by_its_records() {
        let hello = [22, 3, 1, 0, 2, 1, 0];
        for (bytes, expected) in [
            (&hello[..], true),
            (&hello[..6], true),
            (&[hello, [23, 3, 3, 0, 2, 9, 9]].concat(), true),
            (b"GET / HTTP/1.1", false),
            (&[&hello[..], b"GET / HTTP/1.1"].concat(), false),
        ] {
            assert_eq!(is_tls(bytes), expected, "{bytes:?}");
        }
    }
}
