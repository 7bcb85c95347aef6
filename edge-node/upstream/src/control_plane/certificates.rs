//! Fetches certificates from a control plane, page by page, with their private keys encrypted.

use std::collections::BTreeSet;

use certificate::Certificate;
use crypto::secret::ClusterSecret;
use replica::decrypt_certificate;
use tracing::error;
use wire::{
    CERTIFICATE_PAGE_BYTES_MAX, CERTIFICATES_MAX, CertificatePage, CopyVersion, LastChange,
    LastChanges, SEALED_CERTIFICATES, SealedCertificate,
};

use super::{ControlError, ControlPlanes};

/// The certificate changes from a control plane.
#[derive(Clone, Debug, Default)]
pub struct CertificateUpdate {
    /// The store that the certificates come from.
    pub store: wire::StoreId,
    /// The version of the certificate set after the changes.
    pub version: u64,
    /// The thumbprint of the cluster's ACME account, if it has one.
    pub thumbprint: Option<String>,
    /// The tokens of the current HTTP challenges; `None` from an older control plane.
    pub tokens: Option<Vec<String>>,
    /// The zone that is delegated to the edges, if there is one.
    pub zone: Option<wire::Zone>,
    /// New and changed certificates by ID: `auto:HOST`, `internal:HOST`, or the name in a site's `tls`.
    pub changed: Vec<(String, Certificate)>,
    /// The last changes of these certificates, and the deletions.
    pub changes: LastChanges,
    /// The store's internal CA.
    pub ca: Option<wire::CaAge>,
    /// A certificate that was left out because it is unusable, and the reason.
    pub unusable: Option<String>,
    /// The IDs of all current certificates; `None` until the last page.
    pub all: Option<BTreeSet<String>>,
}

impl ControlPlanes {
    /// Fetches the changes since version `since` from a control plane that has version `version_min` or newer. From
    /// another store than that of this node's `copy`, fetches all certificates, so that they can be compared.
    ///
    /// # Errors
    ///
    /// No control plane has that version, or none is reachable.
    pub async fn certificates(
        &self,
        since: u64,
        version_min: u64,
        copy: CopyVersion,
    ) -> Result<CertificateUpdate, ControlError> {
        let mut update = self.certificate_page(since, version_min, copy).await?;
        if update.store != copy.store && since > 0 {
            update = self.certificate_page(0, version_min, copy).await?;
        }
        // Each page advances the version, and has at least one certificate.
        while update.all.is_none() && update.changed.len() <= 2 * CERTIFICATES_MAX {
            let mut next = self
                .certificate_page(update.version, version_min, copy)
                .await?;
            next.changed.splice(..0, update.changed);
            update.changes.append(&mut next.changes);
            next.changes = update.changes;
            next.unusable = next.unusable.or(update.unusable);
            update = next;
        }
        Ok(update)
    }

    async fn certificate_page(
        &self,
        since: u64,
        version_min: u64,
        copy: CopyVersion,
    ) -> Result<CertificateUpdate, ControlError> {
        let path = format!("{SEALED_CERTIFICATES}?since={since}");
        let validate = |page: CertificatePage| match page.version < version_min {
            true => Err(format!("only has version {}", page.version)),
            // Reject a page that does not advance the version, or the same page would be requested forever.
            false if page.through <= since && page.through != page.version => {
                Err("the certificate page does not advance the version".to_owned())
            }
            false => Ok(page),
        };
        let page = self.document(&path, copy, CERTIFICATE_PAGE_BYTES_MAX, validate);
        let page = page.await?;
        let Some(secret) = self.secret.clone() else {
            return Err(ControlError {
                url: path,
                reason: "fetching certificates requires a cluster secret".into(),
            });
        };
        let opening = runtime::task::spawn_blocking(move || decrypt_page(page, &secret)).await;
        opening.map_err(|error| ControlError {
            url: SEALED_CERTIFICATES.to_owned(),
            reason: error.to_string(),
        })
    }
}

/// Decrypts the private keys of a page. An unusable certificate is skipped and does not block the others.
fn decrypt_page(page: CertificatePage, secret: &ClusterSecret) -> CertificateUpdate {
    let mut unusable = None;
    let open = |sealed: SealedCertificate| match decrypt_certificate(&sealed, secret) {
        Ok(certificate) => Some((sealed.id, certificate)),
        Err(reason) => {
            unusable = Some(format!("{}: {reason}", sealed.id));
            error!(
                id = sealed.id,
                reason, "skipping an unusable certificate from the control plane"
            );
            None
        }
    };
    let mut changes = page.changes;
    for one in &page.certificates {
        // Release 0.3.0 sends only versions, which are times too.
        changes
            .entry(one.id.clone())
            .or_insert_with(|| LastChange::at(one.version));
    }
    CertificateUpdate {
        changes,
        store: page.store,
        ca: page.ca,
        version: page.through,
        thumbprint: page.thumbprint,
        tokens: page.tokens,
        zone: page.zone,
        changed: page.certificates.into_iter().filter_map(open).collect(),
        unusable,
        all: (page.through == page.version).then(|| BTreeSet::from_iter(page.ids)),
    }
}

#[cfg(test)]
mod tests {
    use certificate::authority::Authority;
    use runtime::clock::Clock;

    use super::*;

    #[test]
    fn unusable_certificate_does_not_block_the_others() {
        let secret = |text: &str| ClusterSecret::from_bytes(text.as_bytes()).unwrap();
        let ours = secret("0123456789abcdef");
        let other = secret("fedcba9876543210");
        let now = Clock::system().now();
        let made = Authority::generate("Test", now);
        let made = made.issue(&["a.test".to_owned()], now).unwrap();
        let one = |id: &str, secret: &ClusterSecret, context: &str| SealedCertificate {
            id: id.into(),
            version: 1,
            chain: made.chain().into(),
            key: crypto::sealed::seal(secret, context, made.key().as_bytes()),
        };
        let page = |through| CertificatePage {
            store: wire::StoreId::default(),
            outdated_through: 0,
            ca: None,
            changes: LastChanges::new(),
            zone: None,
            version: 7,
            through,
            certificates: vec![
                one("a", &ours, "a"),
                one("b", &other, "b"),
                one("c", &ours, "a"),
            ],
            ids: vec!["a".into(), "b".into()],
            thumbprint: Some("t".into()),
            tokens: None,
        };
        let last = decrypt_page(page(7), &ours);
        let ids: Vec<_> = last.changed.iter().map(|(id, _)| &**id).collect();
        assert_eq!((ids, last.version), (vec!["a"], 7));
        assert_eq!(last.all.unwrap().len(), 2);
        assert!(decrypt_page(page(3), &ours).all.is_none());
    }
}
