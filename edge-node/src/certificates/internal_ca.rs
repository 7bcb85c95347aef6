//! This node's internal CA, which issues certificates on demand.

use std::{io, sync::Arc};

use certificate::{Certificate, authority::Authority};
use runtime::{clock::Clock, task::spawn_blocking};
use tls::Identity;
use tokio::task::JoinError;

use super::{AUTHORITY_FILE, DIR, Shared, disk};

/// Maximum number of certificates from the internal CA. Visitors choose the names, and each certificate takes a few
/// KiB.
const INTERNAL_MAX: usize = 1_000;

/// Loads the node's internal CA, or generates one. Blocking.
///
/// # Errors
///
/// Fails if the CA's file cannot be read or written.
pub fn authority(data_dir: &std::path::Path, clock: &Clock) -> io::Result<Authority> {
    let path = data_dir.join(DIR).join(AUTHORITY_FILE);
    if let Some(authority) = disk::read(&path)? {
        return Ok(authority);
    }
    let new = Authority::generate("CDN edge: own authority", clock.now());
    disk::write_if_absent(&path, &serde_json::to_vec(&new)?)?;
    disk::read(&path)?
        .ok_or_else(|| io::Error::other("the CA file disappeared after it was written"))
}

impl Shared {
    /// Issues a certificate from the internal CA.
    pub(super) async fn issue(self: &Arc<Self>, name: &str) -> Result<Identity, String> {
        let shared = self.clone();
        let name = name.to_owned();
        let issuing = move || {
            let loaded = shared.sources().authority.clone();
            let authority = match loaded {
                Some(authority) => authority,
                None => {
                    let data_dir = &shared.parts.data_dir;
                    let authority = authority(data_dir, &shared.parts.clock).map_err(|error| {
                        format!("cannot store the internal CA in node.data_dir: {error}")
                    })?;
                    shared.sources().authority = Some(authority.clone());
                    authority
                }
            };
            let names = [name.clone()];
            let issued = authority.issue(&names, shared.parts.clock.now());
            let issued = issued.map_err(|error| error.to_string())?;
            let mut sources = shared.sources();
            if sources.internal.len() >= INTERNAL_MAX {
                sources.internal.pop_first();
            }
            sources.internal.insert(name, issued.clone());
            drop(sources);
            shared.rebuild_table();
            Ok(issued.identity().clone())
        };
        let issued = spawn_blocking(issuing).await;
        issued.map_err(|error: JoinError| error.to_string())?
    }

    /// Drops internal CA certificates that are in the last third of their lifetime, or come from a wrong clock.
    pub(super) fn renew_internal(&self) {
        let now_s = self.now_s();
        let due = |one: &Certificate| {
            let lifetime_s = one.not_after_s().saturating_sub(one.not_before_s());
            now_s < one.not_before_s() || now_s > one.not_after_s() - lifetime_s / 3
        };
        let mut sources = self.sources();
        let count = sources.internal.len();
        // The next handshake issues a new certificate.
        sources.internal.retain(|_, one| !due(one));
        let has_changed = sources.internal.len() != count;
        drop(sources);
        if has_changed {
            self.rebuild_table();
        }
    }
}
