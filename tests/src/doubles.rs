//! Scripted counterparts of the nodes: an [`origin`], a purge log ([`purger`]), a malicious cluster member ([`liar`]),
//! and [`traffic`] reports of edges that do not exist. A [`gateway`] makes an origin speak HTTP/2.

pub mod gateway;
pub mod liar;
pub mod origin;
pub mod purger;
pub mod traffic;
