//! The chain of causes of an error.

use std::{error::Error, io, iter::successors};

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

/// Formats an error and its causes as one line. Many errors include the text of their cause, so causes that are already
/// in the line are omitted.
pub fn error_chain(error: &dyn Error) -> String {
    let mut line = error.to_string();
    for cause in successors(error.source(), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !line.contains(&cause) {
            line = format!("{line}: {cause}");
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_causes_are_omitted() {
        let cause = io::Error::other("no such disk");
        let error = anyhow::Error::new(cause)
            .context("data_dir: no such disk")
            .context("start");
        assert_eq!(error_chain(&*error), "start: data_dir: no such disk");
    }
}
