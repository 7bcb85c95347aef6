//! The value types that many keys share, and their checks.

pub mod content;
pub(crate) mod field_error;
pub mod headers;
pub(crate) mod names;
pub mod path_pattern;
pub mod secret;
pub(crate) mod statuses;
pub(crate) mod variables;
