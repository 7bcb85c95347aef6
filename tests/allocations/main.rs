//! Exact allocation counts of the edge. This is a separate test binary because it has its own allocator.
//!
//! The edge runs on one runtime thread, and allocations are counted per thread. The client uses a blocking socket on
//! another thread, so its allocations are not counted. Timers are paused during the count. Other background work may
//! fall into some batches of requests but not all, so a test passes if any one batch is within the budget.

#[cfg(test)]
mod hits;
#[cfg(test)]
mod http2;
#[cfg(test)]
mod measurement;
