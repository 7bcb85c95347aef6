//! Work that one request leads and others may wait for. If the client disconnects, the work continues in its own task.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::runtime::Handle;

/// A future that runs inside the request that leads it. If it is dropped before completion, the work continues in its
/// own task. Without work, or once it is done, polling returns the default value at once.
#[derive(Default)]
pub(super) struct DetachOnDrop<T: Default + Send + 'static>(
    Option<Pin<Box<dyn Future<Output = T> + Send>>>,
);

impl<T: Default + Send + 'static> DetachOnDrop<T> {
    /// Wraps the future that `work` returns, which starts at the first poll.
    pub(super) fn new<F: Future<Output = T> + Send + 'static>(work: impl FnOnce() -> F) -> Self {
        Self(Some(runtime::boxed(work)))
    }
}

impl<T: Default + Send + 'static> Future for DetachOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(work) = &mut self.0 else {
            return Poll::Ready(T::default());
        };
        let result = ready!(work.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(result)
    }
}

impl<T: Default + Send + 'static> Drop for DetachOnDrop<T> {
    fn drop(&mut self) {
        // Without a runtime the process is about to end.
        if let Some(work) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(work);
        }
    }
}
