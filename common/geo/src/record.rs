//! Decodes the location fields of a geo database record, in all supported layouts. No I/O.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::GeoPoint;

/// A geo database record.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Record<'a> {
    #[serde(borrow)]
    city: PlaceName<'a>,
    #[serde(borrow)]
    continent: PlaceName<'a>,
    #[serde(borrow)]
    country: PlaceName<'a>,
    /// The country in which the network is registered, for records without a country.
    #[serde(borrow)]
    registered_country: PlaceName<'a>,
    #[serde(borrow)]
    location: Option<Location<'a>>,
    country_code: Option<&'a str>,
    #[serde(alias = "latitude")]
    lat: Degrees,
    #[serde(alias = "longitude", alias = "lon")]
    lng: Degrees,
}

/// A city, country or continent: a map with its names in MaxMind's databases, a string in others.
#[derive(Default)]
struct PlaceName<'a> {
    /// The code of a country or a continent.
    code: Option<&'a str>,
    en: Option<&'a str>,
}

#[derive(Deserialize)]
struct Location<'a> {
    latitude: Option<f64>,
    longitude: Option<f64>,
    time_zone: Option<&'a str>,
}

/// Degrees, given as a number or a numeric string.
#[derive(Clone, Copy, Default)]
struct Degrees(Option<f64>);

impl<'a> Record<'a> {
    /// Returns the ISO 3166-1 alpha-2 country code.
    pub(super) fn iso_code(&self) -> Option<&'a str> {
        // If `country` is a string, it may be a code or a name.
        (self.country.code())
            .or_else(|| self.country_code.filter(|code| is_code(code)))
            .or_else(|| self.registered_country.code())
    }

    /// Returns the continent code, such as `EU`.
    pub(super) fn continent(&self) -> Option<&'a str> {
        self.continent.code()
    }

    /// Returns the coordinates.
    pub(super) fn point(&self) -> Option<GeoPoint> {
        match &self.location {
            Some(location) => GeoPoint::new(location.latitude?, location.longitude?),
            None => GeoPoint::new(self.lat.0?, self.lng.0?),
        }
    }

    /// Returns the time zone name, such as `Europe/Stockholm`.
    pub(super) fn time_zone(&self) -> Option<&'a str> {
        self.location.as_ref()?.time_zone
    }

    /// Returns the city's English name.
    pub(super) fn city(&self) -> Option<&'a str> {
        self.city.en.filter(|name| !name.is_empty())
    }
}

impl<'a> PlaceName<'a> {
    /// Returns the two-letter code. A plain string is used only if it is a code rather than a name.
    fn code(&self) -> Option<&'a str> {
        self.code.or(self.en).filter(|code| is_code(code))
    }
}

fn is_code(text: &str) -> bool {
    text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_uppercase())
}

impl<'de: 'a, 'a> Deserialize<'de> for PlaceName<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Map<'a> {
            iso_code: Option<&'a str>,
            code: Option<&'a str>,
            #[serde(borrow)]
            names: Option<Names<'a>>,
        }

        #[derive(Deserialize)]
        struct Names<'a> {
            en: Option<&'a str>,
        }

        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = PlaceName<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a place, or a map with its names")
            }

            fn visit_borrowed_str<E>(self, name: &'de str) -> Result<PlaceName<'de>, E> {
                Ok(PlaceName {
                    code: None,
                    en: Some(name),
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<PlaceName<'de>, A::Error> {
                let map = Map::deserialize(MapAccessDeserializer::new(map))?;
                Ok(PlaceName {
                    code: map.iso_code.or(map.code),
                    en: map.names.and_then(|names| names.en),
                })
            }
        }

        deserializer.deserialize_any(Either)
    }
}

impl<'de> Deserialize<'de> for Degrees {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = Degrees;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("degrees, as a number or a string")
            }

            fn visit_f64<E>(self, degrees: f64) -> Result<Degrees, E> {
                Ok(Degrees(Some(degrees)))
            }

            fn visit_f32<E>(self, degrees: f32) -> Result<Degrees, E> {
                Ok(Degrees(Some(degrees.into())))
            }

            fn visit_i64<E>(self, degrees: i64) -> Result<Degrees, E> {
                Ok(Degrees(i32::try_from(degrees).ok().map(f64::from)))
            }

            fn visit_u64<E>(self, degrees: u64) -> Result<Degrees, E> {
                Ok(Degrees(i32::try_from(degrees).ok().map(f64::from)))
            }

            fn visit_str<E>(self, text: &str) -> Result<Degrees, E> {
                Ok(Degrees(text.trim().parse().ok()))
            }

            // Some databases have a map in the latitude or longitude field; treat it as no value.
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Degrees, A::Error> {
                while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(Degrees(None))
            }
        }

        deserializer.deserialize_any(Either)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_record_layouts_are_decoded() {
        let here = GeoPoint::new(58.5, 15.5);
        let zoned = r#"{"location": {"time_zone": "Europe/Stockholm"}}"#;
        let zoned: Record<'_> = serde_json::from_str(zoned).unwrap();
        assert_eq!(zoned.time_zone(), Some("Europe/Stockholm"));
        for (record, continent) in [
            (
                r#"{"continent": {"code": "EU", "geoname_id": 1, "names": {"en": "Europe"}}}"#,
                Some("EU"),
            ),
            (r#"{"continent": "EU"}"#, Some("EU")),
            (r#"{"continent": "Europe"}"#, None),
            ("{}", None),
        ] {
            let read: Record<'_> = serde_json::from_str(record).unwrap();
            assert_eq!(read.continent(), continent, "{record}");
        }
        for (record, code, city, point) in [
            // The record layout of GeoLite2 City and Country.
            (
                r#"{"city": {"geoname_id": 1, "names": {"de": "L", "en": "Linköping"}}, "country": {"iso_code": "SE"},
                    "location": {"latitude": 58.5, "longitude": 15.5, "time_zone": "Europe/Stockholm"}}"#,
                Some("SE"),
                Some("Linköping"),
                here,
            ),
            (
                r#"{"registered_country": {"iso_code": "SE", "names": {"en": "Sweden"}}}"#,
                Some("SE"),
                None,
                None,
            ),
            // The record layout of IPinfo Lite, and of IPinfo's older country databases.
            (
                r#"{"asn": "AS1", "country": "Sweden", "country_code": "SE", "continent": "Europe"}"#,
                Some("SE"),
                None,
                None,
            ),
            (
                r#"{"country": "SE", "country_name": "Sweden", "continent": "EU"}"#,
                Some("SE"),
                None,
                None,
            ),
            // The record layout of IPinfo's location databases.
            (
                r#"{"city": "Linköping", "region": "Östergötland", "country": "SE", "lat": "58.5", "lng": "15.5"}"#,
                Some("SE"),
                Some("Linköping"),
                here,
            ),
            (
                r#"{"city": "", "country_code": "SE", "latitude": 58.5, "longitude": 15.5}"#,
                Some("SE"),
                None,
                here,
            ),
            // A database writer may store a value without a fraction as an integer.
            (
                r#"{"country": "NG", "lat": 9, "lng": -8}"#,
                Some("NG"),
                None,
                GeoPoint::new(9.0, -8.0),
            ),
            // The record layout of the IPtoASN database.
            (r#"{"country_code": "SE"}"#, Some("SE"), None, None),
            (
                r#"{"country": "Sweden", "lat": "north", "lng": ""}"#,
                None,
                None,
                None,
            ),
        ] {
            let read: Record<'_> = serde_json::from_str(record).unwrap();
            let found = (read.iso_code(), read.city(), read.point());
            assert_eq!(found, (code, city, point), "{record}");
        }
    }
}
