//! `store` and `[etcd]`: which store to use, and how to access it.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{BadConfig, bad, host_and_port, quantity::Span, require, text};
use tls::client::{TlsFileError, TlsFiles};

use crate::store::EtcdConfig;

/// Maximum number of etcd members; etcd itself recommends at most seven.
const ETCD_MEMBERS_MAX: usize = 9;
/// Maximum length of the key prefix in etcd, in bytes.
const ETCD_PREFIX_BYTES_MAX: usize = 128;
/// Minimum retention time for etcd's history.
const ETCD_HISTORY_MIN: Duration = Duration::from_secs(1);
/// Maximum number of bytes read from the credentials file.
const CREDENTIALS_BYTES_MAX: u64 = 4096;
/// Maximum number of bytes read from a PEM file: enough for several hundred CAs.
const PEM_BYTES_MAX: u64 = 1 << 20;

/// `[etcd]`: only with `store = "etcd://…"`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct EtcdSection {
    /// Prefix of all keys, so that other programs can use the same etcd.
    pub prefix: String,
    /// How long etcd's history is kept before compaction, which affects all programs that use this etcd. `"none"`
    /// leaves compaction to others.
    pub compact: String,
    /// File with one line, `user:password`; if absent, requests are not authenticated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<PathBuf>,
    /// With `etcds://`: the CAs to trust (PEM); defaults to the public CAs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// With `etcds://`: the client certificate (PEM); requires `key_file`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<PathBuf>,
    /// The client certificate's private key (PEM).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
}

impl Default for EtcdSection {
    fn default() -> Self {
        Self {
            prefix: "geo-cdn/".into(),
            compact: "1h".into(),
            credentials_file: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
        }
    }
}

/// The store for the state of a control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StoreAddress {
    /// The embedded store, in the data directory.
    #[default]
    Embedded,
    /// An external etcd cluster.
    Etcd(Box<EtcdConfig>),
}

impl StoreAddress {
    /// Parses `name` (the value of the `store` setting) and the `[etcd]` section. `node` is this control plane's name.
    pub(super) fn parse(
        name: Option<&str>,
        etcd: &EtcdSection,
        node: &str,
    ) -> Result<Self, BadConfig> {
        let name = match name {
            None | Some("embedded") => return Ok(Self::Embedded),
            Some(name) => name,
        };
        let (members, is_secure) = match name.split_once("://") {
            Some(("etcd", members)) => (members, false),
            Some(("etcds", members)) => (members, true),
            _ => {
                let choices = "\"embedded\" or \"etcd://host:2379,host2:2379\"";
                let reason = format!("must be {choices}, not {name:?}; use \"etcds://…\" for TLS");
                return Err(bad("store", reason));
            }
        };
        let members: Vec<String> = members.split(',').map(|m| m.trim().to_owned()).collect();
        let is_valid = members.len() <= ETCD_MEMBERS_MAX;
        require(
            is_valid,
            "store",
            format!("at most {ETCD_MEMBERS_MAX} members"),
        )?;
        // Reject credentials in the address: the password could end up in a log.
        let has_login = members.iter().any(|member| member.contains('@'));
        let reason = "must not contain credentials: put user:password in a file, and set etcd.credentials_file to its \
            path";
        require(!has_login, "store", reason)?;
        for member in &members {
            host_and_port("store", member)?;
        }
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        if etcd.prefix.len() > ETCD_PREFIX_BYTES_MAX || !etcd.prefix.chars().all(is_valid) {
            let reason = format!(
                "at most {ETCD_PREFIX_BYTES_MAX} letters, digits, slashes, dots, dashes and \
                 underscores, not {:?}",
                etcd.prefix
            );
            return Err(bad("etcd.prefix", reason));
        }
        let user = etcd.credentials_file.as_deref().map(credentials);
        Ok(Self::Etcd(Box::new(EtcdConfig {
            members,
            prefix: etcd.prefix.clone(),
            name: node.to_owned(),
            user: user.transpose()?,
            tls: if is_secure {
                Some(tls(etcd)?)
            } else {
                no_tls(etcd)?
            },
            history: history(&etcd.compact)?,
        })))
    }
}

/// Parses `etcd.compact` into the history's retention time.
fn history(compact: &str) -> Result<Option<Duration>, BadConfig> {
    if compact == "none" {
        return Ok(None);
    }
    let span = compact.parse::<Span>();
    let Span(retention) =
        span.map_err(|error| bad("etcd.compact", format!("{error}, or \"none\"")))?;
    let reason = "must be at least \"1s\"; \"none\" leaves compaction to others";
    require(retention >= ETCD_HISTORY_MIN, "etcd.compact", reason)?;
    Ok(Some(retention))
}

/// Rejects TLS files for a connection without TLS, where they would have no effect.
fn no_tls(etcd: &EtcdSection) -> Result<Option<TlsFiles>, BadConfig> {
    for (key, file) in [
        ("etcd.ca_file", &etcd.ca_file),
        ("etcd.cert_file", &etcd.cert_file),
        ("etcd.key_file", &etcd.key_file),
    ] {
        let reason = "requires TLS: set store = \"etcds://…\"";
        require(file.is_none(), key, reason)?;
    }
    Ok(None)
}

/// Reads the files for TLS.
fn tls(etcd: &EtcdSection) -> Result<TlsFiles, BadConfig> {
    let pem = |key: &'static str, file: &Option<PathBuf>| match file {
        None => Ok(None),
        Some(path) => text::read_bytes(path, PEM_BYTES_MAX)
            .map(Some)
            .map_err(|error| bad(key, format!("{}: {error}", path.display()))),
    };
    let certificate = pem("etcd.cert_file", &etcd.cert_file)?;
    let key = pem("etcd.key_file", &etcd.key_file)?;
    let identity = match (certificate, key) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        (Some(_), None) => return Err(bad("etcd.key_file", "missing, but cert_file is set")),
        (None, Some(_)) => return Err(bad("etcd.cert_file", "missing, but key_file is set")),
    };
    let ca = pem("etcd.ca_file", &etcd.ca_file)?;
    let tls = TlsFiles { ca, identity };
    tls.connector().map_err(|error| match error {
        TlsFileError::Ca(reason) => bad("etcd.ca_file", reason),
        TlsFileError::Certificate(reason) => bad("etcd.cert_file", reason),
        TlsFileError::Key(reason) => bad("etcd.key_file", reason),
    })?;
    Ok(tls)
}

/// Reads the user name and the password from a file.
fn credentials(path: &Path) -> Result<(String, String), BadConfig> {
    let fail = |reason: String| {
        bad(
            "etcd.credentials_file",
            format!("{}: {reason}", path.display()),
        )
    };
    let text = text::read(path, CREDENTIALS_BYTES_MAX)
        .map_err(|error| fail(format!("cannot be read: {error}")))?;
    let lines: Vec<_> = text::entries(&text).collect();
    let pair = match lines[..] {
        [line] => line.split_once(':'),
        _ => None,
    };
    let pair = pair.filter(|(user, password)| !user.is_empty() && !password.is_empty());
    let (user, password) = pair.ok_or_else(|| fail("must be one line, user:password".into()))?;
    Ok((user.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_login_tolerates_editor_formatting() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd-user");
        for (saved, read) in [
            ("cdn:secret", Some("secret")),
            (
                "\u{FEFF}# of etcd\r\n\r\n\"cdn:se:cret#1\"\r\n",
                Some("se:cret#1"),
            ),
            ("cdn:a\ncdn:b\n", None),
            ("cdn", None),
            ("cdn:\n", None),
            (":secret", None),
        ] {
            std::fs::write(&path, saved).unwrap();
            let found = credentials(&path);
            match read {
                Some(password) => {
                    let login = ("cdn".to_owned(), password.to_owned());
                    assert_eq!(found.unwrap(), login, "{saved:?}");
                }
                None => {
                    let error = found.unwrap_err().to_string();
                    assert!(error.contains("must be one line, user:password"), "{error}");
                }
            }
        }
    }

    #[test]
    fn a_password_in_the_address_is_refused_and_not_repeated() {
        let named = StoreAddress::parse(
            Some("etcd://cdn:secret@10.0.0.1:2379"),
            &EtcdSection::default(),
            "control",
        );
        let error = named.unwrap_err().to_string();
        assert!(
            error.contains("etcd.credentials_file") && !error.contains("secret"),
            "{error}"
        );
    }

    #[test]
    fn history_is_compacted_after_an_hour_by_default() {
        const HOUR: Duration = Duration::from_secs(3_600);
        let default = EtcdSection::default().compact;
        for (compact, retention) in [
            (&*default, Some(HOUR)),
            ("10m", Some(HOUR / 6)),
            ("none", None),
        ] {
            assert_eq!(history(compact).unwrap(), retention, "{compact}");
        }
        for bad in ["0s", "", "never", "3600"] {
            let error = history(bad).unwrap_err().to_string();
            assert!(
                error.starts_with("etcd.compact: ") && error.contains("\"none\""),
                "{error}"
            );
        }
    }
}
