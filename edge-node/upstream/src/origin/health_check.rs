//! Active health checks. Each node checks the origins of sites with a `[site.health]` for itself. [`super::selection`]
//! uses the results.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, header, request::Parts};
use http_body_util::{BodyExt as _, Full, Limited};
use runtime::timer::TimeLimit;
use site::Site;
use tokio::time::{Instant, timeout};

use super::{Origins, bucket::object_path, selection::HealthCheck};
use crate::http_client::{Pool, RequestTimeouts, empty, grpc};

/// Maximum number of body bytes drained so that the connection can be reused.
const BODY_BYTES_READ_MAX: usize = 64 << 10;
/// The method of gRPC's health protocol, and its response message for a server that is SERVING.
const GRPC_CHECK_PATH: &str = "/grpc.health.v1.Health/Check";
const GRPC_SERVING: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];
/// `User-Agent` of health checks.
pub(super) const USER_AGENT: HeaderValue = HeaderValue::from_static("geo-cdn-health");

impl Origins {
    /// Starts the health checks that `sites` configure. `sites` must be all sites.
    pub fn watch<'a>(&self, sites: impl Iterator<Item = &'a Site>) {
        self.states.watch(sites, Instant::now());
    }

    /// Returns up to `limit` checks that are due, for [`Origins::check`].
    pub fn due_checks(&self, limit: usize) -> Vec<HealthCheck> {
        self.states.due_checks(limit, Instant::now())
    }

    /// Checks an origin, and records the result.
    pub async fn check(&self, check: HealthCheck) {
        let result = self.run_check(&check).await;
        self.states.record(&check, result, Instant::now());
    }

    /// Returns the site, URL and health of each checked origin.
    pub fn health(&self) -> Vec<(String, String, bool)> {
        self.states.health()
    }

    pub(super) async fn run_check(&self, check: &HealthCheck) -> Result<(), String> {
        let base = check.origin.url.trim_end_matches('/');
        let host = HeaderValue::try_from(&check.host).map_err(|error| error.to_string())?;
        let request = Request::get(format!("{base}{}", check.rule.path))
            .header(header::HOST, host)
            .header(header::USER_AGENT, USER_AGENT)
            .body(());
        let (request, ()) = request.map_err(|error| error.to_string())?.into_parts();
        let time_limit = TimeLimit(check.rule.timeout.0).get();
        match timeout(time_limit, self.check_status(check, request)).await {
            Ok(Ok(status)) if check.rule.expects(status) => Ok(()),
            Ok(Ok(status)) => Err(format!("responded with {status}")),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(format!("no response within {time_limit:?}")),
        }
    }

    /// Sends the request of a check, and returns the status of the response. Redirects are not followed.
    async fn check_status(&self, check: &HealthCheck, mut request: Parts) -> Result<u16, String> {
        let site = &*check.site;
        let origin = &check.origin;
        let Some(bucket) = &origin.s3 else {
            self.credentials.authorize(site, &mut request).await?;
            let pool = self.pool(site, origin);
            if request.uri.path() == GRPC_CHECK_PATH {
                return grpc_status(&pool, request, TimeLimit(check.rule.timeout.0).get()).await;
            }
            return status(&pool, &request, TimeLimit(check.rule.timeout.0).get()).await;
        };
        let path =
            object_path(origin, bucket, &request).map_err(|_| "the path is not an object")?;
        request.method = Method::HEAD;
        let fetching = self.fetch_from_bucket(site, origin, bucket, &path, &request);
        Ok(Box::pin(fetching).await?.status().as_u16())
    }
}

async fn status(pool: &Pool, request: &Parts, time_limit: Duration) -> Result<u16, String> {
    let request = || Ok(Request::from_parts(request.clone(), empty()));
    let timeouts = RequestTimeouts {
        connect: time_limit,
        head: time_limit,
    };
    let response = pool.send_with_retry::<String>(request, timeouts).await?;
    let status = response.response.status().as_u16();
    let body = Limited::new(response.response.into_body(), BODY_BYTES_READ_MAX);
    // Only the status counts, not the body, nor whether it is complete.
    let _ = timeout(time_limit, body.collect()).await;
    Ok(status)
}

/// Asks a gRPC server for its overall health. Returns 200 if it is serving.
async fn grpc_status(pool: &Pool, mut request: Parts, time_limit: Duration) -> Result<u16, String> {
    request.method = Method::POST;
    request.headers = grpc::with_media_type(request.headers);
    (request.headers).insert(header::TE, HeaderValue::from_static("trailers"));
    let empty_message = Full::new(Bytes::from_static(&[0; 5])).map_err(Into::into);
    let request = || {
        Ok(Request::from_parts(
            request.clone(),
            empty_message.clone().boxed_unsync(),
        ))
    };
    let timeouts = RequestTimeouts {
        connect: time_limit,
        head: time_limit,
    };
    let deadline = Instant::now() + time_limit;
    let response = pool.document::<String>(request, timeouts, BODY_BYTES_READ_MAX, deadline);
    let response = response.await?;
    if response.body == GRPC_SERVING[..] {
        return Ok(200);
    }
    let error = response.head.headers.get("grpc-status");
    Err(match error.and_then(|code| code.to_str().ok()) {
        Some(code) => {
            format!("responded with grpc-status {code:.8}; 12 means that it has no health service")
        }
        None => format!(
            "responded with {}, but not with SERVING",
            response.head.status.as_u16()
        ),
    })
}
