//! The move to a control plane that was restored at another address. It overrides `cluster.control_plane` until the
//! operator changes that key.

use anyhow::ensure;
use link::LinkPeer;
use runtime::{process::json_file, task::spawn_blocking};
use tracing::warn;
use wire::Adoption;

use super::TrustState;

/// The file in the data directory that stores the overridden URLs and the [`Adoption`].
pub(crate) const FILE: &str = "control-plane.json";

impl TrustState {
    /// Moves to the control plane `sender`, if a listed one has named it as its successor, and no other responds.
    pub(crate) async fn adopt(&self, sender: &LinkPeer, new: Adoption) -> anyhow::Result<()> {
        let list = self.effective_list();
        let claim = Adoption::claim(&sender.key);
        let mut listed = list.control_planes.iter();
        let is_successor = listed.any(|one| one.key.has_signed(&claim, &new.signature));
        let has_moved = list.lists(&sender.id, &sender.key);
        ensure!(
            is_successor || has_moved,
            "this is not a backup of its control plane"
        );
        let urls = self.0.parts.control_planes.load_full();
        let (old, found) = tokio::join!(self.identify(&urls), self.identify(&new.urls));
        let is_replaced = old.is_empty() || old.contains(sender);
        ensure!(is_replaced, "its control plane is still running");
        ensure!(found.contains(sender), "it cannot reach {:?}", new.urls);
        let path = self.0.file.with_file_name(FILE);
        let saved = (self.0.parts.configured.clone(), new.clone());
        spawn_blocking(move || json_file::write(&path, &saved)).await??;
        self.switch_to(new);
        Ok(())
    }

    /// Applies the move that an earlier process has stored.
    pub(super) async fn resume_adoption(&self) {
        let path = self.0.file.with_file_name(FILE);
        let read = spawn_blocking(move || json_file::read::<(Vec<String>, Adoption)>(&path));
        if let Ok(Ok((overridden, new))) = read.await
            && overridden == self.0.parts.configured
        {
            self.switch_to(new);
        }
    }

    fn switch_to(&self, new: Adoption) {
        warn!(urls = ?new.urls, "the control plane has moved; update cluster.control_plane and cluster.seeds");
        self.0.parts.control_planes.store(new.urls.into());
        if let Some(membership) = self.0.parts.membership.upgrade() {
            membership.add_seed(new.seed);
        }
    }
}
