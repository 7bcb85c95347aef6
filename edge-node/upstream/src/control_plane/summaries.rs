//! Reports the traffic of this node to a control plane.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use tokio::time::Instant;
use wire::{SUMMARIES, Summaries, SummariesAck};

use super::{ControlPlanes, HEAD_TIMEOUT, ReadLimits, error_message, timeouts};

/// Timeout for the whole response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the acknowledgement of traffic summaries, which holds a node ID and two sequence numbers.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// The reason why a control plane did not accept traffic summaries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendSummariesError {
    /// The control plane's version does not support summaries.
    #[error("the control plane's version does not support usage reports")]
    Unsupported,
    /// Any other failure. The control plane may still have stored the summaries.
    #[error("{0}")]
    Failed(String),
}

impl ControlPlanes {
    /// Sends summaries to the control plane at `base`.
    ///
    /// # Errors
    ///
    /// The control plane did not confirm them.
    pub async fn send_summaries(
        &self,
        base: &str,
        summaries: &Summaries,
    ) -> Result<SummariesAck, SendSummariesError> {
        let body = Bytes::from(serde_json::to_vec(summaries).expect("plain data with text keys"));
        let limits = ReadLimits::until(RESPONSE_BYTES_MAX, Instant::now() + RESPONSE_TIMEOUT);
        let timeouts = timeouts(HEAD_TIMEOUT.get());
        let request = self.post(base, SUMMARIES, &body, timeouts, limits);
        let (path, response) = request.await.map_err(SendSummariesError::Failed)?;
        match response.head.status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => {
                return Err(SendSummariesError::Unsupported);
            }
            status => {
                let reason = error_message(&response.body);
                return Err(SendSummariesError::Failed(format!("{status} {reason}")));
            }
        }
        self.verify_mac("response", &path, &response)
            .map_err(SendSummariesError::Failed)?;
        let taken = serde_json::from_slice(&response.body);
        taken.map_err(|error| SendSummariesError::Failed(format!("invalid response: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use http_body_util::{BodyExt as _, Full};
    use hyper::body::Incoming;
    use link::auth;
    use wire::MAC_HEADER;

    use super::*;
    use crate::{
        control_plane::tests::{control_plane, planes, secret, shared_sites},
        scripted::serving,
    };

    #[tokio::test]
    async fn summaries_are_confirmed_or_unsupported() {
        let ours = secret("0123456789abcdef");
        let new = serving(move |request: Request<Incoming>| async move {
            let path = request.uri().path_and_query().unwrap().to_string();
            let sent = request.into_body().collect().await.unwrap().to_bytes();
            let sent: Summaries = serde_json::from_slice(&sent).unwrap();
            let taken = SummariesAck {
                node: "control".parse().unwrap(),
                received: sent.after + 1,
                kept: sent.after,
            };
            let body = serde_json::to_vec(&taken).unwrap();
            let mac = auth::document_mac(&secret("0123456789abcdef"), &path, &body);
            let response = Response::builder().header(MAC_HEADER, mac);
            response.body(Full::from(body)).unwrap()
        })
        .await;
        let old = control_plane(shared_sites(1, &["a.test"]), Some(ours.clone())).await;
        let planes = planes(&[&new, &old], Some(ours));
        let summaries = Summaries {
            after: 7,
            ..Summaries::default()
        };
        let [new, old] = &planes.bases()[..] else {
            panic!("expected two control planes");
        };
        let taken = planes.send_summaries(new, &summaries).await.unwrap();
        assert_eq!((taken.received, taken.kept), (8, 7));
        let refused = planes.send_summaries(old, &summaries).await;
        assert_eq!(refused, Err(SendSummariesError::Unsupported));
    }
}
