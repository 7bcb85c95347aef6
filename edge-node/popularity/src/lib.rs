//! Popular objects are [offered](announce) to edges that do not have them yet: within a region, by [counting](tracker)
//! the requests of peers, and across the cluster when a second edge's visitor wants them.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod announce;
mod tracker;
