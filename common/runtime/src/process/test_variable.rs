//! Environment variables with which tests control a node. Only builds with debug assertions read them, so no release does.

use std::{env, ffi::OsString};

/// Returns the value of the variable `name`, or `None` in a release build.
#[inline]
pub fn read(name: &str) -> Option<OsString> {
    if cfg!(debug_assertions) {
        env::var_os(name)
    } else {
        None
    }
}
