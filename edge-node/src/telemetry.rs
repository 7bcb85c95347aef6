//! The [`records`] of requests, for the access log and the traffic summaries.

pub(crate) mod records;
