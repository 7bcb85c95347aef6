//! Certificates in PEM files, reloaded when the files change. Blocking.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf};

use certificate::{Certificate, PEM_BYTES_MAX};
use settings::text;
use tracing::{info, warn};

use crate::config::CertificateSection;

/// A certificate and its two files.
#[derive(Clone, Debug)]
pub(super) struct PemFile {
    pub(super) section: CertificateSection,
    /// The state of the files when they were last read, even if that failed.
    stamps: [Option<FileStamp>; 2],
    pub(super) certificate: Certificate,
    /// The reason why the files could not be used when they were last read.
    error: Option<String>,
}

/// File metadata used to detect changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    device: u64,
    inode: u64,
    length: u64,
    modified: (i64, i64),
}

impl PemFile {
    /// Reads a certificate for the first time.
    ///
    /// # Errors
    ///
    /// Returns a message that says which file cannot be used, and why.
    pub(super) fn open(section: CertificateSection) -> Result<Self, String> {
        let stamps = file_stamps(&section);
        let certificate = read(&section)?;
        Ok(Self {
            section,
            stamps,
            certificate,
            error: None,
        })
    }

    /// Describes why clients may reject the chain.
    pub(super) fn warning(&self) -> Option<String> {
        let problem = self.certificate.chain_problem()?;
        Some(format!("{}: {problem}", self.section.cert.display()))
    }

    /// Returns the reason why the certificate in use is out of date.
    pub(super) fn problem(&self, now_s: u64) -> Option<String> {
        let has_expired = self.certificate.not_after_s() <= now_s;
        let expired = has_expired.then(|| format!("{} has expired", self.section.cert.display()));
        self.error.clone().or(expired)
    }

    /// Logs why clients may reject the chain.
    pub(super) fn log_warning(&self) {
        if let Some(problem) = self.warning() {
            warn!(problem, "clients may reject a certificate");
        }
    }

    /// Reloads the files if they have changed or `force` is set. Returns whether the certificate changed.
    pub(super) fn refresh(&mut self, force: bool) -> bool {
        let stamps = file_stamps(&self.section);
        if stamps == self.stamps && !force {
            return false;
        }
        self.stamps = stamps;
        let cert = self.section.cert.display();
        let read = read(&self.section);
        self.error = read.as_ref().err().cloned();
        match read {
            Ok(new) if new.chain() == self.certificate.chain() => false,
            Ok(new) => {
                info!(%cert, names = ?new.names(), valid_until_s = new.not_after_s(), "certificate reloaded");
                self.certificate = new;
                self.log_warning();
                true
            }
            Err(error) => {
                warn!(
                    %error,
                    valid_until_s = self.certificate.not_after_s(),
                    "cannot use the changed certificate files; keeping the previous certificate; write both files again"
                );
                false
            }
        }
    }
}

fn file_stamps(section: &CertificateSection) -> [Option<FileStamp>; 2] {
    [&section.cert, &section.key].map(|path| {
        let metadata = fs::metadata(path).ok()?;
        Some(FileStamp {
            device: metadata.dev(),
            inode: metadata.ino(),
            length: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        })
    })
}

fn read(section: &CertificateSection) -> Result<Certificate, String> {
    let pem = |path: &PathBuf| {
        let text = text::read_pem(path, PEM_BYTES_MAX as u64);
        text.map_err(|error| format!("{}: {error}", path.display()))
    };
    let chain = pem(&section.cert)?;
    let key = pem(&section.key)?;
    Certificate::read(&chain, &key).map_err(|error| {
        let cert = section.cert.display();
        let key = section.key.display();
        format!("{cert} with {key}: {error}")
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use certificate::authority::Authority;

    use super::*;

    #[test]
    fn a_new_certificate_is_loaded_when_both_files_match() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::generate("Test", UNIX_EPOCH);
        let issue = |name: &str| {
            let at = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
            authority.issue(&[name.to_owned()], at).unwrap()
        };
        let section = CertificateSection {
            name: None,
            cert: dir.path().join("cert.pem"),
            key: dir.path().join("key.pem"),
        };
        let missing = PemFile::open(section.clone()).unwrap_err();
        assert!(missing.contains("cert.pem"), "{missing}");
        let old = issue("old.test");
        fs::write(&section.cert, old.chain()).unwrap();
        fs::write(&section.key, old.key()).unwrap();
        let mut file = PemFile::open(section.clone()).unwrap();
        assert!(!file.refresh(false) && !file.refresh(true));

        let new = issue("a-new-name.test");
        // The new chain has been written, but not yet the key.
        fs::write(&section.cert, new.chain()).unwrap();
        assert!(!file.refresh(false));
        assert_eq!(file.certificate.names(), ["old.test"]);
        let half = &new.key()[..new.key().len() / 2];
        fs::write(&section.key, half).unwrap();
        assert!(!file.refresh(false));
        fs::remove_file(&section.key).unwrap();
        assert!(!file.refresh(false));
        fs::write(&section.key, new.key()).unwrap();
        assert!(file.refresh(false));
        assert_eq!(file.certificate.names(), ["a-new-name.test"]);
    }
}
