//! Reports objects that differ from the origin's copy to a control plane, which verifies the report.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::{MISBEHAVIOUR_REPORTS, MisbehaviourReport};

use super::{ControlError, ControlPlanes, HEAD_TIMEOUT, ReadLimits, error_message, timeouts};

/// Timeout for the whole response. Control planes are tried one after the other.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size: enough for an error message.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

impl ControlPlanes {
    /// Sends the report to the first control plane that accepts it.
    ///
    /// # Errors
    ///
    /// The failure of the last control plane tried.
    pub async fn report_misbehaviour(
        &self,
        report: &MisbehaviourReport,
    ) -> Result<(), ControlError> {
        let body = Bytes::from(serde_json::to_vec(report).expect("plain data with text keys"));
        let mut last = ControlError {
            url: String::new(),
            reason: "no control plane configured".into(),
        };
        for base in self.bases().iter() {
            let limits = ReadLimits::until(RESPONSE_BYTES_MAX, Instant::now() + RESPONSE_TIMEOUT);
            let timeouts = timeouts(HEAD_TIMEOUT.get());
            let sending = self.post(base.as_str(), MISBEHAVIOUR_REPORTS, &body, timeouts, limits);
            let reason = match sending.await {
                Ok((_, response)) if response.head.status.is_success() => return Ok(()),
                Ok((_, response)) => {
                    format!("{} {}", response.head.status, error_message(&response.body))
                }
                Err(reason) => reason,
            };
            last = ControlError {
                url: format!("{base}{MISBEHAVIOUR_REPORTS}"),
                reason,
            };
        }
        Err(last)
    }
}
