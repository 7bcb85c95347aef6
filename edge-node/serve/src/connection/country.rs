//! The country of a connection's visitor.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
};

use prometheus::IntCounter;
use runtime::sync::locked;

/// A visitor's country, and its response counter.
#[derive(Debug)]
pub struct Country {
    /// ISO 3166-1 alpha-2 code.
    pub code: String,
    /// The counter of responses to visitors from this country.
    pub responses: IntCounter,
}

/// An address and its country, if known.
type AddressCountry = (IpAddr, Option<Arc<Country>>);

/// The country of the last visitor on a connection, cached to avoid a lookup per request.
#[derive(Debug, Default)]
pub struct LastCountry(Mutex<Option<AddressCountry>>);

impl LastCountry {
    /// Returns the country of the visitor at `address`.
    pub fn of(
        &self,
        address: IpAddr,
        look_up: impl FnOnce() -> Option<Arc<Country>>,
    ) -> Option<Arc<Country>> {
        let mut last = locked(&self.0);
        match &*last {
            Some((of, country)) if *of == address => country.clone(),
            _ => {
                let country = look_up();
                *last = Some((address, country.clone()));
                country
            }
        }
    }
}
