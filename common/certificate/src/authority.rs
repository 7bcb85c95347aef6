//! The cluster's internal CA, for private names and for tests (`tls = "internal"`), built on rcgen. Browsers trust it
//! once its root certificate is installed.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use runtime::debug_by_name;
use serde::{Deserialize, Serialize};

use super::{BadCertificate, Certificate};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Lifetime of the root certificate. It is long because the root is installed by hand.
const ROOT_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Lifetime of a site's certificate. It is short because issuing a new one takes milliseconds.
const LEAF_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// The internal CA. Clones share its key.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "AuthorityPem", into = "AuthorityPem")]
pub struct Authority(Arc<Inner>);

struct Inner {
    root: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

#[derive(Serialize, Deserialize)]
struct AuthorityPem {
    root: String,
    key: String,
}

impl Authority {
    /// Generates a new CA with the common name `name`.
    pub fn generate(name: &str, now: SystemTime) -> Self {
        let mut root = CertificateParams::default();
        root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        root.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        root.distinguished_name.push(DnType::CommonName, name);
        // A root cannot be replaced later, so it must be valid even if the clock is ahead now.
        root.not_before = SystemTime::UNIX_EPOCH.into();
        root.not_after = (now + ROOT_LIFETIME).into();
        let key = new_key();
        let signed = root
            .self_signed(&key)
            .expect("the root parameters are valid");
        Self::read(&signed.pem(), &key.serialize_pem()).expect("rcgen can parse its own output")
    }

    /// Reads a CA from its root certificate and key in PEM.
    ///
    /// # Errors
    ///
    /// The certificate or the key is malformed.
    pub fn read(root: &str, key: &str) -> Result<Self, BadCertificate> {
        let unusable = |error: rcgen::Error| BadCertificate(format!("invalid CA: {error}"));
        let pair = KeyPair::from_pem(key).map_err(unusable)?;
        Ok(Self(Arc::new(Inner {
            issuer: Issuer::from_ca_cert_pem(root, pair).map_err(unusable)?,
            root: root.to_owned(),
            key: key.to_owned(),
        })))
    }

    /// Returns the root certificate as PEM, for clients to install. The root is not secret.
    pub fn root(&self) -> &str {
        &self.0.root
    }

    /// Returns the private key as PEM. Keep it secret.
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// Issues a certificate for `names`: host names, wildcards such as `*.example.internal`, and IP addresses.
    ///
    /// # Errors
    ///
    /// One of the names is not allowed in a certificate.
    pub fn issue(&self, names: &[String], now: SystemTime) -> Result<Certificate, BadCertificate> {
        let unusable = |error: rcgen::Error| BadCertificate(format!("{names:?}: {error}"));
        let bare = names
            .iter()
            .map(|name| super::names::strip_brackets(name).to_owned());
        let bare: Vec<_> = bare.collect();
        let mut leaf = CertificateParams::new(bare).map_err(unusable)?;
        leaf.distinguished_name = rcgen::DistinguishedName::new();
        leaf.use_authority_key_identifier_extension = true;
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Backdate the certificate, because client clocks may be behind.
        leaf.not_before = (now - DAY).into();
        leaf.not_after = (now + LEAF_LIFETIME).into();
        let key = new_key();
        let signed = leaf.signed_by(&key, &self.0.issuer).map_err(unusable)?;
        Certificate::read(&signed.pem(), &key.serialize_pem())
    }
}

/// Returns the name for a cluster's CA. It tells the certificates of this CA from those of a lost one.
pub fn cluster_name(created_ms: u64) -> String {
    format!("CDN: the cluster's own authority of {created_ms}")
}

/// Returns the time in a [`cluster_name`]; 0 for the CAs of release 0.3.0 and before.
pub fn created_ms(name: &str) -> u64 {
    name.rsplit_once(" of ")
        .and_then(|(_, time)| time.parse().ok())
        .unwrap_or(0)
}

/// Returns the distinguished name of a root certificate in PEM, as [`Certificate::issuer`] gives it.
pub fn root_name(root: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(root.as_bytes()).ok()?;
    Some(pem.parse_x509().ok()?.subject().to_string())
}

/// Generates a P-256 key. rcgen's default, P-384, takes many times longer to load and to sign a handshake.
pub(super) fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .expect("the system random number generator is available")
}

impl TryFrom<AuthorityPem> for Authority {
    type Error = BadCertificate;

    fn try_from(pem: AuthorityPem) -> Result<Self, BadCertificate> {
        Self::read(&pem.root, &pem.key)
    }
}

impl From<Authority> for AuthorityPem {
    fn from(authority: Authority) -> Self {
        Self {
            root: authority.root().to_owned(),
            key: authority.key().to_owned(),
        }
    }
}

debug_by_name!(Authority);

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn a_reloaded_ca_issues_certificates_for_the_requested_names() {
        let now = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let authority = Authority::generate("Test", now);
        let kept = serde_json::to_string(&authority).unwrap();
        let authority: Authority = serde_json::from_str(&kept).unwrap();
        let names = ["*.a.internal", "a.internal", "192.0.2.1", "[2001:db8::1]"];
        let made = authority.issue(&names.map(str::to_owned), now).unwrap();
        assert!(made.covers("b.a.internal") && made.covers("2001:db8::1"));
        assert_eq!(made.not_after_s(), 1_800_000_000 + 7 * 24 * 3600);
        let key = KeyPair::from_pem(made.key()).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        assert!(made.issuer().contains("Test"));
        assert!(authority.issue(&["ü".to_owned()], now).is_err());
    }
}
