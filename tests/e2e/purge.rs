//! Purges: invalidation, the API and its receipts.

mod api;
pub(crate) mod clock_skew;
pub(crate) mod completeness;
mod invalidation;
mod outage;
pub(crate) mod standalone;
