//! A compact list that scales to thousands of sites: names, hosts, and who changed them when. Pure.

use schemars::JsonSchema;
use serde::Serialize;
use site::switches::Switches;

use crate::sites::snapshot::Snapshot;

/// The response to `GET /v1/sites?brief=true`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "SitesInBrief")]
pub(in crate::api) struct BriefList<'a> {
    /// The version of the whole site set.
    version: u64,
    sites: Vec<BriefSite<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
struct BriefSite<'a> {
    name: &'a str,
    hosts: &'a [String],
    /// The site's `tls` setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<&'a str>,
    version: u64,
    /// Time of the last change, in Unix milliseconds.
    changed_at: u64,
    changed_by: &'a str,
    /// The control plane whose configuration file defines the site.
    #[serde(skip_serializing_if = "Option::is_none")]
    in_file_of: Option<&'a str>,
    /// The site's switches, if one is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    switches: Option<&'a Switches>,
}

impl<'a> BriefList<'a> {
    /// Lists the sites of a snapshot, sorted by name.
    pub(super) fn of(snapshot: &'a Snapshot) -> Self {
        let sites = snapshot.records().filter_map(|record| {
            let site = record.site.as_deref()?;
            Some(BriefSite {
                name: &site.name,
                hosts: &site.hosts,
                tls: site.tls.as_deref(),
                version: record.version,
                changed_at: record.at_ms,
                changed_by: &record.by,
                in_file_of: record.file().map(String::as_str),
                switches: Some(&record.switches).filter(|switches| !switches.is_off()),
            })
        });
        Self {
            version: snapshot.version(),
            sites: sites.collect(),
        }
    }
}
