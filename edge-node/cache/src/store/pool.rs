//! A pool of threads for calls that block: reads of the disk, and hashing.
//!
//! The pool is separate from tokio's blocking pool so that nothing else can queue ahead of a read. It is bounded so
//! that a slow disk makes its readers wait, but does not fill the memory.

use std::{
    collections::VecDeque,
    future::Future,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread,
};

use runtime::sync::locked;
use tokio::sync::{Semaphore, oneshot};

/// Maximum queued jobs per thread. At 0.1 ms per read this is a wait of about 6 ms. When the queue is full, the
/// caller's task waits, which takes no memory in the pool.
const QUEUED_PER_THREAD: usize = 64;
/// Maximum number of threads in a pool: more would only queue in the kernel.
const THREADS_MAX: usize = 256;

/// A clone-able handle on the pool; its threads end when the last handle is dropped.
#[derive(Clone)]
pub struct Pool(Option<Arc<Handle>>);

/// The pool was shut down before the job ran, or the job panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the job was not finished: the pool is closed or the job panicked")]
pub struct PoolClosed;

impl Pool {
    /// Creates a pool of `threads` threads named `name-N`, at most [`THREADS_MAX`]. With 0 threads every job runs at
    /// once on its caller: for simulations, where a second thread would make timing unpredictable.
    ///
    /// # Errors
    ///
    /// A thread could not be spawned.
    pub fn new(name: &str, threads: usize) -> io::Result<Self> {
        if threads == 0 {
            return Ok(Self(None));
        }
        let threads = threads.min(THREADS_MAX);
        let queue = Arc::new(Queue::default());
        let handle = Handle {
            queue: Arc::clone(&queue),
            slots: Arc::new(Semaphore::new(threads * QUEUED_PER_THREAD)),
        };
        for n in 0..threads {
            let queue = Arc::clone(&queue);
            thread::Builder::new()
                .name(format!("{name}-{n}"))
                .spawn(move || queue.work())?;
        }
        Ok(Self(Some(Arc::new(handle))))
    }

    /// Runs `job` on one of the threads, and returns its result. Waits while the queue is full. If the caller stops
    /// waiting, a job that has not begun does not run.
    pub fn run<T, F>(&self, job: F) -> impl Future<Output = Result<T, PoolClosed>> + Send + 'static
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let handle = self.0.clone();
        async move {
            let Some(handle) = handle else {
                return catch_unwind(AssertUnwindSafe(job)).map_err(|_| PoolClosed);
            };
            let permit = Arc::clone(&handle.slots)
                .acquire_owned()
                .await
                .map_err(|_| PoolClosed)?;
            let (reply, receiver) = oneshot::channel();
            handle.queue.push(Box::new(move || {
                drop(permit);
                if !reply.is_closed() {
                    // The receiver may be gone by now; then the result is not needed.
                    let _ = reply.send(job());
                }
            }));
            receiver.await.map_err(|_| PoolClosed)
        }
    }
}

struct Handle {
    queue: Arc<Queue>,
    slots: Arc<Semaphore>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        locked(&self.queue.state).closed = true;
        self.queue.wake.notify_all();
    }
}

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    closed: bool,
}

impl Queue {
    fn push(&self, job: Job) {
        locked(&self.state).jobs.push_back(job);
        self.wake.notify_one();
    }

    fn work(&self) {
        while let Some(job) = self.next() {
            // The panic hook has reported a panic, and the caller gets `PoolClosed`. The thread continues.
            let _ = catch_unwind(AssertUnwindSafe(job));
        }
    }

    fn next(&self) -> Option<Job> {
        let mut state = locked(&self.state);
        loop {
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            if state.closed {
                return None;
            }
            state = self
                .wake
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{atomic::AtomicUsize, atomic::Ordering, mpsc},
        time::Duration,
    };

    use super::*;

    #[tokio::test]
    async fn jobs_run_on_another_thread_and_return_results() {
        let pool = Pool::new("test", 2).unwrap();
        let here = thread::current().id();
        let there = pool.run(move || thread::current().id()).await.unwrap();
        assert_ne!(here, there);
        let inline = Pool::new("test", 0).unwrap();
        assert_eq!(
            here,
            inline.run(move || thread::current().id()).await.unwrap()
        );
    }

    #[tokio::test]
    async fn a_panicking_job_does_not_kill_its_thread() {
        for threads in [0, 1] {
            let pool = Pool::new("test", threads).unwrap();
            for _ in 0..3 {
                assert_eq!(
                    pool.run(|| panic!("deliberate panic")).await,
                    Err::<(), _>(PoolClosed)
                );
            }
            assert_eq!(pool.run(|| 7).await, Ok(7));
        }
    }

    #[tokio::test]
    async fn the_queue_is_bounded_and_abandoned_jobs_do_not_run() {
        let pool = Pool::new("test", 1).unwrap();
        let (release, held) = mpsc::channel::<()>();
        let (began, started) = oneshot::channel();
        let blocker = runtime::spawn(pool.run(move || {
            began.send(()).unwrap();
            held.recv().unwrap();
        }));
        started.await.unwrap();
        let ran = Arc::new(AtomicUsize::new(0));
        let mut waiting: Vec<_> = (0..QUEUED_PER_THREAD + 10)
            .map(|_| {
                let ran = Arc::clone(&ran);
                runtime::spawn(pool.run(move || ran.fetch_add(1, Ordering::SeqCst)))
            })
            .collect();
        // Wait until the jobs have filled the pool's queue; ten more are still waiting for a slot.
        while pool.0.as_ref().unwrap().slots.available_permits() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(
            locked(&pool.0.as_ref().unwrap().queue.state).jobs.len(),
            QUEUED_PER_THREAD
        );
        let abandoned = waiting.remove(0);
        abandoned.abort();
        let _ = abandoned.await;
        release.send(()).unwrap();
        blocker.await.unwrap().unwrap();
        for job in waiting {
            job.await.unwrap().unwrap();
        }
        assert_eq!(ran.load(Ordering::SeqCst), QUEUED_PER_THREAD + 9);
    }
}
