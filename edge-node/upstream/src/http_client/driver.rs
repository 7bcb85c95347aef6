//! The I/O of an HTTP/1.1 connection. It runs in the task of the request that uses the connection.

use std::{
    sync::{Mutex, PoisonError},
    task::Context,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::runtime::Handle;

/// hyper's connection future, until it ends or is detached. Dropping the driver detaches it, so that the connection
/// finishes its response and closes cleanly. The mutex is never locked; it makes the future `Sync`.
pub(super) struct Driver(Mutex<Option<ConnectionFuture>>);

type ConnectionFuture = BoxFuture<'static, hyper::Result<()>>;

impl Driver {
    pub(super) fn new(connection: ConnectionFuture) -> Self {
        Self(Mutex::new(Some(connection)))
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
            runtime.spawn(connection);
        }
    }

    fn connection(&mut self) -> &mut Option<ConnectionFuture> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.detach();
    }
}
