//! Decides which environment variables are settings.
//!
//! Other programs set variables with the same prefix: if a service is called `edge`, Kubernetes gives every container
//! `EDGE_SERVICE_HOST`, `EDGE_PORT` and more. Those are never settings and cannot be removed, so they are silently
//! ignored. Other variables without `__` name no key; see [`ignored_variables`].

use std::ffi::OsString;

use serde::de::DeserializeOwned;

use super::keys::keys_at;

/// Converts a variable for [`load`](super::load). Returns `None` if its name is not Unicode, and so cannot be a
/// setting.
pub fn as_text((name, value): (OsString, OsString)) -> Option<(String, String)> {
    Some((
        name.into_string().ok()?,
        value.to_string_lossy().into_owned(),
    ))
}

/// Returns the variables with the prefix that [`load`](super::load) ignores: those without `__` that do not name a
/// top-level key. They are reported because one may be a misspelt key.
pub fn ignored_variables<T: DeserializeOwned>(
    env_prefix: &str,
    env: impl Iterator<Item = (String, String)>,
) -> Vec<String> {
    let keys = keys_at::<T>(&[]);
    let is_left_out = |(name, value): &(String, String)| {
        name.starts_with(env_prefix)
            && !is_setting(name, value, env_prefix, keys)
            && !is_set_by_kubernetes(name, value)
    };
    let mut names: Vec<String> = env.filter(is_left_out).map(|(name, _)| name).collect();
    names.sort_unstable();
    names
}

/// Checks whether a variable with the prefix is a setting.
pub(super) fn is_setting(name: &str, value: &str, env_prefix: &str, keys: &[&str]) -> bool {
    let path = &name[env_prefix.len()..];
    let names_key = path.contains("__") || keys.contains(&path.to_lowercase().as_str());
    names_key && !is_log_level(path, value) && !is_set_by_kubernetes(name, value)
}

/// Checks for a log level such as `EDGE_LOG=debug`, a convention of many programs. Here, `[log]` is a table.
fn is_log_level(path: &str, value: &str) -> bool {
    path.eq_ignore_ascii_case("log") && !value.contains('{')
}

/// Checks whether Kubernetes sets this variable for a service: `…_SERVICE_HOST`, `…_SERVICE_PORT`,
/// `…_SERVICE_PORT_HTTP`, `…_PORT=tcp://10.0.0.1:80`, `…_PORT_80_TCP`, `…_PORT_80_TCP_ADDR`.
fn is_set_by_kubernetes(name: &str, value: &str) -> bool {
    let is_port = |(_, rest): (&str, &str)| {
        let (number, rest) = rest.split_once('_').unwrap_or_default();
        number.parse::<u16>().is_ok()
            && ["TCP", "UDP", "SCTP"].contains(&rest.split('_').next().unwrap_or_default())
    };
    name.ends_with("_SERVICE_HOST")
        || name.ends_with("_SERVICE_PORT")
        || name.contains("_SERVICE_PORT_")
        || (name.ends_with("_PORT") && value.contains("://"))
        || name.rsplit_once("_PORT_").is_some_and(is_port)
}

/// Formats [`ignored_variables`] as a comment to print below a configuration.
pub fn ignored_variables_comment<T: DeserializeOwned>(
    env_prefix: &str,
    env: impl Iterator<Item = (String, String)>,
) -> Option<String> {
    let names = ignored_variables::<T>(env_prefix, env);
    (!names.is_empty()).then(|| format!("\n# {IGNORED_VARIABLES}: {}\n", names.join(", ")))
}

/// The message about variables that are [`ignored_variables`], for the log and for the command `check`.
pub const IGNORED_VARIABLES: &str = "ignoring environment variables that are not settings; separate section and key \
    with two underscores, as in CACHE__MEMORY";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_level_is_not_a_setting() {
        let keys = ["log", "cache"];
        for (name, value, expected) in [
            ("EDGE_LOG", "debug", false),
            ("EDGE_LOG", "{ access = { to = 'stdout' } }", true),
            ("EDGE_LOG__ACCESS__TO", "stdout", true),
            ("EDGE_CACHE", "1GB", true),
        ] {
            assert_eq!(
                is_setting(name, value, "EDGE_", &keys),
                expected,
                "{name}={value}"
            );
        }
    }

    #[test]
    fn kubernetes_service_variables_are_recognized() {
        let address = "tcp://10.0.0.1:80";
        for (name, value, expected) in [
            ("EDGE_SERVICE_HOST", "10.0.0.1", true),
            ("EDGE_SERVICE_PORT", "80", true),
            ("EDGE_SERVICE_PORT_HTTP", "80", true),
            ("EDGE_PORT", address, true),
            ("EDGE_PORT", "80", false),
            ("EDGE_PORT_80_TCP", address, true),
            ("EDGE_PORT_80_TCP_PROTO", "tcp", true),
            ("EDGE_PORT_80_TCP_PORT", "80", true),
            ("EDGE_PORT_80_TCP_ADDR", "10.0.0.1", true),
            ("EDGE_PORT_53_UDP", "udp://10.0.0.1:53", true),
            ("EDGE_CACHE__PORT_80_TCP_ADDR", "10.0.0.1", true),
            ("EDGE_PORT_NUMBER", "80", false),
            ("EDGE_CACHE_MEMORY", "1GB", false),
            ("EDGE_LISTEN__HTTP", ":80", false),
        ] {
            assert_eq!(
                is_set_by_kubernetes(name, value),
                expected,
                "{name}={value}"
            );
        }
    }
}
