//! Infrastructure that both programs run on. It knows nothing about caches or clusters.
//!
//! - [`net`], [`clock`] and [`timer`] are passed as arguments everywhere, so that a simulation can replace them.
//!   Tests of real processes use a [`process::test_variable`].
//! - [`process`] handles logging, signals, systemd, files in the data directory, and passing sockets to a new process.
//! - [`clients`] counts connections per address, [`headers`] reads header values, and [`forwarded`] those that proxies add.
//! - [`request_error`] lists the errors that a request can end with; the listeners, the cache and the proxy all raise them.
//! - [`log_limit`] limits the rate of log messages, and a [`token_bucket`] any other rate.
//! - [`conditions`] lists the failures after which a node keeps old state or drops work.
//! - [`sync`] has helpers for mutexes and watch channels, [`task`] for tasks, and [`causes`] one for errors.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod causes;
pub mod clients;
pub mod clock;
pub mod conditions;
pub mod forwarded;
pub mod headers;
mod labels;
pub mod log_limit;
pub mod net;
pub mod process;
pub mod receive_window;
pub mod request_error;
pub mod sync;
pub mod task;
pub mod timer;
pub mod token_bucket;

pub use task::{boxed, spawn};
