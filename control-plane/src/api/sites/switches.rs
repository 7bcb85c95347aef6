//! The switches of a site: `GET /v1/sites/{name}/switches`, and `PUT` and `DELETE` on `…/maintenance` and `…/develop`.
//!
//! **Invariant:** development mode leaves the store only after its purge is in the log. So after a crash, any control
//! plane finds the purges that are still due.

use std::{sync::Arc, time::Duration};

use axum::{Json, extract::State, http::Method};
use object::key::Key;
use schemars::JsonSchema;
use serde::Deserialize;
use settings::quantity::Span;
use site::switches::{Maintenance, Switches};
use tokio::time::timeout;
use tracing::warn;
use wire::SITES;

use super::{REQUEST_BYTES_MAX, SiteRequest, cluster_members, purge_all, wait_for_edges};
use crate::{
    access::rights::Permission,
    api::{
        ApiError, App,
        error::truncated,
        extract::{JsonBody, PathName},
        route::{Route, SITES_TIMEOUT, labelled},
    },
    sites::{Members, SiteRejection},
};

/// Default duration of development mode.
const DEVELOP_DEFAULT: Span = Span(Duration::from_secs(3 * 3_600));
/// Maximum duration of development mode, during which the origin gets every request.
const DEVELOP_MAX: Span = Span(Duration::from_secs(24 * 3_600));
/// Maximum pause of the timer, after which it retries a failure and notices a clock change.
const TIMER_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The author of the changes that the timer makes.
const BY_TIMER: &str = "the control plane";

/// The body of `PUT /v1/sites/{name}/develop`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct DevelopRequest {
    /// How long edges bypass the cache, from now: at most `24h`; `3h` when absent.
    duration: Option<Span>,
}

pub(in crate::api) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(
            Method::GET,
            format!("{SITES}/{{name}}/switches"),
            show,
            Permission::Read,
        )
        .id("siteSwitches")
        .summary("Shows whether a site is in maintenance or development mode.")
        .returns::<Switches>(200, "The switches of the site.")
        .errors(&[404]),
        Route::new(
            Method::PUT,
            format!("{SITES}/{{name}}/maintenance"),
            start_maintenance,
            Permission::Admin,
        )
        .timeout(SITES_TIMEOUT)
        .id("startMaintenance")
        .summary("Makes edges respond with 503, except to the listed networks.")
        .takes::<Maintenance>(REQUEST_BYTES_MAX)
        .returns::<Switches>(200, "The switches of the site.")
        .errors(&[400, 404, 409, 413, 415, 422, 503]),
        Route::new(
            Method::DELETE,
            format!("{SITES}/{{name}}/maintenance"),
            end_maintenance,
            Permission::Admin,
        )
        .timeout(SITES_TIMEOUT)
        .id("endMaintenance")
        .summary("Ends maintenance mode.")
        .returns::<Switches>(200, "The switches of the site.")
        .errors(&[404, 503]),
        Route::new(
            Method::PUT,
            format!("{SITES}/{{name}}/develop"),
            start_development,
            Permission::Admin,
        )
        .timeout(SITES_TIMEOUT)
        .id("startDevelopment")
        .summary("Makes edges bypass the cache for a while. The site is purged afterwards.")
        .takes::<DevelopRequest>(REQUEST_BYTES_MAX)
        .returns::<Switches>(200, "The switches of the site.")
        .errors(&[400, 404, 409, 413, 415, 422, 503]),
        Route::new(
            Method::DELETE,
            format!("{SITES}/{{name}}/develop"),
            end_development,
            Permission::Admin,
        )
        .timeout(SITES_TIMEOUT)
        .id("endDevelopment")
        .summary("Purges the site and ends development mode, if it is on.")
        .returns::<Switches>(200, "The switches of the site.")
        .errors(&[404, 503]),
    ];
    labelled("sites", routes)
}

async fn show(
    State(app): State<Arc<App>>,
    PathName(name): PathName,
) -> Result<Json<Switches>, ApiError> {
    current(&app, &name).map(Json)
}

async fn start_maintenance(
    request: SiteRequest,
    JsonBody(maintenance): JsonBody<Maintenance>,
) -> Result<Json<Switches>, ApiError> {
    let start = |switches: &mut Switches| switches.maintenance = Some(maintenance.clone());
    switch(&request, start).await
}

async fn end_maintenance(request: SiteRequest) -> Result<Json<Switches>, ApiError> {
    let end = |switches: &mut Switches| switches.maintenance = None;
    switch(&request, end).await
}

async fn start_development(
    request: SiteRequest,
    JsonBody(develop): JsonBody<DevelopRequest>,
) -> Result<Json<Switches>, ApiError> {
    let duration = develop.duration.unwrap_or(DEVELOP_DEFAULT);
    if duration.0.is_zero() || duration.0 > DEVELOP_MAX.0 {
        let reason = format!("must be over 0s and at most {DEVELOP_MAX}, not {duration}");
        return Err(ApiError::invalid_field("duration", reason));
    }
    let until_ms = request.app.clock.unix_ms() + duration.0.as_millis() as u64;
    let start = |switches: &mut Switches| switches.develop_until_ms = Some(until_ms);
    switch(&request, start).await
}

async fn end_development(request: SiteRequest) -> Result<Json<Switches>, ApiError> {
    let SiteRequest { app, name, .. } = &request;
    let switches = current(app, name)?;
    if switches.develop_until_ms.is_none() {
        return Ok(Json(switches));
    }
    let appended = app
        .purge_log
        .append(purge_all(name), request.author())
        .await;
    let position = appended.map_err(|error| {
        let reason =
            format!("development mode is still on, because the site cannot be purged: {error}");
        ApiError::unavailable(reason)
    })?;
    wait_for_edges(app, position).await;
    switch(&request, |switches| switches.develop_until_ms = None).await
}

fn current(app: &App, name: &str) -> Result<Switches, ApiError> {
    match app.sites.snapshot().record(name) {
        Some(record) => Ok(record.switches.clone()),
        None => Err(SiteRejection::Unknown(truncated(name)).into()),
    }
}

async fn switch(
    request: &SiteRequest,
    change: impl Fn(&mut Switches),
) -> Result<Json<Switches>, ApiError> {
    let SiteRequest { app, name, .. } = request;
    current(app, name)?;
    if app.trust.snapshot().store.is_rolled_back() {
        crate::api::recovery::check_recovered(app, "would not apply the switch")?;
    }
    let switched = app
        .sites
        .switch(name, &request.author(), cluster_members(app), change)
        .await?;
    app.doctor.request_check();
    Ok(Json(switched))
}

/// Ends the development mode of each site when its time is up, until the future is dropped.
pub(crate) async fn run_timer(app: Arc<App>) {
    let mut changes = app.sites.subscribe();
    loop {
        let sites = changes.borrow_and_update().clone();
        let mut pause = TIMER_PAUSE_MAX;
        for record in sites.records() {
            let Some((site, until_ms)) = record.name().zip(record.switches.develop_until_ms) else {
                continue;
            };
            let left = Duration::from_millis(until_ms.saturating_sub(app.clock.unix_ms()));
            if !left.is_zero() {
                pause = pause.min(left);
            } else if let Err(error) = expire(&app, site, until_ms).await {
                warn!(site, %error, "cannot end development mode; will retry");
            }
        }
        let _ = timeout(pause, changes.changed()).await;
    }
}

/// Purges a site, and turns off the development mode that ended at `until_ms`.
async fn expire(app: &App, site: &str, until_ms: u64) -> anyhow::Result<()> {
    // All control planes derive the same key, so the purge is logged once.
    let key = Key::of(&[b"develop", site.as_bytes(), &until_ms.to_be_bytes()]);
    let purging = app
        .purge_log
        .append_once(purge_all(site), BY_TIMER.to_owned(), Some(key));
    purging.await?;
    let end = |switches: &mut Switches| {
        switches
            .develop_until_ms
            .take_if(|stored| *stored == until_ms);
    };
    app.sites
        .switch(site, BY_TIMER, Members::default(), end)
        .await?;
    Ok(())
}
