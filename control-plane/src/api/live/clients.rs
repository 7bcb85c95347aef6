//! Subscribers of the event stream. Each event is built once for all of them. A client that reads too slowly is
//! dropped, and reconnects by itself.

use std::{
    convert::Infallible,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::Stream;
use runtime::{debug_by_name, sync::locked};
use tokio::sync::{Notify, mpsc};

use crate::api::connection::LongLivedFlag;

/// Maximum number of subscribers.
const CLIENTS_MAX: usize = 200;
/// Maximum number of events queued for a subscriber. One that falls further behind is dropped.
const QUEUE_MAX: usize = 256;

/// The events that a subscriber may see. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rights {
    /// Events for everybody with read access.
    Read,
    /// Traffic statistics, and the [hidden](site::hidden) values in changes.
    Usage,
    /// Changes to tokens and invitations, and the [paths](crate::api::paths) of URLs.
    Admin,
}

/// A subscriber's address, credentials and rights.
pub(super) struct Client {
    pub(super) from: SocketAddr,
    /// The request headers, kept to check the credentials again later.
    pub(super) headers: HeaderMap,
    pub(super) rights: Rights,
    pub(super) long_lived: LongLivedFlag,
}

debug_by_name!(Client);

/// A subscribed client, and the channel for its frames.
#[derive(Debug)]
struct Subscriber {
    client: Client,
    frames: mpsc::Sender<Bytes>,
}

impl Subscriber {
    /// Queues a frame. Returns false if the client has disconnected or is too far behind.
    fn enqueue(&self, frame: &Bytes) -> bool {
        self.frames.try_send(frame.clone()).is_ok()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        // Clear the long-lived flag, so that a stuck connection is closed like any other.
        self.client.long_lived.set(false);
    }
}

/// The stream of frames for one subscriber. It ends when the subscriber is dropped.
#[derive(Debug)]
pub(super) struct Frames(mpsc::Receiver<Bytes>);

impl Stream for Frames {
    type Item = Result<Bytes, Infallible>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let frame = self.0.poll_recv(context);
        frame.map(|frame| frame.map(Ok))
    }
}

/// All subscribers.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    all: Mutex<Vec<Subscriber>>,
    /// The notification that a subscriber was added.
    subscribed: Notify,
    is_closed: AtomicBool,
}

impl Clients {
    /// Adds a subscriber, and sends it the `first` frames. At the limit, it replaces a subscriber with fewer rights.
    /// Returns `None` if there is no such subscriber, or during shutdown.
    pub(super) fn admit(&self, client: Client, first: &[Bytes]) -> Option<Frames> {
        let (frames, waiting) = mpsc::channel(QUEUE_MAX);
        let subscriber = Subscriber { client, frames };
        let mut all = locked(&self.all);
        all.retain(|one| !one.frames.is_closed());
        if self.is_closed.load(Ordering::Relaxed) {
            return None;
        }
        if all.len() >= CLIENTS_MAX {
            let rights = subscriber.client.rights;
            let index = all.iter().position(|one| one.client.rights < rights);
            all.remove(index?);
        }
        subscriber.client.long_lived.set(true);
        for frame in first {
            // Queuing cannot fail: a new subscriber's channel has room for the initial events.
            subscriber.enqueue(frame);
        }
        all.push(subscriber);
        drop(all);
        self.subscribed.notify_one();
        Some(Frames(waiting))
    }

    /// Waits until there is a subscriber.
    pub(super) async fn wait_for_subscriber(&self) {
        while self.is_empty() {
            self.subscribed.notified().await;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        locked(&self.all).is_empty()
    }

    /// Sends a frame to all subscribers with the `needed` rights.
    pub(super) fn send(&self, frame: &Bytes, needed: Rights) {
        self.send_or(frame, needed, &Bytes::new());
    }

    /// Sends `frame` to all subscribers with the `needed` rights, and `other` to the rest.
    pub(super) fn send_or(&self, frame: &Bytes, needed: Rights, other: &Bytes) {
        self.send_by_rights(|rights| {
            if rights >= needed {
                frame.clone()
            } else {
                other.clone()
            }
        });
    }

    /// Sends each subscriber the frame for its rights, unless that is empty.
    pub(super) fn send_by_rights(&self, frame: impl Fn(Rights) -> Bytes) {
        let frames = [Rights::Read, Rights::Usage, Rights::Admin].map(frame);
        locked(&self.all).retain(|one| {
            let frame = &frames[one.client.rights as usize];
            frame.is_empty() || one.enqueue(frame)
        });
    }

    /// Updates each subscriber's rights. Drops those for which `rights` returns `None`: they have lost read access.
    pub(super) fn update_rights(&self, rights: impl Fn(SocketAddr, &HeaderMap) -> Option<Rights>) {
        let mut all = locked(&self.all);
        all.retain_mut(|one| {
            let client = &mut one.client;
            let now = rights(client.from, &client.headers);
            client.rights = now.unwrap_or(Rights::Read);
            now.is_some()
        });
    }

    /// Closes all streams, and refuses new subscribers.
    pub(crate) fn end(&self) {
        let mut all = locked(&self.all);
        self.is_closed.store(true, Ordering::Relaxed);
        all.clear();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    fn client(rights: Rights, lasting: &LongLivedFlag) -> Client {
        Client {
            from: ([127, 0, 0, 1], 1).into(),
            headers: HeaderMap::new(),
            rights,
            long_lived: lasting.clone(),
        }
    }

    fn first() -> [Bytes; 2] {
        [Bytes::from_static(b"a"), Bytes::from_static(b"b")]
    }

    #[tokio::test]
    async fn a_slow_subscriber_is_dropped_without_affecting_others() {
        let clients = Clients::default();
        let slow = LongLivedFlag::default();
        let quick = LongLivedFlag::default();
        let unread = clients.admit(client(Rights::Read, &slow), &first());
        let read = clients.admit(client(Rights::Admin, &quick), &first());
        let unread = unread.unwrap();
        let mut read = read.unwrap();
        clients.wait_for_subscriber().await;
        assert!(slow.get() && quick.get());
        for expected in first() {
            assert_eq!(read.next().await, Some(Ok(expected)));
        }
        let frame = Bytes::from_static(b"c");
        for _ in 0..QUEUE_MAX {
            clients.send(&frame, Rights::Read);
            assert_eq!(read.next().await, Some(Ok(frame.clone())));
        }
        assert!(!slow.get() && quick.get());
        // The dropped client still gets the queued frames, and then its stream ends.
        assert_eq!(unread.count().await, QUEUE_MAX);

        clients.update_rights(|_, _| None);
        assert_eq!(read.next().await, None);
        assert!(!quick.get() && clients.is_empty());
    }

    #[tokio::test]
    async fn events_are_filtered_by_rights_and_stop_at_shutdown() {
        let clients = Clients::default();
        let lasting = LongLivedFlag::default();
        let mut streams = Vec::new();
        for rights in [Rights::Read, Rights::Admin] {
            let stream = clients.admit(client(rights, &lasting), &first()).unwrap();
            streams.push(stream);
        }
        clients.send(&Bytes::from_static(b"c"), Rights::Admin);
        let all = Bytes::from_static(b"all");
        let less = Bytes::from_static(b"less");
        clients.send_or(&all, Rights::Usage, &less);
        clients.end();
        assert!(
            clients
                .admit(client(Rights::Read, &lasting), &first())
                .is_none()
        );
        let mut reported = Vec::new();
        for stream in streams {
            let frames: Vec<_> = stream.skip(2).map(Result::unwrap).collect().await;
            reported.push(frames.concat());
        }
        assert_eq!(reported, [&b"less"[..], b"call"]);
    }

    #[test]
    fn subscribers_are_limited() {
        let clients = Clients::default();
        let one = || clients.admit(client(Rights::Read, &LongLivedFlag::default()), &first());
        let mut streams: Vec<_> = (0..CLIENTS_MAX).map(|_| one().unwrap()).collect();
        assert!(one().is_none());
        streams.pop();
        streams.extend(one());
        assert!(streams.len() == CLIENTS_MAX && one().is_none());
        // Clients with only read access cannot lock out an operator.
        let operator = client(Rights::Usage, &LongLivedFlag::default());
        assert!(clients.admit(operator, &first()).is_some());
        assert_eq!(locked(&clients.all).len(), CLIENTS_MAX);
    }
}
