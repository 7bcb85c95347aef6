//! The site registry. `/v1/sites` supports `GET`, and `POST` for several sites atomically. `/v1/sites/{name}`
//! supports `GET` (`?version=N` for an earlier version), `PUT`, `DELETE`, `GET …/history`, `POST …/rollback`,
//! `POST …/adopt` and `POST …/check`. For its switches, see [`switches`]. A change has a [`preview`], except for
//! a rollback.
//!
//! A site is sent as JSON or TOML according to `Content-Type`, and returned according to `Accept`. Its version is its
//! `ETag`: with `If-Match`, a change requires that version; with `If-None-Match: *`, the site must be new.

pub(crate) mod body;
pub(super) mod brief;
pub(crate) mod deleted;
pub(crate) mod preview;
pub(crate) mod switches;

use std::{fmt::Display, sync::Arc};

use axum::{
    Json,
    extract::{FromRequestParts, Query, State, rejection::QueryRejection},
    http::{
        HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri,
        header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, VARY},
        request::Parts,
    },
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use purge::{Position, Purge, Scope};
use runtime::{headers::HeaderText as _, timer::TimeLimit};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use serde_json::Value;
use site::{Site, SiteSet, keys::newest_generation};
use tokio::time::Instant;
use wire::{
    CopyVersion, NODE_HEADER, PurgeWait, SITES, SITES_BYTES_MAX, SiteChangeResponse, SiteHistory,
    SiteRollback, SitesPut, SitesPutResponse,
};

use self::{
    body::{JSON, parse_edit, with_line},
    brief::BriefList,
    preview::Previews,
};
use super::{
    ApiError, App,
    authentication::sees_secrets,
    blocking,
    complexity::BATCH_VALUES_MAX,
    error::truncated,
    extract::{FullBody, PathName, from_json, from_json_within, members},
    rollback::check_copy,
    route::{
        IF_ABSENT, IF_VERSION, MAC, RequestHeader, ResponseHeader, Route, SITES_TIMEOUT, VERSION,
        Values, labelled, text,
    },
};
use crate::{
    access::rights::{Caller, Permission},
    sites::{ChangeError, Members, Precondition, SiteEdit, SiteRejection, snapshot::Snapshot},
    store::{StoreError, json, versions::Document},
};

/// Maximum size of a request for one site, in bytes. TOML with comments is longer than the stored site.
pub(crate) const REQUEST_BYTES_MAX: usize = 6 << 20;
/// The header in which the command line sends the author of a change.
pub(crate) const AUTHOR_HEADER: HeaderName = HeaderName::from_static("cdn-by");
/// Maximum length of an author's name, in characters.
const AUTHOR_CHARS_MAX: usize = 64;
/// The header with the version of the whole site set. A site's version is that of the set in which it last changed.
const SET_VERSION_HEADER: HeaderName = HeaderName::from_static(SET_VERSION.0);
const SET_VERSION: ResponseHeader = ("cdn-set-version", "The version of the site set.");
const IF_CHANGED: RequestHeader = (
    "If-None-Match",
    Values::Text,
    "Versions that the client already has.",
);
const PREVIEW_MODE: RequestHeader = (
    "CDN-Preview",
    Values::OneOf(&["warn", "refuse", "skip"]),
    "What to do if the change would harm recent requests: `warn` (the default), `refuse` with 409, or `skip` the preview.",
);

/// Returns the routes that read sites.
pub(super) fn reading_routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, SITES, list, Permission::Read)
            .id("sites")
            .summary("Lists all sites, with the version of the site set.")
            .header(IF_CHANGED)
            .query("keys", Values::From(1),
                "Omit site keys that are newer than this generation. Nodes send the newest generation that they know.")
            .query("brief", Values::Flag,
                "Return only names, hosts, and the author and time of the last change. The response has no ETag or MAC.")
            .responds(200, "The sites.")
            .with(JSON, list_schema)
            .responds(304, "Not modified.")
            .sets(VERSION)
            .sets(MAC),
        Route::new(Method::GET, format!("{SITES}/{{name}}"), show, Permission::Read)
            .id("site")
            .summary("Returns the current or an earlier version of a site; as TOML with `Accept: application/toml`. \
                 Comments are not preserved.")
            .query("version", Values::From(0), "An earlier version.")
            .returns::<Site>(200, "The site.")
            .with("application/toml", text)
            .sets(VERSION)
            .errors(&[400, 404, 503]),
        Route::new(Method::GET, format!("{SITES}/{{name}}/history"), history, Permission::Read)
            .id("siteHistory")
            .summary("Lists the versions of a site, newest first.")
            .returns::<SiteHistory>(200, "The versions.")
            .errors(&[404, 503]),
    ];
    labelled("sites", routes)
}

fn list_schema(types: &mut SchemaGenerator) -> Schema {
    json_schema!({"anyOf": [types.subschema_for::<SiteSet>(), types.subschema_for::<BriefList<'_>>()]})
}

/// Returns the routes that change sites.
pub(super) fn changing_routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::POST, SITES, replace_all, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("putSites")
            .summary("Creates or replaces any number of sites atomically.")
            .query("check", Values::Flag, "Only validate the sites, and return what would change.")
            .header(PREVIEW_MODE)
            .takes::<SitesPut>(SITES_BYTES_MAX)
            .returns::<SitesPutResponse>(200, "The changes that were made or, with `check`, would be made.")
            .errors(&[400, 409, 412, 413, 422, 503]),
        Route::new(Method::PUT, format!("{SITES}/{{name}}"), replace, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("putSite")
            .summary("Creates or replaces a site. Edges apply it within a second. The change is rejected if it conflicts \
                 with another site.")
            .header(IF_VERSION)
            .header(IF_ABSENT)
            .header(PREVIEW_MODE)
            .takes::<Site>(REQUEST_BYTES_MAX)
            .takes_as("application/toml", text)
            .returns::<SiteChangeResponse>(200, "Replaced, or unchanged.")
            .returns::<SiteChangeResponse>(201, "Created.")
            .sets(VERSION)
            .sets(SET_VERSION)
            .errors(&[400, 409, 412, 413, 415, 422, 503]),
        Route::new(Method::DELETE, format!("{SITES}/{{name}}"), remove, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("deleteSite")
            .summary("Deletes a site. Its history is kept for a while.")
            .header(IF_VERSION)
            .header(PREVIEW_MODE)
            .returns::<SiteChangeResponse>(200, "Deleted.")
            .sets(VERSION)
            .sets(SET_VERSION)
            .errors(&[400, 404, 409, 412, 503]),
        Route::new(Method::POST, format!("{SITES}/{{name}}/rollback"), roll_back, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("rollBackSite")
            .summary("Restores an earlier version.")
            .header(IF_VERSION)
            .takes::<SiteRollback>(REQUEST_BYTES_MAX)
            .returns::<SiteChangeResponse>(200, "Restored.")
            .sets(VERSION)
            .sets(SET_VERSION)
            .errors(&[400, 404, 409, 412, 413, 422, 503]),
        Route::new(Method::POST, format!("{SITES}/{{name}}/adopt"), adopt, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("adoptSite")
            .summary("Takes a site from a configuration file, so that the API can change it. The file's definition is \
                 then ignored.")
            .header(PREVIEW_MODE)
            .returns::<SiteChangeResponse>(200, "Adopted, or not in a file.")
            .sets(VERSION)
            .sets(SET_VERSION)
            .errors(&[400, 404, 409, 412, 422, 503]),
        Route::new(Method::POST, format!("{SITES}/{{name}}/check"), check, Permission::Admin)
            .timeout(SITES_TIMEOUT)
            .id("checkSite")
            .summary("Validates a site without changing it. Returns the differences and a plain-language description.")
            .header(IF_VERSION)
            .header(IF_ABSENT)
            .header(PREVIEW_MODE)
            .takes::<Site>(REQUEST_BYTES_MAX)
            .takes_as("application/toml", text)
            .returns::<SiteChangeResponse>(200, "The site would be accepted.")
            .errors(&[400, 409, 412, 413, 415, 422, 503]),
    ];
    labelled("sites", routes)
}

/// Responds with all sites, their version and a MAC, or with 304 if the client has this version. A node gets only the
/// site settings that its version supports ([`site::keys`]). With `brief`, the response has neither rules nor
/// a MAC.
async fn list(
    State(app): State<Arc<App>>,
    caller: Caller,
    query: Result<Query<ListQuery>, QueryRejection>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(query) = query.map_err(|e| ApiError::parameter("keys", e))?;
    let known = app.sites.snapshot().version();
    let copy_version = check_copy(&app, &caller, &headers, Document::Sites, known).await?;
    // Read the identity first: a recovery removes it only after it has added the sites.
    let store = app.trust.snapshot().store;
    let now = app.sites.snapshot();
    if query.brief {
        // With thousands of sites, this would block a runtime thread for too long.
        let list = blocking(move || json(&BriefList::of(&now))).await?;
        return Ok(([(CONTENT_TYPE, JSON)], list).into_response());
    }
    if !sees_secrets(&caller, &headers) {
        let now = now.clone();
        if let Some(sites) = blocking(move || Some((now.version(), now.hidden_json()?))).await? {
            return hidden_list(sites, &headers);
        }
    }
    // Nodes of the first preview release do not send `keys`. Clients that are not nodes get all site settings.
    let generation = query
        .keys
        .or_else(|| headers.contains_key(NODE_HEADER).then_some(1));
    let (etag, sites) = for_generation(&now, generation).await?;
    let response = if is_not_modified(&headers, &etag) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        // Computing the MAC over thousands of sites would block a runtime thread for too long.
        let body = move || {
            let mut sites = sites;
            let mut members = serde_json::Map::new();
            if query.identity {
                members.insert("store".into(), store.0.into());
            }
            let copy = CopyVersion::read(&headers);
            // Edges of release 0.3.0 take only the sites that are certainly newer than their copy.
            if copy.is_some_and(|copy| !store.may_remove_from(copy.store)) {
                let newer = now.records().filter(|record| {
                    Some(record.version) > copy_version && !record.last_change().is_undated
                });
                members.insert("newer".into(), newer.filter_map(|one| one.name()).collect());
            }
            let mut sent = None;
            let is_first = query.since.as_ref().is_none_or(String::is_empty);
            if let Some(since) = query.since {
                members.insert("hash".into(), now.head().hash.into());
                if let Some((names, changed)) =
                    now.changes(&since, generation.unwrap_or_else(newest_generation))
                {
                    members.insert("changed".into(), Value::from_iter(names.iter().copied()));
                    sites = changed;
                    sent = Some(names);
                }
            }
            if let Some(copy) = copy {
                // An edge with a copy from another store compares all sites. One that has just started may lack any deletion.
                let sent = sent.filter(|_| copy.store == store && !is_first);
                members.insert(
                    "changes".into(),
                    serde_json::json!(now.last_changes(sent.as_ref())),
                );
            }
            with_members(&members, sites)
        };
        blocking(move || app.signed_response(&uri, body())).await?
    };
    Ok(([(ETAG, etag)], [(CACHE_CONTROL, "no-cache")], response).into_response())
}

/// Returns the `ETag` and the JSON of all sites, with the settings that nodes of this `generation` support.
async fn for_generation(
    now: &Arc<Snapshot>,
    generation: Option<u32>,
) -> Result<(HeaderValue, Bytes), ApiError> {
    let filtered = match generation.filter(|generation| *generation < newest_generation()) {
        Some(generation) => {
            let now = now.clone();
            // The first request from a node that supports only older site settings serializes all sites, which is slow.
            let filtered = blocking(move || now.json_for(generation)).await?;
            filtered.map(|sites| (generation, sites))
        }
        None => None,
    };
    Ok(match filtered {
        Some((generation, sites)) => (
            version_etag(format!("{}-{generation}", now.version())),
            sites,
        ),
        None => (version_etag(now.version()), now.json()),
    })
}

/// Adds members to a JSON object that already has some, without parsing it.
fn with_members(members: &serde_json::Map<String, Value>, object: Bytes) -> Bytes {
    if members.is_empty() {
        return object;
    }
    let first = json(members);
    [&first[..first.len() - 1], b",", &object[1..]]
        .concat()
        .into()
}

/// Responds with sites that have hidden values. An edge must never apply them, so the response has no MAC.
fn hidden_list((version, sites): (u64, Bytes), headers: &HeaderMap) -> Result<Response, ApiError> {
    if headers.contains_key(NODE_HEADER) {
        let reason = "only nodes with a valid signature get the sites' secrets: check this node's clock and cluster \
            secret, and whether it was revoked";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    let etag = version_etag(format!("{version}-hidden"));
    let response = if is_not_modified(headers, &etag) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        ([(CONTENT_TYPE, JSON)], sites).into_response()
    };
    Ok(([(ETAG, etag)], [(CACHE_CONTROL, "no-cache")], response).into_response())
}

fn is_not_modified(headers: &HeaderMap, etag: &HeaderValue) -> bool {
    let mut tags = members(headers, IF_NONE_MATCH).map(|tag| tag.trim_start_matches("W/"));
    tags.any(|tag| tag == etag || tag == "*")
}

/// The query of `GET /v1/sites`. Unknown parameters are ignored, as in earlier versions.
#[derive(Debug, Deserialize)]
struct ListQuery {
    /// The newest generation of site settings that the client supports.
    keys: Option<u32>,
    #[serde(default)]
    brief: bool,
    /// Whether to add the store's identity, a key that earlier versions reject.
    #[serde(default)]
    identity: bool,
    /// The hash of the set that a node has, or empty if it has none. It gets a [`StoredSiteSet`](wire::StoredSiteSet)
    /// with the new hash, and if possible with only the changes.
    since: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct VersionQuery {
    version: Option<u64>,
}

/// Responds with the current or an earlier version of one site.
async fn show(
    State(app): State<Arc<App>>,
    caller: Caller,
    PathName(name): PathName,
    query: Result<Query<VersionQuery>, QueryRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let Query(VersionQuery { version }) = query.map_err(|e| ApiError::parameter("version", e))?;
    let (site, version) = match version {
        Some(version) => (app.sites.at_version(&name, version).await?, version),
        None => current_site(&app, &name)?,
    };
    let shown = if sees_secrets(&caller, &headers) {
        body::site_response(&site, &headers)?
    } else {
        body::site_response(&site.hidden(), &headers)?
    };
    let vary = HeaderValue::from_static("accept");
    Ok(([(ETAG, version_etag(version)), (VARY, vary)], shown).into_response())
}

/// Returns a site's current definition and version.
fn current_site(app: &App, name: &str) -> Result<(Site, u64), SiteRejection> {
    let now = app.sites.snapshot();
    let found = now.site(name).cloned().zip(now.record(name));
    let (site, record) = found.ok_or_else(|| SiteRejection::Unknown(truncated(name)))?;
    Ok((site, record.version))
}

/// Responds with the version history of one site.
async fn history(
    State(app): State<Arc<App>>,
    PathName(name): PathName,
) -> Result<Json<SiteHistory>, ApiError> {
    let history = app.sites.history(&name).await?;
    let unknown = || SiteRejection::Unknown(truncated(&name)).into();
    history.map(Json).ok_or_else(unknown)
}

/// A request that changes or checks the site in its path.
struct SiteRequest {
    app: Arc<App>,
    caller: Caller,
    name: String,
    headers: HeaderMap,
}

impl FromRequestParts<Arc<App>> for SiteRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiError> {
        Ok(Self {
            app: app.clone(),
            caller: Caller::from_request_parts(parts, app).await?,
            name: PathName::from_request_parts(parts, app).await?.0,
            headers: parts.headers.clone(),
        })
    }
}

impl SiteRequest {
    fn author(&self) -> String {
        author(&self.caller, &self.headers)
    }

    /// Previews an edit, and makes it unless the preview refuses it.
    async fn apply(&self, edit: SiteEdit, expected: Precondition) -> Result<Response, ApiError> {
        let app = &self.app;
        let previews = self.preview(&edit, &expected).await?;
        let mut changed = app
            .sites
            .change(edit, expected, cluster_members(app))
            .await?;
        previews.add_to(std::slice::from_mut(&mut changed));
        Ok(change_response(StatusCode::OK, changed))
    }

    async fn preview(
        &self,
        edit: &SiteEdit,
        expected: &Precondition,
    ) -> Result<Previews, ApiError> {
        let edits = [(edit.clone(), expected.clone())];
        Previews::of_changes(&self.app, &self.headers, &edits).await
    }
}

async fn replace(request: SiteRequest, FullBody(body): FullBody) -> Result<Response, ApiError> {
    let replaced = try_replace(&request, &body).await;
    replaced.map_err(|error| with_line(error, &request.headers, &body))
}

async fn try_replace(request: &SiteRequest, body: &[u8]) -> Result<Response, ApiError> {
    let app = &request.app;
    let name = &request.name;
    let edit = parse_edit(name, &request.caller, &request.headers, body)?;
    let is_new = app.sites.snapshot().site(name).is_none();
    let expected = precondition(&request.headers)?;
    let previews = request.preview(&edit, &expected).await?;
    purge_deleted_sites(app, std::slice::from_ref(name), &edit.by).await?;
    let changed = app
        .sites
        .change(edit, expected, cluster_members(app))
        .await?;
    let mut changed = with_warnings(app, changed);
    previews.add_to(std::slice::from_mut(&mut changed));
    let status = if is_new && changed.changed {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    Ok(change_response(status, changed))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchQuery {
    /// Whether to only validate the sites, without changing anything.
    #[serde(default)]
    check: bool,
}

/// Creates or replaces several sites atomically.
async fn replace_all(
    State(app): State<Arc<App>>,
    caller: Caller,
    query: Result<Query<BatchQuery>, QueryRejection>,
    headers: HeaderMap,
    FullBody(body): FullBody,
) -> Result<Json<SitesPutResponse>, ApiError> {
    let Query(BatchQuery { check }) = query.map_err(|e| ApiError::parameter("check", e))?;
    let by = author(&caller, &headers);
    let author = by.clone();
    // Parsing thousands of sites would block a runtime thread for too long.
    let edits = blocking(move || parse_edits(&body, &author)).await??;
    let requested: Vec<Site> = edits
        .iter()
        .filter_map(|(edit, _)| edit.site.clone())
        .collect();
    let previews = Previews::of_changes(&app, &headers, &edits).await?;
    let mut sites = if check {
        app.sites.check_all(edits, cluster_members(&app)).await?
    } else {
        let names = edits.iter().map(|(edit, _)| edit.name.clone());
        purge_deleted_sites(&app, &names.collect::<Vec<_>>(), &by).await?;
        app.sites.change_all(edits, cluster_members(&app)).await?
    };
    // A dry run does not store the sites, so compute the warnings from those in the request.
    let warnings = app.site_warnings();
    for (changed, site) in sites.iter_mut().zip(&requested) {
        changed.warnings = warnings(site);
    }
    previews.add_to(&mut sites);
    Ok(Json(SitesPutResponse { sites }))
}

/// Parses the body of `POST /v1/sites`.
fn parse_edits(body: &[u8], by: &str) -> Result<Vec<(SiteEdit, Precondition)>, ApiError> {
    let SitesPut { sites, versions } = from_json_within(body, BATCH_VALUES_MAX)?;
    let edits = body::parse_sites(sites)?.into_iter().map(|site| {
        let expected = match versions.get(&site.name) {
            None => Precondition::Anything,
            Some(0) => Precondition::Absent,
            Some(version) => Precondition::Versions(vec![*version]),
        };
        (SiteEdit::put(site, by.to_owned()), expected)
    });
    Ok(edits.collect())
}

/// Before a deleted site is created again, purges the objects that edges may still have cached for the old site. If the
/// creation then fails, the purge was needless but does no harm.
async fn purge_deleted_sites(app: &App, names: &[String], by: &str) -> Result<(), ApiError> {
    let mut last = None;
    for name in app.sites.deleted(names).await? {
        let appended = app.purge_log.append(purge_all(name), by.to_owned()).await;
        let position = appended.map_err(|error| {
            let reason = format!(
                "{name:?} was deleted, but its cached objects could not be purged: {error}"
            );
            ApiError::unavailable(reason)
        })?;
        last = Some(position);
    }
    if let Some(position) = last {
        wait_for_edges(app, position).await;
    }
    Ok(())
}

/// Waits until the edges have applied the purge at `position`, so that they get it before a change of its site.
async fn wait_for_edges(app: &App, position: Position) {
    /// How long a change waits for an edge that does not respond.
    const WAIT_MAX: TimeLimit = TimeLimit::from_secs(3);
    let deadline = Instant::now() + WAIT_MAX.get();
    app.receipts
        .wait_for(position.seq, PurgeWait::All, deadline)
        .await;
}

/// Returns a purge of everything that is cached for a site.
fn purge_all(site: &str) -> Purge {
    Purge {
        site: site.to_owned(),
        scopes: vec![Scope::All],
        soft: false,
    }
}

async fn remove(request: SiteRequest) -> Result<Response, ApiError> {
    let edit = SiteEdit::delete(request.name.clone(), request.author());
    let expected = precondition_to_remove(&request.headers)?;
    request.apply(edit, expected).await
}

async fn roll_back(request: SiteRequest, FullBody(body): FullBody) -> Result<Response, ApiError> {
    let SiteRequest { app, name, .. } = &request;
    let SiteRollback { version } = from_json(&body)?;
    let by = request.author();
    let expected = precondition(&request.headers)?;
    purge_deleted_sites(app, std::slice::from_ref(name), &by).await?;
    let changed = app
        .sites
        .roll_back(name, version, by, expected, cluster_members(app));
    let changed = with_warnings(app, changed.await?);
    Ok(change_response(StatusCode::OK, changed))
}

/// Takes a site from a configuration file, so that the API can change it. Its origins then obey `origins.allow_private`.
async fn adopt(request: SiteRequest) -> Result<Response, ApiError> {
    let (site, version) = current_site(&request.app, &request.name)?;
    let edit = SiteEdit {
        is_adoption: true,
        ..SiteEdit::put(site, request.author())
    };
    request
        .apply(edit, Precondition::Versions(vec![version]))
        .await
}

/// Dry run of `PUT`: reports whether the site is valid, what would change, and a description of the site in words.
async fn check(
    request: SiteRequest,
    FullBody(body): FullBody,
) -> Result<Json<SiteChangeResponse>, ApiError> {
    let checked = try_check(&request, &body).await;
    let checked = checked.map_err(|error| with_line(error, &request.headers, &body));
    checked.map(Json)
}

async fn try_check(request: &SiteRequest, body: &[u8]) -> Result<SiteChangeResponse, ApiError> {
    let app = &request.app;
    let edit = parse_edit(&request.name, &request.caller, &request.headers, body)?;
    let site = edit.site.clone();
    let expected = precondition(&request.headers)?;
    let previews = request.preview(&edit, &expected).await?;
    let checking = app.sites.check(edit, expected, cluster_members(app));
    let mut checked = checking.await?;
    if let Some(site) = site {
        let warnings = app.site_warnings();
        checked.warnings = warnings(&site);
        checked.means = site.describe();
    }
    previews.add_to(std::slice::from_mut(&mut checked));
    Ok(checked)
}

/// Adds the warnings about the site's current state to the result of a change.
fn with_warnings(app: &App, mut changed: SiteChangeResponse) -> SiteChangeResponse {
    let sites = app.sites.snapshot();
    let site = sites.site(&changed.site);
    let warnings = site.map_or_else(Vec::new, app.site_warnings());
    changed.warnings.extend(warnings);
    changed
}

fn change_response(status: StatusCode, changed: SiteChangeResponse) -> Response {
    let headers = [
        (ETAG, version_etag(changed.version)),
        (SET_VERSION_HEADER, HeaderValue::from(changed.set_version)),
    ];
    (status, headers, Json(changed)).into_response()
}

pub(super) fn version_etag(version: impl Display) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\"")).expect("quoted digits are a valid header value")
}

/// Returns what changes of sites need to know about the cluster's nodes.
fn cluster_members(app: &App) -> Members {
    let topology = app.topology();
    let urls = topology.statuses().into_iter().flat_map(|node| {
        let peer = (!node.peer.is_empty()).then(|| format!("http://{}", node.peer));
        [Some(node.http), peer]
    });
    Members {
        urls: urls.flatten().collect(),
        older: (topology.lacking_site_keys().into_iter())
            .map(|(node, (_, generation))| (node, generation))
            .collect(),
    }
}

/// Parses the precondition headers of a change (RFC 9110 §13.1).
pub(super) fn precondition(headers: &HeaderMap) -> Result<Precondition, ApiError> {
    let text = |name: HeaderName| -> Result<Option<String>, ApiError> {
        let lines = headers.get_all(&name).iter().map(HeaderValue::to_str);
        let lines: Result<Vec<_>, _> = lines.collect();
        let lines = lines.map_err(|_| ApiError::parameter(name.as_str(), "not text"))?;
        Ok((!lines.is_empty()).then(|| lines.join(",")))
    };
    let none_match = text(IF_NONE_MATCH)?;
    match none_match.as_deref().map(str::trim) {
        None => {}
        Some("*") => return Ok(Precondition::Absent),
        Some(_) => {
            return Err(ApiError::parameter(
                "if-none-match",
                "only * is supported for changes",
            ));
        }
    }
    let Some(tags) = text(IF_MATCH)? else {
        return Ok(Precondition::Anything);
    };
    if tags.trim() == "*" {
        return Ok(Precondition::Present);
    }
    let version = |tag: &str| {
        let inside = tag.trim().strip_prefix('"')?.strip_suffix('"')?;
        inside.parse().ok()
    };
    let versions: Option<Vec<u64>> = tags.split(',').map(version).collect();
    let reason = "not the ETag of a site, such as \"1700000000\" in quotes";
    versions
        .map(Precondition::Versions)
        .ok_or_else(|| ApiError::parameter("if-match", reason))
}

/// Parses the precondition headers of a deletion. By default, the resource must exist.
pub(super) fn precondition_to_remove(headers: &HeaderMap) -> Result<Precondition, ApiError> {
    Ok(match precondition(headers)? {
        Precondition::Anything => Precondition::Present,
        expected => expected,
    })
}

/// Returns the author of a change: the token's name. While there are no tokens, changes come only from this machine, so
/// the name that the command line sends is trusted.
pub(super) fn author(caller: &Caller, headers: &HeaderMap) -> String {
    let name = headers.text(AUTHOR_HEADER);
    let name = name.map(str::trim).filter(|name| !name.is_empty());
    match name {
        Some(name) if caller.is_bootstrap() => {
            let name: String = name.chars().take(AUTHOR_CHARS_MAX).collect();
            format!("{name} on this machine")
        }
        _ => caller.name.clone(),
    }
}

impl From<SiteRejection> for ApiError {
    fn from(refusal: SiteRejection) -> Self {
        let status = match &refusal {
            SiteRejection::Invalid(bad) => {
                return Self::of_field(StatusCode::UNPROCESSABLE_ENTITY, bad.field, &refusal);
            }
            SiteRejection::TooLarge { .. }
            | SiteRejection::SetTooLarge(_)
            | SiteRejection::TooMany(_) => StatusCode::PAYLOAD_TOO_LARGE,
            SiteRejection::Duplicate(_) => StatusCode::UNPROCESSABLE_ENTITY,
            SiteRejection::Unknown(_) => StatusCode::NOT_FOUND,
            SiteRejection::Outdated { .. } => StatusCode::PRECONDITION_FAILED,
            SiteRejection::InFile { .. } | SiteRejection::OlderNodes { .. } => StatusCode::CONFLICT,
        };
        Self::new(status, refusal)
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Refused(refusal) => refusal.into(),
            ChangeError::NoVersion { .. } => Self::not_found(error),
            ChangeError::Busy | ChangeError::Store(StoreError::Failed(_)) => {
                Self::unavailable(error)
            }
            ChangeError::Store(StoreError::Refused(_)) => Self::bad_request(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::headers;

    #[test]
    fn preconditions_are_parsed_from_headers() {
        for (pairs, found) in [
            (&[][..], Precondition::Anything),
            (&[("if-none-match", "*")], Precondition::Absent),
            (&[("if-match", "*")], Precondition::Present),
            (&[("if-match", "\"7\"")], Precondition::Versions(vec![7])),
            (
                &[("if-match", "\"7\", \"8\"")],
                Precondition::Versions(vec![7, 8]),
            ),
        ] {
            assert_eq!(precondition(&headers(pairs)).unwrap(), found, "{pairs:?}");
        }
        for pairs in [
            &[("if-match", "7")][..],
            &[("if-match", "W/\"7\"")],
            &[("if-match", "\"a\"")],
            &[("if-none-match", "\"7\"")],
        ] {
            assert!(precondition(&headers(pairs)).is_err(), "{pairs:?}");
        }
    }

    #[test]
    fn the_author_of_a_change_is_trimmed_and_truncated() {
        let reported =
            |pairs: &[(&'static str, &str)]| author(&Caller::loopback(), &headers(pairs));
        assert_eq!(reported(&[]), "loopback");
        assert_eq!(reported(&[("cdn-by", " alice ")]), "alice on this machine");
        assert!(reported(&[("cdn-by", &"x".repeat(100))]).len() < 90);
    }
}
