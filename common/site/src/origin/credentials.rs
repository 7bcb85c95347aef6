//! The secret header that edges send to origins.

use std::fmt;

use crypto::{
    sealed::{self, UnsealError},
    secret::ClusterSecret,
};
use http::{HeaderName, HeaderValue};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Site, field_error::FieldError, keys::SHOWN};

/// Maximum size of the secret value, in bytes.
pub const VALUE_BYTES_MAX: usize = 4 << 10;
/// Request headers that have another meaning, and so cannot carry the secret.
const RESERVED_HEADERS: [&str; 16] = [
    "connection",
    "content-length",
    "content-type",
    "cookie",
    "expect",
    "forwarded",
    "host",
    "keep-alive",
    "max-forwards",
    "range",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "via",
    "x-forwarded-for",
];

/// `[site.origin_header]`: a header that edges add to each origin request. Visitors can neither set nor see it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct OriginHeader {
    /// The name of a secret header that origins get.
    #[schemars(extend("key" = SHOWN))]
    pub name: String,
    /// The secret header's value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// A file on each edge with the secret header's value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub value_file: Option<String>,
    /// The value as control planes store and send it: encrypted with the cluster secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub sealed_value: Option<String>,
}

/// Leaves out the value.
impl fmt::Debug for OriginHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OriginHeader")
            .field("name", &self.name)
            .field("value_file", &self.value_file)
            .finish_non_exhaustive()
    }
}

impl OriginHeader {
    /// Replaces a value in plain text by the word "hidden".
    pub fn hide(&mut self) {
        if let Some(value) = &mut self.value {
            crate::secret::HIDDEN.clone_into(value);
        }
    }

    pub(crate) fn check(&self) -> Result<(), FieldError> {
        let name = HeaderName::try_from(&self.name);
        let is_free = |name: &HeaderName| !RESERVED_HEADERS.contains(&name.as_str());
        if !name.as_ref().is_ok_and(is_free) {
            let reason = format!(
                "{:?} is a reserved or invalid header name; use one such as \"X-Origin-Secret\"",
                self.name
            );
            return Err(("origin_header.name", reason));
        }
        let sources = [&self.value, &self.value_file, &self.sealed_value];
        if sources.into_iter().flatten().count() != 1 {
            let reason = "set either `value` or `value_file`".to_owned();
            return Err(("origin_header.value", reason));
        }
        match &self.value {
            Some(value) => header_value(value)
                .map(drop)
                .map_err(|problem| ("origin_header.value", problem)),
            None => Ok(()),
        }
    }
}

/// Parses the value of the secret header, trimming the whitespace and newlines that files have around it.
///
/// # Errors
///
/// The text is invalid. The message does not include it.
pub fn header_value(text: &str) -> Result<HeaderValue, String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("is empty".to_owned());
    }
    if text.len() > VALUE_BYTES_MAX {
        let reason = format!("has {} bytes, at most {VALUE_BYTES_MAX}", text.len());
        return Err(reason);
    }
    let reason = "contains characters that are not allowed in a header; use printable ASCII";
    let is_plain = text.bytes().all(|b| matches!(b, b' '..=b'~'));
    let value = HeaderValue::try_from(text).ok().filter(|_| is_plain);
    let mut value = value.ok_or(reason)?;
    value.set_sensitive(true);
    Ok(value)
}

impl Site {
    /// Encrypts the secret of [`OriginHeader`], as a part of [`Site::seal`].
    pub(crate) fn seal_origin_header(&mut self, secret: &ClusterSecret) -> Result<(), UnsealError> {
        let context = self.header_context();
        let Some(header) = &mut self.origin_header else {
            return Ok(());
        };
        let value = match (&header.value, &header.sealed_value) {
            (Some(value), _) => value.trim().as_bytes().to_vec(),
            (None, Some(sealed)) => sealed::open(secret, &context, sealed)?,
            (None, None) => return Ok(()),
        };
        header.value = None;
        header.sealed_value = Some(sealed::seal_deterministic(secret, &context, &value));
        Ok(())
    }

    /// Decrypts the value of an [`OriginHeader`].
    ///
    /// # Errors
    ///
    /// The value cannot be decrypted with this secret.
    pub fn unseal(&self, secret: &ClusterSecret, sealed: &str) -> Result<String, UnsealError> {
        let value = sealed::open(secret, &self.header_context(), sealed)?;
        String::from_utf8(value).map_err(|_| UnsealError::Malformed)
    }

    fn header_context(&self) -> String {
        format!("sites/{}/origin_header", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(header: &str) -> Result<Site, String> {
        let text = format!(
            "name = 'www'\nhosts = ['www.test']\norigins = ['https://o']\n[origin_header]\n{header}"
        );
        let site: Site = toml::from_str(&text).map_err(|error| error.to_string())?;
        site.check().map_err(|error| error.to_string())?;
        Ok(site)
    }

    #[test]
    fn a_secret_header_needs_one_value_and_an_unreserved_name() {
        for (header, problem) in [
            ("name = 'X-Secret'\nvalue = 's3cret'", None),
            ("name = 'X-Secret'\nvalue_file = '/etc/secret'", None),
            ("name = 'X-Secret'", Some("either `value` or `value_file`")),
            (
                "name = 'X-Secret'\nvalue = 'a'\nvalue_file = 'b'",
                Some("either"),
            ),
            (
                "name = 'Host'\nvalue = 'a'",
                Some("reserved or invalid header name"),
            ),
            (
                "name = 'a b'\nvalue = 'a'",
                Some("reserved or invalid header name"),
            ),
            ("name = 'X-Secret'\nvalue = ' '", Some("is empty")),
            (
                "name = 'X-Secret'\nvalue = 'geheimnisträger'",
                Some("printable ASCII"),
            ),
        ] {
            let found = with(header).err();
            match problem {
                None => assert_eq!(found, None, "{header}"),
                Some(problem) => {
                    let found = found.unwrap();
                    assert!(found.contains(problem), "{header}: {found}");
                    assert!(!found.contains("geheimnis"), "{found}");
                }
            }
        }
    }

    #[test]
    fn an_encrypted_header_value_is_hidden_and_decrypts_only_for_its_site() {
        let secret = ClusterSecret::from_bytes(b"0123456789abcdef").unwrap();
        let plain = with("name = 'X-Secret'\nvalue = 's3cret'").unwrap();
        assert!(!format!("{plain:?}").contains("s3cret"));
        let mut one = plain.clone();
        let mut two = plain;
        one.seal(&secret).unwrap();
        two.seal(&secret).unwrap();
        assert_eq!(one, two, "encryption is deterministic");
        two.seal(&secret).unwrap();
        assert_eq!(one, two, "encrypting twice changes nothing");
        let json = serde_json::to_string(&one).unwrap();
        assert!(!json.contains("s3cret"), "{json}");
        let sealed = one.origin_header.clone().unwrap().sealed_value.unwrap();
        assert_eq!(one.unseal(&secret, &sealed).unwrap(), "s3cret");
        one.name = "other".to_owned();
        assert_eq!(one.seal(&secret), Err(UnsealError::NotAuthentic));
    }

    #[test]
    fn tls_settings_need_an_https_origin() {
        let mut site = Site::new("www", &["www.test"], &["http://o"]);
        site.ca_file = Some("/etc/ca.pem".to_owned());
        let error = site.check().unwrap_err().to_string();
        assert!(error.contains("no origin is https://"), "{error}");
        site.origins = vec!["https://o".into()];
        assert_eq!(site.check(), Ok(()));
    }
}
