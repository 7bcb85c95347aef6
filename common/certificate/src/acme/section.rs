//! The `[acme]` section of a configuration file, and its validated form.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD},
};
use http::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{text, url_or_table};
use tls::client::Connector;

use crate::PEM_BYTES_MAX;

/// Let's Encrypt, the default directory.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Maximum number of ACME directories. Two or three are typical.
const DIRECTORIES_MAX: usize = 8;
/// Maximum number of addresses in [`AcmeSection::contact`].
const CONTACTS_MAX: usize = 8;

/// The `[acme]` section: the CAs to order certificates from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AcmeSection {
    /// Email addresses for notices from the CA.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub contact: Vec<String>,
    /// ACME directories to order certificates from, tried in this order; Let's Encrypt when absent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<DirectorySection>,
}

/// A CA's directory: either just a URL (`"https://…"`) or a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, JsonSchema)]
#[schemars(transform = site::string_or_table)]
pub struct DirectorySection {
    /// The directory's URL.
    pub url: String,
    /// Identifier of the key for the external account binding (RFC 8555 §7.3.4).
    pub eab_key_id: Option<String>,
    /// File with the external account binding key, in base64.
    pub eab_key_file: Option<PathBuf>,
    /// File with the CA certificates to trust when connecting to the directory. Default: the system and public roots.
    pub ca_file: Option<PathBuf>,
    /// The certificate profile, such as `shortlived`. Default: the CA's default profile.
    pub profile: Option<String>,
}

/// An ACME directory written as a TOML table.
#[derive(Serialize, Deserialize)]
#[serde(remote = "DirectorySection", deny_unknown_fields)]
struct Table {
    url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    eab_key_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    eab_key_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ca_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    profile: Option<String>,
}

impl From<&str> for DirectorySection {
    fn from(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            ..Self::default()
        }
    }
}

url_or_table!(
    DirectorySection,
    "the URL of an ACME directory, or a table with `url`"
);

/// The validated `[acme]` section, with the contents of the files it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acme {
    /// The contact addresses of the ACME account, as `mailto:` URLs.
    pub(super) contact: Vec<String>,
    /// The ACME directories, tried in order; never empty.
    pub(super) directories: Vec<Directory>,
}

/// A CA's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory {
    /// The directory's URL.
    pub url: String,
    /// The ACME external account binding, if one is configured.
    pub(super) binding: Option<Binding>,
    /// The trusted CA certificates, as PEM.
    pub(super) ca: Option<Vec<u8>>,
    pub(super) profile: Option<String>,
}

/// The credentials for an ACME external account binding (RFC 8555 §7.3.4).
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Binding {
    pub(super) key_id: String,
    pub(super) key: Vec<u8>,
}

impl fmt::Debug for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Binding({})", self.key_id)
    }
}

/// An invalid value in `[acme]`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct BadAcme {
    /// The key, as a dotted path.
    pub key: &'static str,
    /// The reason, with the value.
    pub reason: String,
}

fn bad(key: &'static str, reason: impl ToString) -> BadAcme {
    BadAcme {
        key,
        reason: reason.to_string(),
    }
}

impl Acme {
    /// Returns the ACME directories in the order in which they are tried.
    pub fn directories(&self) -> &[Directory] {
        &self.directories
    }
}

impl AcmeSection {
    /// Validates every value and reads the files. Blocks.
    ///
    /// # Errors
    ///
    /// The first key with an invalid value or an unreadable file.
    pub fn check(&self) -> Result<Acme, BadAcme> {
        if self.contact.len() > CONTACTS_MAX {
            let reason = format!("{} addresses, at most {CONTACTS_MAX}", self.contact.len());
            return Err(bad("acme.contact", reason));
        }
        let contact = self.contact.iter().map(|written| {
            let address = written.strip_prefix("mailto:").unwrap_or(written);
            let is_address = address.split_once('@').is_some_and(|(name, host)| {
                !name.is_empty()
                    && host.contains('.')
                    && !address.contains(|c: char| c.is_whitespace() || c.is_control())
            });
            if is_address {
                Ok(format!("mailto:{address}"))
            } else {
                Err(bad(
                    "acme.contact",
                    format!("{written:?} is not an email address such as \"you@example.com\""),
                ))
            }
        });
        let contact = contact.collect::<Result<_, _>>()?;
        if self.directories.len() > DIRECTORIES_MAX {
            let reason = format!(
                "{} directories, at most {DIRECTORIES_MAX}",
                self.directories.len()
            );
            return Err(bad("acme.directories", reason));
        }
        let mut directories: Vec<Directory> = Vec::new();
        for written in &self.directories {
            if directories.iter().any(|other| other.url == written.url) {
                let reason = format!("{:?} is listed twice", written.url);
                return Err(bad("acme.directories", reason));
            }
            directories.push(written.check()?);
        }
        if directories.is_empty() {
            directories.push(DirectorySection::from(LETS_ENCRYPT).check()?);
        }
        Ok(Acme {
            contact,
            directories,
        })
    }
}

impl DirectorySection {
    fn check(&self) -> Result<Directory, BadAcme> {
        let is_url = self.url.parse::<Uri>().is_ok_and(|url| {
            url.scheme_str() == Some("https") && url.host().is_some_and(|host| !host.is_empty())
        });
        if !is_url {
            let reason = format!(
                "{:?} is not the https:// URL of an ACME directory",
                self.url
            );
            return Err(bad("acme.directories", reason));
        }
        let binding = match (&self.eab_key_id, &self.eab_key_file) {
            (None, None) => None,
            (Some(key_id), Some(file)) => Some(Binding {
                key_id: key_id.clone(),
                key: read_binding_key(file)?,
            }),
            _ => {
                let reason = format!(
                    "{}: eab_key_id and eab_key_file must be set together",
                    self.url
                );
                return Err(bad("acme.directories", reason));
            }
        };
        let ca = match &self.ca_file {
            None => None,
            Some(file) => {
                let pem = read_file("acme.directories.ca_file", file)?;
                Connector::new(Some(&pem))
                    .map_err(|reason| bad("acme.directories.ca_file", at(file, reason)))?;
                Some(pem)
            }
        };
        Ok(Directory {
            url: self.url.clone(),
            binding,
            ca,
            profile: self.profile.clone(),
        })
    }
}

fn at(file: &Path, reason: impl fmt::Display) -> String {
    format!("{}: {reason}", file.display())
}

fn read_file(key: &'static str, file: &Path) -> Result<Vec<u8>, BadAcme> {
    text::read_bytes(file, PEM_BYTES_MAX as u64).map_err(|error| bad(key, at(file, error)))
}

fn read_binding_key(file: &Path) -> Result<Vec<u8>, BadAcme> {
    let key = "acme.directories.eab_key_file";
    let bytes = read_file(key, file)?;
    let plain = text::ascii(&bytes);
    let text = String::from_utf8_lossy(&plain);
    // CAs use either base64 alphabet, with or without padding.
    let text = text.trim().trim_end_matches('=');
    let decoded = URL_SAFE_NO_PAD
        .decode(text)
        .or_else(|_| STANDARD_NO_PAD.decode(text));
    match decoded {
        Ok(decoded) if !decoded.is_empty() => Ok(decoded),
        _ => Err(bad(
            key,
            at(file, "is not a base64 key as provided by the CA"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Acme, String> {
        let section: AcmeSection = toml::from_str(text).map_err(|error| error.to_string())?;
        section.check().map_err(|error| error.to_string())
    }

    #[test]
    fn acme_directories_are_urls_or_tables_and_keep_their_order() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        std::fs::write(&file, "-_8=\n").unwrap();
        let acme = read(&format!(
            "contact = ['you@example.com']\ndirectories = ['https://a.test/dir', \
             {{ url = 'https://b.test/dir', eab_key_id = 'kid', eab_key_file = '{}' }}]",
            file.display()
        ))
        .unwrap();
        assert_eq!(acme.contact, ["mailto:you@example.com"]);
        let [a, b] = acme.directories() else {
            panic!("{acme:?}");
        };
        assert_eq!((&*a.url, &a.binding), ("https://a.test/dir", &None));
        assert_eq!(b.binding.as_ref().unwrap().key, [0xfb, 0xff]);
        assert_eq!(read("").unwrap().directories()[0].url, LETS_ENCRYPT);
    }

    #[test]
    fn errors_name_the_invalid_key() {
        for (text, reason) in [
            ("contact = ['you']", "acme.contact: \"you\""),
            ("directories = ['http://a.test/dir']", "https:// URL"),
            (
                "directories = ['https://a.test', 'https://a.test']",
                "twice",
            ),
            (
                "directories = [{ url = 'https://a.test', eab_key_id = 'a' }]",
                "must be set together",
            ),
            (
                "directories = [{ url = 'https://a.test', ca_file = '/nonexistent' }]",
                "ca_file: /nonexistent",
            ),
            ("directories = [{ uri = 'https://a.test' }]", "uri"),
            ("directory = 'https://a.test'", "directory"),
        ] {
            let refused = read(text).unwrap_err();
            assert!(refused.contains(reason), "{text}: {refused}");
        }
    }
}
