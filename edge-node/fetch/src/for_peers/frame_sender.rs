//! The outgoing frame stream to a node that requested an object.

use std::{iter, pin::pin};

use bytes::{Bytes, BytesMut};
use tokio::{
    sync::mpsc::{self, Receiver, Sender},
    time::{Instant, Interval, interval_at},
};
use upstream::{
    http_client::OnInterim,
    shield::protocol::{Frame, HEARTBEAT_INTERVAL, ResponseHead},
};

/// Maximum number of writes queued for a slow requester, each of about one block.
pub(super) const FRAME_QUEUE_MAX: usize = 2;
/// Maximum number of queued interim responses. Further ones are dropped, because they are only hints.
const INTERIM_QUEUE_MAX: usize = 16;

/// The frame sender for one requester. A send error means that the requester has disconnected.
pub(crate) struct FrameSender {
    frames: Sender<Bytes>,
    heartbeat: Interval,
    interims: (Sender<Frame>, Receiver<Frame>),
}

/// The error for a requester that has disconnected.
pub(crate) struct RequesterGone;

impl FrameSender {
    pub(crate) fn new(frames: Sender<Bytes>) -> Self {
        let heartbeat = interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        Self {
            frames,
            heartbeat,
            interims: mpsc::channel(INTERIM_QUEUE_MAX),
        }
    }

    /// Returns a callback that passes interim responses to the requester.
    pub(crate) fn on_interim(&self) -> OnInterim {
        let interims = self.interims.0.clone();
        OnInterim::new(move |status, headers| {
            let head = Box::new(ResponseHead::interim(status, headers));
            let _ = interims.try_send(Frame::Interim(head));
        })
    }

    /// Sends frames together, after the interim responses that are waiting.
    pub(crate) async fn send(&mut self, frames: &[Frame]) -> Result<(), RequesterGone> {
        let queued: Vec<_> = iter::from_fn(|| self.interims.1.try_recv().ok()).collect();
        self.write(queued.iter().chain(frames)).await
    }

    async fn write(&mut self, frames: impl Iterator<Item = &Frame>) -> Result<(), RequesterGone> {
        let mut out = BytesMut::new();
        for frame in frames {
            // If a frame cannot be encoded, the requester notices that it is missing and tries another source.
            frame.write(&mut out).map_err(|_| RequesterGone)?;
        }
        if out.is_empty() {
            return Ok(());
        }
        self.heartbeat.reset();
        self.frames
            .send(out.freeze())
            .await
            .map_err(|_| RequesterGone)
    }

    /// Awaits `future`, sending heartbeat frames and interim responses in the meantime.
    pub(crate) async fn wait<T>(
        &mut self,
        future: impl Future<Output = T>,
    ) -> Result<T, RequesterGone> {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                future = &mut future => return Ok(future),
                () = self.frames.closed() => return Err(RequesterGone),
                Some(interim) = self.interims.1.recv() => self.write(iter::once(&interim)).await?,
                _ = self.heartbeat.tick() => self.send(&[Frame::Wait]).await?,
            }
        }
    }
}
