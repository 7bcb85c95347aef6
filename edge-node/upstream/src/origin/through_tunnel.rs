//! Why an origin behind a tunnel cannot be reached.

use site::origin::Origin;

use super::Origins;
use crate::http_client::{Fault, SendError};

impl Origins {
    /// Returns why `origin` cannot be reached, if it is behind a tunnel that is not connected.
    pub(super) fn tunnel_outage(&self, origin: &Origin) -> Option<SendError> {
        let problem = self.tunnels.problem(origin.tunnel.as_ref()?)?;
        Some(SendError::new(problem.refusal.into(), problem.detail))
    }

    /// Gives a connection timeout in a tunnel its cause, because no firewall in front of `origin` is involved.
    pub(super) fn explain_timeout(&self, origin: &Origin, error: SendError) -> SendError {
        let (Some(name), Fault::ConnectTimeout) = (&origin.tunnel, error.fault) else {
            return error;
        };
        let explained = self.tunnel_outage(origin).unwrap_or_else(|| {
            let detail = &error.detail;
            let detail =
                format!("{detail} through the tunnel {name}: check its connector and uplink first");
            SendError::new(error.fault, detail)
        });
        SendError {
            body: error.body,
            ..explained
        }
    }
}
