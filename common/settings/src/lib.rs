//! Configuration parsing for both programs: a [`reader`] for files and environment variables, and the value types that
//! settings and site rules are made of.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod reader;

pub mod host;
pub mod network;
pub mod path;
pub mod pattern;
pub mod quantity;
pub mod text;
pub mod url_list;

pub use self::reader::*;

/// Checks whether a value is its type's default, so that serde can leave it out.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
