//! Geolocation of addresses: by the operator's configured networks first, then by the geo database.

use std::{net::IpAddr, sync::Arc};

use arc_swap::ArcSwapOption;
use geo::{GeoDb, GeoError, GeoPoint};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::network::Network;
use wire::Place;

use crate::nodes::steer::rank::ClientLocation;

/// Maximum number of configured networks: every lookup scans all of them.
pub(crate) const NETWORKS_MAX: usize = 1_000;

/// The attribution link that a database's licence requires on every page that shows its results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct Attribution {
    text: &'static str,
    url: &'static str,
}

/// The attribution for the bundled database and other DB-IP databases (CC BY 4.0).
const DB_IP: Attribution = Attribution {
    text: "IP Geolocation by DB-IP",
    url: "https://db-ip.com",
};

/// `[[geo.network]]`: the location of a network, which overrides the database.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkPlace {
    /// The address range, such as `10.0.0.0/8`.
    pub cidr: Network,
    /// The network's region label.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub region: String,
    /// Latitude in degrees north; must be set together with `longitude`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latitude: Option<f64>,
    /// Longitude in degrees east.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longitude: Option<f64>,
}

/// The location of an address, as far as it is known.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct AddressLocation {
    /// The geographic location.
    pub location: Option<Place>,
    /// The region from the configured networks; empty if there is none.
    pub region: String,
}

impl AddressLocation {
    /// Returns the coordinates.
    pub(crate) fn point(&self) -> Option<GeoPoint> {
        self.location.as_ref().and_then(point_of)
    }

    /// Returns what ranking needs to know about a client at `address`, which has this location.
    pub(crate) fn vantage(&self, address: IpAddr) -> ClientLocation<'_> {
        ClientLocation {
            point: self.point(),
            region: &self.region,
            is_public: !settings::network::is_private(address.to_canonical()),
        }
    }

    /// Returns the source of the location, for metrics: `configured`, `city`, `country` or `unknown`.
    pub(crate) fn source(&self) -> &str {
        self.location.as_ref().map_or("unknown", |p| &p.source)
    }
}

/// The geolocation service, which maps addresses to locations.
#[derive(Debug)]
pub(crate) struct Geolocator {
    /// The configured networks, longest prefix first, so that the first match is the most specific.
    networks: Vec<NetworkPlace>,
    database: ArcSwapOption<GeoDb>,
}

impl Geolocator {
    /// Creates a locator that uses these networks, and the database for all other addresses.
    pub(crate) fn new(mut networks: Vec<NetworkPlace>, database: Option<GeoDb>) -> Self {
        networks.sort_by_key(|n| std::cmp::Reverse(n.cidr.prefix()));
        Self {
            networks,
            database: ArcSwapOption::from_pointee(database),
        }
    }

    /// Reloads the database if its file was replaced, and returns the new database's name. Blocks.
    pub(crate) fn reload(&self) -> Result<Option<String>, GeoError> {
        let newer = self
            .database
            .load()
            .as_ref()
            .map(|known| known.reload_if_changed());
        let Some(new) = newer.transpose()?.flatten() else {
            return Ok(None);
        };
        let name = new.describe();
        self.database.store(Some(Arc::new(new)));
        Ok(Some(name))
    }

    /// Locates `address`. If its configured network has only a region, the coordinates come from the database.
    pub(crate) fn locate(&self, address: IpAddr) -> AddressLocation {
        let network = self.networks.iter().find(|n| n.cidr.contains(address));
        let configured = network.and_then(|n| GeoPoint::new(n.latitude?, n.longitude?));
        let location = match (configured, &*self.database.load()) {
            (Some(point), _) => Some(configured_location(point)),
            (None, Some(database)) => database.locate(address).map(|found| Place {
                latitude: found.point.latitude(),
                longitude: found.point.longitude(),
                country: found.country,
                city: found.city,
                time_zone: found.time_zone,
                source: found.source.to_string(),
            }),
            (None, None) => None,
        };
        AddressLocation {
            location,
            region: network.map(|n| n.region.clone()).unwrap_or_default(),
        }
    }

    /// Returns the region for a new node at `address`: that of its configured network, or else its continent, such as
    /// `eu`. Empty if neither is known.
    pub(crate) fn region(&self, address: IpAddr) -> String {
        let configured = self.locate(address).region;
        if !configured.is_empty() {
            return configured;
        }
        let database = self.database.load();
        let found = database.as_ref().and_then(|all| all.locate(address));
        let continent = found.and_then(|found| found.continent);
        continent.unwrap_or_default().to_ascii_lowercase()
    }

    /// Returns the name of the database.
    pub(crate) fn describe(&self) -> String {
        let database = self.database.load();
        let name = database.as_ref().map(|database| database.describe());
        name.unwrap_or_else(|| "none".to_owned())
    }

    /// Returns the attribution for the database, if it requires one.
    pub(crate) fn attribution(&self) -> Option<Attribution> {
        self.describe().starts_with("DBIP").then_some(DB_IP)
    }
}

/// Builds a location from the coordinates configured for a node or a network.
pub(crate) fn configured_location(point: GeoPoint) -> Place {
    Place {
        latitude: point.latitude(),
        longitude: point.longitude(),
        country: None,
        city: None,
        time_zone: None,
        source: "configured".to_owned(),
    }
}

/// Returns the coordinates of a location.
pub(crate) fn point_of(location: &Place) -> Option<GeoPoint> {
    GeoPoint::new(location.latitude, location.longitude)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_network_wins_and_the_geo_database_is_the_fallback() {
        let network = |cidr: &str, region: &str, point: Option<(f64, f64)>| NetworkPlace {
            cidr: cidr.parse().unwrap(),
            region: region.into(),
            latitude: point.map(|p| p.0),
            longitude: point.map(|p| p.1),
        };
        let places = Geolocator::new(
            vec![
                network("10.0.0.0/8", "lab", Some((1.0, 2.0))),
                network("10.9.0.0/16", "annex", Some((3.0, 4.0))),
                network("193.0.0.0/16", "eu", None),
            ],
            Some(GeoDb::built_in()),
        );
        let of = |address: &str| places.locate(address.parse().unwrap());
        let known = of("10.9.8.7");
        assert_eq!(
            (known.region.as_str(), known.source()),
            ("annex", "configured")
        );
        assert_eq!(known.point(), GeoPoint::new(3.0, 4.0));
        assert_eq!(of("10.1.1.1").region, "lab");
        // Amsterdam, with a region from the operator and coordinates from the database.
        let known = of("193.0.6.139");
        assert_eq!((known.region.as_str(), known.source()), ("eu", "city"));
        assert_eq!(known.location.unwrap().country.as_deref(), Some("NL"));
        assert_eq!(of("192.168.1.1"), AddressLocation::default());
        for (address, region) in [
            ("10.9.8.7", "annex"),
            ("8.8.8.8", "na"),
            ("192.168.1.1", ""),
        ] {
            assert_eq!(places.region(address.parse().unwrap()), region, "{address}");
        }
        assert!(
            places
                .describe()
                .starts_with("DBIP-City-Lite-Reduced, city, built 2026-06")
        );
        assert_eq!(places.attribution(), Some(DB_IP));
        let none = Geolocator::new(vec![], None);
        assert_eq!(
            none.locate([193, 0, 6, 139].into()),
            AddressLocation::default()
        );
        assert_eq!(none.attribution(), None);
    }
}
