//! Cached objects as other nodes see them. A [`key`] identifies an object, a [`manifest`] lists its pieces, and a
//! [`digest`] lists a node's objects. [`integrity`] checks a body against its digest headers, and an [`audit`] checks
//! an object against the origin.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod audit;
pub mod digest;
pub mod integrity;
pub mod key;
pub mod manifest;
pub mod source_error;
