//! `GET /v1/requests`: the recent requests of all edges, filtered and grouped. The control plane stores none of them.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
    http::{Method, StatusCode},
};
use membership::node::NodeId;
use runtime::timer::TimeLimit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::{
    EdgeRequests, Grouping, REQUEST_ROWS_MAX, REQUESTS, RequestFilter, RequestRow, RuleCount,
    SampleQuery,
};

use super::{
    ApiError, App, blocking,
    error::truncated,
    explain::FailedEdge,
    extract::bad_query,
    paths::Paths,
    route::{Route, Values},
};
use crate::{
    access::rights::{Caller, Permission},
    nodes::edge_client::query::EdgeQuery,
    sites::SiteRejection,
    store::json,
};

/// Timeout for the responses of the edges.
const EDGE_TIMEOUT: TimeLimit = TimeLimit::from_secs(3);
/// Maximum size of an edge's response: the most rows, each of the largest size.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The parameters whose values can be invalid.
const TYPED_PARAMETERS: [&str; 8] = [
    "status", "rule", "cache", "address", "since", "by", "slowest", "limit",
];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, REQUESTS, list, Permission::Requests)
            .label("requests")
            .id("recentRequests")
            .summary("Lists or groups the sampled requests of all edges. A purge token sees only its sites. Only an admin \
                 token sees paths, and can filter by them.")
            .query("site", Values::Text, "Only this site.")
            .query("status", Values::Text, "Only this status or range: `403`, `5xx`, `400-499`.")
            .query("rule", Values::From(1), "Only requests that the access rule with this number has refused.")
            .query("cache", Values::OneOf(&["uncached", "hit", "stale", "revalidated", "miss", "collapsed", "pass", "error", "aborted"]),
                "Only this cache result; `uncached` is every GET or HEAD that was fetched.")
            .query("path", Values::Text, "Only URLs that contain this text.")
            .query("agent", Values::Text, "Only agents that contain this text, in any case.")
            .query("address", Values::Text, "Only clients with this address, or in this network.")
            .query("country", Values::Text, "Only clients in this country; `??` for unknown.")
            .query("since", Values::Text, "Only requests of this last period, such as `10m`.")
            .query("by", Values::OneOf(&["site", "status", "rule", "cache", "path", "agent", "address", "country"]),
                "Group the requests.")
            .query("slowest", Values::Flag, "Sort by the time to the first byte; groups by their total time.")
            .query("limit", Values::UpTo(REQUEST_ROWS_MAX), "Maximum number of rows; 50 by default.")
            .returns::<RecentRequests>(200, "The newest requests, or the largest groups.")
            .errors(&[400, 404, 503]),
    ]
}

/// The response to `GET /v1/requests`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RecentRequests {
    /// The estimated number of matching requests.
    pub requests: u64,
    /// The newest requests, or the largest groups.
    pub rows: Vec<RequestRow>,
    /// The exact counters of the access rules that have refused requests, whatever the filter says besides `site`.
    pub rules: Vec<RuleCount>,
    /// The edges whose requests are missing.
    pub unanswered: Vec<FailedEdge>,
}

/// Queries all live edges, and responds with their combined rows.
async fn list(
    State(app): State<Arc<App>>,
    paths: Paths,
    caller: Caller,
    filter: Result<Query<RequestFilter>, QueryRejection>,
) -> Result<Json<RecentRequests>, ApiError> {
    let Query(filter) = filter.map_err(|error| bad_query(&error, &TYPED_PARAMETERS))?;
    if filter
        .limit
        .is_some_and(|limit| !(1..=REQUEST_ROWS_MAX).contains(&limit))
    {
        let reason = format!("must be 1 to {REQUEST_ROWS_MAX}");
        return Err(ApiError::parameter("limit", reason));
    }
    // The number of matches would reveal a path, one character at a time.
    if paths == Paths::Hidden && filter.path.is_some() {
        let reason = "paths can be private, so this filter requires a token with role admin";
        return Err(ApiError::field(StatusCode::FORBIDDEN, "path", reason));
    }
    let (own_sites, _) = caller.scope();
    let sites = (!own_sites.is_empty()).then(|| own_sites.to_vec());
    if let Some(site) = &filter.site {
        if sites.as_ref().is_some_and(|own| !own.contains(site)) {
            let reason = format!("{} may only see {}", caller.name, own_sites.join(", "));
            return Err(ApiError::field(StatusCode::FORBIDDEN, "site", reason));
        }
        if app.sites.snapshot().site(site).is_none() {
            return Err(SiteRejection::Unknown(truncated(site)).into());
        }
    }
    let query = EdgeQuery {
        target: REQUESTS,
        timeout: EDGE_TIMEOUT.get(),
        bytes_max: RESPONSE_BYTES_MAX,
    };
    let body = json(&SampleQuery {
        filter: filter.clone(),
        sites,
    });
    let _permit = app.query_slot().await?;
    let mut responses = app.edges.post_all(app.live_edges(), query, body).await;
    responses.extend(app.silent_edges());
    let mut recent = blocking(move || combine(&filter, paths, responses)).await?;
    for RequestRow { last, .. } in &mut recent.rows {
        let locate = |address| app.places.locate(address).location?.country;
        last.country = last.country.take().or_else(|| locate(last.address?));
    }
    Ok(Json(recent))
}

fn combine(
    filter: &RequestFilter,
    paths: Paths,
    responses: Vec<(NodeId, Result<EdgeRequests, String>)>,
) -> RecentRequests {
    let mut all = RecentRequests::default();
    let mut rules: BTreeMap<_, u64> = BTreeMap::new();
    for (node, response) in responses {
        match response {
            Ok(edge) => {
                all.requests = all.requests.saturating_add(edge.requests);
                for mut row in edge.rows {
                    row.last.url = paths.apply(row.last.url);
                    if filter.by == Some(Grouping::Path) {
                        row.group = row.group.map(|group| paths.apply(group));
                    }
                    all.rows.push(row);
                }
                for count in edge.rules {
                    let total = rules.entry((count.site, count.rule)).or_default();
                    *total = total.saturating_add(count.refused);
                }
            }
            Err(why) => all.unanswered.push(FailedEdge { node, why }),
        }
    }
    let rules = rules.into_iter();
    RecentRequests {
        rows: filter.combine(all.rows),
        rules: rules
            .map(|((site, rule), refused)| RuleCount {
                site,
                rule,
                refused,
            })
            .collect(),
        ..all
    }
}
