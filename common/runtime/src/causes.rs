//! The chain of causes of an error.

use std::{error::Error, io};

/// Returns the first error of type `E` among `error` and its causes.
pub fn cause<'a, E: Error + 'static>(mut error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    while !error.is::<E>() {
        error = match error.downcast_ref::<io::Error>() {
            // `io::Error::source` skips the wrapped error itself.
            Some(io) => io.get_ref()?,
            None => error.source()?,
        };
    }
    error.downcast_ref()
}
