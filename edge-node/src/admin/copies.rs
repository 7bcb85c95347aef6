//! This node's copies of a control plane's store, from which a lost store is recovered.

use crypto::sealed;
use wire::{Copies, SealedCertificate, StoreId};

use super::Admin;

impl Admin {
    /// Returns the copies, with encrypted private keys; `None` on a standalone node. Slow with thousands of sites.
    pub(crate) fn copies(&self) -> Option<Copies> {
        let trust = self.trust.as_ref()?;
        let sites = self.sites.load_full();
        let (version, zone) = self.certificates.zone();
        let replica = sites.replica().resealed(trust.secret());
        let mut list = trust.current().as_ref().clone();
        list.reseal(trust.secret());
        let distributed = self.certificates.distributed();
        let certificates = distributed.items.into_iter();
        let certificates = certificates.map(|(id, certificate)| SealedCertificate {
            key: sealed::seal(trust.secret(), &id, certificate.key().as_bytes()),
            chain: certificate.chain().to_owned(),
            version,
            id,
        });
        Some(Copies {
            stores: self.stores(),
            sites: replica.items.into_values().collect(),
            site_changes: Some(replica.changes),
            certificate_changes: distributed.changes,
            sites_version: sites.version(),
            certificates: certificates.collect(),
            zone: zone.as_deref().cloned(),
            trust: list,
        })
    }

    /// Returns the sources of the copies that are not empty.
    pub(super) fn stores(&self) -> Vec<StoreId> {
        let sites = self.sites.load();
        let sites = (sites.version() > 0).then_some(sites.store);
        let list = self.trust.as_ref().map(|trust| trust.current());
        let list = list.filter(|list| {
            let ended = list.untrusted().count() + list.readmitted.len() + list.withdrawn.len();
            ended + list.tunnels.len() > 0
        });
        let certificates = self.certificates.distributed_store();
        let all = [sites, certificates, list.map(|list| list.store)];
        all.into_iter().flatten().collect()
    }
}
