//! Follows the control planes' certificates: applies each new version immediately, announces it in gossip, and stores
//! it on disk.

use std::sync::Arc;

use membership::Membership;
use runtime::{conditions::Condition, process::write_behind::WriteBehind};
use tracing::{debug, info, warn};
use upstream::Upstream;

use super::follow::Follower;
use crate::certificates::Certificates;

/// Runs until the future is dropped.
pub(crate) async fn follow(
    upstream: Upstream,
    certificates: Certificates,
    membership: Arc<Membership>,
) {
    let mut follower = Follower::new(membership.view(), |node| node.certificates_version);
    let store = certificates.clone();
    let copy = WriteBehind::new("certificates", move || store.write_distributed());
    let mut current_version = certificates.distributed_version();
    membership.update(|me| me.certificates_version = current_version);
    // The copy on disk may be damaged, so the first pull fetches all certificates.
    let mut since = 0;
    let mut last_pulled = 0;
    while let Some(newest) = follower.wait_for_version(last_pulled).await {
        if newest < current_version {
            // The store was lost or restored, so versions start over.
            since = 0;
        }
        let mut pulled = pull(&upstream, &certificates, &copy, &mut since, newest).await;
        if pulled.is_err() && newest > current_version {
            // Retry with the current version: the announced one may be fake, because any member can claim in gossip to
            // be a control plane.
            pulled = pull(&upstream, &certificates, &copy, &mut since, current_version).await;
        }
        match pulled {
            Ok(version) => {
                Condition::Fetch.end("the certificates");
                if version != current_version {
                    info!(version, before = current_version, "certificates applied");
                }
                current_version = version;
                last_pulled = version;
                membership.update(|me| {
                    me.certificates_version = current_version;
                    // A lack of certificates may have ended; steering checks again within a second.
                    (me.steering.serves_https).take_if(|serves| !*serves && !me.https.is_empty());
                });
                if version > newest {
                    follower.wait_for_gossip(version).await;
                }
                follower.pause(version >= newest).await;
            }
            Err(reason) => {
                Condition::Fetch.occur("the certificates", &reason);
                let log = |failures| match failures {
                    1 => warn!(reason, "cannot pull certificates; keeping the current ones"),
                    _ => debug!(reason, failures, "cannot pull certificates"),
                };
                follower.back_off(log).await;
            }
        }
    }
    std::future::pending().await
}

/// Pulls and applies the changes after the version `since`, and advances it. Returns the version that this node then has.
async fn pull(
    upstream: &Upstream,
    certificates: &Certificates,
    copy: &WriteBehind,
    since: &mut u64,
    newest: u64,
) -> Result<u64, String> {
    let planes = &upstream.control_planes;
    let new = planes
        .certificates(*since, newest, certificates.copy_version())
        .await;
    let new = new.map_err(|error| error.to_string())?;
    let version = new.version;
    Condition::Apply.set("a certificate", new.unusable.as_ref());
    // A key that is encrypted again keeps its version.
    if new.unusable.is_none() {
        *since = version;
    }
    certificates.apply_distributed(new);
    copy.changed();
    Ok(version)
}
