//! The values of a `check` rule, which sends each request to another service for a decision.

use std::{ops::RangeInclusive, time::Duration};

use http::{HeaderMap, HeaderValue, Uri};
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::{path::encoded, pattern::quote_for_error, quantity::Span};

use super::{Access, Action, Count};
use crate::{
    field_error::{FieldError, TEXT_BYTES_MAX, bounded, each, header_names},
    headers,
    keys::SHOWN,
    origin::Origin,
    rules::Pattern,
};

/// Default and bounds of [`Access::timeout`].
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(60);
/// Bounds of [`Remember::duration`].
const DURATIONS: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(24 * 60 * 60);
/// Default and maximum of [`Access::body_max`]. Each pending upload keeps that much in memory.
const BODY_BYTES_DEFAULT: usize = 64 << 10;
const BODY_BYTES_MAX: u64 = 1 << 20;
/// The placeholder for the visitor's URL in [`Access::sign_in`].
const URL: &str = "{url}";

/// The protocol of an access service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Protocol {
    /// Forward authentication: a 2xx allows the request, and other responses go to the visitor.
    Forward,
    /// The protocol of CrowdSec's firewall (AppSec).
    Crowdsec,
}

/// The outcome of a request while its access service fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum OnError {
    /// The request gets 503.
    Deny,
    /// The request passes unchecked.
    Allow,
}

/// How an edge remembers that an access service has allowed a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct Remember {
    /// For how long. A sign-out takes effect within this time.
    #[serde(rename = "for")]
    #[schemars(extend("key" = SHOWN))]
    pub duration: Span,
    /// The cookies that identify a session; a final `*` matches any ending.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("key" = SHOWN))]
    pub cookies: Vec<Pattern>,
    /// The URLs that one decision covers. Absent: one URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub scope: Option<Scope>,
}

/// The URLs that a remembered decision covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum Scope {
    /// The URL that was checked.
    Url,
    /// All URLs of the rule.
    Rule,
}

impl Access {
    /// Checks whether the rule's service is CrowdSec's firewall.
    pub fn is_crowdsec(&self) -> bool {
        self.protocol == Some(Protocol::Crowdsec)
    }

    /// Checks whether the rule applies only to requests that are fetched or forwarded.
    pub fn is_for_misses(&self) -> bool {
        self.count == Some(Count::Misses)
    }

    /// Checks whether the rule's service decides who may see a URL, as opposed to filtering attacks.
    pub fn authenticates(&self) -> bool {
        self.action == Action::Check && !self.is_crowdsec() && !self.is_for_misses()
    }

    /// Checks whether requests pass while the rule's service fails.
    pub fn fails_open(&self) -> bool {
        self.on_error == Some(OnError::Allow)
    }

    /// Returns how long a permission with these copied headers is remembered. One without the expected identity may be
    /// for a public page, so it must not cover the whole rule.
    pub fn remembers_for(&self, identity: &HeaderMap) -> Option<Duration> {
        let remember = self.remember.as_ref()?;
        let is_anonymous = !self.copy.is_empty() && identity.values().all(HeaderValue::is_empty);
        (!is_anonymous || remember.scope != Some(Scope::Rule)).then_some(remember.duration.0)
    }

    /// Returns the time limit for the service's response.
    pub fn service_timeout(&self) -> TimeLimit {
        TimeLimit(self.timeout.map_or(TIMEOUT_DEFAULT, |timeout| timeout.0))
    }

    /// Returns how many bytes of a request body the service gets.
    pub fn inspected_bytes(&self) -> usize {
        match self.body_max {
            _ if !self.is_crowdsec() => 0,
            Some(size) => size.0.min(BODY_BYTES_MAX) as usize,
            None => BODY_BYTES_DEFAULT,
        }
    }

    /// Returns the sign-in page for a visitor of `target` at `site` (`https://host`), with the way back. A page on the
    /// same site gets only the target, because services refuse whole URLs unless their host is listed.
    pub fn sign_in_url(&self, site: &str, target: &str) -> Option<String> {
        let page = self.sign_in.as_deref()?;
        let site = if page.starts_with('/') { "" } else { site };
        let back = encoded(format!("{site}{target}"), |byte| {
            byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
        });
        let has_way_back = [URL, "?rd=", "&rd="].iter().any(|own| page.contains(own));
        Some(match (has_way_back, page.contains('?')) {
            (true, _) => page.replace(URL, &back),
            (false, true) => format!("{page}&rd={back}"),
            (false, false) => format!("{page}?rd={back}"),
        })
    }

    /// Checks the keys of a `check` rule.
    pub(super) fn check_service(&self) -> Result<(), FieldError> {
        let Some(service) = &self.service else {
            return Ok(());
        };
        check_url(service).map_err(|reason| ("access.service", reason))?;
        self.check_combinations()?;
        header_names("access.copy", &self.copy)?;
        bounded("access.copy", &self.copy)?;
        let wanted = "a header with the visitor's identity, such as \"Remote-User\"";
        each("access.copy", &self.copy, wanted, headers::may_be_copied)?;
        if !TIMEOUTS.contains(&self.service_timeout().0) {
            return Err(("access.timeout", "must be over 0s and at most 1m".into()));
        }
        if let Some(size) = self.body_max.filter(|size| size.0 > BODY_BYTES_MAX) {
            let reason = format!("must be at most 1MiB, not {size}");
            return Err(("access.body_max", reason));
        }
        if let Some(remember) = &self.remember {
            bounded("access.remember.cookies", &remember.cookies)?;
            if !DURATIONS.contains(&remember.duration.0) {
                let reason = format!("must be over 0s and at most 1d, not {}", remember.duration);
                return Err(("access.remember.for", reason));
            }
        }
        let wanted = "a path such as \"/oauth2/start\", nor a URL; it may contain {url}";
        each("access.sign_in", self.sign_in.as_slice(), wanted, is_page)
    }

    /// Refuses keys that cannot take effect, or that are not safe, with the other keys of the rule.
    fn check_combinations(&self) -> Result<(), FieldError> {
        let for_users = [
            ("access.copy", !self.copy.is_empty()),
            ("access.remember", self.remember.is_some()),
            ("access.sign_in", self.sign_in.is_some()),
        ];
        let for_users = for_users.iter().find(|(_, is_set)| *is_set);
        let only_crowdsec = "only possible with protocol = \"crowdsec\"";
        let (field, reason) = match (self.is_crowdsec(), for_users) {
            (true, Some((field, _))) => (*field, "only possible with protocol = \"forward\""),
            (true, None) if self.keys.len() != 1 => (
                "access.keys",
                "needs the one key from `cscli bouncers add`; for example [{ file = \"bouncer.key\" }]",
            ),
            (false, _) if !self.keys.is_empty() => ("access.keys", only_crowdsec),
            (false, _) if self.body_max.is_some() => ("access.body_max", only_crowdsec),
            (false, Some((field, _))) if self.is_for_misses() => (
                *field,
                "not possible with count = \"misses\", which serves cache hits to everybody; remove `count`",
            ),
            _ if self.fails_open() && !self.copy.is_empty() => (
                "access.on_error",
                "\"allow\" is not possible with `copy`: the origin would get requests without an identity",
            ),
            _ => return Ok(()),
        };
        Err((field, reason.to_owned()))
    }
}

/// Refuses a condition on a copied header. Conditions are evaluated before any service has responded.
pub(crate) fn check_identity_conditions(rules: &[Access]) -> Result<(), FieldError> {
    let is_copied = |name: &&String| {
        let mut copied = rules.iter().flat_map(|rule| &rule.copy);
        copied.any(|own| own.eq_ignore_ascii_case(name))
            && !name.eq_ignore_ascii_case("authorization")
    };
    let mut conditions = rules.iter().flat_map(|rule| rule.headers.keys());
    conditions.find(is_copied).map_or(Ok(()), |name| {
        let reason = format!(
            "{name:?} is in `copy`, so a condition never sees it; let the service decide by it"
        );
        Err(("access.headers", reason))
    })
}

/// Checks a service, which is an origin whose URL may have a path and a query.
fn check_url(service: &Origin) -> Result<(), String> {
    let has_own_connection = service.path().is_some() || service.fingerprint.is_some();
    if service.s3.is_some() || service.backup || service.weight != 1 || has_own_connection {
        return Err("takes only the keys url, tunnel, host, sni and http2".to_owned());
    }
    if service.url.parse::<Uri>().is_err() || service.url.len() > TEXT_BYTES_MAX {
        let shown = quote_for_error(service.name());
        return Err(format!(
            "{shown} is not a URL such as \"http://10.0.0.9:4180/oauth2/auth\""
        ));
    }
    let server = Origin {
        url: Vec::from_iter(service.name().split('/').take(3)).join("/"),
        ..service.clone()
    };
    server.check().map_err(|(_, reason)| reason)
}

fn is_page(page: &str) -> bool {
    let page = page.replace(URL, "");
    let is_absolute = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    (page.starts_with('/') && !page.starts_with("//") || page.parse().is_ok_and(is_absolute))
        && page.len() <= TEXT_BYTES_MAX
        && !page.contains([' ', '{', '$', '#'])
        && HeaderValue::try_from(page).is_ok()
}

#[cfg(test)]
mod tests;
