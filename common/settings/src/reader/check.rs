//! Validation of values that occur in the configurations of both programs.

use std::{fmt::Display, num::NonZeroU16, ops::RangeInclusive, path::Path, time::Duration};

use super::{address, tolerable};
use crate::quantity::{Bytes, Span};

/// An invalid value.
#[derive(Debug, thiserror::Error)]
#[error("{}{reason}", key_prefix(key, reason))]
pub struct BadConfig {
    /// The key, as a dotted path.
    pub key: &'static str,
    /// The reason, with the value.
    pub reason: String,
}

/// Returns the `key: ` prefix for a reason, unless the reason already starts with the key, as in `site "www": …`.
fn key_prefix(key: &str, reason: &str) -> String {
    if reason.starts_with(&format!("{key} \"")) {
        String::new()
    } else {
        format!("{key}: ")
    }
}

/// Creates the error for an invalid value of `key`.
pub fn bad(key: &'static str, reason: impl ToString) -> BadConfig {
    BadConfig {
        key,
        reason: reason.to_string(),
    }
}

/// Checks a condition for the value of `key`.
///
/// # Errors
///
/// The condition does not hold.
pub fn require(fits: bool, key: &'static str, reason: impl ToString) -> Result<(), BadConfig> {
    if fits { Ok(()) } else { Err(bad(key, reason)) }
}

/// Checks the path of a directory that this program creates. Shells and systemd expand `$DATA` and `%h`, but here they
/// would become literal directory names.
///
/// # Errors
///
/// The path contains such a placeholder and does not exist.
pub fn directory(key: &'static str, path: &Path) -> Result<(), BadConfig> {
    let text = path.to_string_lossy();
    let mut parts = text.split('/').enumerate();
    let placeholder = parts.find(|(at, part)| {
        part.starts_with(['$', '%']) || part.contains("{{") || (*at == 0 && part.starts_with('~'))
    });
    match placeholder {
        Some((_, part)) if !path.exists() => {
            let reason = format!(
                "{text:?}: {part} is not expanded here; write the full path, such as \"/var/lib/cdn\""
            );
            tolerable(Err(bad(key, reason)))
        }
        _ => Ok(()),
    }
}

/// Checks that the size in `key` is not so small that its unit was probably forgotten.
///
/// # Errors
///
/// The size is less than 1 KiB, but not 0.
pub fn check_size_unit(key: &'static str, size: Bytes) -> Result<(), BadConfig> {
    size.missing_unit_error()
        .map_or(Ok(()), |reason| tolerable(Err(bad(key, reason))))
}

/// Checks that the value of `key` is `host:port`.
///
/// # Errors
///
/// The value is not a valid `host:port`.
pub fn host_and_port(key: &'static str, text: &str) -> Result<(), BadConfig> {
    let default_port = match key {
        "advertise.peer" | "cluster.reach" => 7947,
        "advertise.http" | "cluster.control_plane" => 7900,
        "store" => 2379,
        _ => 7946,
    };
    let error = address::address_error(text, default_port);
    let checked = error.map_or(Ok(()), |reason| Err(bad(key, reason)));
    // No release accepted an address without a port.
    match text
        .rsplit_once(':')
        .map(|(_, port)| port.parse::<NonZeroU16>())
    {
        Some(Ok(_)) => tolerable(checked),
        _ => checked,
    }
}

/// Checks that each of these values is `host:port`, where it is set.
///
/// # Errors
///
/// The first value that is not a valid `host:port`.
pub fn hosts_and_ports<const N: usize>(
    values: [(&'static str, &Option<String>); N],
) -> Result<(), BadConfig> {
    let set = values.into_iter();
    let mut set = set.filter_map(|(key, text)| Some((key, text.as_deref()?)));
    set.try_for_each(|(key, text)| host_and_port(key, text))
}

/// Checks the gossip keys of `[cluster]`.
///
/// # Errors
///
/// The first invalid value.
pub fn check_gossip(name: &str, seeds: &[String], interval: Span) -> Result<(), BadConfig> {
    let fits = (1..=64).contains(&name.len());
    require(fits, "cluster.name", "must be 1 to 64 characters")?;
    for seed in seeds {
        host_and_port("cluster.seeds", seed)?;
    }
    let fits = (Duration::from_millis(50)..=Duration::from_secs(10)).contains(&interval.0);
    let reason = format!("must be 50ms to 10s, not {interval}");
    require(fits, "cluster.gossip_interval", reason)
}

/// Checks that `value` is in `range`.
///
/// # Errors
///
/// The value is out of range.
pub fn require_range<T: PartialOrd + Display>(
    key: &'static str,
    range: RangeInclusive<T>,
    value: T,
) -> Result<(), BadConfig> {
    let reason = format!("must be {} to {}, not {value}", range.start(), range.end());
    require(range.contains(&value), key, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpanded_variables_in_a_directory_path_are_rejected() {
        for good in ["./data", "/var/lib/cdn", "/", "/srv/~new/cdn"] {
            assert!(
                directory("node.data_dir", Path::new(good)).is_ok(),
                "{good}"
            );
        }
        for (path, part) in [
            ("$DATA/cdn", "$DATA"),
            ("/srv/${NAME}", "${NAME}"),
            ("%h/cdn", "%h"),
            ("~ada/cdn", "~ada"),
            ("{{ data_dir }}", "{{ data_dir }}"),
        ] {
            let error = directory("node.data_dir", Path::new(path)).unwrap_err();
            let message = format!(": {part} is not expanded here");
            assert!(error.to_string().contains(&message), "{error}");
        }
    }

    #[test]
    fn an_error_message_does_not_repeat_the_key() {
        for (reason, message) in [
            ("nothing to serve", "site: nothing to serve"),
            ("site \"a\": hosts: none", "site \"a\": hosts: none"),
        ] {
            assert_eq!(bad("site", reason).to_string(), message);
        }
    }
}
