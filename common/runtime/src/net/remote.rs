//! TCP tuning for connections to other machines: BBR congestion control and a short send queue.
//!
//! BBR keeps its rate under random loss and its congestion window while idle; CUBIC does neither. A short send queue
//! lets urgent data on a multiplexed connection overtake the rest, because the kernel sends in order.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use rustix::net::SendFlags;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    time::Instant,
};

/// A send queue holds as much as the connection sends in this time.
const QUEUE_TIME: Duration = Duration::from_millis(10);
/// Minimum size of a send queue: one TLS record.
const QUEUE_BYTES_MIN: usize = 16 << 10;
/// Maximum size of a send queue. A smaller one wakes the sender more often: with 512 KiB, a 1 MiB body costs a third
/// more CPU time at 10 Gbit/s. Only `tcp_wmem` limits the bytes in flight, and with them the throughput over distance.
pub(super) const QUEUE_BYTES_MAX: usize = 2 << 20;
/// The kernel checks a queue's limit only when it has filled a buffer of this size. A smaller queue needs short buffers.
const KERNEL_BUFFER_BYTES: usize = 64 << 10;
/// The send rate is measured over this many times the queue size.
const QUEUES_PER_SAMPLE: usize = 4;

/// The size of a send queue, adapted to the rate at which the queue drains. No I/O.
#[derive(Clone, Copy, Debug)]
pub struct QueueSize {
    bytes: usize,
    /// The start of the current rate measurement, and the bytes sent since.
    sample: Option<(Instant, usize)>,
}

impl Default for QueueSize {
    fn default() -> Self {
        Self {
            bytes: 2 * QUEUE_BYTES_MIN,
            sample: None,
        }
    }
}

impl QueueSize {
    /// Returns the current size in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that `bytes` were sent. The size at most doubles or halves per measurement, so that one burst or pause
    /// has little effect.
    pub fn record(&mut self, bytes: usize, now: impl Fn() -> Instant) {
        let (since, sent) = self.sample.get_or_insert_with(|| (now(), 0));
        *sent += bytes;
        if *sent < QUEUES_PER_SAMPLE * self.bytes {
            return;
        }
        let now = now();
        let fitting = *sent as f64 * QUEUE_TIME.div_duration_f64(now - *since);
        let fitting = (fitting as usize).clamp(self.bytes / 2, self.bytes * 2);
        self.bytes = fitting.clamp(QUEUE_BYTES_MIN, QUEUE_BYTES_MAX);
        self.sample = Some((now, 0));
    }
}

/// Checks whether this process may choose BBR for its sockets.
pub fn allows_bbr() -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None);
    socket.is_ok_and(|socket| use_bbr(&SockRef::from(&socket)))
}

#[cfg(target_os = "linux")]
fn use_bbr(socket: &SockRef<'_>) -> bool {
    socket.set_tcp_congestion(b"bbr").is_ok()
}

#[cfg(not(target_os = "linux"))]
fn use_bbr(_: &SockRef<'_>) -> bool {
    false
}

/// A TCP connection to another machine.
pub(super) struct RemoteStream {
    stream: TcpStream,
    queue: QueueSize,
    /// The bytes that still fit into the current short buffer.
    buffer_room: usize,
}

impl RemoteStream {
    /// Tunes an established connection; before that, a route's `congctl` would override the choice. The connection
    /// works without the tuning, so errors are ignored.
    pub(super) fn new(stream: TcpStream) -> Self {
        use_bbr(&SockRef::from(&stream));
        let remote = Self {
            queue: QueueSize::default(),
            buffer_room: short_buffer_bytes(&SockRef::from(&stream)),
            stream,
        };
        remote.limit_queue();
        remote
    }

    fn limit_queue(&self) {
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&self.stream).set_tcp_notsent_lowat(self.queue.bytes() as u32);
    }

    /// Writes up to the end of the current short buffer, and then closes it.
    fn poll_write_short(
        &mut self,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut room = self.buffer_room;
        let fitting = Vec::from_iter(slices.iter().map_while(|slice| {
            let part = slice.get(..slice.len().min(room)).filter(|_| room > 0)?;
            room -= part.len();
            Some(io::IoSlice::new(part))
        }));
        let mut flags = SendFlags::NOSIGNAL;
        flags.set(SendFlags::EOR, room == 0);
        let socket = SockRef::from(&self.stream);
        let send = || socket.send_vectored_with_flags(&fitting, flags.bits().cast_signed());
        let bytes = loop {
            ready!(self.stream.poll_write_ready(context))?;
            match self.stream.try_io(Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => break written?,
            }
        };
        self.buffer_room -= bytes;
        if self.buffer_room == 0 {
            self.buffer_room = short_buffer_bytes(&socket);
        }
        Poll::Ready(Ok(bytes))
    }
}

/// Returns the size of a short buffer. It holds whole packets, because BBR takes each packet for a full one, and would
/// send too fast.
fn short_buffer_bytes(socket: &SockRef<'_>) -> usize {
    let packet = socket.tcp_mss().map_or(1, |bytes| bytes.max(1) as usize);
    QUEUE_BYTES_MIN.next_multiple_of(packet)
}

impl AsyncRead for RemoteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for RemoteStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let before = self.queue.bytes();
        let bytes = ready!(if before < KERNEL_BUFFER_BYTES {
            self.poll_write_short(context, slices)
        } else {
            Pin::new(&mut self.stream).poll_write_vectored(context, slices)
        })?;
        self.queue.record(bytes, Instant::now);
        if self.queue.bytes() != before {
            self.limit_queue();
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_holds_ten_milliseconds_of_data() {
        let mut queue = QueueSize::default();
        let mut now = Instant::now();
        for (bytes_per_ms, expected) in [
            (2_500, 25_000),
            (100_000, 1_000_000),
            (10_000_000, QUEUE_BYTES_MAX),
            (100, QUEUE_BYTES_MIN),
        ] {
            for _ in 0..200_000 {
                now += Duration::from_millis(1);
                queue.record(bytes_per_ms, || now);
            }
            assert!(queue.bytes().abs_diff(expected) <= 1, "{queue:?}");
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_remote_connection_uses_bbr_if_the_system_allows_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let stream = stream.unwrap();
        SockRef::from(&stream).set_tcp_congestion(b"reno").unwrap();
        let remote = RemoteStream::new(stream);
        let socket = SockRef::from(&remote.stream);
        let algorithm = socket.tcp_congestion().unwrap();
        assert_eq!(algorithm.starts_with(b"bbr"), allows_bbr());
        assert_eq!(socket.tcp_notsent_lowat().unwrap(), 32 << 10);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_kernel_queues_at_most_one_short_buffer_beyond_the_limit() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        SockRef::from(&listener).set_tcp_mss(1_400).unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let mut remote = RemoteStream::new(stream.unwrap());
        let (mut client, _) = listener.accept().await.unwrap();
        let data = Vec::from_iter((0..=250).cycle().take(1 << 20));
        let mut written = 0;
        // The client does not read, so the writes stop when its buffer and the queue are full.
        let pause = Duration::from_millis(300);
        while let Ok(count) =
            tokio::time::timeout(pause, remote.write(&data[written..][..5_000])).await
        {
            written += count.unwrap();
            // Loopback is fast enough to make the queue grow.
            remote.queue = QueueSize::default();
        }
        let queued = written - rustix::io::ioctl_fionread(&client).unwrap() as usize;
        let limit = remote.queue.bytes() + QUEUE_BYTES_MIN + 1_400;
        assert!(queued <= limit, "{queued}");
        drop(remote);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received == data[..written]);
    }
}
