//! Applications behave the same behind edges as they do alone.

mod compression;
mod cookies;
pub(crate) mod credentials;
mod diagnostics;
mod lost_hits;
pub(crate) mod members;
mod own_names;
mod ranges;
mod replicas;
mod shields;
mod spellings;
mod uploads;
mod variants;
