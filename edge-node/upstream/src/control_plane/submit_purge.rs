//! Forwards purge requests that this node received to a control plane, which keeps the purge log.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{HeaderMap, StatusCode};
use object::key::Key;
use purge::{CAUSE_PARAMETER, NAME_PARAMETER};
use runtime::timer::TimeLimit;
use settings::path::encoded;
use tokio::time::{Instant, sleep};
use wire::{PURGES, PurgeRequest, PurgeStatus};

use super::{ControlPlanes, ReadLimits, error_message, timeouts};
use crate::http_client::{self, Reuse};

/// Timeout for the response headers. A control plane waits up to ten seconds for edges.
const HEAD_TIMEOUT: Duration = Duration::from_secs(14);
/// Timeout for the whole response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval of liveness checks while a response is pending: the control plane may be waiting for edges, or stalled.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a liveness check.
const LIVENESS_TIMEOUT: TimeLimit = TimeLimit::from_millis(1_500);
/// Path of the liveness endpoint, which responds immediately and needs no authentication.
const LIVENESS_PATH: &str = "/livez";
/// Maximum response size: a purge with the maximum number of scopes, and a receipt from every node.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The reason why a purge was not accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmitPurgeError {
    /// The purge is invalid; a retry would fail too.
    Refused {
        /// The control plane's status.
        status: StatusCode,
        /// The control plane's error message.
        reason: String,
    },
    /// No control plane responded; holds the last error.
    Unavailable(String),
}

impl ControlPlanes {
    /// Submits a purge to the first control plane that responds, which waits for the nodes' receipts. If it stalls, the
    /// purge is also sent to the next one. A purge that both accept is logged only once. `cause` is the
    /// visitor's request behind an automatic purge, and otherwise empty.
    ///
    /// # Errors
    ///
    /// No control plane confirmed the purge. After [`SubmitPurgeError::Unavailable`], one may still have accepted it.
    pub async fn submit_purge(
        &self,
        request: &PurgeRequest,
        cause: &str,
    ) -> Result<PurgeStatus, SubmitPurgeError> {
        let body = Bytes::from(serde_json::to_vec(request).expect("plain data with text keys"));
        let name = Key(rand::random());
        let cause = encoded(cause, |byte| byte.is_ascii_alphanumeric());
        let resource = format!("{PURGES}?{NAME_PARAMETER}={name}&{CAUSE_PARAMETER}={cause}");
        let mut last = "no control plane is configured on this node".to_owned();
        let bases = self.bases();
        let mut pending = FuturesUnordered::new();
        let mut others = bases.iter();
        let mut newest = "";
        loop {
            if let Some(base) = others.next() {
                let resource = &resource;
                let body = &body;
                pending.push(
                    async move { (base.clone(), self.submit_to(base, resource, body).await) },
                );
                newest = base.as_str();
            }
            let has_others = !others.as_slice().is_empty();
            let response = tokio::select! {
                biased;
                response = pending.next() => response,
                () = Box::pin(self.wait_until_stalled(newest)), if has_others => continue,
            };
            let Some((base, response)) = response else {
                return Err(SubmitPurgeError::Unavailable(last));
            };
            match response {
                Ok((StatusCode::OK, reply)) => match serde_json::from_slice(&reply) {
                    Ok(status) => return Ok(status),
                    Err(error) => last = format!("{base}: invalid response: {error}"),
                },
                Ok((status, reply)) => {
                    let reason = error_message(&reply);
                    let is_final = status.is_client_error()
                        && !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
                    if is_final {
                        return Err(SubmitPurgeError::Refused { status, reason });
                    }
                    last = format!("{base}: {status} {reason}");
                }
                Err(reason) => last = format!("{base}: {reason}"),
            }
        }
    }

    async fn submit_to(
        &self,
        base: &str,
        resource: &str,
        body: &Bytes,
    ) -> Result<(StatusCode, Bytes), String> {
        let limits = ReadLimits::until(RESPONSE_BYTES_MAX, Instant::now() + RESPONSE_TIMEOUT);
        let timeouts = timeouts(HEAD_TIMEOUT);
        let (_, response) = self.post(base, resource, body, timeouts, limits).await?;
        Ok((response.head.status, response.body))
    }

    /// Waits until the control plane at `base` fails a liveness check.
    async fn wait_until_stalled(&self, base: &str) {
        let url = format!("{base}{LIVENESS_PATH}");
        let request = || http_client::get(&url, HeaderMap::new()).map_err(|e| e.to_string());
        loop {
            sleep(LIVENESS_INTERVAL).await;
            let longest = LIVENESS_TIMEOUT.get();
            let limits = ReadLimits::until(RESPONSE_BYTES_MAX, Instant::now() + longest);
            let probe = self.send_request(&url, Reuse::Allowed, request, timeouts(longest), limits);
            let result = probe.await;
            if !result.is_ok_and(|result| result.head.status.is_success()) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use membership::node::NodeId;
    use tokio::sync::mpsc;
    use wire::CONTROL_PLANES;

    use super::*;
    use crate::{
        control_plane::tests::planes,
        scripted::{ScriptedServer, serving},
    };

    #[test]
    fn timeout_exceeds_the_control_planes_wait() {
        assert!(HEAD_TIMEOUT > Duration::from_secs(10));
        assert!(RESPONSE_TIMEOUT > timeouts(HEAD_TIMEOUT).connect + HEAD_TIMEOUT);
        assert!(CONTROL_PLANES.parse::<NodeId>().is_ok());
    }

    /// Starts a control plane that accepts each purge with sequence number 7, after `wait`.
    async fn accepting(wait: Duration) -> ScriptedServer {
        serving(move |request| async move {
            if request.uri().path() == PURGES {
                sleep(wait).await;
            }
            let status = PurgeStatus {
                seq: 7,
                ..PurgeStatus::default()
            };
            Response::new(Full::from(serde_json::to_vec(&status).unwrap()))
        })
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_control_plane_does_not_block_a_purge() {
        let silent = serving(|_| std::future::pending()).await;
        let healthy = accepting(Duration::ZERO).await;
        let begun = Instant::now();
        let planes = planes(&[&silent, &healthy], None);
        let taken = planes.submit_purge(&PurgeRequest::default(), "").await;
        assert_eq!(taken.map(|status| status.seq), Ok(7));
        assert!(begun.elapsed() < HEAD_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_purge_is_logged_once_while_a_control_plane_waits_for_edges() {
        let waiting = accepting(2 * LIVENESS_INTERVAL).await;
        let other = accepting(Duration::ZERO).await;
        let planes = planes(&[&waiting, &other], None);
        let taken = planes.submit_purge(&PurgeRequest::default(), "").await;
        assert_eq!(taken.map(|status| status.seq), Ok(7));
        assert_eq!(other.connections(), 0);
    }

    /// A stalled control plane that recovers still processes the request that it received earlier.
    #[tokio::test(start_paused = true)]
    async fn a_purge_has_the_same_idempotency_key_at_all_control_planes() {
        let (reported, mut targets) = mpsc::channel(9);
        let control = |responds: bool| {
            let reported = reported.clone();
            serving(move |request: Request<Incoming>| {
                if request.uri().path() == PURGES {
                    reported.try_send(request.uri().to_string()).unwrap();
                }
                async move {
                    if !responds {
                        std::future::pending::<()>().await;
                    }
                    let refused = Response::builder().status(400);
                    refused.body(Full::default()).unwrap()
                }
            })
        };
        let silent = control(false).await;
        let healthy = control(true).await;
        let planes = planes(&[&silent, &healthy], None);
        let refused = planes.submit_purge(&PurgeRequest::default(), "").await;
        assert!(refused.is_err(), "{refused:?}");
        let [first, second] = [(); 2].map(|()| targets.try_recv().unwrap());
        assert_eq!(first, second);
        assert!(first.contains("?name="), "{first}");
    }
}
