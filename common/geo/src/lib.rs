//! Points on Earth, the distances between them, and round-trip time (RTT) estimates. `database` locates IP addresses,
//! `record` decodes its records, `archive` unpacks its file, and `reload` reloads it.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod archive;
mod database;
mod record;
mod reload;

use serde::{Deserialize, Serialize};

pub use self::{
    database::{Database, GeoDb, GeoError, GeoFile, GeoLocation, Source},
    reload::reload_periodically,
};

/// Mean radius of the Earth (IUGG).
const EARTH_RADIUS_KM: f64 = 6371.0088;
/// RTT per kilometre. Light in fibre travels 200 km per millisecond, it goes there and back, and cables are 1.5 times
/// as long as the great circle. The measured median between 49 cloud regions is 0.017.
pub const MS_PER_KM: f64 = 1.5 * 2.0 / 200.0;
/// RTT at zero distance. Together with [`MS_PER_KM`], the estimate is within a third of the median at all distances
/// between cloud regions (measured: 9 ms under 300 km, 235 ms over 12,000 km).
pub const NEAR_MS: f64 = 5.0;
/// Minimum RTT per kilometre that the speed of light in fibre allows. A lower measurement means that a location is
/// wrong or simulated (many nodes on one machine).
pub const LIGHT_MS_PER_KM: f64 = 2.0 / 200.0;

/// A point on Earth.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct GeoPoint {
    latitude: f64,
    longitude: f64,
}

impl GeoPoint {
    /// Creates a point from degrees north (-90 to 90) and east (-180 to 180). Returns `None` if either is out of range.
    pub fn new(latitude: f64, longitude: f64) -> Option<Self> {
        let fits = (-90.0..=90.0).contains(&latitude) && (-180.0..=180.0).contains(&longitude);
        fits.then_some(Self {
            latitude,
            longitude,
        })
    }

    /// Creates a point from the two configuration keys. Returns `None` if neither is set.
    ///
    /// # Errors
    ///
    /// Only one key is set, or a value is out of range.
    pub fn from_config(
        latitude: Option<f64>,
        longitude: Option<f64>,
    ) -> Result<Option<Self>, String> {
        let (latitude, longitude) = match (latitude, longitude) {
            (None, None) => return Ok(None),
            (Some(latitude), Some(longitude)) => (latitude, longitude),
            _ => return Err("set both latitude and longitude, or neither".to_owned()),
        };
        let point = Self::new(latitude, longitude).map(Some);
        point.ok_or_else(|| {
            format!(
                "{latitude}, {longitude} is not a valid location (latitude -90 to 90, longitude \
            -180 to 180)"
            )
        })
    }

    /// Returns the latitude in degrees north.
    pub fn latitude(self) -> f64 {
        self.latitude
    }

    /// Returns the longitude in degrees east.
    pub fn longitude(self) -> f64 {
        self.longitude
    }

    /// Returns the great-circle distance in kilometres (haversine; within 0.5 % of the distance on the ellipsoid).
    pub fn distance_km(self, other: Self) -> f64 {
        let lat1 = self.latitude.to_radians();
        let lat2 = other.latitude.to_radians();
        let half_dlat = (lat2 - lat1) / 2.0;
        let half_dlon = (other.longitude - self.longitude).to_radians() / 2.0;
        let h = half_dlat.sin().powi(2) + lat1.cos() * lat2.cos() * half_dlon.sin().powi(2);
        2.0 * EARTH_RADIUS_KM * h.sqrt().min(1.0).asin()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_are_great_circle_distances() {
        let at = |lat, lon| GeoPoint::new(lat, lon).unwrap();
        for (a, b, km) in [
            (at(50.11, 8.68), at(40.71, -74.01), 6200.0), // Frankfurt, New York
            (at(35.68, 139.69), at(37.77, -122.42), 8270.0), // Tokyo, San Francisco: over the date line
            (at(90.0, 0.0), at(-90.0, 0.0), 20015.0),
            (at(1.0, 1.0), at(1.0, 1.0), 0.0),
        ] {
            assert!((a.distance_km(b) - km).abs() < 15.0, "{a:?} {b:?}");
        }
        assert!(GeoPoint::new(f64::NAN, 0.0).is_none());
        assert!(GeoPoint::new(0.0, 181.0).is_none());
    }
}
