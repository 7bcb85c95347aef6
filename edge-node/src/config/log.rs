//! `[log]`: the access log.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    BadConfig, bad,
    quantity::{Bytes, Share, Span},
    require,
};

use super::require_range;
use crate::telemetry::records::log::{AccessLogConfig, Destination, Format, Rotation};

/// Minimum of `log.access.max_size`: with less than one write batch, every write would rotate the file.
const SIZE_MIN: Bytes = Bytes(1 << 20);
/// Minimum of `log.access.max_age`.
const AGE_MIN: Span = Span(std::time::Duration::from_secs(60));
/// Default number of rotated files to keep.
const KEEP_DEFAULT: usize = 7;

/// `[log]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// The access log: one line per visitor request.
    pub access: AccessLogSection,
}

/// `[log.access]`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AccessLogSection {
    /// A file (with `$site` in its path, one for each site), `stdout`, or a syslog server. Absent: no access log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// `combined`, `json`, or a template with nginx's variables.
    pub format: String,
    /// Share of requests to log; all if unset. A site's `access_log` takes precedence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample: Option<Share>,
    /// Size at which the file is rotated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_size: Option<Bytes>,
    /// Age at which the file is rotated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_age: Option<Span>,
    /// Number of rotated files to keep.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<usize>,
}

impl Default for AccessLogSection {
    fn default() -> Self {
        Self {
            to: None,
            format: "combined".to_owned(),
            sample: None,
            max_size: None,
            max_age: None,
            keep: None,
        }
    }
}

impl AccessLogSection {
    /// Returns the path of the log, if it is a valid one and goes to a file.
    pub fn file(&self) -> Option<PathBuf> {
        match self.check().ok()??.to {
            Destination::File(path, _) => Some(path),
            Destination::Stdout | Destination::Syslog(_) => None,
        }
    }

    /// Validates every value. Returns `None` if the access log is off.
    pub(super) fn check(&self) -> Result<Option<AccessLogConfig>, BadConfig> {
        let format = Format::parse(&self.format).map_err(|e| bad("log.access.format", e))?;
        let Some(to) = &self.to else {
            let reason = "not set, so no request is logged: write a path, or remove the other keys of [log.access]";
            require(*self == Self::default(), "log.access.to", reason)?;
            return Ok(None);
        };
        let to = Destination::parse(to, self.rotation()?).map_err(|e| bad("log.access.to", e))?;
        Ok(Some(AccessLogConfig {
            to,
            format,
            sample: self.sample.unwrap_or(Share::ALL),
        }))
    }

    fn rotation(&self) -> Result<Option<Rotation>, BadConfig> {
        if let Some(size) = self.max_size {
            let reason = format!("{size} is less than {SIZE_MIN}");
            require(size >= SIZE_MIN, "log.access.max_size", reason)?;
        }
        if let Some(age) = self.max_age {
            let reason = format!("{age} is less than {AGE_MIN}");
            require(age >= AGE_MIN, "log.access.max_age", reason)?;
        }
        let keep = self.keep.unwrap_or(KEEP_DEFAULT);
        require_range("log.access.keep", 1..=1_000, keep)?;
        let rotates = self.max_size.is_some() || self.max_age.is_some();
        let reason = "has no effect without max_size or max_age: set one of them, or remove keep if you use logrotate";
        require(rotates || self.keep.is_none(), "log.access.keep", reason)?;
        Ok(rotates.then_some(Rotation {
            bytes_max: self.max_size.map(|size| size.0),
            age_max: self.max_age.map(|age| age.0),
            keep,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigFile;

    fn read(text: &str) -> Result<String, String> {
        let section: AccessLogSection = toml::from_str(text).map_err(|e| e.to_string())?;
        let config = section.check().map_err(|e| e.to_string())?;
        Ok(config.map_or_else(String::new, |config| format!("{:?}", config.to)))
    }

    /// The error for an unknown key in `[log.access]` suggests `to`, not the `path` key of other sections.
    #[test]
    fn the_key_to_is_suggested_for_path_and_file() {
        for key in ["path", "file"] {
            let flag = (format!("log.access.{key}"), toml::Value::from("/a"));
            let read = settings::load::<ConfigFile>(None, "", [].into_iter(), vec![flag]);
            let error = read.unwrap_err().to_string();
            assert!(error.ends_with("; did you mean `to`?"), "{error}");
        }
    }

    #[test]
    fn settings_without_effect_are_rejected_with_a_hint() {
        assert_eq!(read("").unwrap(), "");
        let rotated = "to = '/a'\nmax_size = '1GiB'\nmax_age = '1d'";
        assert!(read(rotated).unwrap().contains("keep: 7"));
        for (text, expected) in [
            ("format = 'json'", "write a path"),
            ("to = '/a'\nformat = '$x'", "log.access.format"),
            ("to = '/a'\nkeep = 3", "remove keep if you use logrotate"),
            ("to = '/a'\nmax_age = '1d'\nkeep = 0", "log.access.keep"),
            ("to = '/a'\nmax_size = '1KiB'", "log.access.max_size"),
            ("to = '/a'\nmax_age = '1s'", "log.access.max_age"),
            ("to = 'stdout'\nmax_age = '1d'", "remove them"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
