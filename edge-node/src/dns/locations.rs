//! The geo database, in the form that this edge's part in steering needs.

use std::{net::IpAddr, sync::Arc};

use geo::{Database, GeoDb, GeoError, GeoFile, GeoPoint};
use steering::table::atlas::Atlas;

/// The locations of addresses.
pub(super) struct Locations {
    /// The setting that the locations were loaded with.
    source: Database,
    file: Option<Arc<GeoFile>>,
    /// The database itself. A name server does not keep it, because the atlas has the same locations.
    database: Option<GeoDb>,
    /// All networks of the database on a name server; otherwise empty.
    pub atlas: Arc<Atlas>,
}

impl Locations {
    /// Loads the locations. Blocks, on a name server for about a second.
    pub(super) fn open(source: &Database, is_name_server: bool) -> Result<Self, GeoError> {
        Ok(Self::new(source, source.open()?, is_name_server))
    }

    fn new(source: &Database, mut database: Option<GeoDb>, is_name_server: bool) -> Self {
        let file = database.as_ref().and_then(|one| one.file.clone());
        let atlas = database.take_if(|_| is_name_server);
        Self {
            source: source.clone(),
            file,
            database,
            atlas: Arc::new(atlas.as_ref().map(Atlas::of).unwrap_or_default()),
        }
    }

    /// Loads the locations again if the setting or its file has changed since `current`. Also returns a description of
    /// the new database, if there is one. Blocks.
    pub(super) fn renew(
        current: Option<&Self>,
        source: &Database,
        is_name_server: bool,
    ) -> Result<Option<(Self, Option<String>)>, GeoError> {
        let database = match current.filter(|current| current.source == *source) {
            None => source.open()?,
            Some(Self {
                file: Some(file), ..
            }) if let Some(new) = file.reload_if_changed()? => Some(new),
            Some(_) => return Ok(None),
        };
        let description = database.as_ref().map(GeoDb::describe);
        Ok(Some((
            Self::new(source, database, is_name_server),
            description,
        )))
    }

    /// Returns the location of an address.
    pub(super) fn point(&self, address: IpAddr) -> Option<GeoPoint> {
        match &self.database {
            Some(database) => Some(database.locate(address)?.point),
            None => self.atlas.point(address),
        }
    }
}
