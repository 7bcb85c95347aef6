//! Counters of responses to visitors, by protocol and by country.

use std::{
    array,
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

use http::StatusCode;
use prometheus::{IntCounter, IntCounterVec};
use runtime::sync::locked;
use serve::{
    TlsVersion,
    connection::{
        country::Country,
        protocol::{Protocol, ProtocolVersions},
    },
};

/// Status classes.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// Number of TLS label values: no TLS, plus each version.
const TLS_KINDS: usize = 1 + TlsVersion::ALL.len();
const KINDS: usize = CLASSES.len() * Protocol::ALL.len() * TLS_KINDS;
/// Maximum number of countries with a counter: there are about 250 codes, and a database may contain others.
const COUNTRIES_MAX: usize = 300;

/// The response counters.
pub(super) struct ResponseCounters {
    all: IntCounterVec,
    by_country: IntCounterVec,
    /// Counters by status class, protocol and TLS version, each created on first use.
    kinds: [OnceLock<IntCounter>; KINDS],
    countries: Mutex<HashMap<String, Arc<Country>>>,
}

impl ResponseCounters {
    pub(super) fn new(all: IntCounterVec, by_country: IntCounterVec) -> Self {
        Self {
            all,
            by_country,
            kinds: array::from_fn(|_| OnceLock::new()),
            countries: Mutex::default(),
        }
    }

    pub(super) fn count(
        &self,
        status: StatusCode,
        versions: ProtocolVersions,
        country: Option<&Country>,
    ) {
        let class = usize::from(status.as_u16() / 100).clamp(1, CLASSES.len()) - 1;
        let tls = versions.tls.map_or(0, |version| 1 + version as usize);
        let kind = (class * Protocol::ALL.len() + versions.protocol as usize) * TLS_KINDS + tls;
        let counter = self.kinds[kind].get_or_init(|| {
            let tls = versions.tls.map_or("", TlsVersion::label);
            let labels = [CLASSES[class], versions.protocol.label(), tls];
            self.all.with_label_values(&labels)
        });
        counter.inc();
        if let Some(country) = country {
            country.responses.inc();
        }
    }

    /// Returns the country with this code, or `None` if there are too many countries.
    pub(super) fn country(&self, code: &str) -> Option<Arc<Country>> {
        let mut countries = locked(&self.countries);
        if let Some(country) = countries.get(code) {
            return Some(country.clone());
        }
        if countries.len() >= COUNTRIES_MAX {
            return None;
        }
        let country = Arc::new(Country {
            code: code.to_owned(),
            responses: self.by_country.with_label_values(&[code]),
        });
        countries.insert(code.to_owned(), country.clone());
        Some(country)
    }
}
