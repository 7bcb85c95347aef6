//! The health check of a site's origins. No I/O.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::quantity::Span;

use crate::{
    field_error::{FieldError, TEXT_BYTES_MAX},
    keys::{SHOWN, URL},
    origin::Origin,
    statuses::{STATUSES_MAX, Statuses},
};

/// Bounds of [`HealthRule::interval`]. More frequent checks would load the origin, and rarer ones are useless.
const HEALTH_INTERVAL: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3_600);
/// Longest [`HealthRule::timeout`].
const HEALTH_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Maximum number of consecutive results required to change an origin's health. More would take hours.
const HEALTH_AFTER_MAX: u32 = 20;

/// `[site.health]`: each node checks the health of each origin. An unhealthy origin is used only if no other is
/// healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct HealthRule {
    /// The path and query that each edge requests as a health check.
    #[schemars(extend("key" = URL))]
    pub path: String,
    /// The time between health checks. A random tenth is added or subtracted.
    #[serde(default = "interval")]
    #[schemars(extend("key" = SHOWN))]
    pub interval: Span,
    /// The timeout of a health check, including connecting.
    #[serde(default = "timeout")]
    #[schemars(extend("key" = SHOWN))]
    pub timeout: Span,
    /// The statuses that count as healthy.
    #[serde(default = "expect")]
    #[schemars(extend("key" = SHOWN))]
    pub expect: Vec<Statuses>,
    /// Consecutive passed checks after which an origin is healthy again.
    #[serde(default = "healthy_after")]
    #[schemars(extend("key" = SHOWN))]
    pub healthy_after: u32,
    /// Consecutive failed checks after which an origin is unhealthy.
    #[serde(default = "unhealthy_after")]
    #[schemars(extend("key" = SHOWN))]
    pub unhealthy_after: u32,
}

const fn interval() -> Span {
    Span(Duration::from_secs(10))
}

const fn timeout() -> Span {
    Span(Duration::from_secs(2))
}

fn expect() -> Vec<Statuses> {
    vec![Statuses {
        first: 200,
        last: 399,
    }]
}

const fn healthy_after() -> u32 {
    2
}

const fn unhealthy_after() -> u32 {
    3
}

impl HealthRule {
    /// Creates a check of `path` with default settings.
    pub fn new(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            interval: interval(),
            timeout: timeout(),
            expect: expect(),
            healthy_after: healthy_after(),
            unhealthy_after: unhealthy_after(),
        }
    }

    /// Checks whether this response status counts as healthy.
    pub fn expects(&self, status: u16) -> bool {
        let within = |statuses: &Statuses| (statuses.first..=statuses.last).contains(&status);
        self.expect.iter().any(within)
    }

    /// Checks that the path can name an object in each bucket among `origins`.
    pub(crate) fn check_buckets(&self, origins: &[Origin]) -> Result<(), FieldError> {
        let path = self.path.split('?').next().unwrap_or_default();
        let mut buckets = origins.iter().filter_map(|origin| origin.s3.as_ref());
        if buckets.any(|bucket| bucket.object_path("", path).is_none()) {
            let reason = format!(
                "{path:?} is not an object in the bucket; name one, such as \"/index.html\""
            );
            return Err(("health.path", reason));
        }
        Ok(())
    }

    pub(crate) fn check(&self) -> Result<(), FieldError> {
        let path = &self.path;
        let fits = path.starts_with('/')
            && path.len() <= TEXT_BYTES_MAX
            && path.parse::<http::uri::PathAndQuery>().is_ok();
        if !fits {
            let reason = format!("{path:?} is not a path such as \"/healthz\"");
            return Err(("health.path", reason));
        }
        if !HEALTH_INTERVAL.contains(&self.interval.0) {
            let reason = format!("must be 1s to 1h, not {}", self.interval);
            return Err(("health.interval", reason));
        }
        if self.timeout.0.is_zero() || self.timeout.0 > HEALTH_TIMEOUT_MAX {
            let reason = format!("must be over 0s and at most 1m, not {}", self.timeout);
            return Err(("health.timeout", reason));
        }
        if !(1..=STATUSES_MAX).contains(&self.expect.len()) {
            let reason = format!("needs 1 to {STATUSES_MAX}, has {}", self.expect.len());
            return Err(("health.expect", reason));
        }
        for (field, count) in [
            ("health.healthy_after", self.healthy_after),
            ("health.unhealthy_after", self.unhealthy_after),
        ] {
            if !(1..=HEALTH_AFTER_MAX).contains(&count) {
                return Err((
                    field,
                    format!("must be 1 to {HEALTH_AFTER_MAX}, not {count}"),
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_health_check_of_a_bucket_names_an_object() {
        let origins = [toml::from_str("url = 'http://a'\ns3 = { bucket = 'b' }").unwrap()];
        assert!(HealthRule::new("/a?b/").check_buckets(&origins).is_ok());
        assert!(HealthRule::new("/").check_buckets(&origins).is_err());
        assert!(
            HealthRule::new("/")
                .check_buckets(&["http://a".into()])
                .is_ok()
        );
    }
}
