//! A network that counts the bytes of all its streams: those of visitors, peers and origins.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use runtime::net::{
    AcceptedStream, BoxStream, ByteCounter, CountingStream, Datagrams, DialedStream, Listener, Net,
};

/// Byte counters. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Meter(Arc<[AtomicU64; 2]>);

impl Meter {
    /// Returns a network that counts the traffic of `net` in this meter, except that of [`Net::packets`].
    pub fn wrap(&self, net: Arc<dyn Net>) -> Arc<dyn Net> {
        Arc::new(self.metered(net))
    }

    /// Counts sent bytes.
    pub fn add_sent(&self, bytes: u64) {
        self.0[0].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts received bytes.
    pub fn add_received(&self, bytes: u64) {
        self.0[1].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes sent.
    pub fn sent(&self) -> u64 {
        self.0[0].load(Ordering::Relaxed)
    }

    /// Returns the bytes sent and received.
    pub fn total(&self) -> u64 {
        self.sent() + self.0[1].load(Ordering::Relaxed)
    }

    fn counted(&self, stream: BoxStream) -> BoxStream {
        Box::new(CountingStream::with(stream, self.clone()))
    }

    fn metered<T>(&self, inner: T) -> Metered<T> {
        Metered {
            inner,
            meter: self.clone(),
        }
    }
}

impl ByteCounter for Meter {
    fn count_read(&mut self, bytes: u64) {
        self.add_received(bytes);
    }

    fn count_written(&mut self, bytes: u64) {
        self.add_sent(bytes);
    }
}

/// A network or one of its sockets, with the meter that counts its traffic.
struct Metered<T> {
    inner: T,
    meter: Meter,
}

#[async_trait]
impl Net for Metered<Arc<dyn Net>> {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(self.meter.metered(self.inner.listen(at).await?)))
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        Ok(self.meter.counted(self.inner.connect(to).await?))
    }

    async fn dial(&self, to: &str) -> io::Result<DialedStream> {
        let dialed = self.inner.dial(to).await?;
        Ok(DialedStream {
            stream: self.meter.counted(dialed.stream),
            ..dialed
        })
    }

    async fn connect_as_visitor(&self, to: SocketAddr) -> io::Result<BoxStream> {
        Ok(self.meter.counted(self.inner.connect_as_visitor(to).await?))
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        Ok(Arc::new(
            self.meter.metered(self.inner.datagrams(at).await?),
        ))
    }

    async fn packets(&self, at: SocketAddr) -> io::Result<UdpSocket> {
        self.inner.packets(at).await
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        self.inner.resolve(name).await
    }
}

#[async_trait]
impl Listener for Metered<Box<dyn Listener>> {
    async fn accept(&self) -> io::Result<AcceptedStream> {
        let accepted = self.inner.accept().await?;
        Ok(AcceptedStream {
            stream: self.meter.counted(accepted.stream),
            ..accepted
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }
}

#[async_trait]
impl Datagrams for Metered<Arc<dyn Datagrams>> {
    async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.meter.add_sent(datagram.len() as u64);
        self.inner.send_to(datagram, to).await
    }

    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (bytes, from) = self.inner.recv_from(buffer).await?;
        self.meter.add_received(bytes as u64);
        Ok((bytes, from))
    }

    fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr()
    }
}
