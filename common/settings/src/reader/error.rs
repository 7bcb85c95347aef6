//! Configuration errors, with the location of the mistake.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The reason why a configuration is rejected.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The file cannot be read.
    #[error("{}: cannot be read: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file is not TOML, or not text.
    #[error("{}:{line}: {reason}", path.display())]
    NotToml {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The column, if known, and the syntax error.
        reason: String,
    },
    /// An invalid value, an unknown key, or a missing one.
    #[error("{origin}: {key}{}: {reason}", value_suffix(value.as_deref()))]
    Invalid {
        /// The source of the value.
        origin: Origin,
        /// The dotted path of the key.
        key: String,
        /// The value, truncated; `None` for tables and arrays.
        value: Option<String>,
        /// The reason.
        reason: String,
    },
}

fn value_suffix(value: Option<&str>) -> String {
    value.map_or_else(String::new, |v| format!(" = {v}"))
}

/// An invalid value that came from the network, or from a file other than the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", key_prefix(key))]
pub struct BadValue {
    /// The dotted path of the key; empty if the error concerns the whole value.
    pub key: String,
    /// The reason.
    pub reason: String,
}

fn key_prefix(key: &str) -> String {
    match key {
        "" => String::new(),
        key => format!("{key}: "),
    }
}

/// The source of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// No source: the value is missing.
    Nowhere,
    /// A file and a line number, starting at 1. All values from a file share its path.
    File(Arc<Path>, usize),
    /// An environment variable.
    Variable(String),
    /// A flag for this key.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nowhere => f.write_str("configuration"),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Variable(name) => write!(f, "environment variable {name}"),
            Self::Flag(key) => write!(f, "flag for {key}"),
        }
    }
}
