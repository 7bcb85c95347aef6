//! A site's HTTPS and plain HTTP settings. No I/O.

use std::{fmt, time::Duration};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        Error, MapAccess, Visitor,
        value::{I64Deserializer, MapAccessDeserializer, U64Deserializer},
    },
};
use settings::quantity::Span;

use super::{
    field_error::{self, FieldError},
    keys::SHOWN,
};

/// [`Site::tls`](super::Site::tls): the certificate is ordered by ACME.
pub const AUTO: &str = "auto";
/// [`Site::tls`](super::Site::tls): the certificate is issued by the cluster's own CA.
pub const INTERNAL: &str = "internal";
/// Minimum `max_age` for the preload lists of browsers: a year.
const PRELOAD_MAX_AGE_MIN: Duration = Duration::from_secs(365 * 86_400);

/// Deserialises [`Site::tls`](super::Site::tls). For a wrong type, such as `true`, the error lists the valid values.
pub(super) fn certificate<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    value.deserialize_option(CertificateVisitor)
}

struct CertificateVisitor;

impl<'de> Visitor<'de> for CertificateVisitor {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"auto\", \"internal\", or the name of a certificate")
    }

    fn visit_none<E>(self) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_unit<E>(self) -> Result<Option<String>, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<Option<String>, D::Error> {
        value.deserialize_str(self)
    }

    fn visit_str<E>(self, name: &str) -> Result<Option<String>, E> {
        Ok(Some(name.to_owned()))
    }
}

/// How requests over plain HTTP are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum PlainHttp {
    /// Redirected to HTTPS.
    Redirect,
    /// Served as over HTTPS.
    Allow,
    /// Refused with 403.
    Refuse,
}

/// `Strict-Transport-Security` (RFC 6797) for HTTPS responses. Written as `"365d"`, or as a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(inline, extend("required" = ["max_age"]), transform = super::string_or_table)]
pub struct Hsts {
    /// For how long browsers use HTTPS only. Zero: they drop an earlier value.
    #[schemars(extend("key" = SHOWN))]
    pub max_age: Span,
    /// Whether the policy also applies to all subdomains of the site's hosts.
    pub subdomains: bool,
    /// Whether browsers may ship the hosts in their preload lists.
    pub preload: bool,
}

/// The HSTS setting written as a TOML table.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Hsts", deny_unknown_fields)]
struct Table {
    max_age: Span,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    subdomains: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    preload: bool,
}

impl Serialize for Hsts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !self.subdomains && !self.preload {
            return self.max_age.serialize(serializer);
        }
        Table::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Hsts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(HstsVisitor)
    }
}

/// A serde visitor for both forms. An untagged enum would not say what is wrong with a value.
struct HstsVisitor;

impl<'de> Visitor<'de> for HstsVisitor {
    type Value = Hsts;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration such as \"365d\", or a table with `max_age`")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Hsts, E> {
        text.parse().map(Hsts::with_max_age).map_err(E::custom)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Hsts, E> {
        Span::deserialize(I64Deserializer::new(number)).map(Hsts::with_max_age)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Hsts, E> {
        Span::deserialize(U64Deserializer::new(number)).map(Hsts::with_max_age)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Hsts, A::Error> {
        Table::deserialize(MapAccessDeserializer::new(map))
    }
}

impl Hsts {
    /// Creates a policy without subdomains and preload.
    const fn with_max_age(max_age: Span) -> Self {
        Self {
            max_age,
            subdomains: false,
            preload: false,
        }
    }

    /// Returns the header value.
    pub fn value(&self) -> String {
        let mut value = format!("max-age={}", self.max_age.0.as_secs());
        if self.subdomains {
            value.push_str("; includeSubDomains");
        }
        if self.preload {
            value.push_str("; preload");
        }
        value
    }

    /// Validates the policy against `http`, the site's setting for plain HTTP.
    pub(super) fn check(&self, http: Option<PlainHttp>) -> Result<(), FieldError> {
        field_error::span("hsts", Some(self.max_age))?;
        let is_on = !self.max_age.0.is_zero();
        if is_on && http == Some(PlainHttp::Allow) {
            let reason = "conflicts with http = \"allow\", because browsers would stop using plain HTTP: remove one \
                of the two, or clear HSTS with hsts = \"0s\"";
            return Err(("hsts", reason.to_owned()));
        }
        if self.preload && (self.max_age.0 < PRELOAD_MAX_AGE_MIN || !self.subdomains) {
            let reason = "browser preload lists require subdomains = true \
                          and a max_age of 365d or more";
            return Err(("hsts.preload", reason.to_owned()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Site;

    fn site(text: &str) -> Result<Site, String> {
        let known = "name = 'a'\nhosts = ['a.test']\norigins = ['http://o']\n";
        let site: Site =
            toml::from_str(&format!("{known}{text}")).map_err(|e| e.message().to_owned())?;
        site.check().map_err(|error| error.to_string())?;
        Ok(site)
    }

    #[test]
    fn hsts_is_a_duration_or_a_table() {
        for (text, value, json) in [
            ("hsts = '365d'", "max-age=31536000", r#""365d""#),
            ("hsts = '0s'", "max-age=0", r#""0ms""#),
            (
                "hsts = { max_age = '2d', subdomains = true }",
                "max-age=172800; includeSubDomains",
                r#"{"max_age":"2d","subdomains":true}"#,
            ),
            (
                "hsts = { max_age = '730d', subdomains = true, preload = true }",
                "max-age=63072000; includeSubDomains; preload",
                r#"{"max_age":"730d","subdomains":true,"preload":true}"#,
            ),
            // RFC 6797 §11.2: how to turn HSTS off.
            ("http = 'allow'\nhsts = '0s'", "max-age=0", r#""0ms""#),
            ("http = 'refuse'\nhsts = '1d'", "max-age=86400", r#""1d""#),
        ] {
            let hsts = site(text).unwrap().hsts.unwrap();
            assert_eq!(hsts.value(), value, "{text}");
            assert_eq!(serde_json::to_string(&hsts).unwrap(), json, "{text}");
            assert_eq!(serde_json::from_str::<Hsts>(json).unwrap(), hsts, "{text}");
        }
    }

    #[test]
    fn ineffective_settings_are_rejected_with_a_hint() {
        for (text, message) in [
            ("http = 'allow'\nhsts = '365d'", "remove one"),
            ("hsts = '4000d'", "hsts"),
            ("hsts = 'long'", "long"),
            ("hsts = 31536000", "write \"31536000s\""),
            ("hsts = { subdomains = true }", "max_age"),
            (
                "hsts = { max_age = '1d', sub_domains = true }",
                "sub_domains",
            ),
            (
                "hsts = { max_age = '365d', preload = true }",
                "subdomains = true",
            ),
            (
                "hsts = { max_age = '364d', subdomains = true, preload = true }",
                "365d or more",
            ),
            ("http = 'deny'", "refuse"),
            ("tls = true", "expected \"auto\", \"internal\", or"),
        ] {
            let error = site(text).unwrap_err();
            assert!(error.contains(message), "{text}: {error}");
        }
    }
}
