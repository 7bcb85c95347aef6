//! The cluster's nodes as the control plane sees them: their locations ([`topology`]), the best edge for a client
//! ([`steer`]), their records in [`dns`], requests to edges ([`edge_client`], [`notifier`]), and [`misbehaviour_reports`].

pub(crate) mod dns;
pub(crate) mod edge_client;
pub(crate) mod misbehaviour_reports;
pub(crate) mod notifier;
pub(crate) mod steer;
pub(crate) mod topology;
