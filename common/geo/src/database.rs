//! Geo databases, which map IP addresses to locations. The only file that uses the maxminddb crate.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    fs::{File, Metadata},
    io::{self, Read},
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use maxminddb::{Reader, WithinOptions};
use runtime::{clock::utc, label, process::memory::read_constant, sync::locked};
use serde::de::IgnoredAny;

use super::{GeoPoint, archive::unpacked, record::Record};

/// A geo database in memory. Four record layouts (shapes) of the MaxMind DB format are supported:
///
/// - *city*: GeoIP2 and GeoLite2 City, GeoIP2 Enterprise, and databases with the same fields;
/// - *country*: GeoIP2 and GeoLite2 Country (`country.iso_code`);
/// - *country code*: `{country_code}`, as in IPtoASN and IPinfo Lite;
/// - *flat*: IPinfo's `{city, country, lat, lng}`, all strings.
///
/// Other databases are rejected when they are opened. They would decode without error but locate no address, so the
/// mistake would go unnoticed.
pub struct GeoDb {
    reader: Reader<Vec<u8>>,
    shape: Layout,
    /// The file that the database was read from.
    pub file: Option<Arc<GeoFile>>,
    /// The centre of each country's largest land area, by ISO 3166-1 alpha-2 code.
    countries: HashMap<&'static str, GeoPoint>,
}

/// The location of an IP address.
#[derive(Clone, Debug, PartialEq)]
pub struct GeoLocation {
    /// The coordinates.
    pub point: GeoPoint,
    /// The ISO 3166-1 alpha-2 country code.
    pub country: Option<String>,
    /// The continent code, such as `EU`, if the database has it.
    pub continent: Option<String>,
    /// City, in English.
    pub city: Option<String>,
    /// The time zone name, if the database has it.
    pub time_zone: Option<String>,
    /// The precision of `point`.
    pub source: Source,
}

label! {
    /// The precision of a location.
    pub enum Source {
        /// The database's own coordinates for the address.
        City = "city",
        /// The centre of the country, because the database has no coordinates.
        Country = "country",
    }
}

/// The choice of geo database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Database {
    /// The database that ships with the project.
    BuiltIn,
    /// A file supplied by the operator.
    File(PathBuf),
    /// No database.
    None,
}

impl Database {
    /// Parses the configured value: a path, `"none"`, or `"built-in"` (the default) for the database that ships with
    /// the project.
    pub fn from_config(path: Option<&str>) -> Self {
        match path {
            None | Some("built-in") => Self::BuiltIn,
            Some("none") => Self::None,
            Some(path) => Self::File(path.into()),
        }
    }

    /// Loads the database. Blocks for tens of milliseconds.
    ///
    /// # Errors
    ///
    /// See [`GeoDb::open`].
    pub fn open(&self) -> Result<Option<GeoDb>, GeoError> {
        match self {
            Self::BuiltIn => Ok(Some(GeoDb::built_in())),
            Self::File(path) => GeoDb::open(path).map(Some),
            Self::None => Ok(None),
        }
    }
}

/// The reason why a database cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum GeoError {
    /// The file cannot be read.
    #[error("geo database {}: cannot be read: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not a supported database.
    #[error("geo database {name}: {reason}")]
    Unusable {
        /// The database's path, or `(in memory)`.
        name: String,
        /// The reason why the database is unusable.
        reason: String,
    },
}

/// Maximum size of an unpacked database. The largest available (Enterprise) is about half of this.
const DATABASE_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of records read to detect the layout. Databases begin with their least populated networks, so a few
/// records would not be enough.
const PROBED_RECORDS_MAX: usize = 2_000;

/// The database that ships with the project: DB-IP's City Lite, reduced (see `common/geo/data`).
static BUILT_IN: &[u8] = include_bytes!("../data/geo-city-lite.mmdb.zst");
const BUILT_IN_BYTES_MAX: usize = 21 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    City,
    Country,
}

impl GeoDb {
    /// Reads a database from a file as downloaded: uncompressed, `.gz`, `.tar.gz` or `.zst`. Blocks, for tens of
    /// milliseconds with larger files.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or is not a database with a known layout. Both errors include the path.
    pub fn open(path: &Path) -> Result<Self, GeoError> {
        let unreadable = |source| GeoError::Unreadable {
            path: path.to_owned(),
            source,
        };
        let mut bytes = Vec::new();
        let mut file = File::open(path).map_err(unreadable)?;
        // Get the metadata first, so that a file that changes during the read is reloaded later.
        let stamp = file.metadata().map(|found| FileStamp::of(&found));
        let stamp = stamp.map_err(unreadable)?;
        let mut start = file.by_ref().take(DATABASE_BYTES_MAX + 1);
        start.read_to_end(&mut bytes).map_err(unreadable)?;
        let database = Self::checked(bytes, &path.display().to_string())?;
        let file = GeoFile {
            path: path.to_owned(),
            stamp,
            refused: Mutex::default(),
        };
        Ok(Self {
            file: Some(Arc::new(file)),
            ..database
        })
    }

    /// Reloads the database's file, if it has one; see [`GeoFile::reload_if_changed`].
    ///
    /// # Errors
    ///
    /// See [`GeoDb::open`].
    pub fn reload_if_changed(&self) -> Result<Option<Self>, GeoError> {
        self.file
            .as_ref()
            .map_or(Ok(None), |file| file.reload_if_changed())
    }

    /// Loads a database from memory, compressed or not.
    ///
    /// # Errors
    ///
    /// The bytes are not a database with a known layout.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, GeoError> {
        Self::checked(bytes, "(in memory)")
    }

    /// Loads the database that ships with the project. Blocks for tens of milliseconds.
    ///
    /// # Panics
    ///
    /// Never: the tests open the very same bytes.
    pub fn built_in() -> Self {
        let copy = read_constant(BUILT_IN);
        let packed = copy.as_deref().unwrap_or(BUILT_IN);
        // In one step, the decoder needs no window, and its output does not grow.
        let bytes = zstd::bulk::decompress(packed, BUILT_IN_BYTES_MAX).ok();
        let database = bytes.and_then(|bytes| Self::from_bytes(bytes).ok());
        database.expect("the shipped database is the one the tests open")
    }

    fn checked(bytes: Vec<u8>, name: &str) -> Result<Self, GeoError> {
        let unusable = |reason: String| GeoError::Unusable {
            name: name.to_owned(),
            reason,
        };
        let bytes = unpacked(bytes, DATABASE_BYTES_MAX).map_err(|e| unusable(e.to_string()))?;
        if bytes.len() as u64 > DATABASE_BYTES_MAX {
            return Err(unusable(format!("larger than {DATABASE_BYTES_MAX} bytes")));
        }
        let reader = Reader::from_source(bytes)
            .map_err(|e| unusable(format!("not a MaxMind database, or damaged: {e}")))?;
        let shape = probe(&reader).map_err(unusable)?;
        Ok(Self {
            reader,
            shape,
            file: None,
            countries: countries(),
        })
    }

    /// Returns the location of `address`, or `None` if the database has none, as for private networks. An IPv4-mapped
    /// IPv6 address is treated as the IPv4 address.
    pub fn locate(&self, address: IpAddr) -> Option<GeoLocation> {
        let found = self.reader.lookup(address.to_canonical()).ok()?;
        let record: Record<'_> = found.decode().ok()??;
        let country = record.iso_code();
        let own = record.point();
        let source = if own.is_some() {
            Source::City
        } else {
            Source::Country
        };
        Some(GeoLocation {
            point: own.or_else(|| self.countries.get(country?).copied())?,
            country: country.map(str::to_owned),
            continent: record.continent().map(str::to_owned),
            city: record.city().map(str::to_owned),
            time_zone: record.time_zone().map(str::to_owned),
            source,
        })
    }

    /// Returns the ISO 3166-1 alpha-2 country code of `address`, or `None` if the database has none. Falls back to the
    /// country in which the network is registered.
    pub fn country(&self, address: IpAddr) -> Option<&str> {
        let found = self.reader.lookup(address.to_canonical()).ok()?;
        let record: Record<'_> = found.decode().ok()??;
        record.iso_code()
    }

    /// Returns all networks in ascending order, IPv4 first: each with its first address, its prefix length, and a number
    /// that networks with the same record share.
    #[inline]
    pub fn networks(&self) -> impl Iterator<Item = (IpAddr, u8, usize)> {
        let all = self
            .reader
            .networks(WithinOptions::default())
            .into_iter()
            .flatten();
        all.map_while(Result::ok).filter_map(|found| {
            let network = found.network().ok()?;
            Some((network.ip(), network.prefix(), found.offset()?))
        })
    }

    /// Describes the database's type and date: `GeoLite2-City, city, built 2024-05-01`.
    pub fn describe(&self) -> String {
        let meta = self.reader.metadata();
        let shape = match self.shape {
            Layout::City => "city",
            Layout::Country => "country only",
        };
        let built = utc(meta.build_epoch.saturating_mul(1_000)).date();
        format!("{}, {shape}, built {built}", meta.database_type)
    }
}

impl fmt::Debug for GeoDb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GeoDb({})", self.describe())
    }
}

/// The file of a database, as it was when it was read.
#[derive(Debug)]
pub struct GeoFile {
    path: PathBuf,
    stamp: FileStamp,
    /// The last rejected version of the file, and the reason. The file may be large, so that version is not read again.
    refused: Mutex<Option<(FileStamp, String)>>,
}

impl GeoFile {
    /// Reloads the file if it was replaced or modified. Returns `None` if it is unchanged or currently missing. Blocks.
    ///
    /// # Errors
    ///
    /// See [`GeoDb::open`].
    pub fn reload_if_changed(&self) -> Result<Option<GeoDb>, GeoError> {
        let now = match std::fs::metadata(&self.path) {
            Ok(found) if FileStamp::of(&found) != self.stamp => FileStamp::of(&found),
            _ => return Ok(None),
        };
        let mut rejected = locked(&self.refused);
        if let Some((_, reason)) = rejected.as_ref().filter(|(state, _)| *state == now) {
            return Err(GeoError::Unusable {
                name: self.path.display().to_string(),
                reason: reason.clone(),
            });
        }
        let opened = GeoDb::open(&self.path);
        if let Err(GeoError::Unusable { reason, .. }) = &opened {
            *rejected = Some((now, reason.clone()));
        }
        opened.map(Some)
    }
}

/// File metadata for detecting changes. A replaced file has a new inode, and a modified one a new mtime or length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    device: u64,
    inode: u64,
    length: u64,
    changed: (i64, i64),
}

impl FileStamp {
    fn of(found: &Metadata) -> Self {
        Self {
            device: found.dev(),
            inode: found.ino(),
            length: found.len(),
            changed: (found.mtime(), found.mtime_nsec()),
        }
    }
}

/// Detects the layout from the records' fields, because the database's type is free text and may be wrong.
fn probe(reader: &Reader<Vec<u8>>) -> Result<Layout, String> {
    let kind = &reader.metadata().database_type;
    let damaged = |e: maxminddb::MaxMindDbError| format!("damaged ({kind}): {e}");
    let networks = reader.networks(WithinOptions::default()).map_err(damaged)?;
    let mut shape = None;
    let mut keys = BTreeSet::new();
    for found in networks.take(PROBED_RECORDS_MAX) {
        let found = found.map_err(damaged)?;
        let here: BTreeMap<&str, IgnoredAny> = match found.decode() {
            Ok(record) => record.unwrap_or_default(),
            Err(e) => return Err(format!("its records ({kind}) are not maps: {e}")),
        };
        keys.extend(here.into_keys().map(str::to_owned));
        let record: Record<'_> = match found.decode() {
            Ok(Some(record)) => record,
            Ok(None) => continue,
            Err(e) => return Err(format!("its records ({kind}) have an unknown layout: {e}")),
        };
        if record.point().is_some() {
            return Ok(Layout::City);
        }
        if record.iso_code().is_some() {
            shape = Some(Layout::Country);
        }
    }
    shape.ok_or_else(|| {
        let keys: Vec<_> = keys.iter().take(8).map(String::as_str).collect();
        format!(
            "{kind} has no locations (use a City or Country database); its records hold {}",
            if keys.is_empty() {
                "nothing".to_owned()
            } else {
                keys.join(", ")
            }
        )
    })
}

/// The centres of countries (`iso2,name,lat,lon`). See `data/README.md` for the source.
const COUNTRIES: &str = include_str!("../data/countries.csv");

/// Territories that [`COUNTRIES`] omits or treats as part of another country.
const TERRITORIES: [(&str, f64, f64); 8] = [
    ("BQ", 12.18, -68.26),
    ("GF", 3.93, -53.13),
    ("GP", 16.25, -61.55),
    ("MQ", 14.64, -61.02),
    ("RE", -21.12, 55.53),
    ("SJ", 78.90, 18.00),
    ("TV", -8.52, 179.20),
    ("YT", -12.83, 45.15),
];

fn countries() -> HashMap<&'static str, GeoPoint> {
    let rows = COUNTRIES.lines().skip(1).filter_map(|row| {
        // Names may contain commas; codes and numbers do not.
        let (code, rest) = row.split_once(',')?;
        let mut numbers = rest.rsplitn(3, ',');
        let longitude = numbers.next()?.parse().ok()?;
        let latitude = numbers.next()?.parse().ok()?;
        Some((code, latitude, longitude))
    });
    rows.chain(TERRITORIES)
        .filter_map(|(code, latitude, longitude)| Some((code, GeoPoint::new(latitude, longitude)?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("data")
            .join(name)
    }

    fn at(db: &GeoDb, address: &str) -> Option<GeoLocation> {
        db.locate(address.parse().unwrap())
    }

    /// The addresses and expected results come from MaxMind's published test data.
    #[test]
    fn a_city_database_returns_city_country_and_coordinates() {
        for name in ["GeoIP2-City-Test", "GeoLite2-City-Test"] {
            let db = GeoDb::open(&data(&format!("maxmind-test/{name}.mmdb"))).unwrap();
            let linkoping = at(&db, "89.160.20.112").unwrap();
            assert_eq!(linkoping.country.as_deref(), Some("SE"));
            assert_eq!(linkoping.city.as_deref(), Some("Linköping"));
            assert_eq!(linkoping.source, Source::City);
            assert!((linkoping.point.latitude() - 58.4167).abs() < 0.01);
            assert_eq!(at(&db, "::ffff:89.160.20.112"), Some(linkoping));
            assert_eq!(at(&db, "127.0.0.1"), None);
            assert!(
                db.describe()
                    .contains(&format!("{}, city, built 20", &name[..name.len() - 5]))
            );
        }
    }

    #[test]
    fn a_country_database_returns_the_country_centre() {
        let db = GeoDb::open(&data("maxmind-test/GeoLite2-Country-Test.mmdb")).unwrap();
        let sweden = at(&db, "89.160.20.112").unwrap();
        assert_eq!(sweden.source, Source::Country);
        assert_eq!(sweden.country.as_deref(), Some("SE"));
        assert_eq!(sweden.city, None);
        assert!(sweden.point.distance_km(GeoPoint::new(59.3, 18.1).unwrap()) < 1000.0);
        assert!(db.describe().contains("country only"));
    }

    /// Builds a minimal MaxMind DB: one node, whose left half (0.0.0.0/1) has the record `{key: value}`.
    fn tiny_database(kind: &str, key: &str, value: &str) -> Vec<u8> {
        let text = |s: &str| [&[0x40 | s.len() as u8][..], s.as_bytes()].concat();
        let number = |bits: u8, n: u8| vec![bits << 5 | 1, n];
        let map = |entries: &[(&str, Vec<u8>)]| {
            let mut bytes = vec![0xe0 | entries.len() as u8];
            for (key, value) in entries {
                bytes.extend([text(key), value.clone()].concat());
            }
            bytes
        };
        let mut bytes = vec![0, 0, 17, 0, 0, 1];
        bytes.extend([0; 16]);
        bytes.extend(map(&[(key, text(value))]));
        bytes.extend(b"\xab\xcd\xefMaxMind.com");
        bytes.extend(map(&[
            ("binary_format_major_version", number(5, 2)),
            ("binary_format_minor_version", number(5, 0)),
            ("build_epoch", vec![1, 2, 9]),
            ("database_type", text(kind)),
            ("description", map(&[("en", text("test"))])),
            ("ip_version", number(5, 4)),
            ("languages", vec![0, 4]),
            ("node_count", number(6, 1)),
            ("record_size", number(5, 24)),
        ]));
        bytes
    }

    #[test]
    fn the_layout_is_detected_from_records_not_from_the_type_name() {
        let db = GeoDb::from_bytes(tiny_database("ipinfo City", "country_code", "RE")).unwrap();
        let reunion = at(&db, "1.2.3.4").unwrap();
        assert_eq!(
            (reunion.country.as_deref(), reunion.source),
            (Some("RE"), Source::Country)
        );
        assert_eq!(at(&db, "200.1.1.1"), None);
        assert_eq!(at(&db, "2001:db8::1"), None);
        assert_eq!(db.describe(), "ipinfo City, country only, built 1970-01-01");
        for (key, value, message) in [
            ("city", "Berlin", "its records hold city"),
            ("country", "Germany", "its records hold country"),
            ("colour", "red", "its records hold colour"),
        ] {
            let error = GeoDb::from_bytes(tiny_database("GeoIP2-City", key, value)).unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
        }
    }

    #[test]
    fn the_shipped_database_locates_real_addresses() {
        let db = GeoDb::built_in();
        for (address, country, (lat, lon)) in [
            ("193.0.6.139", "NL", (52.37, 4.90)),     // RIPE NCC, Amsterdam
            ("202.12.29.175", "AU", (-27.47, 153.0)), // APNIC, Brisbane
            ("133.11.0.1", "JP", (35.68, 139.69)),    // University of Tokyo
        ] {
            let found = at(&db, address).unwrap();
            assert_eq!(found.country.as_deref(), Some(country), "{address}");
            assert_eq!(db.country(address.parse().unwrap()), Some(country));
            let km = found.point.distance_km(GeoPoint::new(lat, lon).unwrap());
            assert!(km < 300.0, "{address}: {found:?} is {km} km off");
        }
        assert_eq!(at(&db, "10.0.0.1"), None);
        assert_eq!(db.country([10, 0, 0, 1].into()), None);
        assert!(at(&db, "2001:67c:2e8:22::c100:68b").is_some());
    }

    #[test]
    fn an_unusable_database_is_rejected_with_path_and_reason() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, bytes: &[u8]| {
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            path
        };
        let city = std::fs::read(data("maxmind-test/GeoLite2-City-Test.mmdb")).unwrap();
        let packed = zstd::encode_all(city.as_slice(), 3).unwrap();
        for (path, message) in [
            (
                data("maxmind-test/GeoLite2-ASN-Test.mmdb"),
                "hold autonomous_system_number, autonomous_system_organization",
            ),
            (file("garbage.mmdb", b"garbage"), "not a MaxMind database"),
            (file("empty.mmdb", b""), "not a MaxMind database"),
            (
                file("half.mmdb", &city[..city.len() / 2]),
                "not a MaxMind database",
            ),
            (
                file("half.zst", &packed[..packed.len() / 2]),
                "damaged zstd",
            ),
            (dir.path().join("none.mmdb"), "cannot be read"),
        ] {
            let error = GeoDb::open(&path).unwrap_err().to_string();
            assert!(error.contains(path.to_str().unwrap()), "{error}");
            assert!(
                error.contains(message),
                "{error:?} should contain {message:?}"
            );
        }
        assert!(GeoDb::from_bytes(packed).is_ok());
    }

    #[test]
    fn a_replaced_file_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("geo.mmdb");
        std::fs::copy(data("maxmind-test/GeoLite2-Country-Test.mmdb"), &path).unwrap();
        let country = GeoDb::open(&path).unwrap();
        assert!(country.reload_if_changed().unwrap().is_none());
        let new = dir.path().join("new");
        std::fs::copy(data("maxmind-test/GeoLite2-City-Test.mmdb"), &new).unwrap();
        std::fs::rename(&new, &path).unwrap();
        let city = country.reload_if_changed().unwrap().unwrap();
        assert!(city.describe().contains("City, city"));
        assert!(city.reload_if_changed().unwrap().is_none());
        std::fs::write(&path, "half").unwrap();
        let rejected = [city.reload_if_changed(), city.reload_if_changed()]
            .map(|newer| newer.unwrap_err().to_string());
        assert_eq!(rejected[0], rejected[1]);
        std::fs::copy(data("maxmind-test/GeoIP2-City-Test.mmdb"), &path).unwrap();
        let repaired = city.reload_if_changed().unwrap().unwrap();
        assert!(repaired.describe().contains("GeoIP2-City"));
        std::fs::remove_file(&path).unwrap();
        assert!(city.reload_if_changed().unwrap().is_none());
        assert!(GeoDb::built_in().reload_if_changed().unwrap().is_none());
    }

    #[test]
    fn a_corrupt_database_never_panics() {
        let good = std::fs::read(data("maxmind-test/GeoLite2-City-Test.mmdb")).unwrap();
        let mut seed = 0x9e37_79b9_u32;
        for _ in 0..200 {
            let mut bytes = good.clone();
            for _ in 0..8 {
                seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                let place = seed as usize % bytes.len();
                bytes[place] ^= (seed >> 24) as u8 | 1;
            }
            if let Ok(db) = GeoDb::from_bytes(bytes) {
                let _ = (
                    at(&db, "89.160.20.112"),
                    at(&db, "2001:218::1"),
                    db.describe(),
                );
            }
        }
    }

    #[test]
    fn every_country_has_a_centre() {
        let all = countries();
        assert_eq!(all.len(), 236 + TERRITORIES.len());
        assert!(all.keys().all(|code| code.len() == 2));
        for code in ["FR", "RE", "TV", "US"] {
            assert!(all.contains_key(code), "{code}");
        }
    }
}
