//! Limits the nodes that the tests of one process run at a time. Many tests may then run at once, and those that wait
//! leave the CPUs to others.

use std::{
    collections::HashMap,
    future::pending,
    sync::{Arc, LazyLock, Mutex, Weak},
    thread::available_parallelism,
};

use tokio::{
    runtime::{Handle, Id},
    sync::{OnceCell, Semaphore, SemaphorePermit},
};

use crate::lock;

/// The number of nodes per core. Most nodes are idle most of the time.
const NODES_PER_CORE: usize = 18;

static FREE: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(nodes_max()));
/// The reservation of each test, by its runtime.
static RESERVED: LazyLock<Mutex<HashMap<Id, Weak<Reservation>>>> = LazyLock::new(Mutex::default);

type Reservation = OnceCell<SemaphorePermit<'static>>;

/// Returns the maximum number of nodes on this machine.
pub fn nodes_max() -> usize {
    NODES_PER_CORE * available_parallelism().map_or(1, usize::from)
}

/// Waits until there is room for this many `nodes`, and keeps it until the test ends. Only a test's first call counts,
/// because tests that wait for more room could block each other.
pub async fn reserve(nodes: usize) {
    let count = u32::try_from(nodes.min(nodes_max())).expect("a small number");
    let acquire = async || FREE.acquire_many(count).await.expect("it is never closed");
    reservation().get_or_init(acquire).await;
}

/// Returns the reservation of the current runtime, which a task holds until that runtime is dropped.
fn reservation() -> Arc<Reservation> {
    let test = Handle::current().id();
    let mut reserved = lock(&RESERVED);
    if let Some(reservation) = reserved.get(&test).and_then(Weak::upgrade) {
        return reservation;
    }
    let reservation = Arc::<Reservation>::default();
    reserved.insert(test, Arc::downgrade(&reservation));
    let held = reservation.clone();
    runtime::spawn(async move {
        pending::<()>().await;
        drop(held);
    });
    reservation
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn a_test_waits_for_other_tests_but_not_for_itself() {
        let [one, other] = [(); 2].map(|()| Builder::new_current_thread().build().unwrap());
        one.block_on(reserve(usize::MAX));
        one.block_on(reserve(1));
        assert!(other.block_on(async { reserve(1).now_or_never().is_none() }));
        drop(one);
        other.block_on(reserve(1));
    }
}
