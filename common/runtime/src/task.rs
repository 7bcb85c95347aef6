//! Tasks whose work is boxed. tokio compiles its task code again for each type of future or closure, which adds up to
//! hundreds of copies. A box costs one allocation, so tasks that start with every request are spawned directly.

use std::{any::Any, pin::Pin};

use tokio::task::{JoinError, JoinHandle, JoinSet};

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type AnyResult = Box<dyn Any + Send>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(work) as BoxFuture<T>)
}

/// Like [`Box::pin`], for a large future: its memory is allocated first, so that it is built there instead of being copied.
pub fn boxed<F: Future>(work: impl FnOnce() -> F) -> Pin<Box<F>> {
    let memory = Box::new_uninit();
    Box::into_pin(Box::write(memory, work()))
}

/// Like [`tokio::task::spawn_blocking`]: the work starts at once, and goes on if the future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send {
    let task = start_blocking(Box::new(|| Box::new(work())));
    async { Ok(*task.await?.downcast().expect("`work` returns this type")) }
}

fn start_blocking(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

/// Adds boxed tasks to a [`JoinSet`].
pub trait SpawnBoxed {
    /// Like [`JoinSet::spawn`].
    fn spawn_boxed(&mut self, work: impl Future<Output = ()> + Send + 'static);
}

impl SpawnBoxed for JoinSet<()> {
    fn spawn_boxed(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn(Box::pin(work) as BoxFuture<()>);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_result_or_its_panic() {
        assert_eq!(spawn_blocking(|| "result").await.unwrap(), "result");
        let error = spawn_blocking::<()>(|| panic!("expected"))
            .await
            .unwrap_err();
        assert!(error.is_panic());
    }

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        drop(spawn_blocking(|| sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }
}
