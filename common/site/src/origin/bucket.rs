//! An S3-compatible bucket at an origin, and the paths of its objects. No I/O.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::path::{decoded, encoded};

use crate::{content::Content, field_error::FieldError, keys::SHOWN};

/// Longest bucket name, region, key ID or secret.
const VALUE_BYTES_MAX: usize = 256;
/// Longest object key that S3 allows.
const KEY_BYTES_MAX: usize = 1_024;
/// The region that S3 clients assume, and that servers without regions accept.
const REGION_DEFAULT: &str = "us-east-1";

/// The domains of services whose regional endpoints do not start with `s3`.
const SERVICE_DOMAINS: [&str; 6] = [
    ".r2.cloudflarestorage.com",
    ".digitaloceanspaces.com",
    ".linodeobjects.com",
    ".your-objectstorage.com",
    ".aliyuncs.com",
    ".myqcloud.com",
];

/// An S3-compatible bucket. The origin's URL is the S3 endpoint, or the bucket's own host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Bucket {
    /// The bucket's name.
    #[schemars(extend("key" = SHOWN))]
    pub bucket: String,
    /// The region that requests are signed for; `us-east-1` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub region: Option<String>,
    /// The access key ID; absent for a public bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// The secret access key; absent for a public bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Content>,
    /// Whether the host starts with the bucket's name, so that paths do not. Well-known services need not set it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_host: bool,
}

impl Bucket {
    /// Returns the region that requests are signed for.
    pub fn region(&self) -> &str {
        self.region.as_deref().unwrap_or(REGION_DEFAULT)
    }

    /// Checks whether `host` names the bucket. Its first label alone is no proof: the bucket `files` may be at the
    /// endpoint `files.example.com`.
    pub fn is_in(&self, host: &str) -> bool {
        let is_service = |endpoint: &str| {
            endpoint.starts_with("s3.")
                || endpoint.starts_with("s3-")
                || endpoint == "storage.googleapis.com"
                || (SERVICE_DOMAINS.iter()).any(|domain| endpoint.ends_with(domain))
        };
        let rest = host.strip_prefix(&self.bucket);
        let endpoint = rest.and_then(|rest| rest.strip_prefix('.'));
        endpoint.is_some_and(|endpoint| self.virtual_host || is_service(endpoint))
    }

    /// Returns the path to sign and send to `host` for a request's `path`: decoded once, then encoded in the one form
    /// that all servers read alike.
    ///
    /// Returns `None` if the path cannot name an object. `/` would list the bucket, `..` could leave it, and some
    /// servers ignore empty segments, which would give an object a second URL that the site's rules do not match.
    pub fn object_path(&self, host: &str, path: &str) -> Option<String> {
        let key = decoded(path.strip_prefix('/')?)?;
        let is_name = |segment: &str| !matches!(segment, "" | "." | "..");
        if key.len() > KEY_BYTES_MAX || !key.split('/').all(is_name) {
            return None;
        }
        let is_kept = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~/".contains(&byte);
        Some(if self.is_in(host) {
            format!("/{}", encoded(key, is_kept))
        } else {
            format!("/{}/{}", self.bucket, encoded(key, is_kept))
        })
    }

    /// Removes the whitespace that is often pasted along with a value.
    pub(super) fn normalise(&mut self) {
        let optional = self.region.iter_mut().chain(&mut self.key_id);
        for value in optional.chain([&mut self.bucket]) {
            *value = value.trim().to_owned();
        }
    }

    /// Checks the settings of a bucket whose requests have this `host`.
    pub(super) fn check(&self, host: &str) -> Result<(), FieldError> {
        let is_name = |text: &str| {
            let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            is_word(text) && text.bytes().all(fits) && !text.starts_with('.')
        };
        let name = &self.bucket;
        let region = self.region();
        if !is_name(name) {
            let reason =
                format!("{name:?} is not a bucket name; write only the name, such as \"site\"");
            return Err(("origins.s3.bucket", reason));
        }
        if self.virtual_host && !self.is_in(host) {
            let reason = format!(
                "virtual_host needs a host that starts with the bucket's name, such as {name}.{host}"
            );
            return Err(("origins.s3", reason));
        }
        if !is_name(region) {
            let reason = format!("{region:?} is not a region such as \"eu-west-1\" or \"auto\"");
            return Err(("origins.s3.region", reason));
        }
        if let Some(secret) = &self.secret {
            secret.check_secret("origins.s3.secret")?;
        }
        // No message quotes the key ID, because it may have been swapped with the secret.
        let (field, reason) = match (&self.key_id, &self.secret) {
            (Some(_), None) | (None, Some(_)) => (
                "origins.s3",
                "set both `key_id` and `secret`, or neither for a public bucket",
            ),
            (Some(id), _) if !is_word(id) || id.contains(['/', ',']) => (
                "origins.s3.key_id",
                "key_id must be the access key ID alone, without spaces, '/' or ','",
            ),
            (_, Some(Content::Text(secret))) if !is_word(secret.trim()) => (
                "origins.s3.secret",
                "secret must be the secret access key alone, on one line",
            ),
            _ => return Ok(()),
        };
        Err((field, reason.to_owned()))
    }
}

/// Checks whether `text` is one word of printable ASCII.
fn is_word(text: &str) -> bool {
    (1..=VALUE_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(text: &str) -> Bucket {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn a_path_is_decoded_once_and_encoded_in_one_form() {
        let bucket = bucket("bucket = 'site'");
        for (path, expected) in [
            ("/a/b-c_d.e~f", "/site/a/b-c_d.e~f"),
            ("/a+b%20%c3%a9.txt", "/site/a%2Bb%20%C3%A9.txt"),
            ("/a%2Bb%20é.txt", "/site/a%2Bb%20%C3%A9.txt"),
            ("/%41%2fb", "/site/A/b"),
            ("/%252e%252e/a", "/site/%252e%252e/a"),
            ("/a%3Facl%23", "/site/a%3Facl%23"),
            ("/a%0D%0Ab", "/site/a%0D%0Ab"),
            ("/...", "/site/..."),
        ] {
            assert_eq!(
                bucket.object_path("s3.test", path).as_deref(),
                Some(expected)
            );
        }
    }

    #[test]
    fn a_path_that_names_no_object_is_refused() {
        let bucket = bucket("bucket = 'site'");
        let long = format!("/{}", "a".repeat(KEY_BYTES_MAX + 1));
        let paths = "* / /a/ /a%2F //a /a//b /./a /../other/a /%2e%2e%2Fother/a /a/.. /%FF /100%";
        for path in paths.split(' ').chain([&*long]) {
            assert_eq!(bucket.object_path("s3.test", path), None, "{path}");
        }
    }

    #[test]
    fn a_bucket_that_is_in_the_host_is_not_in_the_path() {
        for (more, host, expected) in [
            ("", "files.s3.eu-west-1.amazonaws.com", "/a"),
            ("", "files.storage.googleapis.com", "/a"),
            ("", "files.fra1.digitaloceanspaces.com", "/a"),
            ("virtual_host = true", "files.minio.test:9000", "/a"),
            ("", "files.example.com", "/files/a"),
            ("", "files2.s3.amazonaws.com", "/files/a"),
        ] {
            let path = bucket(&format!("bucket = 'files'\n{more}")).object_path(host, "/a");
            assert_eq!(path.as_deref(), Some(expected), "{host}");
        }
    }

    #[test]
    fn bad_settings_are_refused_by_key() {
        for (text, field) in [
            ("bucket = 'a'", None),
            ("bucket = 'a'\nkey_id = 'k'\nsecret = \"s/+=\\n\"", None),
            ("bucket = ''", Some("origins.s3.bucket")),
            ("bucket = '..'", Some("origins.s3.bucket")),
            ("bucket = 's3://a'", Some("origins.s3.bucket")),
            ("bucket = 'site'", None),
            ("bucket = 'a'\nvirtual_host = true", Some("origins.s3")),
            (
                "bucket = 'a'\nregion = 'EU (Paris)'",
                Some("origins.s3.region"),
            ),
            ("bucket = 'a'\nkey_id = 'k'", Some("origins.s3")),
            ("bucket = 'a'\nsecret = 's'", Some("origins.s3")),
            (
                "bucket = 'a'\nkey_id = 'k/'\nsecret = 's'",
                Some("origins.s3.key_id"),
            ),
            (
                "bucket = 'a'\nkey_id = 'k'\nsecret = 'key = s'",
                Some("origins.s3.secret"),
            ),
        ] {
            let error = bucket(text).check("site.s3.example.com").err();
            assert_eq!(error.map(|(field, _)| field), field, "{text}");
        }
    }
}
