//! Decides which response of an HTTP/2 connection sends next. No I/O.
//!
//! h2 sends the streams that have data in turn, and ignores priorities. So bodies give h2 only as much data as the
//! connection sends in a few milliseconds: the *credit*. When that has been written, the most urgent bodies get the
//! next credit. A body that waits for its source or for flow control is not in the queue, so it delays no other.

use std::{
    sync::Mutex,
    task::{Poll, Waker},
};

use runtime::{net::QueueSize, sync::locked};
use tokio::time::Instant;

use super::Priority;

/// Minimum share of a body: one DATA frame.
const FRAME_BYTES: usize = 16 << 10;
/// One round in this many starts with the body that has waited longest, so that no response starves (RFC 9218 §10).
const FAIR_ROUND_EVERY: u32 = 16;

/// The scheduler of one connection. Responses are identified by their stream ID.
#[derive(Debug, Default)]
pub(crate) struct Scheduler(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    size: QueueSize,
    /// The credit that bodies have got in this round.
    spent: usize,
    rounds: u32,
    /// The bodies that wait for credit, longest first.
    waiting: Vec<Waiter>,
    /// The waker of the connection's task, which starts each round.
    connection: Option<Waker>,
}

#[derive(Debug)]
struct Waiter {
    request: u64,
    priority: Priority,
    wanted: usize,
    /// The credit that is reserved for the body.
    granted: usize,
    waker: Waker,
}

impl Scheduler {
    /// Returns how many of the `wanted` bytes the response to `request` may send now, or queues it.
    pub(crate) fn poll_credit(
        &self,
        request: u64,
        priority: Priority,
        wanted: usize,
        waker: &Waker,
    ) -> Poll<usize> {
        let state = &mut *locked(&self.0);
        if state.waiting.is_empty() && state.has_credit() {
            return Poll::Ready(state.spend(wanted));
        }
        match state.waiting.iter_mut().find(|one| one.request == request) {
            Some(Waiter {
                granted: 0,
                waker: known,
                ..
            }) => known.clone_from(waker),
            Some(&mut Waiter { granted, .. }) => {
                state.remove(request);
                return Poll::Ready(granted);
            }
            None => {
                state.waiting.push(Waiter {
                    request,
                    priority,
                    wanted,
                    granted: 0,
                    waker: waker.clone(),
                });
                state.wake_connection();
            }
        }
        Poll::Pending
    }

    /// Removes an abandoned response from the queue.
    pub(crate) fn cancel(&self, request: u64) {
        locked(&self.0).remove(request);
    }

    /// Starts the next round, unless a body has yet to use its credit. The connection's task calls this when it has
    /// written all that h2 had, and is woken through `connection` when the queue changes.
    pub(crate) fn next_round(&self, connection: &Waker) {
        let state = &mut *locked(&self.0);
        state.connection.get_or_insert_with(|| connection.clone());
        if state.spent == 0 || state.waiting.iter().any(|one| one.granted > 0) {
            return;
        }
        state
            .size
            .record(std::mem::take(&mut state.spent), Instant::now);
        state.rounds = state.rounds.wrapping_add(1);
        let mut order: Vec<usize> = (0..state.waiting.len()).collect();
        let fair = usize::from(state.rounds.is_multiple_of(FAIR_ROUND_EVERY)).min(order.len());
        // The sort is stable, so incremental responses take turns.
        order[fair..].sort_by_key(|at| {
            let Waiter {
                priority, request, ..
            } = state.waiting[*at];
            (
                priority.urgency,
                if priority.is_incremental {
                    u64::MAX
                } else {
                    request
                },
            )
        });
        for at in order {
            if !state.has_credit() {
                break;
            }
            state.waiting[at].granted = state.spend(state.waiting[at].wanted);
            state.waiting[at].waker.wake_by_ref();
        }
    }
}

impl State {
    fn has_credit(&self) -> bool {
        self.spent < self.size.bytes()
    }

    /// Takes credit for up to `wanted` bytes, in whole frames.
    fn spend(&mut self, wanted: usize) -> usize {
        let left = self.size.bytes() - self.spent;
        let bytes = wanted.min(left.next_multiple_of(FRAME_BYTES));
        self.spent += bytes;
        bytes
    }

    fn remove(&mut self, request: u64) {
        self.waiting.retain(|one| one.request != request);
        // Flow control may keep the body's data from h2, which then does not wake the connection.
        self.wake_connection();
    }

    fn wake_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the requests in the order in which their bodies of 256 KiB end. All wait behind an earlier body.
    fn finishing_order(priorities: &[&str]) -> Vec<u64> {
        let scheduler = Scheduler::default();
        let waker = Waker::noop();
        let parse = |value: &str| Priority::DEFAULT.with(value.as_bytes());
        assert!(
            scheduler
                .poll_credit(99, Priority::DEFAULT, 1 << 20, waker)
                .is_ready()
        );
        let mut left = vec![256 << 10; priorities.len()];
        let mut ended = Vec::new();
        while ended.len() < priorities.len() {
            for ((request, priority), left) in (0..).zip(priorities).zip(&mut left) {
                while *left > 0
                    && let Poll::Ready(bytes) =
                        scheduler.poll_credit(request, parse(priority), *left, waker)
                {
                    *left -= bytes;
                    ended.extend((*left == 0).then_some(request));
                }
            }
            scheduler.next_round(waker);
        }
        ended
    }

    #[test]
    fn bodies_finish_in_order_of_urgency_and_then_request_order() {
        assert_eq!(finishing_order(&["u=5", "u=3", "u=0", "u=3"]), [2, 1, 3, 0]);
    }

    #[test]
    fn an_endless_urgent_body_does_not_starve_another() {
        let scheduler = Scheduler::default();
        let waker = Waker::noop();
        let urgent = Priority::DEFAULT.with(b"u=0");
        let rounds = (0..100).position(|_| {
            while scheduler.poll_credit(1, urgent, 1 << 30, waker).is_ready() {}
            let other = scheduler.poll_credit(2, Priority::DEFAULT, 100, waker);
            scheduler.next_round(waker);
            other.is_ready()
        });
        assert_eq!(rounds, Some(FAIR_ROUND_EVERY as usize));
    }

    #[test]
    fn a_cancelled_body_frees_its_credit() {
        let scheduler = Scheduler::default();
        let waker = Waker::noop();
        let poll = |request| scheduler.poll_credit(request, Priority::DEFAULT, 1 << 20, waker);
        assert!(poll(1).is_ready() && poll(1).is_pending() && poll(2).is_pending());
        scheduler.next_round(waker);
        scheduler.cancel(1);
        scheduler.next_round(waker);
        assert!(poll(2).is_ready());
    }
}
