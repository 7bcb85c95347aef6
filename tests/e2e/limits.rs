//! Connection limits, overload and flood protection.

mod busy_origins;
pub(crate) mod floods;
pub(crate) mod long_lived;
mod many_connections;
mod overload;
mod real_servers;
pub(crate) mod scrapers;
