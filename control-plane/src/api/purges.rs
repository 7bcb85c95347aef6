//! `POST /v1/purges`, `GET /v1/purges` and `GET /v1/purges/{seq}`: purges, and their receipts from each edge. Purge
//! requests in the formats of Fastly and Varnish work as well ([`wire::purge_dialects`]).

pub(super) mod dialects;
mod request;

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    body::Bytes,
    extract::{
        Query, State,
        rejection::{BytesRejection, QueryRejection},
    },
    http::{HeaderMap, Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};
use object::key::Key;
use purge::{CAUSE_PARAMETER, NAME_PARAMETER, Position, Purge, SCOPE_BYTES_MAX, SCOPES_MAX};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use tokio::time::Instant;
use wire::{
    PURGE_PAGE_MAX, PURGES, PurgePage, PurgeRequest, PurgeStatus, PurgeWait,
    purge_dialects::{resolve, site_of},
};

use super::{
    ApiError, App,
    error::truncated,
    extract::{PathName, bad_query},
    location,
    nodes::check_log_age,
    paths::Paths,
    route::{CREATED, JSON, Route, Values, labelled},
};
use crate::{
    access::rights::{Caller, Permission},
    purge_log::{AppendError, receipts::WAIT_MAX},
};

/// Maximum request size, in bytes: the maximum number of scopes, plus JSON overhead.
pub(crate) const REQUEST_BYTES_MAX: usize = SCOPES_MAX * (SCOPE_BYTES_MAX + 16) + (64 << 10);
/// Maximum number of characters of the request behind an automatic purge in the log.
const CAUSE_CHARS_MAX: usize = 120;

/// Maximum number of purges in a response with receipts, since each purge has a receipt for every edge.
pub(super) const RECEIPTS_MAX: usize = 100;

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, PURGES, page, Permission::Read)
            .id("purgeLog")
            .summary("Returns a page of the purge log, oldest first.")
            .query("after", Values::From(0), "Return only records after this sequence number.")
            .query("last", Values::UpTo(PURGE_PAGE_MAX),
                "Return only this many of the latest records. Cannot be combined with `log`, `after` or `limit`.")
            .query("receipts", Values::Flag,
                "With `last` (at most 100): return the purges with each edge's receipt, newest first.")
            .query("log", Values::From(0),
                "The ID of the log that the client knows. If the current log has another ID, the response starts at its \
                 beginning.")
            .query("limit", Values::UpTo(PURGE_PAGE_MAX), "Maximum number of records.")
            .responds(200, "The records. The response has a MAC unless it contains receipts.")
            .with(JSON, page_schema)
            .errors(&[400, 503]),
        Route::new(Method::POST, PURGES, create, Permission::Purge)
            .id("purge")
            .summary("Purges URLs, prefixes, tags or a whole site on every edge. An edge that has acknowledged the purge \
                 never serves the purged objects again.")
            .details("The purge is logged regardless of the edges' receipts. Edges that are late or unreachable apply it \
                 before they serve again. A `purge` token is limited to its sites.")
            .takes::<PurgeRequest>(REQUEST_BYTES_MAX)
            .returns::<PurgeStatus>(200, "The purge is logged. The response has a receipt for each edge.")
            .sets(CREATED)
            .errors(&[400, 404, 413, 422, 503]),
        Route::new(Method::GET, format!("{PURGES}/{{seq}}"), show, Permission::Receipt)
            .id("purgeStatus")
            .summary("Returns a purge, with each edge's receipt.")
            .returns::<PurgeStatus>(200, "The purge.")
            .errors(&[404]),
    ];
    labelled("purges", routes)
}

fn page_schema(types: &mut SchemaGenerator) -> Schema {
    json_schema!({"oneOf": [types.subschema_for::<PurgePage>(), types.subschema_for::<Vec<PurgeStatus>>()]})
}

async fn create(
    State(app): State<Arc<App>>,
    mut caller: Caller,
    uri: Uri,
    body: Result<Bytes, BytesRejection>,
) -> Result<Response, ApiError> {
    let body = body.map_err(|rejection| match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => too_large(),
        status => ApiError::new(status, rejection.body_text()),
    })?;
    let mut request = request::parse(&body).inspect_err(|_| app.metrics.purged("refused"))?;
    if request.site.is_empty() {
        // Treat a site that the caller may not purge as unknown, so that its name is not revealed.
        let site = site_of(&request, app.sites.snapshot().map());
        request.site = site
            .filter(|site| caller.check_site(site).is_ok())
            .unwrap_or_default();
    }
    let of_node = |name| parameter(&uri, name).filter(|_| caller.is_node());
    let name = of_node(NAME_PARAMETER);
    let cause = of_node(CAUSE_PARAMETER);
    if let Some(cause) =
        cause.filter(|cause| !cause.is_empty() && !cause.contains(char::is_control))
    {
        caller.name = format!("{} after {cause:.CAUSE_CHARS_MAX$}", caller.name);
    }
    let name = name.and_then(|name| name.parse().ok());
    let status = perform(&app, request, &caller, name).await?;
    Ok((location(PURGES, status.seq), Json(status)).into_response())
}

/// Returns the decoded value of a query parameter.
fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    parameters.find_map(|one| settings::path::decoded(one.strip_prefix(name)?.strip_prefix('=')?))
}

fn too_large() -> ApiError {
    let reason = format!("larger than {REQUEST_BYTES_MAX} bytes: split it into several purges");
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason)
}

/// Appends a purge to the log, and waits for as many edges as the request specifies.
async fn perform(
    app: &App,
    request: PurgeRequest,
    caller: &Caller,
    name: Option<Key>,
) -> Result<PurgeStatus, ApiError> {
    let by = caller.name.as_str();
    let deadline = Instant::now() + WAIT_MAX;
    let wait = request.wait;
    // Check the permission first, so that the caller cannot find out which other sites exist. A missing site is
    // rejected below.
    let allowed = if request.site.is_empty() {
        Ok(())
    } else {
        caller.check_site(&request.site).map_err(ApiError::from)
    };
    let purge = allowed.and_then(|()| Ok(resolve(request, app.sites.snapshot().map())?));
    let purge = purge.inspect_err(|_| app.metrics.purged("refused"))?;
    if app.purge_log.head().borrow().log == 0 {
        app.metrics.purged("failed");
        return Err(log_not_loaded());
    }
    let seq = append(app, purge.clone(), by, name).await?;
    app.receipts.wait_for(seq, wait, deadline).await;
    // Build the status from the request if the purge is in the store, but not yet in the in-memory log.
    let status = find_status(app, seq).unwrap_or_else(|| PurgeStatus {
        seq,
        log: app.purge_log.head().borrow().log,
        site: purge.site,
        scopes: purge.scopes,
        soft: purge.soft,
        taken_at: app.clock.unix_ms(),
        by: by.to_owned(),
        complete: false,
        reason: Some("this control plane has not seen it in the log yet".to_owned()),
        elapsed_ms: 0,
        nodes: Vec::new(),
    });
    app.metrics.purged(match (wait, status.complete) {
        (_, true) => "complete",
        (PurgeWait::All, false) => "incomplete",
        _ => "accepted",
    });
    Ok(app.requests.clocks.annotate(status, app.clock.unix_ms()))
}

/// Returns a purge with its receipts, or `None` if this control plane does not have it.
fn find_status(app: &App, seq: u64) -> Option<PurgeStatus> {
    let old = || Some(app.receipts.untracked_status(&app.purge_log.record(seq)?));
    app.receipts.status(seq).or_else(old)
}

async fn append(app: &App, purge: Purge, by: &str, name: Option<Key>) -> Result<u64, ApiError> {
    let appending = app.purge_log.append_once(purge, by.to_owned(), name);
    match appending.await {
        Ok(position) => Ok(position.seq),
        Err(error @ AppendError::TooLarge(_)) => {
            app.metrics.purged("refused");
            Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error))
        }
        Err(error) => {
            app.metrics.purged("failed");
            Err(ApiError::unavailable(error))
        }
    }
}

/// The query parameters that select a part of the purge log.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct LogQuery {
    log: Option<u64>,
    after: Option<u64>,
    limit: Option<usize>,
    last: Option<usize>,
    /// With the `last` query parameter: whether to return the purges as [`PurgeStatus`]es, newest first.
    #[serde(default)]
    receipts: bool,
}

/// Responds with a page of the purge log, with a MAC. A node also learns whether purges wait for its acknowledgement.
async fn page(
    State(app): State<Arc<App>>,
    paths: Paths,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    query: Result<Query<LogQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    check_log_age(&app, &headers)?;
    let parameters = ["log", "after", "limit", "last", "receipts"];
    let Query(query) = query.map_err(|error| bad_query(&error, &parameters))?;
    let count_max = if query.receipts {
        RECEIPTS_MAX
    } else {
        PURGE_PAGE_MAX
    };
    let count = |name: &str, given: Option<usize>| match given.unwrap_or(count_max) {
        count if (1..=count_max).contains(&count) => Ok(count),
        count => Err(ApiError::out_of_range(name, count, count_max)),
    };
    let has_position = query.log.is_some() || query.after.is_some() || query.limit.is_some();
    let mut page = match query.last {
        Some(_) if has_position => {
            let reason = "cannot be combined with log, after or limit";
            return Err(ApiError::parameter("last", reason));
        }
        Some(_) if query.receipts => {
            let purges = recent(&app, count("last", query.last)?)?;
            return Ok(Json(paths.apply(purges)).into_response());
        }
        Some(_) => app.purge_log.last(count("last", query.last)?),
        None if query.receipts => {
            let reason = "needs last=N, the number of purges";
            return Err(ApiError::parameter("receipts", reason));
        }
        None => {
            let limit = count("limit", query.limit)?;
            app.purge_log
                .page(query.log, query.after.unwrap_or(0), limit)
        }
    };
    if page.log == 0 {
        return Err(log_not_loaded());
    }
    if let Some(node) = caller.node() {
        // The node requests the records after its last one. If this log ends earlier, the store may have been rolled
        // back. A position in an earlier log tells how far that went.
        let position = query.log.zip(query.after);
        let position = position.map(|(log, seq)| Position { log, seq });
        let end = app.purge_log.end();
        if let Some(position) =
            position.filter(|position| *position > end || position.log < end.log)
            && app.is_from_node(&node, &headers)
        {
            app.purge_log.report_position(&node, position);
        }
        page.counted = Some(app.receipts.record_contact(&node));
        page.edges = Some(app.receipts.edge_count());
    }
    Ok(paths.document(&app, &uri, page))
}

/// Returns the latest purges with their receipts, newest first. Includes those that the log has dropped because later
/// purges cover the same scopes.
pub(super) fn recent(app: &App, count: usize) -> Result<Vec<PurgeStatus>, ApiError> {
    let page = app.purge_log.last(count);
    if page.log == 0 {
        return Err(log_not_loaded());
    }
    let mut purges: BTreeMap<u64, PurgeStatus> = app
        .receipts
        .last(count)
        .into_iter()
        .map(|status| (status.seq, status))
        .collect();
    for record in &page.records {
        let old = || app.receipts.untracked_status(record);
        purges.entry(record.at.seq).or_insert_with(old);
    }
    let newest = purges.into_values().rev().take(count);
    let now_ms = app.clock.unix_ms();
    let named = newest.map(|status| app.requests.clocks.annotate(status, now_ms));
    Ok(named.collect())
}

fn log_not_loaded() -> ApiError {
    let reason = "the purge log has not been read yet: try again";
    ApiError::unavailable(reason)
}

async fn show(
    State(app): State<Arc<App>>,
    paths: Paths,
    caller: Caller,
    PathName(seq): PathName,
) -> Result<Json<PurgeStatus>, ApiError> {
    let status = seq.parse().ok().and_then(|seq| find_status(&app, seq));
    let Some(status) = status else {
        let seq = truncated(&seq);
        return Err(ApiError::not_found(format!(
            "no purge {seq:?} in the log: it never existed, or later purges have superseded it; GET {PURGES}?after=N \
             lists them"
        )));
    };
    caller.check_site(&status.site)?;
    let status = app.requests.clocks.annotate(status, app.clock.unix_ms());
    let is_own = caller.role().is_some() && status.by == caller.name;
    Ok(Json(if is_own { status } else { paths.apply(status) }))
}
