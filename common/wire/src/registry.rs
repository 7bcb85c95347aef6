//! Requests and responses for changes to the site registry.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response to a site change, and to `POST /v1/sites/{name}/check`, which changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteChanged")]
pub struct SiteChangeResponse {
    /// The site's name.
    pub site: String,
    /// The site's new version; for a check, its current version.
    pub version: u64,
    /// The new version of the whole site set; for a check, its current version.
    pub set_version: u64,
    /// Whether the site differs from the previous version.
    pub changed: bool,
    /// The differences.
    pub diff: Vec<SiteDifference>,
    /// Warnings for the operator, such as hosts that cannot get a certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// A plain-language description of the site; only in a check of a single site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub means: Vec<String>,
    /// The effects of the change on recent requests; absent without a preview. The harmful ones are in `warnings` too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<super::Preview>,
}

/// The body of `POST /v1/sites`: sites to create or replace together or, with `?check=true`, only to validate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SitesPut {
    /// The sites, each with its name.
    #[schemars(with = "Vec<site::Site>")]
    pub sites: Vec<serde_json::Map<String, serde_json::Value>>,
    /// The version that each named site must currently have; 0 if the site must not exist.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub versions: BTreeMap<String, u64>,
}

/// The response to `POST /v1/sites`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SitesPutAnswer")]
pub struct SitesPutResponse {
    /// The result for each site, in request order.
    pub sites: Vec<SiteChangeResponse>,
}

/// One difference between two versions of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteDifference {
    /// The field, as a dotted path.
    pub field: String,
    /// The old value, or the element removed from a list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed: Option<serde_json::Value>,
    /// The new value, or the element added to a list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub added: Option<serde_json::Value>,
}

/// The response to `GET /v1/sites/{name}/history`: the site's versions, newest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteHistory {
    /// The site's name.
    pub site: String,
    /// The name of the control plane whose configuration file defines the site. Such a site can be changed only there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_file_of: Option<String>,
    /// The stored versions.
    pub versions: Vec<SiteVersion>,
}

/// One version of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SiteVersion {
    /// The version number: that of the site set in which this version first appeared.
    pub version: u64,
    /// When the version was created, in Unix milliseconds.
    pub at_ms: u64,
    /// The author of the change.
    pub by: String,
    /// The kind of change.
    pub action: SiteAction,
    /// Whether this version is served.
    pub current: bool,
}

/// The kind of change that created a version of a site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
pub enum SiteAction {
    /// The site was created or replaced through the API.
    Put,
    /// The site was loaded from the configuration file.
    File,
    /// An earlier version was restored.
    Rollback {
        /// The restored version.
        to: u64,
    },
    /// The site was deleted.
    Delete,
}

/// The body of `POST /v1/sites/{name}/rollback`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteRollback {
    /// The version to restore.
    pub version: u64,
}
