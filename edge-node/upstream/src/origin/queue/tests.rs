//! Tests of the configured limits of an origin queue.

use std::{collections::VecDeque, pin::Pin};

use futures_util::FutureExt as _;
use proptest::prelude::*;

use super::*;

const LIMITS: Limits = Limits {
    slots: 1,
    queue: 2,
    wait: Duration::from_secs(3600),
};

type SlotFuture = Pin<Box<dyn Future<Output = Result<OriginSlot, QueueError>>>>;

#[test]
fn long_lived_responses_have_their_own_limit() {
    let queue = OriginQueue::default();
    let open = || {
        let mut slot = queue.try_acquire(LIMITS).expect("the only slot is free");
        slot.make_long_lived().then_some(slot)
    };
    let mut streams: Vec<_> = std::iter::from_fn(open).collect();
    assert_eq!(streams.len(), LONG_LIVED.slots);
    assert_eq!(queue.traffic(), Traffic::default());
    streams.pop();
    assert!(open().is_some());
}

fn acquiring(queue: &OriginQueue, limits: Limits) -> SlotFuture {
    acquiring_for(queue, limits, None)
}

fn acquiring_for(queue: &OriginQueue, limits: Limits, client: Option<IpAddr>) -> SlotFuture {
    let queue = queue.clone();
    Box::pin(async move { queue.acquire(limits, client, None).await })
}

/// Starts a request that has to wait.
fn waiting(queue: &OriginQueue) -> SlotFuture {
    let mut acquiring = acquiring(queue, LIMITS);
    assert!((&mut acquiring).now_or_never().is_none());
    acquiring
}

fn traffic(active: usize, waiting: usize) -> Traffic {
    Traffic { active, waiting }
}

#[tokio::test]
async fn requests_leave_the_queue_in_order_and_a_full_queue_refuses_more() {
    let queue = OriginQueue::default();
    let active = queue.acquire(LIMITS, None, None).await.unwrap();
    let mut second = waiting(&queue);
    let mut third = waiting(&queue);
    assert_eq!(
        queue.acquire(LIMITS, None, None).await.unwrap_err(),
        QueueError::Full
    );
    assert_eq!(queue.traffic(), traffic(1, 2));
    drop(active);
    // The waiter has the slot before it wakes up, so no other request can take the slot in between.
    assert_eq!(queue.traffic(), traffic(1, 1));
    assert!((&mut third).now_or_never().is_none());
    let second = (&mut second).now_or_never().unwrap().unwrap();
    drop(second);
    drop(third.await.unwrap());
    assert_eq!(queue.traffic(), traffic(0, 0));
}

#[tokio::test]
async fn queue_wait_times_out() {
    let queue = OriginQueue::default();
    let _active = queue.acquire(LIMITS, None, None).await.unwrap();
    let wait = Duration::from_millis(20);
    let short = Limits { wait, ..LIMITS };
    assert_eq!(
        queue.acquire(short, None, None).await.unwrap_err(),
        QueueError::Timeout
    );
    assert!(queue.try_acquire(LIMITS).is_none());
    assert_eq!(queue.traffic(), traffic(1, 0));
    let none = Limits { queue: 0, ..LIMITS };
    assert_eq!(
        queue.acquire(none, None, None).await.unwrap_err(),
        QueueError::Full
    );
}

#[tokio::test]
async fn cancelled_waiters_slot_goes_to_the_next() {
    let queue = OriginQueue::default();
    let active = queue.acquire(LIMITS, None, None).await.unwrap();
    let granted = waiting(&queue);
    let mut next = waiting(&queue);
    drop(active);
    drop(granted);
    // A new request does not overtake a waiter.
    assert!(queue.try_acquire(LIMITS).is_none());
    assert!((&mut next).now_or_never().unwrap().is_ok());
    assert!(queue.try_acquire(LIMITS).is_some());
}

#[tokio::test]
async fn new_limits_apply_immediately() {
    let queue = OriginQueue::default();
    let more = Limits { slots: 3, ..LIMITS };
    let _first = queue.acquire(LIMITS, None, None).await.unwrap();
    let second = waiting(&queue);
    let third = queue.acquire(more, None, None).await.unwrap();
    let second = second.await.unwrap();
    assert_eq!(queue.traffic(), traffic(3, 0));
    // With a lower limit, active requests go on. The first two slots that become free are not given out again.
    let mut fourth = waiting(&queue);
    drop(second);
    drop(third);
    assert!((&mut fourth).now_or_never().is_none());
}

#[tokio::test]
async fn one_client_cannot_take_all_slots_or_the_whole_queue() {
    let queue = OriginQueue::default();
    let limits = Limits { slots: 4, ..LIMITS };
    let [greedy, other] = [1, 2].map(|last| Some(IpAddr::from([192, 0, 2, last])));
    let mut has = Vec::new();
    for _ in 0..3 {
        has.push(queue.acquire(limits, greedy, None).await.unwrap());
    }
    let mut waits = [0, 1].map(|_| acquiring_for(&queue, limits, greedy));
    assert!(waits.iter_mut().all(|one| one.now_or_never().is_none()));
    assert_eq!(queue.traffic(), traffic(3, 2));
    let mut next = acquiring_for(&queue, limits, greedy);
    let refused = (&mut next).now_or_never().unwrap();
    assert_eq!(refused.unwrap_err(), QueueError::Full);

    let mut first = acquiring_for(&queue, limits, other);
    let first = (&mut first).now_or_never().unwrap().unwrap();
    let mut second = acquiring_for(&queue, limits, other);
    assert!((&mut second).now_or_never().is_none());
    let [mut waits, mut displaced] = waits;
    let displaced = (&mut displaced).now_or_never().unwrap();
    assert_eq!(displaced.unwrap_err(), QueueError::Full);
    drop(first);
    let second = (&mut second).now_or_never().unwrap().unwrap();
    assert!((&mut waits).now_or_never().is_none());
    has.pop();
    assert!((&mut waits).now_or_never().unwrap().is_ok());
    drop((has, second));
    assert_eq!(queue.traffic(), traffic(0, 0));
    assert!(queue.state().shares.is_empty());
}

#[tokio::test]
async fn one_client_may_take_all_slots_if_there_are_few() {
    let queue = OriginQueue::default();
    for slots in 1..RESERVED_ONE_IN {
        let limits = Limits { slots, ..LIMITS };
        let client = Some(IpAddr::from([192, 0, 2, 1]));
        let entered = (0..slots).map(|_| queue.acquire(limits, client, None).now_or_never());
        let entered: Vec<_> = entered.collect();
        assert!(entered.iter().all(|one| matches!(one, Some(Ok(_)))));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_browser_is_challenged_after_a_second() {
    let queue = OriginQueue::default();
    let claim = Claim {
        is_page: true,
        ..Claim::default()
    };
    let began = Instant::now();
    let _active = queue.try_acquire(LIMITS).unwrap();
    let browser = queue.acquire(LIMITS, None, Some(claim)).await;
    assert_eq!(browser.unwrap_err(), QueueError::Overloaded);
    assert_eq!(began.elapsed().as_secs(), 1);
}

#[test]
fn a_request_that_waits_for_its_turn_counts_as_queued() {
    let queue = OriginQueue::default();
    let _slot = queue.try_acquire(LIMITS).unwrap();
    let counted = queue.count_awaited_turn();
    assert_eq!(queue.traffic_with_turns(), traffic(0, 1));
    drop(counted);
    assert_eq!(queue.traffic_with_turns(), traffic(1, 0));
}

#[derive(Clone, Debug)]
enum Step {
    Arrive { slots: usize, queue: usize },
    GiveUp(usize),
    Leave(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (1_usize..4, 0_usize..5).prop_map(|(slots, queue)| Step::Arrive { slots, queue }),
        1 => any::<usize>().prop_map(Step::GiveUp),
        2 => any::<usize>().prop_map(Step::Leave),
    ]
}

/// A minimal reference model of the origin queue, for the property test.
#[derive(Default)]
struct Model {
    slots: usize,
    active: Vec<usize>,
    queue: VecDeque<usize>,
}

impl Model {
    fn admit(&mut self) {
        while self.active.len() < self.slots
            && let Some(next) = self.queue.pop_front()
        {
            self.active.push(next);
        }
    }
}

proptest! {
    /// In any sequence of steps, the queue admits the same requests as the model, and loses no waiter.
    #[test]
    fn an_origin_queue_keeps_order(steps in prop::collection::vec(step(), 0..60), polls in any::<bool>()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _context = runtime.enter();
        let (origin_queue, mut model) = (OriginQueue::default(), Model::default());
        let mut pending: Vec<(usize, SlotFuture)> = Vec::new();
        let mut slots: Vec<(usize, OriginSlot)> = Vec::new();
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Arrive { slots: most, queue } => {
                    let limits = Limits { slots: most, queue, wait: Duration::from_secs(3600) };
                    model.slots = most;
                    model.admit();
                    let mut acquiring = acquiring(&origin_queue, limits);
                    let refused = model.active.len() >= most && model.queue.len() >= queue;
                    match (&mut acquiring).now_or_never() {
                        Some(Ok(slot)) => slots.push((number, slot)),
                        Some(Err(error)) => prop_assert!(refused && error == QueueError::Full),
                        None => pending.push((number, acquiring)),
                    }
                    if !refused {
                        model.queue.push_back(number);
                        model.admit();
                    }
                }
                Step::GiveUp(which) if !pending.is_empty() => {
                    let (number, acquiring) = pending.remove(which % pending.len());
                    drop(acquiring);
                    model.queue.retain(|other| *other != number);
                    model.active.retain(|other| *other != number);
                    model.admit();
                }
                Step::Leave(which) if !slots.is_empty() => {
                    let (number, slot) = slots.remove(which % slots.len());
                    drop(slot);
                    model.active.retain(|other| *other != number);
                    model.admit();
                }
                Step::GiveUp(_) | Step::Leave(_) => {}
            }
            // In some runs, waiters notice only after several steps that they have a slot.
            if polls || number % 5 == 0 {
                let mut still = Vec::new();
                for (number, mut acquiring) in pending {
                    match (&mut acquiring).now_or_never() {
                        Some(slot) => slots.push((number, slot.unwrap())),
                        None => still.push((number, acquiring)),
                    }
                }
                pending = still;
                let mut active: Vec<_> = slots.iter().map(|(number, _)| *number).collect();
                active.sort_unstable();
                model.active.sort_unstable();
                prop_assert_eq!(&active, &model.active);
            }
            let expected = Traffic { active: model.active.len(), waiting: model.queue.len() };
            prop_assert_eq!(origin_queue.traffic(), expected);
        }
    }
}
