//! The preview of site changes: sends a draft to the edges, and combines what their recent requests would get.
//!
//! Every change through the API has one, unless its [`MODE_HEADER`] says otherwise. `POST /v1/preview` previews the sites
//! of a configuration file, which the API cannot change. So does a reload.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderName, Method, StatusCode},
};
use membership::node::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use site::{Site, access::lifted_protections};
use tracing::info;
use wire::{
    DRAFT_BYTES_MAX, EdgePreview, Effect, PREVIEW, Preview, Severity, SiteChangeResponse,
    SiteDraft, timeouts,
};

use super::{REQUEST_BYTES_MAX, body::parse_sites, cluster_members};
use crate::{
    access::rights::Permission,
    api::{ApiError, App, blocking, complexity::BATCH_VALUES_MAX, extract::JsonBody, route::Route},
    nodes::edge_client::query::EdgeQuery,
    sites::{SiteRejection, change::ConditionalEdit},
    store::json,
};

/// The request header that selects what a change does about its preview: `warn`, `refuse` or `skip`. Earlier releases
/// ignore it, which they would not do with a query parameter.
pub(crate) const MODE_HEADER: HeaderName = HeaderName::from_static("cdn-preview");
/// The `field` of the error with which a harmful change is refused.
pub(crate) const REFUSAL_FIELD: &str = "preview";
/// Maximum size of an edge's response.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Minimum number of requests with a notable effect for it to be harmful.
const MAJORITY_MIN: u64 = 10;
/// The first generation of site keys whose edges try only cached URLs. Older edges must try none.
const SAFE_TRIALS_SINCE: u32 = 15;

pub(in crate::api) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::POST, PREVIEW, of_file, Permission::Admin)
            .label("sites")
            .id("previewFile")
            .summary("Tries the sites of a control plane's configuration file on recent requests. Nothing is changed.")
            .takes::<FileDraft>(REQUEST_BYTES_MAX)
            .returns::<Previews>(200, "The effects on each site that differs.")
            .errors(&[400, 413, 415, 422]),
    ]
}

/// The body of `POST /v1/preview`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileDraft<S = Site> {
    /// The control plane whose configuration file has the sites.
    pub node: String,
    /// All sites of the file.
    pub sites: Vec<S>,
}

/// The response to `POST /v1/preview`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Previews {
    /// The previews, by the name of each changed site and of each site that loses requests to one.
    pub sites: BTreeMap<String, Preview>,
    /// The reason why the change could not be tried on the requests of a running edge.
    #[serde(skip)]
    failure: Option<String>,
}

/// Previews the sites of a configuration file.
async fn of_file(
    State(app): State<Arc<App>>,
    JsonBody(file): JsonBody<FileDraft<Map<String, Value>>, BATCH_VALUES_MAX>,
) -> Result<Json<Previews>, ApiError> {
    let requested = blocking(move || parse_sites(file.sites)).await??;
    let sites = app.sites.clone();
    let draft = blocking(move || sites.draft_of_file(&requested, &file.node)).await?;
    let draft = draft.map_err(SiteRejection::from)?;
    let has_trials = draft.trial_urls > 0;
    let mut previews = Previews::of_draft(&app, draft).await?;
    for preview in previews.sites.values_mut().filter(|_| !has_trials) {
        let reason = "the new origins: a preview obeys origins.allow_private, and sends them no secrets from files";
        preview.skip(reason.to_owned());
    }
    Ok(Json(previews))
}

/// Returns the warnings about a reload that makes `configured` the sites of this control plane's file. Logs what it
/// cannot check.
pub(crate) async fn reload_warnings(app: &App, configured: Vec<Site>) -> Vec<String> {
    let sites = app.sites.clone();
    let node = app.config.id.clone();
    let previewing = async {
        let draft = blocking(move || sites.draft_of_reload(configured, node.as_str())).await?;
        Previews::of_draft(app, draft.map_err(SiteRejection::from)?).await
    };
    // The reload itself reports invalid sites.
    let previews = previewing.await.unwrap_or_default();
    for (site, preview) in &previews.sites {
        for reason in &preview.not_checked {
            info!(site, reason, "not checked by the preview of the reload");
        }
    }
    previews.warnings().collect()
}

fn not_checked(edge: &NodeId, reason: &str) -> String {
    format!("the requests of {edge}: {reason}")
}

impl Previews {
    /// Previews changes before they are made, as the request's `headers` ask.
    ///
    /// # Errors
    ///
    /// The changes are invalid, or the request asks to refuse harmful ones, and they are harmful or cannot be checked.
    pub(super) async fn of_changes(
        app: &App,
        headers: &HeaderMap,
        edits: &[ConditionalEdit],
    ) -> Result<Self, ApiError> {
        let refuses = match headers.get(MODE_HEADER).map(|value| value.as_bytes()) {
            None | Some(b"warn") => false,
            Some(b"refuse") => true,
            Some(b"skip") => return Ok(Self::default()),
            Some(_) => {
                let reason = "must be warn, refuse or skip";
                return Err(ApiError::parameter(MODE_HEADER.as_str(), reason));
            }
        };
        let draft = app
            .sites
            .draft(edits.to_vec(), &cluster_members(app))
            .await?;
        let previews = Self::of_draft(app, draft).await?;
        let failure = previews.failure.iter();
        let unchecked = failure.map(|reason| format!("the preview could not check {reason}"));
        let warnings = Vec::from_iter(previews.warnings().chain(unchecked));
        if refuses && !warnings.is_empty() {
            let reason = warnings.join("\n");
            return Err(ApiError::of_field(
                StatusCode::CONFLICT,
                REFUSAL_FIELD,
                reason,
            ));
        }
        Ok(previews)
    }

    async fn of_draft(app: &App, mut draft: SiteDraft) -> Result<Self, ApiError> {
        let now = app.sites.snapshot();
        let names = draft
            .sites
            .iter()
            .map(|site| &site.name)
            .chain(&draft.deleted);
        let existing = names.filter(|name| now.site(name).is_some());
        let mut previews = Self {
            sites: existing
                .map(|name| (name.clone(), Preview::default()))
                .collect(),
            failure: None,
        };
        previews.add_lifted_protections(now.map().sites(), &draft.sites);
        // A new site has no requests, unless it takes hosts from another.
        let takes_hosts = |site: &Site| {
            site.hosts
                .iter()
                .any(|host| now.map().select(host).is_some())
        };
        if previews.sites.is_empty() && !draft.sites.iter().any(takes_hosts) {
            return Ok(previews);
        }
        let edges = app.live_edges();
        if edges.is_empty() {
            let reason = "all requests: the control plane knows no running edge";
            previews.skip(reason);
            // An edge that gossip does not show may still be serving.
            previews.failure = (!app.silent_edges::<()>().is_empty()).then(|| reason.to_owned());
            return Ok(previews);
        }
        let older = app.topology().lacking_site_keys();
        let (mut edges, mut others): (Vec<_>, Vec<_>) = edges.into_iter().partition(|(id, _)| {
            older
                .get(id)
                .is_none_or(|(_, keys)| *keys >= SAFE_TRIALS_SINCE)
        });
        if edges.is_empty() {
            previews.skip("the origin's responses: all edges run an older version");
        }
        // Each edge that tries URLs gets an equal share of them.
        others.extend(edges.split_off(edges.len().min(draft.trial_urls)));
        draft.trial_urls /= edges.len().max(1);
        let (with_trials, without) = blocking(move || {
            let with_trials = json(&draft);
            draft.trial_urls = 0;
            (with_trials, json(&draft))
        })
        .await?;
        if with_trials.len() > DRAFT_BYTES_MAX {
            let reason = "all requests: the change is too large; apply fewer sites at a time";
            previews.skip(reason);
            previews.failure = Some(reason.to_owned());
            return Ok(previews);
        }
        let query = EdgeQuery {
            target: PREVIEW,
            timeout: timeouts::PREVIEW.get(),
            bytes_max: RESPONSE_BYTES_MAX,
        };
        let (first, rest) = tokio::join!(
            app.edges.post_all(edges, query, with_trials),
            app.edges.post_all(others, query, without),
        );
        let mut responses = first.iter().chain(&rest);
        previews.failure = responses
            .find_map(|(node, response)| Some(not_checked(node, response.as_ref().err()?)));
        previews.combine(first.into_iter().chain(rest).chain(app.silent_edges()));
        Ok(previews)
    }

    /// Adds the protections that `drafts` let somebody past. That needs no recent requests.
    fn add_lifted_protections(&mut self, current: &[Arc<Site>], drafts: &[Site]) {
        let drafts = BTreeMap::from_iter(drafts.iter().map(|site| (&site.name, site)));
        for site in current {
            let Some(draft) = drafts.get(&site.name) else {
                continue;
            };
            for result in lifted_protections(site, draft) {
                self.sites
                    .entry(site.name.clone())
                    .or_default()
                    .add(Effect {
                        result,
                        severity: Severity::Harmful,
                        is_from_trial: false,
                        count: 0,
                        examples: Vec::new(),
                    });
            }
        }
    }

    /// Adds the responses of all edges, and rates the effects that concern most of a site's visitors as harmful.
    fn combine(&mut self, responses: impl Iterator<Item = (NodeId, Result<EdgePreview, String>)>) {
        let mut failures = Vec::new();
        for (node, response) in responses {
            match response {
                Ok(sites) => {
                    for (site, preview) in sites {
                        self.sites.entry(site).or_default().merge(preview);
                    }
                }
                Err(why) => failures.push(not_checked(&node, &why)),
            }
        }
        for failure in failures {
            self.skip(&failure);
        }
        for preview in self.sites.values_mut() {
            let of_visitors = preview.requests.saturating_sub(preview.from_robots);
            for effect in &mut preview.effects {
                let is_majority = effect.count >= MAJORITY_MIN && effect.count > of_visitors / 2;
                if effect.severity == Severity::Notable && is_majority {
                    effect.severity = Severity::Harmful;
                }
            }
            let effects = &mut preview.effects;
            effects.sort_by_key(|effect| (effect.severity, std::cmp::Reverse(effect.count)));
        }
    }

    fn skip(&mut self, reason: &str) {
        for preview in self.sites.values_mut() {
            preview.skip(reason.to_owned());
        }
    }

    /// Describes each harmful effect in a sentence that starts with its site.
    fn warnings(&self) -> impl Iterator<Item = String> {
        self.sites.iter().flat_map(|(site, preview)| {
            (preview.warnings()).map(move |warning| format!("site {site}: {warning}"))
        })
    }

    /// Adds each preview to the result of its site. The first result also gets the warnings about unchanged sites.
    pub(super) fn add_to(mut self, results: &mut [SiteChangeResponse]) {
        for result in results.iter_mut() {
            result.preview = self.sites.remove(&result.site);
            (result.warnings).extend(result.preview.iter().flat_map(Preview::warnings));
        }
        if let Some(first) = results.first_mut() {
            first.warnings.extend(self.warnings());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notable_effect_is_harmful_if_it_concerns_most_visitors_of_the_cluster() {
        let edge = |requests, from_robots, count| {
            let effect = Effect {
                result: "be redirected".to_owned(),
                severity: Severity::Notable,
                is_from_trial: false,
                count,
                examples: Vec::new(),
            };
            let preview = Preview {
                requests,
                from_robots,
                effects: vec![effect],
                ..Preview::default()
            };
            Ok(EdgePreview::from([("www".to_owned(), preview)]))
        };
        for (edges, warnings) in [
            ([edge(20, 0, 20), edge(100, 0, 0)], 0),
            ([edge(20, 0, 20), edge(100, 90, 0)], 1),
            ([edge(5, 0, 5), edge(0, 0, 0)], 0),
            ([edge(20, 0, 20), Err("it is busy".to_owned())], 1),
        ] {
            let failures = edges.iter().filter(|edge| edge.is_err()).count();
            let mut previews = Previews::default();
            previews.combine(edges.into_iter().map(|edge| ("a".parse().unwrap(), edge)));
            assert_eq!(previews.warnings().count(), warnings, "{previews:?}");
            assert_eq!(previews.sites["www"].not_checked.len(), failures);
        }
    }
}
