//! A fill: the one fetch of an object, as its waiters see it. The fetching side has a [`Filler`](crate::Filler).

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use object::key::Key;
use runtime::request_error::{Kind, ServeError};
use tokio::{sync::watch, time::Instant};

use crate::{entry::Entry, locked};

/// The outcome of a fill, as all its waiters get it.
#[derive(Clone)]
pub enum FillOutcome {
    /// A response that may be shared; its body may still be growing.
    Shared(Arc<Entry>),
    /// The stored response was revalidated.
    Refreshed(Arc<Entry>),
    /// The response was only for the request that fetched it.
    NotShared,
    /// The response does not apply to the waiters: repeat the lookup.
    Retry,
    /// The fetch failed.
    Failed(ServeError),
}

/// The properties of a fill that are fixed at its start.
#[derive(Clone, Copy, Debug)]
pub struct FillStart {
    /// When the fill started.
    pub at: Instant,
    /// Whether the leading request has credentials, so that its delay and its error may be its own.
    pub has_credentials: bool,
    /// Whether the fill replaces a response that was the same for all visitors.
    pub replaces_shared: bool,
}

/// One fetch in progress.
pub(crate) struct Fill {
    /// The key of its URL.
    pub(crate) primary: Key,
    pub(crate) start: FillStart,
    /// Whether the fill was cancelled, so that its object must not be stored.
    is_cancelled: AtomicBool,
    /// The fill that this one replaced while it was still being written to disk.
    replaced: Option<Arc<Self>>,
    state: Mutex<State>,
}

/// The state of a fill. Most have no waiters, and need no channel to them.
enum State {
    Running {
        /// The fill level, which decides which requests may wait for this fill; see [`crate::Filler::set_reach`].
        reach: Option<u8>,
        /// The channel to the waiters, if there are any.
        waiters: Option<watch::Sender<FillProgress>>,
    },
    Ended(FillOutcome),
}

/// The progress of a fill, as its waiters see it.
pub struct FillProgress {
    reach: Option<u8>,
    outcome: Option<FillOutcome>,
}

impl Fill {
    pub(crate) fn new(primary: Key, start: FillStart, before: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            primary,
            start,
            is_cancelled: AtomicBool::new(false),
            replaced: before,
            state: Mutex::new(State::Running {
                reach: None,
                waiters: None,
            }),
        })
    }

    pub(crate) fn follow(&self) -> FillWaiter {
        match &mut *locked(&self.state) {
            State::Running { reach, waiters } => {
                let initial = || FillProgress {
                    reach: *reach,
                    outcome: None,
                };
                let waiters = waiters.get_or_insert_with(|| watch::Sender::new(initial()));
                FillWaiter::Pending(waiters.subscribe(), self.start)
            }
            State::Ended(outcome) => FillWaiter::Ready(outcome.clone(), self.start),
        }
    }

    pub(crate) fn waiter_count(&self) -> usize {
        match &*locked(&self.state) {
            State::Running {
                waiters: Some(waiters),
                ..
            } => waiters.receiver_count(),
            _ => 0,
        }
    }

    /// Returns once there are no waiters.
    pub(crate) async fn no_waiters(&self) {
        let waiters = match &*locked(&self.state) {
            State::Running {
                waiters: Some(waiters),
                ..
            } => waiters.clone(),
            _ => return,
        };
        waiters.closed().await;
    }

    pub(crate) fn end(&self, outcome: FillOutcome) {
        let before = std::mem::replace(&mut *locked(&self.state), State::Ended(outcome.clone()));
        if let State::Running {
            waiters: Some(waiters),
            ..
        } = before
        {
            waiters.send_modify(|progress| progress.outcome = Some(outcome));
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        !matches!(*locked(&self.state), State::Running { reach: None, .. })
    }

    pub(crate) fn set_reach(&self, level: u8) {
        if let State::Running { reach, waiters } = &mut *locked(&self.state) {
            // A fill's level only decreases, so a request that was allowed to wait for this fill never has to stop
            // waiting.
            if reach.is_some_and(|before| before <= level) {
                return;
            }
            *reach = Some(level);
            if let Some(waiters) = waiters {
                waiters.send_modify(|progress| progress.reach = Some(level));
            }
        }
    }

    /// Checks whether the fill has produced an entry that satisfies `predicate`.
    pub(crate) fn has_produced(&self, predicate: impl FnOnce(&Entry) -> bool) -> bool {
        match &*locked(&self.state) {
            State::Ended(FillOutcome::Shared(entry) | FillOutcome::Refreshed(entry)) => {
                predicate(entry)
            }
            _ => false,
        }
    }

    /// Returns the outcome; `None` if it is not known yet.
    pub(crate) fn outcome(&self) -> Option<FillOutcome> {
        match &*locked(&self.state) {
            State::Ended(outcome) => Some(outcome.clone()),
            State::Running { .. } => None,
        }
    }

    /// Iterates over this fill and those that it replaced.
    pub(crate) fn with_replaced(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |fill| fill.replaced.as_deref())
    }

    pub(crate) fn cancel(&self) {
        for fill in self.with_replaced() {
            fill.is_cancelled.store(true, Ordering::Release);
        }
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Acquire)
    }
}

/// A waiter's handle on the outcome of a fill.
pub enum FillWaiter {
    /// The outcome is not known yet.
    Pending(watch::Receiver<FillProgress>, FillStart),
    /// The outcome is known.
    Ready(FillOutcome, FillStart),
}

impl FillWaiter {
    /// Returns the properties of the fill that were fixed at its start.
    pub fn start(&self) -> FillStart {
        let (Self::Pending(_, start) | Self::Ready(_, start)) = self;
        *start
    }

    /// Returns the fill's level ([`Filler::set_reach`](crate::Filler::set_reach)), which decides whether a request may
    /// wait for it without a deadlock. The level is known as soon as the fill begins; `None` if the fill has ended.
    pub async fn reach(&mut self) -> Option<u8> {
        let Self::Pending(progress, _) = self else {
            return None;
        };
        let level =
            |progress: &FillProgress| progress.reach.is_some() || progress.outcome.is_some();
        progress.wait_for(level).await.ok()?.reach
    }

    /// Checks whether the outcome is already known, which means that the upstream request predates this request.
    pub fn is_ready(&self) -> bool {
        match self {
            Self::Pending(progress, _) => progress.borrow().outcome.is_some(),
            Self::Ready(..) => true,
        }
    }

    /// Waits for the outcome.
    pub async fn outcome(self) -> FillOutcome {
        let mut progress = match self {
            Self::Pending(progress, _) => progress,
            Self::Ready(outcome, _) => return outcome,
        };
        let ended = progress
            .wait_for(|progress| progress.outcome.is_some())
            .await;
        ended
            .ok()
            .and_then(|progress| progress.outcome.clone())
            .unwrap_or_else(abandoned)
    }
}

/// Returns the outcome for a fill whose task ended without a result.
pub(crate) fn abandoned() -> FillOutcome {
    FillOutcome::Failed(ServeError::new(Kind::Internal, "the fill was abandoned"))
}

/// An observer of a fill's outcome. Unlike a waiter, it does not keep the fill running.
pub struct FillObserver(pub(crate) Arc<Fill>);

impl FillObserver {
    /// Returns the outcome; `None` if it is not known yet.
    pub fn outcome(&self) -> Option<FillOutcome> {
        self.0.outcome()
    }
}
