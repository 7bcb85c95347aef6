//! `GET /v1/origins`: the origins of all sites, with their location and health.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{Json, extract::State, http::Method};
use schemars::JsonSchema;
use serde::Serialize;
use wire::{Place, origin_id};

use super::{ApiError, App, blocking, route::Route};
use crate::{access::rights::Permission, doctor::Facts};

/// The API path of the origin list.
pub(crate) const ORIGINS: &str = "/v1/origins";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, ORIGINS, list, Permission::Read)
            .label("origins")
            .id("origins")
            .summary("Lists the origins of all sites, with their location and health.")
            .returns::<Vec<OriginStatus>>(200, "The origins."),
    ]
}

/// The location and health of an origin.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Origin")]
pub(super) struct OriginStatus {
    /// The origin's ID in events and problems.
    id: String,
    site: String,
    /// The base URL, as configured in the site.
    url: String,
    host: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    city: Option<String>,
    /// Degrees north; absent if the location is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    latitude: Option<f64>,
    /// Degrees east.
    #[serde(skip_serializing_if = "Option::is_none")]
    longitude: Option<f64>,
    /// Whether no edge has recently seen the origin fail.
    healthy: bool,
    /// A description of the origin's failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    trouble: Option<String>,
}

/// Responds with all origins, grouped by site.
async fn list(State(app): State<Arc<App>>) -> Result<Json<Vec<OriginStatus>>, ApiError> {
    // With thousands of sites, this would block a runtime thread for too long.
    blocking(move || statuses(&app)).await.map(Json)
}

fn statuses(app: &App) -> Vec<OriginStatus> {
    let sites = app.sites.snapshot();
    let facts = app.doctor.facts();
    let failure_map = failures(&facts);
    let sites = sites.map().sites().iter();
    let origins = sites.flat_map(|site| site.all_origins().map(move |origin| (site, origin)));
    // Several rules of a site may name the same origin.
    let mut seen = BTreeSet::new();
    let origins = origins.filter(|(site, origin)| seen.insert((&site.name, &origin.url)));
    let statuses = origins.filter_map(|(site, origin)| {
        let (host, _) = origin.address()?;
        let place = locate(app, &facts, &host).filter(|_| origin.tunnel.is_none());
        let trouble = failure_map.get(&(&*site.name, &*origin.url));
        Some(OriginStatus {
            id: origin_id(&site.name, &origin.url),
            site: site.name.clone(),
            url: origin.url.clone(),
            host,
            latitude: place.as_ref().map(|place| place.latitude),
            longitude: place.as_ref().map(|place| place.longitude),
            city: place.and_then(|place| place.city),
            healthy: trouble.is_none(),
            trouble: trouble.map(|what| (*what).to_owned()),
        })
    });
    statuses.collect()
}

/// Returns the origin failures that edges have reported, by site and URL.
fn failures(facts: &Facts) -> BTreeMap<(&str, &str), &str> {
    let reported = facts
        .origin_problems()
        .map(|one| ((&*one.site, &*one.origin), &*one.what));
    reported.collect()
}

fn locate(app: &App, facts: &Facts, host: &str) -> Option<Place> {
    let addresses = facts.addresses_of(host).into_iter();
    let mut places = addresses.filter_map(|address| app.places.locate(address).location);
    places.next()
}
