//! Mistakes that an earlier release accepted. A node starts with them and logs a warning; `check` and the API reject
//! them.
//!
//! Validation is synchronous and is spread over many types that the API shares, so the mode belongs to the thread
//! instead of being an argument of each check.

use std::{cell::RefCell, fmt::Display};

/// Maximum number of warnings for one configuration.
const WARNINGS_MAX: usize = 100;

thread_local! {
    /// The warnings so far; `None` outside [`tolerating`].
    static WARNINGS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Runs `validate` so that [`tolerable`] mistakes pass. Returns its result, and a warning for each mistake.
pub fn tolerating<T>(validate: impl FnOnce() -> T) -> (T, Vec<String>) {
    let outer = WARNINGS.replace(Some(Vec::new()));
    let result = validate();
    (result, WARNINGS.replace(outer).unwrap_or_default())
}

/// Marks a check that an earlier release did not make.
///
/// # Errors
///
/// The error of `checked`, except within [`tolerating`].
pub fn tolerable<E: Display>(checked: Result<(), E>) -> Result<(), E> {
    checked.or_else(|mistake| {
        WARNINGS.with_borrow_mut(|warnings| {
            let Some(warnings) = warnings else {
                return Err(mistake);
            };
            if warnings.len() < WARNINGS_MAX {
                warnings.push(mistake.to_string());
            }
            Ok(())
        })
    })
}

/// The log message for a tolerated mistake.
pub const TOLERATED: &str = "the configuration has a mistake that `check` rejects; continuing";
