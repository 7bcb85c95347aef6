//! `POST /v1/warm`, `GET /v1/warm`, `GET /v1/warm/{id}` and `DELETE /v1/warm/{id}`: cache warming jobs, which make
//! edges fetch URLs ahead of demand.

use std::{collections::HashSet, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{HeaderValue, Method, StatusCode, header::RETRY_AFTER},
    response::{IntoResponse, Response},
};
use membership::node::{NodeId, Role};
use settings::url_list;
use site::{Site, SiteMap};
use wire::{
    NodeStatus, WARM, WARM_URL_BYTES_MAX, WarmList, WarmRequest, WarmStatus,
    purge_dialects::SiteUrl,
};

use super::{
    ApiError, App,
    error::truncated,
    extract::{JsonBody, PathName},
    location,
    paths::Paths,
    route::{CREATED, Route, labelled},
};
use crate::{access::rights::Permission, sites::snapshot::Snapshot, warm::JobError};

/// Maximum number of URLs per job; a longer list must be split into several jobs.
pub(crate) const URLS_MAX: usize = 100_000;
/// Maximum request size, in bytes: [`URLS_MAX`] URLs of 160 bytes each.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 20;
/// `Retry-After` when too many jobs are running, in seconds.
const RETRY_AFTER_S: HeaderValue = HeaderValue::from_static("30");

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(Method::GET, WARM, list, Permission::Read)
            .id("warmJobs")
            .summary("Lists the warming jobs, newest first, without their failed URLs.")
            .returns::<WarmList>(200, "The jobs."),
        Route::new(Method::POST, WARM, create, Permission::Admin)
            .id("warm")
            .summary("Starts a warming job, in which edges prefetch URLs.")
            .takes::<WarmRequest>(REQUEST_BYTES_MAX)
            .returns::<WarmStatus>(202, "Accepted.")
            .sets(CREATED)
            .errors(&[400, 413, 415, 422, 429, 500, 503]),
        Route::new(
            Method::GET,
            format!("{WARM}/{{id}}"),
            show,
            Permission::Read,
        )
        .id("warmJob")
        .summary("Returns the progress of a warming job.")
        .returns::<WarmStatus>(200, "The job.")
        .errors(&[404]),
        Route::new(
            Method::DELETE,
            format!("{WARM}/{{id}}"),
            cancel,
            Permission::Admin,
        )
        .id("cancelWarmJob")
        .summary("Cancels a warming job.")
        .returns::<WarmStatus>(200, "The job's final state.")
        .errors(&[404, 500]),
    ];
    labelled("warm", routes)
}

async fn create(
    State(app): State<Arc<App>>,
    JsonBody(request): JsonBody<WarmRequest>,
) -> Result<Response, ApiError> {
    let urls = urls(&request, &app.sites.snapshot())?;
    let nodes = nodes(&request, &app.topology().statuses())?;
    match app.warming.create(request.site, urls, nodes).await {
        Ok(status) => {
            let at = location(WARM, &status.id);
            Ok((StatusCode::ACCEPTED, at, Json(status)).into_response())
        }
        Err(error @ JobError::TooMany) => {
            let mut response = ApiError::new(StatusCode::TOO_MANY_REQUESTS, error).into_response();
            response.headers_mut().insert(RETRY_AFTER, RETRY_AFTER_S);
            Ok(response)
        }
        Err(error @ JobError::Disk(_)) => {
            Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))
        }
    }
}

async fn list(State(app): State<Arc<App>>, paths: Paths) -> Json<WarmList> {
    let jobs = paths.apply(app.warming.statuses());
    Json(WarmList { jobs })
}

async fn show(
    State(app): State<Arc<App>>,
    paths: Paths,
    PathName(id): PathName,
) -> Result<Json<WarmStatus>, ApiError> {
    let status = app.warming.status(&id).ok_or_else(|| no_job(&id))?;
    Ok(Json(paths.apply(status)))
}

async fn cancel(
    State(app): State<Arc<App>>,
    PathName(id): PathName,
) -> Result<Json<WarmStatus>, ApiError> {
    let cancelled = app.warming.cancel(&id).await.map_err(|error| {
        let reason = format!("the job is cancelled, but saving its state failed: {error}");
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
    })?;
    cancelled.map(Json).ok_or_else(|| no_job(&id))
}

fn no_job(id: &str) -> ApiError {
    let id = truncated(id);
    ApiError::not_found(format!("no warming job {id:?}; GET {WARM} lists them"))
}

/// Returns a job's URLs, made absolute and deduplicated.
fn urls(request: &WarmRequest, sites: &Snapshot) -> Result<Vec<String>, ApiError> {
    if request.site.is_empty() {
        return Err(ApiError::parameter("site", "missing"));
    }
    let Some(site) = sites.site(&request.site) else {
        let reason = format!("no site {:?}; GET /v1/sites lists them", request.site);
        return Err(ApiError::parameter("site", reason));
    };
    let given = request.urls.iter().enumerate();
    let given = given.map(|(n, url)| ("urls", format!("urls[{n}]"), url.clone()));
    let listed =
        url_list::parse(&request.list).map_err(|reason| ApiError::parameter("list", reason))?;
    let listed = listed.into_iter();
    let listed = listed.map(|one| ("list", format!("list {}", one.position), one.url));
    let mut urls = Vec::new();
    let mut seen = HashSet::new();
    for (field, position, url) in given.chain(listed) {
        let url = absolute(&url, site, sites.map())
            .map_err(|reason| ApiError::parameter(field, format!("{position}: {reason}")))?;
        if seen.insert(url.clone()) {
            urls.push(url);
        }
        if urls.len() > URLS_MAX {
            let reason = format!("more than {URLS_MAX} URLs: split them into several jobs");
            return Err(ApiError::field(
                StatusCode::PAYLOAD_TOO_LARGE,
                field,
                reason,
            ));
        }
    }
    if urls.is_empty() {
        return Err(ApiError::parameter("urls", "empty, and there is no list"));
    }
    Ok(urls)
}

/// Makes a URL absolute, and checks that it belongs to the site. A bare path gets the site's first non-wildcard host.
fn absolute(url: &str, site: &Site, sites: &SiteMap) -> Result<String, String> {
    if url.len() > WARM_URL_BYTES_MAX {
        return Err(format!("longer than {WARM_URL_BYTES_MAX} bytes"));
    }
    // A `*` inside a URL is a literal character: only purges have patterns.
    let has_star = url.contains('*');
    let read = SiteUrl::parse(&url.replace('*', "%2A"), site, sites)?;
    let target = if has_star {
        read.target.replace("%2A", "*")
    } else {
        read.target
    };
    if has_star && target.ends_with('*') {
        return Err(
            "a trailing * is not supported for warming: list each URL, or submit a sitemap".into(),
        );
    }
    let host = match (
        read.host,
        site.hosts.iter().find(|host| !host.contains('*')),
    ) {
        (Some(host), _) => host,
        (None, Some(host)) => host.clone(),
        (None, None) => {
            let hosts = site.hosts.join(", ");
            return Err(format!(
                "an absolute URL is required, because the site has only wildcard hosts ({hosts})"
            ));
        }
    };
    let scheme = if read.is_https { "https" } else { "http" };
    let port = read
        .port
        .map_or_else(String::new, |port| format!(":{port}"));
    Ok(format!("{scheme}://{host}{port}{target}"))
}

/// Selects the edges that run a job.
fn nodes(request: &WarmRequest, statuses: &[NodeStatus]) -> Result<Vec<NodeId>, ApiError> {
    let edges = || statuses.iter().filter(|node| node.role == Role::Edge);
    if let Some(unknown) = request
        .nodes
        .iter()
        .find(|id| !edges().any(|edge| edge.id == **id))
    {
        let reason = format!("no edge {unknown}; GET /v1/nodes lists them");
        return Err(ApiError::parameter("nodes", reason));
    }
    let alive = || edges().filter(|edge| edge.alive);
    if let Some(unknown_region) = request
        .regions
        .iter()
        .find(|region| !alive().any(|edge| edge.region == **region))
    {
        let reason = format!("no edge is in region {unknown_region:?}; GET /v1/nodes lists them");
        return Err(ApiError::parameter("regions", reason));
    }
    let is_selected = |edge: &&NodeStatus| {
        let everywhere = request.nodes.is_empty() && request.regions.is_empty();
        let by_region = edge.alive && (everywhere || request.regions.contains(&edge.region));
        by_region || request.nodes.contains(&edge.id)
    };
    let chosen: Vec<_> = edges()
        .filter(is_selected)
        .map(|edge| edge.id.clone())
        .collect();
    if chosen.is_empty() {
        Err(ApiError::unavailable("the cluster has no live edge"))
    } else {
        Ok(chosen)
    }
}

#[cfg(test)]
mod tests {
    use membership::node::{Load, Phase};
    use site::private_origins::PrivateOrigins;

    use super::*;
    use crate::sites::snapshot::{Record, Records};

    fn sites() -> Snapshot {
        let sites = vec![
            Site::new("www", &["www.test", "*.www.test"], &["http://o:80"]),
            Site::new("any", &["*.any.test"], &["http://o:80"]),
        ];
        let records = sites
            .into_iter()
            .map(|site| (site.name.clone(), Arc::new(Record::put(1, site))));
        let records: Records = records.collect();
        Snapshot::new(1, 1, &records, &PrivateOrigins::default()).unwrap()
    }

    fn request(text: &str) -> WarmRequest {
        serde_json::from_str(text).unwrap()
    }

    /// Formats an error with its status, field and message.
    fn describe(error: ApiError) -> String {
        format!("{error:?}")
    }

    #[test]
    fn urls_and_the_list_are_merged_and_deduplicated() {
        let requested = request(
            r#"{"site": "www", "urls": ["http://www.test/a", "/b?c", "https://x.www.test:8443/d"],
                "list": "\# no\n/b?c\r\n\n  /e  \n"}"#
                .replace("\\#", "#")
                .as_str(),
        );
        assert_eq!(
            urls(&requested, &sites()).unwrap(),
            [
                "http://www.test/a",
                "http://www.test/b?c",
                "https://x.www.test:8443/d",
                "http://www.test/e",
            ]
        );
    }

    #[test]
    fn url_lists_are_parsed_from_text_csv_and_sitemaps() {
        for (list, expected) in [
            ("\u{feff}/gen/z\n", &["http://www.test/gen/z"][..]),
            (
                "\"https://www.test/a,b\"\r\n' www.test/ä '\r\n/C*?d#e\r\n",
                &[
                    "https://www.test/a,b",
                    "http://www.test/%C3%A4",
                    "http://www.test/C*?d",
                ],
            ),
            ("URL;\r\n/a;\r\n", &["http://www.test/a"]),
            (
                "<urlset><url><loc><![CDATA[https://www.test/a?b&c]]></loc></url></urlset>",
                &["https://www.test/a?b&c"],
            ),
            (
                "<?xml version=\"1.0\"?>\n<urlset><url><loc>https://www.test/a?b&amp;c</loc>\
                 <priority>1</priority></url><url><loc> https://x.www.test/ </loc></url></urlset>",
                &["https://www.test/a?b&c", "https://x.www.test/"],
            ),
        ] {
            let request = WarmRequest {
                site: "www".into(),
                list: list.into(),
                ..WarmRequest::default()
            };
            assert_eq!(urls(&request, &sites()).unwrap(), expected, "{list}");
        }
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let long = format!(r#"{{"site": "www", "urls": ["/{}"]}}"#, "x".repeat(9_000));
        for (text, field, words) in [
            ("{}", "site", "missing"),
            (r#"{"site": "w"}"#, "site", "no site"),
            (r#"{"site": "www"}"#, "urls", "empty, and there is no list"),
            (
                r#"{"site": "www", "urls": ["/", "b"]}"#,
                "urls",
                "urls[1]: ",
            ),
            (
                r#"{"site": "www", "urls": ["ftp://www.test/"]}"#,
                "urls",
                "neither",
            ),
            (
                r#"{"site": "www", "urls": ["http://a.any.test/"]}"#,
                "urls",
                "is not a host of the site",
            ),
            (
                r#"{"site": "www", "list": "/\n\n/a b"}"#,
                "list",
                "list line 3",
            ),
            (
                r#"{"site": "www", "list": "<sitemapindex><sitemap><loc>http://www.test/a.xml"}"#,
                "list",
                "sitemap index",
            ),
            (
                r#"{"site": "www", "list": "<html></html>"}"#,
                "list",
                "not a sitemap",
            ),
            (
                r#"{"site": "any", "urls": ["/"]}"#,
                "urls",
                "an absolute URL is required",
            ),
            (
                r#"{"site": "www", "urls": ["/img/*"]}"#,
                "urls",
                "list each",
            ),
            (&long, "urls", "longer than 8192 bytes"),
        ] {
            let error = describe(urls(&request(text), &sites()).unwrap_err());
            assert!(
                error.contains(&format!("field: Some({field:?})")),
                "{text}: {error}"
            );
            assert!(error.contains(words), "{text}: {error}");
            assert!(error.contains("status: 400"), "{text}: {error}");
        }
        let lines: String = (0..=URLS_MAX).map(|n| format!("/{n}\n")).collect();
        let many = WarmRequest {
            site: "www".into(),
            list: lines,
            ..WarmRequest::default()
        };
        let error = describe(urls(&many, &sites()).unwrap_err());
        assert!(
            error.contains("status: 413") && error.contains("list: more than"),
            "{error}"
        );
    }

    #[test]
    fn a_job_runs_on_all_edges_or_the_selected_ones() {
        let node = |id: &str, role, region: &str, alive| NodeStatus {
            id: id.parse().unwrap(),
            role,
            alive,
            phase: Phase::Ready,
            region: region.into(),
            location: None,
            http: String::new(),
            https: String::new(),
            peer: String::new(),
            load: Load::default(),
            sites_version: 0,
            certificates_version: 0,
            purge_seq: 0,
            clock_ahead_s: 0,
            drained: false,
            link: None,
        };
        let known = [
            node("control", Role::Control, "eu", true),
            node("e1", Role::Edge, "eu", true),
            node("e2", Role::Edge, "us", true),
            node("e3", Role::Edge, "eu", false),
        ];
        let selected = |text| {
            let selected = nodes(&request(text), &known);
            selected.map(|ids| {
                ids.iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>()
                    .join(" ")
            })
        };
        assert_eq!(selected("{}").unwrap(), "e1 e2");
        assert_eq!(selected(r#"{"regions": ["eu"]}"#).unwrap(), "e1");
        // An explicitly named edge is included even if it is down.
        assert_eq!(selected(r#"{"nodes": ["e3"]}"#).unwrap(), "e3");
        assert_eq!(
            selected(r#"{"nodes": ["e3"], "regions": ["us"]}"#).unwrap(),
            "e2 e3"
        );
        let error = describe(selected(r#"{"nodes": ["control"]}"#).unwrap_err());
        assert!(error.contains("nodes: no edge control"), "{error}");
        let error = describe(selected(r#"{"regions": ["asia"]}"#).unwrap_err());
        assert!(error.contains("regions: no edge is in region"), "{error}");
        let error = describe(nodes(&request("{}"), &known[..1]).unwrap_err());
        assert!(error.contains("status: 503"), "{error}");
    }
}
