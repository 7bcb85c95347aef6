//! Background jobs, each with one small task.

pub(crate) mod address_files;
pub(crate) mod certificates;
pub(crate) mod checks;
pub(crate) mod cleanup;
pub(crate) mod copies;
pub(crate) mod crashes;
mod follow;
pub(crate) mod geo;
pub(crate) mod publish;
pub(crate) mod purges;
pub(crate) mod routes;
pub(crate) mod seeds;
pub(crate) mod sites;
pub(crate) mod summaries;
pub(crate) mod trust;
pub(crate) mod tunnels;
pub(crate) mod uplink;
