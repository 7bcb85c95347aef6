//! An origin of a site: its address, its share of the objects, and its bucket. No I/O.

mod bucket;
pub mod credentials;
pub mod health;
pub mod private_origins;
mod sigv4;
mod url;

use std::fmt;

use http::{Uri, uri::Authority};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{
    host::{host_error, parse_authority_input, parse_host_input},
    pattern::trim_quotes,
    url_or_table,
};

use self::url::{check_url, folder_path, host_name, normalize_url, socket_path};
pub use self::{bucket::Bucket, sigv4::Signer, url::WEB_SERVER_RECIPE};
use super::{
    field_error::{FieldError, TEXT_BYTES_MAX, bounded},
    keys::{SECRET, SHOWN, TUNNELS_SINCE, URL},
};

/// The start of the address of a Unix socket.
pub const SOCKET_PREFIX: &str = "unix:/";
/// Maximum length of a socket's path on Linux.
const SOCKET_BYTES_MAX: usize = 107;
/// Maximum weight of an origin. A larger one is probably a typo.
const WEIGHT_MAX: u32 = 1_000;

/// An origin. Written as `"http://host"` where only the URL is set, else as a table.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(inline, extend("required" = ["url"]), transform = super::string_or_table)]
pub struct Origin {
    /// `http://host[:port]` or `https://…`; or the path of a folder. Required.
    #[schemars(extend("key" = URL))]
    pub url: String,
    /// The origin's share of the objects, relative to the others. Default: `1`.
    #[schemars(extend("key" = SHOWN), range(min = 1, max = WEIGHT_MAX))]
    pub weight: u32,
    /// Whether the origin is used only while no other is healthy. Default: `false`.
    pub backup: bool,
    /// The `Host` header for this origin. Default: `origin_host`.
    #[schemars(extend("key" = SHOWN))]
    pub host: Option<String>,
    /// The name in the origin's certificate. Default: the URL's host.
    #[schemars(extend("key" = SHOWN))]
    pub sni: Option<String>,
    /// The S3-compatible [bucket](buckets.md#keys) to serve.
    #[schemars(extend("key" = SECRET.required(7)))]
    pub s3: Option<Bucket>,
    /// The [tunnel](../tunnels.md) that leads to the origin. The URL is then the one that its connector uses.
    #[schemars(extend("key" = SHOWN.required(TUNNELS_SINCE)))]
    pub tunnel: Option<String>,
    /// Whether to use [HTTP/2](../sites.md#http2-and-grpc), as gRPC needs. An `h2c://` URL is short for it. Default:
    /// `false`.
    #[schemars(extend("key" = SHOWN.required(TUNNELS_SINCE)))]
    pub http2: bool,
    /// The origin's [Unix socket](origins.md#unix-sockets), beside its connector or edge. A `unix:/path` URL is short
    /// for it.
    #[schemars(extend("key" = SHOWN.required(13)))]
    pub socket: Option<String>,
    /// The [folder](../folders.md) to serve, beside its connector or edge. A URL that is a path is short for it.
    #[schemars(extend("key" = SHOWN.required(19)))]
    pub folder: Option<String>,
    /// The SHA-256 [fingerprint](origins.md#self-signed-certificates) of the only certificate that is accepted.
    #[schemars(extend("key" = SHOWN.required(13)))]
    pub fingerprint: Option<String>,
}

/// An origin written as a TOML table.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Origin", deny_unknown_fields)]
struct Table {
    url: String,
    #[serde(default = "one", skip_serializing_if = "is_one")]
    weight: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    backup: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sni: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    s3: Option<Bucket>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tunnel: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    http2: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    socket: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    folder: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fingerprint: Option<String>,
}

const fn one() -> u32 {
    1
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_one(weight: &u32) -> bool {
    *weight == 1
}

impl From<&str> for Origin {
    fn from(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            weight: 1,
            backup: false,
            host: None,
            sni: None,
            s3: None,
            tunnel: None,
            http2: false,
            socket: None,
            folder: None,
            fingerprint: None,
        }
    }
}

url_or_table!(Origin, "an origin's URL, or a table with `url`");

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Origin {
    /// Returns the URL without the query that an access service may have, which may hold a secret.
    pub fn name(&self) -> &str {
        self.url.split('?').next().unwrap_or_default()
    }

    /// Returns the host and port to connect to.
    pub fn address(&self) -> Option<(String, u16)> {
        let uri: Uri = self.url.parse().ok()?;
        let usual = match uri.scheme_str() {
            Some("https") => 443,
            _ => 80,
        };
        let host = uri.host()?.to_ascii_lowercase();
        Some((host, uri.port_u16().unwrap_or(usual)))
    }

    /// Returns the socket as `unix:/path`, or the folder as `/path`, if the origin is one of them.
    pub fn path(&self) -> Option<String> {
        let socket = self.socket.as_ref().map(|path| format!("unix:{path}"));
        socket.or_else(|| self.folder.clone())
    }

    /// Returns the [path](Self::path), if the edge opens it on its own machine.
    pub fn local_path(&self) -> Option<String> {
        self.path().filter(|_| self.tunnel.is_none())
    }

    /// Returns what a connector must allow for this origin: its [path](Self::path), or `host:port`.
    pub fn connector_target(&self) -> Option<String> {
        self.path()
            .or_else(|| self.address().map(|(host, port)| format!("{host}:{port}")))
    }

    /// Returns the bytes of a valid `fingerprint`.
    pub fn fingerprint_bytes(&self) -> Option<[u8; 32]> {
        // The hash parses 64 hexadecimal digits.
        let hash = blake3::Hash::from_hex(self.fingerprint.as_ref()?).ok()?;
        Some(*hash.as_bytes())
    }

    /// Checks whether `other` has the same host and port, in the same network.
    pub fn is_same_server(&self, other: &Self) -> bool {
        self.address() == other.address()
            && self.tunnel == other.tunnel
            && self.path() == other.path()
    }

    /// Returns the host and port, unless they are in the network behind a tunnel, or stand for a path.
    pub fn direct_address(&self) -> Option<(String, u16)> {
        self.address()
            .filter(|_| self.tunnel.is_none() && self.path().is_none())
    }

    /// Describes the origin's bucket, if it has one: `bucket "site" (public)`.
    pub fn describe_bucket(&self) -> Option<String> {
        let bucket = self.s3.as_ref()?;
        let access = match bucket.key_id {
            Some(_) => format!("signed for region {}", bucket.region()),
            None => "public".to_owned(),
        };
        Some(format!("bucket {:?} ({access})", bucket.bucket))
    }

    /// Normalises the URL, the host, the SNI name and the bucket's settings.
    pub fn normalise(&mut self) {
        if let Some(path) = socket_path(&self.url) {
            self.url = format!("http://{}", host_name(&path));
            self.socket = Some(path);
        }
        if let Some(path) = folder_path(&self.url) {
            self.url = format!("http://{}", host_name(&format!("{path}/folder")));
            self.folder = Some(path);
        }
        self.fingerprint = self.fingerprint.as_deref().map(normalize_fingerprint);
        self.url = normalize_url(&self.url);
        if let Some(rest) = self.url.strip_prefix("h2c://") {
            (self.url, self.http2) = (format!("http://{rest}"), true);
        }
        self.host = self.host.as_deref().map(parse_authority_input);
        self.sni = self.sni.as_deref().map(parse_host_input);
        self.s3.iter_mut().for_each(Bucket::normalise);
    }

    /// Detects a URL that may be valid but is probably a mistake, and says what to write instead.
    pub(super) fn likely_mistake(&self) -> Option<String> {
        url::likely_mistake(trim_quotes(&self.url))
    }

    /// Checks the normalised origin.
    ///
    /// # Errors
    ///
    /// The first invalid key, and the reason.
    pub fn check(&self) -> Result<(), FieldError> {
        let here = |reason: String| format!("{:?}: {reason}", self.url);
        check_url(&self.url).map_err(|reason| ("origins", here(reason)))?;
        if !(1..=WEIGHT_MAX).contains(&self.weight) {
            let reason = format!("weight must be 1 to {WEIGHT_MAX}, not {}", self.weight);
            return Err(("origins.weight", here(reason)));
        }
        if let Some(host) = &self.host
            && Authority::try_from(host.as_str()).is_err()
        {
            return Err(("origins.host", here(format!("{host:?} is not a host"))));
        }
        if let Some(name) = &self.sni {
            if !self.url.starts_with("https://") {
                let reason = "sni is set, but the URL is not https://";
                return Err(("origins.sni", here(reason.to_owned())));
            }
            let is_other = name.contains(['*', '[']);
            let problem = host_error(name).or_else(|| is_other.then_some("is not a host name"));
            if let Some(problem) = problem {
                return Err(("origins.sni", here(format!("{name:?} {problem}"))));
            }
        }
        if let Some(name) = &self.tunnel {
            check_tunnel_name(name).map_err(|reason| ("origins.tunnel", here(reason)))?;
        }
        self.check_socket()
            .map_err(|reason| ("origins.socket", here(reason.to_owned())))?;
        self.check_folder()
            .map_err(|reason| ("origins.folder", here(reason.to_owned())))?;
        self.check_fingerprint()
            .map_err(|reason| ("origins.fingerprint", here(reason.to_owned())))?;
        if let Some(bucket) = &self.s3 {
            let checked = bucket.check(self.bucket_host());
            checked.map_err(|(field, reason)| (field, here(reason)))?;
        }
        Ok(())
    }

    fn check_socket(&self) -> Result<(), &'static str> {
        let Some(path) = &self.socket else {
            return Ok(());
        };
        let is_plain = path
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b',');
        if !path.starts_with('/') || path.len() > SOCKET_BYTES_MAX || !is_plain {
            return Err(
                "a socket needs an absolute path of up to 107 ASCII characters without spaces or commas, as in \"unix:/run/app.sock\"",
            );
        }
        Ok(())
    }

    fn check_folder(&self) -> Result<(), &'static str> {
        let Some(path) = &self.folder else {
            return Ok(());
        };
        if !path.starts_with('/') || path.len() > TEXT_BYTES_MAX || path.contains(char::is_control)
        {
            return Err(
                "a folder needs an absolute path without control characters, as in \"/srv/www\"",
            );
        }
        let is_server = self.socket.is_some() || self.s3.is_some() || self.http2;
        if is_server || !self.url.starts_with("http://") {
            return Err("a folder is no server, so remove socket, s3, http2 and https://");
        }
        Ok(())
    }

    fn check_fingerprint(&self) -> Result<(), &'static str> {
        if self.fingerprint.is_none() {
            return Ok(());
        }
        if !self.url.starts_with("https://") {
            return Err("fingerprint is set, but the URL is not https://");
        }
        if self.fingerprint_bytes().is_none() {
            return Err(
                "a fingerprint has the 64 hexadecimal digits that `openssl x509 -noout -fingerprint -sha256 -in CERTIFICATE` prints",
            );
        }
        Ok(())
    }

    /// Returns the `Host` of requests to a bucket, which never get the site's.
    pub fn bucket_host(&self) -> &str {
        let endpoint = || self.url.split('/').nth(2).unwrap_or_default();
        self.host.as_deref().unwrap_or_else(endpoint)
    }
}

/// Checks the name of a tunnel.
///
/// # Errors
///
/// The rule that the name breaks.
pub fn check_tunnel_name(name: &str) -> Result<(), String> {
    let reason = || {
        format!(
            "a tunnel's name is 1 to 64 characters from a-z, 0-9, '.', '_' and '-', such as \"home\", not {:?}",
            // A token that was pasted by mistake is a secret.
            format!("{name:.16}")
        )
    };
    super::field_error::is_name(name)
        .then_some(())
        .ok_or_else(reason)
}

/// Checks the hosts in a site's `follow_redirects`.
pub(super) fn check_follow_redirects(hosts: &[String]) -> Result<(), FieldError> {
    bounded("follow_redirects", hosts)?;
    for host in hosts {
        let is_any = (host == "*").then_some("would let the origin send edges to any server");
        if let Some(problem) = host_error(host).or(is_any) {
            let host: String = host.chars().take(80).collect();
            let reason = format!("{host:?} is not a host name or \"*.name\": it {problem}");
            return Err(("follow_redirects", reason));
        }
    }
    Ok(())
}

/// Checks whether a connector's target is the [path](Origin::path) of a socket or a folder.
pub fn is_path(target: &str) -> bool {
    target.starts_with(SOCKET_PREFIX) || target.starts_with('/')
}

/// Removes the label and the separators with which OpenSSL and browsers show a fingerprint.
fn normalize_fingerprint(text: &str) -> String {
    let text = trim_quotes(text).to_ascii_lowercase();
    let digits = text.rsplit('=').next().unwrap_or_default();
    digits.trim_start_matches("sha256").replace([':', ' '], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Listed {
        origins: Vec<Origin>,
    }

    #[test]
    fn an_origin_is_a_url_or_a_table() {
        let text = "origins = [\"http://a\", { url = \"https://b\", weight = 3, backup = true, \
                    host = \"h:8080\", sni = \"n.test\" }]\n";
        let read: Listed = toml::from_str(text).unwrap();
        assert_eq!(read.origins[0], Origin::from("http://a"));
        let [_, b] = &read.origins[..] else { panic!() };
        assert_eq!((b.weight, b.backup), (3, true));
        assert_eq!(
            (b.host.as_deref(), b.sni.as_deref()),
            (Some("h:8080"), Some("n.test"))
        );
        assert!(b.check().is_ok());
        // Both forms survive writing and reading, in TOML and in JSON.
        let again: Listed = toml::from_str(&toml::to_string(&read).unwrap()).unwrap();
        assert_eq!(again, read);
        let json = serde_json::to_string(&read).unwrap();
        assert!(
            json.starts_with(r#"{"origins":["http://a",{"url":"https://b","#),
            "{json}"
        );
        assert_eq!(serde_json::from_str::<Listed>(&json).unwrap(), read);
        let plain: Listed = toml::from_str("origins = [{ url = \"http://a\" }]").unwrap();
        assert_eq!(
            serde_json::to_string(&plain).unwrap(),
            r#"{"origins":["http://a"]}"#
        );
    }

    #[test]
    fn errors_describe_the_expected_form() {
        for (text, message) in [
            ("origins = [1]", "an origin's URL, or a table with `url`"),
            ("origins = [{ weight = 1 }]", "missing field `url`"),
            (
                "origins = [{ url = 'http://a', wait = 1 }]",
                "unknown field `wait`",
            ),
            ("origins = [{ url = 'http://a', weight = -1 }]", "-1"),
        ] {
            let error = toml::from_str::<Listed>(text).unwrap_err().to_string();
            assert!(error.contains(message), "{text}: {error}");
        }
    }

    #[test]
    fn sockets_and_fingerprints_are_read_as_other_programs_write_them() {
        let checked = |text: &str| {
            let mut origin: Origin = toml::from_str(text).unwrap();
            origin.normalise();
            origin.check().map(|()| origin).map_err(|(key, _)| key)
        };
        for url in [
            "unix:/run/A.sock",
            "unix:///run/A.sock",
            "unix//run/A.sock",
            "http://unix:/run/A.sock:",
        ] {
            let origin = checked(&format!("url = '{url}'\ntunnel = 'home'")).unwrap();
            assert_eq!(origin.connector_target().unwrap(), "unix:/run/A.sock");
            assert_eq!(origin.url, "http://run.A.sock");
            assert_eq!(origin.local_path(), None);
            let local = checked(&format!("url = '{url}'")).unwrap();
            assert_eq!(local.local_path().unwrap(), "unix:/run/A.sock");
        }
        assert_eq!(checked("url = 'http://unix:80'").unwrap().socket, None);
        let pairs = ["AB"; 32].join(":");
        for text in [
            format!("sha256 Fingerprint={pairs}"),
            format!("SHA256:{pairs}"),
            "ab".repeat(32),
        ] {
            let origin = checked(&format!("url = 'https://nas'\nfingerprint = '{text}'"));
            assert_eq!(origin.unwrap().fingerprint_bytes(), Some([0xab; 32]));
        }
        for text in [
            format!("url = 'http://nas'\nfingerprint = '{pairs}'"),
            "url = 'https://nas'\nfingerprint = 'AB:CD'".to_owned(),
        ] {
            assert_eq!(checked(&text), Err("origins.fingerprint"));
        }
    }

    #[test]
    fn a_path_is_a_folder() {
        let checked = |text: &str| {
            let mut origin: Origin = toml::from_str(text).unwrap();
            origin.normalise();
            origin
                .check()
                .map(|()| origin)
                .map_err(|(_, reason)| reason)
        };
        for (url, folder) in [
            ("/srv/www", "/srv/www"),
            ("/srv/www/", "/srv/www"),
            ("file:///srv/www", "/srv/www"),
            ("/mnt/Mes vidéos", "/mnt/Mes vidéos"),
            ("/", "/"),
        ] {
            let origin = checked(&format!("url = '{url}'")).unwrap();
            assert_eq!(origin.local_path().unwrap(), folder);
            assert_eq!(origin.direct_address(), None);
            assert_eq!(origin.likely_mistake(), None);
            assert_eq!(
                checked(
                    &toml::to_string(&Origin {
                        weight: 2,
                        ..origin
                    })
                    .unwrap()
                )
                .unwrap()
                .folder
                .unwrap(),
                folder
            );
        }
        for (text, message) in [
            ("url = './www'", "absolute path"),
            ("url = '~/www'", "absolute path"),
            ("url = 'http://a'\nfolder = 'www'", "absolute path"),
            ("url = '/srv/www'\nhttp2 = true", "no server"),
            ("url = 'fastcgi://127.0.0.1:9000'", WEB_SERVER_RECIPE),
            ("url = 'FastCGI:///run/php/php-fpm.sock'", WEB_SERVER_RECIPE),
        ] {
            let reason = checked(text).unwrap_err();
            assert!(reason.contains(message), "{text}: {reason}");
        }
    }

    #[test]
    fn origin_addresses_use_default_ports() {
        for (url, expected) in [
            ("http://A.test", ("a.test", 80)),
            ("https://a.test/", ("a.test", 443)),
            ("https://[::1]:8443", ("[::1]", 8443)),
        ] {
            let address = Origin::from(url).address().unwrap();
            assert_eq!((&*address.0, address.1), expected);
        }
    }

    #[test]
    fn redirects_are_followed_only_to_named_hosts() {
        let check = |host: &str| check_follow_redirects(&[host.to_owned()]);
        assert_eq!(check("*.blob.test"), Ok(()));
        for (host, message) in [("*", "any server"), ("blob.test/a", "only the host")] {
            let (_, reason) = check(host).unwrap_err();
            assert!(reason.contains(message), "{reason}");
        }
    }
}
