//! Unpacks downloaded geo databases: uncompressed, gzip, zstd, or a tar archive (MaxMind's `.tar.gz`). The only file
//! that uses the tar crate.

use std::io::{self, Read};

use flate2::read::MultiGzDecoder;

/// The first bytes of a gzip member (RFC 1952 §2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The first bytes of a zstd frame (RFC 8878 §3.1.1).
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The offset and value of the magic bytes in the first header of a tar archive.
const TAR_MAGIC: (usize, &[u8]) = (257, b"ustar");
/// Maximum number of files searched in an archive. MaxMind's archives have four.
const FILES_MAX: usize = 1_000;

/// Extracts the database from `bytes`. Decompression stops after `bytes_max + 1` bytes.
///
/// # Errors
///
/// The file is corrupt, or is an archive without a database.
pub(super) fn unpacked(bytes: Vec<u8>, bytes_max: u64) -> io::Result<Vec<u8>> {
    let plain = if bytes.starts_with(&ZSTD_MAGIC) {
        let decoder = zstd::Decoder::new(bytes.as_slice());
        decoder
            .and_then(|decoder| read(decoder, bytes_max))
            .map_err(|error| named("damaged zstd frame", &error))?
    } else if bytes.starts_with(&GZIP_MAGIC) {
        read(MultiGzDecoder::new(bytes.as_slice()), bytes_max)
            .map_err(|error| named("damaged gzip file", &error))?
    } else {
        bytes
    };
    let (place, mark) = TAR_MAGIC;
    if plain
        .get(place..)
        .is_some_and(|rest| rest.starts_with(mark))
    {
        from_tar(&plain)
    } else {
        Ok(plain)
    }
}

fn read(packed: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    packed.take(bytes_max + 1).read_to_end(&mut plain)?;
    Ok(plain)
}

fn named(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

/// Extracts the first `.mmdb` file from an archive.
fn from_tar(archive: &[u8]) -> io::Result<Vec<u8>> {
    let damaged = |error: io::Error| named("damaged tar archive", &error);
    let mut archive = tar::Archive::new(archive);
    for file in archive.entries().map_err(damaged)?.take(FILES_MAX) {
        let mut file = file.map_err(damaged)?;
        if file.path_bytes().ends_with(b".mmdb") {
            let mut database = Vec::new();
            file.read_to_end(&mut database).map_err(damaged)?;
            return Ok(database);
        }
    }
    let reason = "the archive has no *.mmdb file; download the database in MMDB format";
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, name, *content).unwrap();
        }
        archive.into_inner().unwrap()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = GzEncoder::new(Vec::new(), Compression::default());
        packed.write_all(bytes).unwrap();
        packed.finish().unwrap()
    }

    #[test]
    fn a_database_is_unpacked_from_gzip_zstd_and_tar() {
        let database = b"a database".as_slice();
        let release = archive(&[
            ("GeoLite2-City_20261222/COPYRIGHT.txt", b"text"),
            ("GeoLite2-City_20261222/GeoLite2-City.mmdb", database),
        ]);
        for saved in [
            database.to_vec(),
            gzip(database),
            zstd::encode_all(database, 3).unwrap(),
            release.clone(),
            gzip(&release),
        ] {
            assert_eq!(unpacked(saved, 1 << 20).unwrap(), database);
        }
    }

    #[test]
    fn an_archive_without_a_database_is_rejected() {
        let tables = gzip(&archive(&[("GeoLite2-City-Blocks-IPv4.csv", b"network")]));
        let half = &gzip(&[7; 100])[..20];
        for (saved, expected) in [(&*tables, "no *.mmdb file"), (half, "damaged gzip")] {
            let error = unpacked(saved.to_vec(), 1 << 20).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        // The caller rejects output over the limit.
        assert_eq!(unpacked(gzip(&[7; 100]), 10).unwrap().len(), 11);
    }
}
