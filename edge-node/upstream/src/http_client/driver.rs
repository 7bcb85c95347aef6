//! The I/O of an HTTP/1.1 connection. It runs in the task of the request that uses the connection.

use std::{
    sync::{Mutex, PoisonError},
    task::Context,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{runtime::Handle, task::AbortHandle};

/// Runs a connection. Dropping the driver detaches it, so that it finishes its response and closes cleanly.
pub(super) struct Driver {
    /// hyper's future, until it ends or is detached. The mutex is never locked; it makes the future `Sync`.
    connection: Mutex<Option<ConnectionFuture>>,
    /// The task of a detached connection.
    task: Option<AbortHandle>,
    /// Whether a request waits for its response. Dropping the driver then closes the connection at once, because a clean
    /// close waits until the server has read what was sent of the request.
    pub(super) awaits_response: bool,
}

type ConnectionFuture = BoxFuture<'static, hyper::Result<()>>;

impl Driver {
    pub(super) fn new(connection: ConnectionFuture) -> Self {
        Self {
            connection: Mutex::new(Some(connection)),
            task: None,
            awaits_response: false,
        }
    }

    /// Reads and writes as far as possible. hyper reports an error to the request or to its response body.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) {
        self.connection()
            .take_if(|connection| connection.poll_unpin(context).is_ready());
    }

    /// Moves the connection to a task of its own, for the rest of its life.
    pub(super) fn detach(&mut self) {
        // Without a runtime the process is about to end.
        if let (Some(connection), Ok(runtime)) = (self.connection().take(), Handle::try_current()) {
            self.task = Some(runtime.spawn(connection).abort_handle());
        }
    }

    /// Detaches the connection, and closes it if `has_stalled` returns true.
    pub(super) fn close_if(&mut self, has_stalled: impl Future<Output = bool> + Send + 'static) {
        self.detach();
        if let Some(task) = self.task.clone() {
            tokio::spawn(async move {
                if has_stalled.await {
                    task.abort();
                }
            });
        }
    }

    fn connection(&mut self) -> &mut Option<ConnectionFuture> {
        self.connection
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if !self.awaits_response {
            self.detach();
        } else if let Some(task) = &self.task {
            task.abort();
        }
    }
}
