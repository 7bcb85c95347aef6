//! A folder as an origin. [`connect`] returns a connection to an HTTP server within this process, so edges and
//! connectors treat a folder like any other origin.
//!
//! Each module uses only those listed after it:
//!
//! - `responses`: the response to a request, built by tower-http's file service;
//! - `files`: opens and reads files for that service;
//! - `root`: decides what is inside the folder.
//!
//! **Invariant:** a file is judged by the path that the kernel reports for it once it is open. No spelling, symbolic
//! link or concurrent rename can therefore lead outside the folder, or to a dotfile.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod files;
mod responses;
mod root;
#[cfg(test)]
mod tests;

use std::{io, path::Path, sync::Arc};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use runtime::{net::BoxStream, task::spawn_blocking};
use tracing::debug;

pub use self::root::{check_public, check_readable};

/// The number of bytes that may wait in each direction of a connection.
const BUFFER_BYTES: usize = 128 << 10;
/// Maximum number of request headers: those that an edge accepts, and as many again that it may add.
const HEADER_COUNT_MAX: usize = 512;

/// Opens an HTTP/1.1 connection to the files in `folder`. Its server ends when the connection is dropped.
///
/// # Errors
///
/// The folder is missing or unreadable. The error says how to fix that.
pub async fn connect(folder: &Path) -> io::Result<BoxStream> {
    let folder: Arc<Path> = folder.into();
    let checked = folder.clone();
    spawn_blocking(move || check_readable(&checked)).await??;
    let (client, server) = tokio::io::duplex(BUFFER_BYTES);
    let service = service_fn(move |request| responses::respond(folder.clone(), request));
    let serving = http1::Builder::new()
        .max_headers(HEADER_COUNT_MAX)
        .serve_connection(TokioIo::new(server), service);
    runtime::spawn(async move {
        if let Err(error) = serving.await {
            debug!(?error, "connection to a folder ended");
        }
    });
    Ok(Box::new(client))
}
