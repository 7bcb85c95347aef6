//! The [`records`] of requests, for the access log, the traffic summaries and the sample of recent requests.

pub(crate) mod agents;
pub(crate) mod records;
