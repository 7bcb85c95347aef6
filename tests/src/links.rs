//! Network links under a test's control: a TCP [`proxy`] with delay, rate limits, stalls and cuts; the delays between
//! places ([`region`]); and proxies that record ([`recorder`]) or modify ([`interceptor`]) the traffic between nodes.

pub mod interceptor;
pub mod proxy;
pub mod recorder;
pub mod region;
