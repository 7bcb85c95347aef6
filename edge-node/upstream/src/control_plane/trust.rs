//! Fetches the list of distrusted nodes.

use wire::{CopyVersion, TRUST, TRUST_BYTES_MAX, Trust};

use super::{ControlError, ControlPlanes};

impl ControlPlanes {
    /// Fetches the trust list in version `version_min` or newer. If no control plane has that, accepts any list not older
    /// than this node's `copy`: a malicious member can pose as a control plane in gossip and announce any
    /// version.
    ///
    /// # Errors
    ///
    /// No control plane has such a list, or none is reachable.
    pub async fn trust(&self, version_min: u64, copy: CopyVersion) -> Result<Trust, ControlError> {
        let pulled = self.trust_since(version_min, copy).await;
        match pulled {
            Err(_) if version_min > copy.version => self.trust_since(copy.version, copy).await,
            pulled => pulled,
        }
    }

    async fn trust_since(
        &self,
        version_min: u64,
        copy: CopyVersion,
    ) -> Result<Trust, ControlError> {
        let validate = |list: Trust| {
            if list.version < version_min {
                Err(format!("only has version {}", list.version))
            } else {
                Ok(list)
            }
        };
        self.document(TRUST, copy, TRUST_BYTES_MAX, validate).await
    }
}

#[cfg(test)]
mod tests {
    use http::Response;
    use http_body_util::Full;

    use super::*;
    use crate::{control_plane::tests::planes, scripted::serving};

    #[tokio::test]
    async fn bogus_announced_version_does_not_block_a_newer_list() {
        let server = serving(|_| async {
            let list = Trust {
                version: 5,
                ..Trust::default()
            };
            Response::new(Full::from(serde_json::to_vec(&list).unwrap()))
        })
        .await;
        let planes = planes(&[&server], None);
        for (version_min, current_version, expected) in [
            (5, 3, Some(5)),
            (u64::MAX, 3, Some(5)),
            (u64::MAX, 5, Some(5)),
            (u64::MAX, 7, None),
            // The control plane announces a list older than the node's, because an operator restored a backup.
            (5, 7, Some(5)),
        ] {
            let copy = CopyVersion {
                version: current_version,
                ..CopyVersion::default()
            };
            let pulled = planes.trust(version_min, copy).await.ok();
            let version = pulled.map(|list| list.version);
            assert_eq!(version, expected, "{version_min} {current_version}");
        }
    }
}
