//! The tunnels in the trust list. Their secrets are encrypted with the cluster secret.

use crypto::secret::ClusterSecret;
use membership::tunnels::TUNNELS_MAX;
use tokio::time::sleep;
use tracing::{info, warn};
use wire::{Trust, Tunnel};

use super::{RETRY_DELAY, TrustStore};
use crate::{journal::Entry, store::StoreError};

impl TrustStore {
    /// Adds a tunnel.
    pub(crate) async fn add_tunnel(&self, tunnel: &Tunnel) -> Result<(), StoreError> {
        let name = &tunnel.name;
        let by = &tunnel.created_by;
        let entry = Entry::new(tunnel.created_at, by, "tunnel", "created", name);
        let add = |list: &mut Trust| {
            if list.tunnel(name).is_some() {
                return Err(StoreError::Refused(format!(
                    "the tunnel {name} exists: any number of connectors can use its token; for a new token, delete it \
                     first"
                )));
            }
            if list.tunnels.len() >= TUNNELS_MAX {
                return Err(StoreError::Refused(format!(
                    "the limit of {TUNNELS_MAX} tunnels is reached: delete some; one tunnel can serve many sites"
                )));
            }
            list.tunnels.push(tunnel.clone());
            Ok(true)
        };
        self.put_list(&[entry], add).await?;
        info!(by, tunnel = name, "tunnel created");
        Ok(())
    }

    /// Deletes a tunnel, if it exists.
    pub(crate) async fn delete_tunnel(&self, name: &str, by: &str) -> Result<(), StoreError> {
        let entry = Entry::new(self.clock.unix_ms(), by, "tunnel", "deleted", name);
        let delete = |list: &mut Trust| {
            let Some(tunnel) = list.tunnels.extract_if(.., |one| one.name == name).last() else {
                return Ok(false);
            };
            list.withdraw(&tunnel.withdrawal_id());
            Ok(true)
        };
        self.put_list(&[entry], delete).await?;
        info!(by, tunnel = name, "tunnel deleted");
        Ok(())
    }

    /// Encrypts the tunnels' secrets with the current cluster secret. Retries until the store has them.
    pub(crate) async fn reseal_tunnels(&self, secret: &ClusterSecret) {
        let reseal = |list: &mut Trust| Ok(list.reseal(secret));
        while !self.snapshot().tunnels.is_empty()
            && let Err(error) = self.put_list(&[], reseal).await
        {
            warn!(%error, "cannot re-encrypt the secrets of tunnels; will retry");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Encrypts the tunnels' secrets again whenever an operator has edited the secret file. Runs until the future is
    /// dropped.
    pub(crate) async fn follow_secret(self, secret: ClusterSecret) {
        let mut sealed_for = None;
        loop {
            let current = secret.key_ids().first().copied();
            if std::mem::replace(&mut sealed_for, current) != current {
                self.reseal_tunnels(&secret).await;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
