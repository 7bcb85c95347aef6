//! Connection limits, overload and flood protection.

pub(crate) mod floods;
pub(crate) mod long_lived;
mod many_connections;
mod overload;
mod scrapers;
