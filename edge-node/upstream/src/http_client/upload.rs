//! The body of a request while it is sent: held back until the other end wants it, and reclaimable while nothing was
//! read from it.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use runtime::{net::ReadCounter, timer::TimeLimit};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::{Body, BoxError, empty, idle_timeout::GRACE_PERIOD};
use crate::locked;

/// How long a body is held back for `100 Continue`, because the origin may not support it (RFC 9110 §10.1.1). curl
/// waits as long.
const CONTINUE_WAIT: TimeLimit = TimeLimit::from_secs(1);

/// A callback for interim responses other than 100 and 101, passed as a request extension.
#[derive(Clone)]
pub struct OnInterim(Arc<InterimCallback>);

type InterimCallback = dyn Fn(StatusCode, &HeaderMap) + Send + Sync;

impl OnInterim {
    /// Wraps `callback`, which runs in the connection's task, so it must not block.
    pub fn new(callback: impl Fn(StatusCode, &HeaderMap) + Send + Sync + 'static) -> Self {
        Self(Arc::new(callback))
    }

    /// Passes on one interim response.
    pub fn send(&self, status: StatusCode, headers: &HeaderMap) {
        (self.0)(status, headers);
    }
}

impl std::fmt::Debug for OnInterim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OnInterim")
    }
}

/// Wraps the request body so that its progress can be observed, and routes interim responses to the [`OnInterim`].
pub(super) fn track_upload(request: Request<Body>) -> (Request<Upload>, Upload) {
    let (mut parts, body) = request.into_parts();
    let on_interim = parts.extensions.remove::<OnInterim>();
    let hold = if expects_continue(&parts.headers) && !body.is_end_stream() {
        Hold::ForContinue(None)
    } else {
        Hold::Released
    };
    let upload = Upload(Arc::new(Mutex::new(UploadState {
        body,
        hold,
        on_interim,
        writer: None,
        touched: false,
        has_ended: false,
        sender_is_late: false,
        last: Instant::now(),
    })));
    let mut request = Request::from_parts(parts, upload.clone());
    *request.version_mut() = Version::HTTP_11;
    let held = upload.clone();
    hyper::ext::on_informational(&mut request, move |interim| {
        held.receive_interim(interim.status(), interim.headers());
    });
    (request, upload)
}

/// Checks whether a request's body waits for `100 Continue`.
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers
        .get(header::EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// A request's body that can be reclaimed while nothing was read from it.
#[derive(Clone)]
pub(super) struct Upload(Arc<Mutex<UploadState>>);

struct UploadState {
    body: Body,
    hold: Hold,
    on_interim: Option<OnInterim>,
    /// The waker of the connection's task, while the request body is held back for `100 Continue`.
    writer: Option<Waker>,
    touched: bool,
    has_ended: bool,
    /// The connection is ready for more, but the sender of the body has nothing yet.
    sender_is_late: bool,
    last: Instant,
}

/// The state of a body that may be held back for `100 Continue` (RFC 9110 §10.1.1).
enum Hold {
    /// The body may be sent.
    Released,
    /// The body is held until the server sends 100 or the timer expires.
    ForContinue(Option<Pin<Box<Sleep>>>),
    /// The request body is not sent, because the final response came before `100 Continue`. That response is being
    /// read.
    Responded,
    /// The response has been read, and the request body was never sent. The connection must close, because no request
    /// can follow an incomplete one.
    Finished,
}

/// A body that will not be sent. Dropping it closes the connection that waits for the body.
pub(crate) struct WithheldBody(Upload);

impl Drop for WithheldBody {
    fn drop(&mut self) {
        self.0.set_hold(Hold::Finished);
    }
}

impl Upload {
    /// Handles an interim response.
    pub(super) fn receive_interim(&self, status: StatusCode, headers: &HeaderMap) {
        if status == StatusCode::CONTINUE {
            self.set_hold(Hold::Released);
        } else if let Some(callback) = self.with(|u| u.on_interim.clone()) {
            callback.send(status, headers);
        }
    }

    /// Keeps a body that is still held back from being sent. Called when the response has arrived.
    pub(super) fn withhold(&self) -> Option<WithheldBody> {
        let held = self.with(|u| {
            let held = matches!(u.hold, Hold::ForContinue(_));
            if held {
                u.hold = Hold::Responded;
            }
            held
        });
        held.then(|| WithheldBody(self.clone()))
    }

    fn set_hold(&self, hold: Hold) {
        let writer = self.with(|u| {
            u.hold = hold;
            u.writer.take()
        });
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    fn with<T>(&self, act: impl FnOnce(&mut UploadState) -> T) -> T {
        act(&mut locked(&self.0))
    }

    pub(super) fn reclaim(&self) -> Option<Body> {
        self.with(|u| (!u.touched).then(|| std::mem::replace(&mut u.body, empty())))
    }

    /// Waits until the server has made no progress for `timeout`. Time spent waiting for the body's sender is
    /// excluded.
    pub(super) async fn wait_for_timeout(&self, since: Instant, timeout: Duration) {
        let mut until = since + timeout;
        loop {
            sleep_until(until).await;
            let now = Instant::now();
            until = self.with(|u| {
                if u.sender_is_late {
                    now
                } else {
                    u.last.max(since)
                }
            }) + timeout;
            if until <= now {
                return sleep(GRACE_PERIOD).await;
            }
        }
    }

    /// Checks whether the connection has yet to take a part of the body.
    pub(super) fn is_unfinished(&self) -> bool {
        self.with(|u| !u.has_ended && !u.body.is_end_stream())
    }

    /// Watches an upload that outlasts the response headers. Returns true once the server has neither read nor sent
    /// anything for `timeout`, and false once the connection has let go of the body.
    pub(super) fn stalls(
        &self,
        counter: Arc<ReadCounter>,
        timeout: Duration,
    ) -> impl Future<Output = bool> + use<> {
        let state = Arc::downgrade(&self.0);
        async move {
            loop {
                let bytes_read = counter.bytes_read();
                sleep(timeout).await;
                let Some(upload) = state.upgrade().map(Self) else {
                    return false;
                };
                let is_blocked = upload.with(|u| !u.sender_is_late && u.last.elapsed() >= timeout);
                if is_blocked && upload.is_unfinished() && counter.bytes_read() == bytes_read {
                    return true;
                }
            }
        }
    }
}

impl http_body::Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.with(|u| {
            match &mut u.hold {
                Hold::Released => {}
                Hold::ForContinue(timer) => {
                    let timer = timer.get_or_insert_with(|| Box::pin(sleep(CONTINUE_WAIT.get())));
                    if timer.as_mut().poll(cx).is_pending() {
                        u.writer = Some(cx.waker().clone());
                        u.sender_is_late = true;
                        return Poll::Pending;
                    }
                    u.hold = Hold::Released;
                }
                Hold::Responded => {
                    u.writer = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                Hold::Finished => {
                    return Poll::Ready(Some(Err(
                        "the server responded before the request body was sent".into(),
                    )));
                }
            }
            u.touched = true;
            let polled = Pin::new(&mut u.body).poll_frame(cx);
            u.has_ended = matches!(polled, Poll::Ready(None));
            u.sender_is_late = polled.is_pending();
            u.last = Instant::now();
            polled
        })
    }

    fn is_end_stream(&self) -> bool {
        self.with(|u| u.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.with(|u| u.body.size_hint())
    }
}
