//! `POST /v1/summaries`: edges report their traffic. `GET /v1/usage` and `GET /v1/top` query the reported data.

mod csv;

use std::{mem, net::IpAddr, sync::Arc};

use axum::{
    Json,
    body::Bytes,
    extract::State,
    http::{
        HeaderMap, Method, StatusCode, Uri,
        header::{ACCEPT, CONTENT_DISPOSITION, CONTENT_TYPE},
    },
    response::{IntoResponse, Response},
};
use membership::node::NodeId;
use runtime::headers::HeaderText as _;
use wire::{
    SHARES_MAX, SUMMARIES, SUMMARIES_BYTES_MAX, Share, Summaries, SummariesAck, TOP, TopResponse,
    USAGE, UsageResponse, top_k::TopNames,
};

use super::{
    ApiError, App, blocking,
    error::truncated,
    extract::Pairs,
    paths::Paths,
    route::{JSON, MAC, NODE_ID, Route, Values, any_object, text},
};
use crate::{
    access::rights::{Caller, Permission},
    nodes::topology::geolocation::Geolocator,
    store::json,
    usage::{
        Granularity, UsageQuery,
        calendar::{DAY, Month, minute_of, parse_date},
    },
};

/// Default time range of `GET /v1/top`, in minutes.
const TOP_MINUTES: u32 = 60;
/// Maximum time range of `GET /v1/top`, in minutes.
const TOP_MINUTES_MAX: u32 = 366 * DAY;
const CSV: &str = "text/csv";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, USAGE, usage, Permission::Usage)
            .label("usage")
            .id("usage")
            .summary("Returns traffic by day, hour or minute, by site, and by edge. Days and months are in UTC.")
            .query("site", Values::Text,
                "The site; all sites by default. An empty value selects requests for hosts without a site.")
            .query("node", NODE_ID, "The edge. Cannot be combined with `site`.")
            .query("month", Values::Matching("^[0-9]{4}-[0-9]{2}$"),
                "The month. Defaults to the current month, or to the last day with `by=minute`.")
            .query("from", Values::Text,
                "The start of the period, instead of `month`: a date such as 2026-12-18, or Unix milliseconds.")
            .query("to", Values::Text, "The end of the period; now by default.")
            .query("by", Values::OneOf(&["day", "hour", "minute", "site", "node"]),
                "The granularity: minutes (of the last day), hours (of the last month), or days. For CSV it selects the rows, \
                 which can also be sites (`site`) or edges (`node`).")
            .query("format", Values::OneOf(&["json", "csv"]), "The response format. `Accept: text/csv` also selects CSV.")
            .returns::<UsageResponse>(200, "The traffic.")
            .with("text/csv", text)
            .errors(&[400, 404, 500]),
        Route::new(Method::GET, TOP, top, Permission::Usage)
            .label("usage")
            .id("top")
            .summary("Returns the top URLs, referrers, countries and errors, and the traffic of the last minute.")
            .query("site", Values::Text,
                "The site; all sites by default. An empty value selects requests for hosts without a site.")
            .query("node", NODE_ID, "The edge. Cannot be combined with `site`.")
            .query("minutes", Values::UpTo(TOP_MINUTES_MAX as usize),
                "The number of minutes that the lists cover; 60 by default.")
            .returns::<TopResponse>(200, "The lists and the traffic.")
            .errors(&[400, 404, 500]),
        Route::new(Method::POST, SUMMARIES, receive, Permission::Node)
            .label("summaries")
            .id("summaries")
            .summary("For edges: reports traffic, every few seconds.")
            .takes_as(JSON, any_object)
            .body_max(SUMMARIES_BYTES_MAX)
            .returns::<SummariesAck>(200, "The last summary received, and the last one stored on disk.")
            .sets(MAC)
            .errors(&[400, 413]),
    ]
}

async fn receive(
    State(app): State<Arc<App>>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, ApiError> {
    let node = caller.node();
    let node = node.ok_or_else(|| ApiError::bad_request("only nodes can report traffic"))?;
    app.check_from_node(&node, &headers)?;
    let here = app.clone();
    // With many sites, parsing and counting the traffic summaries takes several milliseconds.
    let task = blocking(move || {
        let summaries = serde_json::from_slice::<Summaries>(&body);
        let mut summaries = summaries.map_err(|error| error.to_string())?;
        if let Some(other) = summaries.summaries.iter().find(|one| one.node != node) {
            return Err(format!(
                "{node} may not report the traffic of {}",
                other.node
            ));
        }
        here.live.queue_transfers(&summaries, here.clock.unix_ms());
        let sites = summaries.summaries.iter_mut();
        for site in sites.flat_map(|summary| &mut summary.sites) {
            locate(&here.places, &mut site.countries);
        }
        let receipt = here.usage.add_summaries(&summaries);
        let last = summaries.summaries.last();
        Ok((
            last.is_none_or(|last| last.seq <= receipt.received),
            receipt,
        ))
    });
    let (has_all, receipt) = task.await?.map_err(ApiError::bad_request)?;
    app.metrics.count_summary(has_all);
    Ok(app.signed_response(&uri, json(&receipt)))
}

/// Converts client networks to countries. Edges without a geo database report networks instead of countries.
fn locate(places: &Geolocator, countries: &mut Vec<Share>) {
    if countries
        .iter()
        .all(|one| one.name.parse::<IpAddr>().is_err())
    {
        return;
    }
    let mut located = TopNames::new(SHARES_MAX);
    for share in mem::take(countries) {
        let country = match share.name.parse() {
            Ok(address) => places
                .locate(address)
                .location
                .and_then(|place| place.country),
            Err(_) => Some(share.name),
        };
        if let Some(country) = country {
            located.add(&country, share.requests, share.bytes);
        }
    }
    *countries = located.largest(SHARES_MAX);
}

/// The grouping of the rows in a CSV response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listing {
    Sites,
    Nodes,
    Periods(Granularity),
}

impl Listing {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "site" => Self::Sites,
            "node" => Self::Nodes,
            "day" => Self::Periods(Granularity::Day),
            "hour" => Self::Periods(Granularity::Hour),
            "minute" => Self::Periods(Granularity::Minute),
            _ => return None,
        })
    }
}

async fn usage(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Pairs(pairs): Pairs,
) -> Result<Response, ApiError> {
    let now = minute_of(app.clock.unix_ms());
    let (question, listing, format) = parse_query(pairs, now)?;
    let accepted = headers.text(ACCEPT);
    let is_csv = match format.as_deref() {
        Some("csv") => true,
        Some("json") => false,
        Some(_) => return Err(ApiError::parameter("format", "csv or json")),
        None => accepted.is_some_and(|accept| accept.trim_start().starts_with(CSV)),
    };
    let response = app.usage.report(question).await.map_err(read_error)?;
    check_names(&app, &response)?;
    if !is_csv {
        return Ok(Json(response).into_response());
    }
    let file = match &response.month {
        Some(month) => format!("attachment; filename=\"usage-{month}.csv\""),
        None => "attachment; filename=\"usage.csv\"".to_owned(),
    };
    let kind = format!("{CSV}; charset=utf-8; header=present");
    let headers = [(CONTENT_TYPE, kind), (CONTENT_DISPOSITION, file)];
    Ok((headers, csv::table(&response, listing)).into_response())
}

/// Rejects a site or edge that has no traffic and does not exist, so that a typo does not produce an empty invoice.
fn check_names(app: &App, response: &UsageResponse) -> Result<(), ApiError> {
    if response.total.requests > 0 {
        return Ok(());
    }
    match (&response.site, &response.node) {
        (Some(site), _) => check_site(app, site),
        (_, Some(node)) if app.topology().live_node(node).is_none() => Err(ApiError::not_found(
            format!("no node {node} is alive, and it had no traffic in this period"),
        )),
        _ => Ok(()),
    }
}

/// Rejects an unknown site name; used when a usage report finds no traffic. An empty name means requests that belong to
/// no site.
fn check_site(app: &App, name: &str) -> Result<(), ApiError> {
    let now = app.sites.snapshot();
    let sites = now.map().sites();
    if name.is_empty() || sites.iter().any(|site| site.name == name) {
        return Ok(());
    }
    let owner = sites
        .iter()
        .find(|site| site.hosts.iter().any(|host| host == name));
    let hint = owner.map_or_else(String::new, |site| {
        format!(": it is a host of the site {}", site.name)
    });
    let name = truncated(name);
    Err(ApiError::not_found(format!(
        "there is no site {name:?}, and it had no traffic in this period{hint}"
    )))
}

/// Parses the query parameters into a usage query, its row grouping, and the output format.
fn parse_query(
    pairs: Vec<(String, String)>,
    now: u32,
) -> Result<(UsageQuery, Option<Listing>, Option<String>), ApiError> {
    let mut site = None;
    let mut node = None;
    let mut listing = None;
    let mut format = None;
    let mut month = None;
    let mut from = None;
    let mut to = None;
    for (key, value) in pairs {
        let bad = |reason: &dyn std::fmt::Display| ApiError::parameter(&key, reason);
        match &*key {
            "site" => site = Some(value),
            "node" => node = Some(value.parse::<NodeId>().map_err(|error| bad(&error))?),
            "month" => month = Some(value.parse::<Month>().map_err(|error| bad(&error))?),
            "from" => from = Some(time(&value).ok_or_else(|| bad(&INVALID_TIME))?),
            "to" => to = Some(time(&value).ok_or_else(|| bad(&INVALID_TIME))?),
            "by" => {
                let found = Listing::parse(&value);
                listing = Some(found.ok_or_else(|| bad(&"day, hour, minute, site or node"))?);
            }
            "format" => format = Some(value),
            _ => return Err(ApiError::unknown_parameter(&key)),
        }
    }
    if site.is_some() && node.is_some() {
        let reason = "cannot be combined with site: the site's report lists its edges";
        return Err(ApiError::parameter("node", reason));
    }
    let by = match listing {
        Some(Listing::Periods(by)) => by,
        _ => Granularity::Day,
    };
    let (from, to, month) = period(month, (from, to), by, now)?;
    let question = UsageQuery {
        site,
        node,
        month,
        from,
        to,
        by,
    };
    let is_about_pairs = match listing {
        Some(Listing::Sites) => question.node.is_some(),
        Some(Listing::Nodes) => question.site.is_some(),
        Some(Listing::Periods(_)) | None => false,
    };
    if is_about_pairs && !question.has_whole_months() {
        let reason = "an edge's usage by site and a site's usage by edge are available for whole months only";
        return Err(ApiError::parameter("by", reason));
    }
    Ok((question, listing, format))
}

/// Resolves the requested period. Returns its start and end in minutes, and the month if it is a whole month.
fn period(
    month: Option<Month>,
    between: (Option<u32>, Option<u32>),
    by: Granularity,
    now: u32,
) -> Result<(u32, u32, Option<Month>), ApiError> {
    let (from, to, month) = match (month, between) {
        (Some(_), (Some(_), _) | (_, Some(_))) => {
            let reason = "cannot be combined with from or to";
            return Err(ApiError::parameter("month", reason));
        }
        (None, (Some(from), to)) => (from, to.unwrap_or(now + 1), None),
        (None, (None, Some(_))) => return Err(ApiError::parameter("from", "missing")),
        // Default to the last day: per-minute data is not kept for a whole month.
        (None, (None, None)) if by == Granularity::Minute => {
            (now.saturating_sub(DAY), now + 1, None)
        }
        (month, (None, None)) => {
            let month = month.unwrap_or_else(|| Month::of(now));
            (month.start(), month.next().start(), Some(month))
        }
    };
    let field = if month.is_some() { "month" } else { "from" };
    if from > now {
        return Err(ApiError::parameter(field, "is in the future"));
    }
    if from >= to {
        let reason = "must be later than from: the end of the period is exclusive";
        return Err(ApiError::parameter("to", reason));
    }
    if let Some(retention) = by
        .retention()
        .filter(|retention| from + retention + 1 < now)
    {
        let reason = match retention {
            DAY => "minutes are kept for a day: use by=hour or by=day",
            _ => "hours are kept for a month: use by=day",
        };
        return Err(ApiError::parameter("by", reason));
    }
    Ok((from, to, month))
}

const INVALID_TIME: &str = "write a day as 2026-12-18, or a time in Unix milliseconds";

/// Parses a date, or a time in Unix milliseconds, into minutes.
fn time(text: &str) -> Option<u32> {
    parse_date(text).or_else(|| text.parse().ok().map(minute_of))
}

fn read_error(error: std::io::Error) -> ApiError {
    let reason = format!("cannot read the usage records: {error}");
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
}

async fn top(
    State(app): State<Arc<App>>,
    paths: Paths,
    Pairs(pairs): Pairs,
) -> Result<Json<TopResponse>, ApiError> {
    let mut site = None;
    let mut node = None;
    let mut minutes = TOP_MINUTES;
    for (key, value) in pairs {
        match &*key {
            "site" => site = Some(value),
            "node" => {
                let id = value.parse::<NodeId>();
                node = Some(id.map_err(|error| ApiError::parameter("node", error))?);
            }
            "minutes" => {
                let given = value.parse().ok();
                let given = given.filter(|minutes| (1..=TOP_MINUTES_MAX).contains(minutes));
                minutes = given
                    .ok_or_else(|| ApiError::out_of_range("minutes", &value, TOP_MINUTES_MAX))?;
            }
            _ => return Err(ApiError::unknown_parameter(&key)),
        }
    }
    if site.is_some() && node.is_some() {
        return Err(ApiError::parameter("node", "cannot be combined with site"));
    }
    let response = app.usage.top(site, node, minutes).await;
    let response = response.map_err(read_error)?;
    let is_idle = response.now.requests == 0 && response.statuses.iter().all(|count| *count == 0);
    if let Some(site) = response.site.as_deref().filter(|_| is_idle) {
        check_site(&app, site)?;
    }
    Ok(Json(paths.apply(response)))
}

#[cfg(test)]
mod tests {
    use geo::GeoDb;

    use super::*;

    const NOW: &str = "2026-12-18";

    fn question(query: &str) -> Result<(UsageQuery, Option<Listing>), String> {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let request = parse_query(pairs.collect(), parse_date(NOW).unwrap());
        let request = request.map(|(question, listing, _)| (question, listing));
        request.map_err(|error| format!("{error:?}"))
    }

    #[test]
    fn visitor_networks_are_grouped_by_country() {
        let share = |name: &str, requests| Share {
            name: name.into(),
            requests,
            bytes: 1,
        };
        let places = Geolocator::new(vec![], Some(GeoDb::built_in()));
        let mut countries = vec![
            share("193.0.6.0", 3),
            share("193.0.6.139", 2),
            share("10.0.0.0", 9),
            share("FR", 1),
        ];
        locate(&places, &mut countries);
        let found = countries.iter().map(|one| (&*one.name, one.requests));
        assert!(found.eq([("NL", 5), ("FR", 1)]), "{countries:?}");
        let known = countries.clone();
        locate(&places, &mut countries);
        assert_eq!(countries, known);
    }

    #[test]
    fn parameters_select_the_period_and_grouping() {
        let day = |text| parse_date(text).unwrap();
        for (query, from, to, by) in [
            ("", "2026-12-01", "2027-01-01", Granularity::Day),
            (
                "month=2026-02",
                "2026-02-01",
                "2026-03-01",
                Granularity::Day,
            ),
            (
                "month=2026-12&by=site",
                "2026-12-01",
                "2027-01-01",
                Granularity::Day,
            ),
            (
                "from=2026-12-17&to=2026-12-18&by=minute",
                "2026-12-17",
                "2026-12-18",
                Granularity::Minute,
            ),
            (
                "from=1797465600000&to=1797552000000&by=hour",
                "2026-12-17",
                "2026-12-18",
                Granularity::Hour,
            ),
        ] {
            let (question, _) = question(query).unwrap();
            let expected = (day(from), day(to), by);
            assert_eq!(
                (question.from, question.to, question.by),
                expected,
                "{query}"
            );
        }
        let (of_a_day, _) = question("by=minute").unwrap();
        assert_eq!(of_a_day.from, day("2026-12-17"));
        let (of_site, listing) = question("site=shop&by=node").unwrap();
        assert_eq!(of_site.site.as_deref(), Some("shop"));
        assert_eq!(listing, Some(Listing::Nodes));
    }

    #[test]
    fn invalid_queries_are_refused_with_the_reason() {
        for (query, reported) in [
            ("month=12", "write a month as 2026-12"),
            ("month=2027-01", "is in the future"),
            (
                "month=2026-12&from=2026-12-01",
                "cannot be combined with from or to",
            ),
            ("from=yesterday", "write a day as 2026-12-18"),
            (
                "from=2026-12-02&to=2026-12-02",
                "to: must be later than from: the end of the period is exclusive",
            ),
            ("to=2026-12-01", "from: missing"),
            ("month=2026-09&by=hour", "hours are kept for a month"),
            ("month=2026-12&by=minute", "minutes are kept for a day"),
            ("by=week", "day, hour, minute, site or node"),
            ("site=a&by=node&from=2026-12-02", "for whole months only"),
            ("site=a&node=b", "the site's report lists its edges"),
            ("node=A B", "a node id is"),
            ("sites=a", "no such parameter"),
        ] {
            let error = question(query).unwrap_err();
            assert!(error.contains(reported), "{query}: {error}");
        }
    }
}
