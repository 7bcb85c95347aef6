//! Synchronization between tasks: mutexes and watch channels.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// Locks a mutex, ignoring poisoning.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Publishes a value. Receivers are woken only if it differs from the previous one.
pub fn publish<T: PartialEq>(values: &watch::Sender<T>, value: T) {
    values.send_if_modified(|last| {
        let is_new = *last != value;
        *last = value;
        is_new
    });
}
