//! The merge of certificates. No I/O.

use certificate::{Certificate, authority::created_ms};
use crypto::{sealed, secret::ClusterSecret};
use wire::{CaAge, CertificateKind, SealedCertificate};

use super::Replica;

impl Replica<Certificate> {
    /// Takes the newer certificates and deletions of `other`. Regardless of age, a valid certificate wins over an invalid
    /// one, and an older internal CA over a newer one, because clients have installed the older root.
    pub fn merge(&mut self, other: &Self, ca: Option<&CaAge>, now_s: u64) {
        let since_ms = |one: &Certificate| {
            ca.filter(|ca| ca.name == one.issuer())
                .map_or_else(|| created_ms(one.issuer()), |ca| ca.used_since_ms)
        };
        self.merge_by(other, |id, theirs, own| {
            if theirs.is_valid_at(now_s) != own.is_valid_at(now_s) {
                return Some(theirs.is_valid_at(now_s));
            }
            let is_internal = matches!(CertificateKind::id(id), CertificateKind::Internal(_));
            (is_internal && theirs.issuer() != own.issuer())
                .then(|| since_ms(theirs) <= since_ms(own))
        });
    }
}

/// Decrypts the private key of a certificate from another node, and returns the certificate with it.
///
/// # Errors
///
/// The key cannot be decrypted, or the certificate is unusable.
pub fn decrypt_certificate(
    one: &SealedCertificate,
    secret: &ClusterSecret,
) -> Result<Certificate, String> {
    let key = sealed::open(secret, &one.id, &one.key).map_err(|error| error.to_string())?;
    let key = String::from_utf8(key).map_err(|error| error.to_string())?;
    Certificate::read(&one.chain, &key).map_err(|error| error.to_string())
}
