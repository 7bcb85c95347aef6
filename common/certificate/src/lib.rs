//! A certificate with its private key. Names and dates are read from the PEM, never configured.
//!
//! [`acme`] orders certificates, and [`authority`] issues them from the cluster's internal CA. [`orders`] keeps them up
//! to date: [`names`](mod@names) selects the hosts, and [`renewal`] the times.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod acme;
pub mod authority;
pub mod names;
pub mod orders;
pub mod renewal;

use std::{fmt, net::IpAddr, sync::Arc};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use site::Site;
use tls::Identity;
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer as _,
};

/// Maximum size of a PEM chain or key: enough for a dozen certificates with 100 names each.
pub const PEM_BYTES_MAX: usize = 256 << 10;
/// The start of the first line of a [restricted](Certificate::restricted_to) chain. PEM parsers skip such text (RFC 7468
/// §2), so the restriction survives every store, backup and older release that the chain passes through.
const RESTRICTION: &str = "Only for the sites that name it in tls, and for:";

/// A certificate chain with its private key; cheap to clone. The serialized form, `{"chain": PEM, "key": PEM}`, is
/// secret.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "Pem", into = "Pem")]
pub struct Certificate {
    chain: Arc<str>,
    key: Arc<str>,
    identity: Identity,
    names: Arc<[String]>,
    not_before_s: u64,
    not_after_s: u64,
    issuer: Arc<str>,
}

#[derive(Serialize, Deserialize)]
struct Pem {
    chain: String,
    key: String,
}

/// An invalid certificate, with the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadCertificate(String);

impl Certificate {
    /// Reads a chain and its key from PEM.
    ///
    /// # Errors
    ///
    /// The chain or the key is missing or malformed, or the key does not match the certificate.
    pub fn read(chain: &str, key: &str) -> Result<Self, BadCertificate> {
        for (what, pem) in [("certificate", chain), ("key", key)] {
            if pem.len() > PEM_BYTES_MAX {
                let reason = format!(
                    "the {what} has {} bytes, at most {PEM_BYTES_MAX}",
                    pem.len()
                );
                return Err(BadCertificate(reason));
            }
        }
        // `cat` joins two files without a line break if the first does not end with one.
        let chain = chain.replace("----------BEGIN", "-----\n-----BEGIN");
        let identity = Identity::read(chain.as_bytes(), key.as_bytes()).map_err(BadCertificate)?;
        let unreadable =
            |reason: String| BadCertificate(format!("the certificate is unreadable: {reason}"));
        let first = identity.chain().next().unwrap_or_default();
        let (_, read) = X509Certificate::from_der(first).map_err(|e| unreadable(e.to_string()))?;
        let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
        let names = names(&read).map_err(unreadable)?;
        let not_before_s = seconds(read.validity().not_before.timestamp());
        let not_after_s = seconds(read.validity().not_after.timestamp());
        let issuer = read.issuer().to_string();
        Ok(Self {
            chain: chain.into(),
            key: key.into(),
            names: names.into(),
            not_before_s,
            not_after_s,
            issuer: issuer.into(),
            identity,
        })
    }

    /// Restricts the certificate to `sites`, and to the sites that name it in `tls`.
    ///
    /// # Errors
    ///
    /// The chain becomes too large.
    pub fn restricted_to(&self, sites: &[String]) -> Result<Self, BadCertificate> {
        let chain = format!("{RESTRICTION} {}\n{}", sites.join(" "), self.chain);
        Self::read(&chain, &self.key)
    }

    /// Checks whether a site that does not name the certificate in `tls` may be served with it. `None` stands for an
    /// unknown site.
    pub fn may_serve(&self, site: Option<&Site>) -> bool {
        split_restriction(&self.chain).is_none_or(|(sites, _)| {
            site.is_some_and(|site| sites.split(' ').any(|name| name == site.name))
        })
    }

    /// Returns the chain as PEM, leaf certificate first.
    pub fn chain(&self) -> &str {
        &self.chain
    }

    /// Returns the private key as PEM. Keep it secret.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the chain and key for TLS handshakes.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the certificate's host names and IP addresses in lower case, including wildcards like `*.example.com`.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the start of the validity period, in Unix seconds.
    pub fn not_before_s(&self) -> u64 {
        self.not_before_s
    }

    /// Returns the end of the validity period, in Unix seconds.
    pub fn not_after_s(&self) -> u64 {
        self.not_after_s
    }

    /// Checks whether a time in Unix seconds is within the validity period.
    pub fn is_valid_at(&self, now_s: u64) -> bool {
        (self.not_before_s()..self.not_after_s()).contains(&now_s)
    }

    /// Returns the issuer's distinguished name.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Checks whether the certificate is valid for `host` (lower case, no port). A wildcard matches one label (RFC 6125
    /// §6.4.3).
    pub fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| match name.strip_prefix("*.") {
            Some(rest) => parent == Some(rest),
            None => name == host,
        })
    }

    /// Returns this certificate with the intermediates in the chain of its predecessor, if it lacks its own and they fit.
    pub fn completed_from(&self, earlier_chain: &str) -> Option<Self> {
        self.chain_problem()
            .filter(|_| self.identity.chain().count() == 1)?;
        let (_, intermediates) = earlier_chain.split_once("-----END CERTIFICATE-----")?;
        let completed = Self::read(
            &format!("{}{intermediates}", self.chain().trim_end()),
            self.key(),
        )
        .ok()?;
        completed.chain_problem().is_none().then_some(completed)
    }

    /// Describes a problem that would make clients reject the chain: a missing intermediate, or the wrong order.
    pub fn chain_problem(&self) -> Option<String> {
        let chain: Option<Vec<_>> = (self.identity.chain())
            .map(|der| Some(X509Certificate::from_der(der).ok()?.1))
            .collect();
        let chain = chain?;
        for pair in chain.windows(2) {
            if pair[0].issuer() != pair[1].subject() {
                return Some(format!(
                    "the chain is not in order: {} is issued by {}, but {} comes next; put the server's certificate \
                     first, and each issuer after the certificate that it signed",
                    pair[0].subject(),
                    pair[0].issuer(),
                    pair[1].subject()
                ));
            }
        }
        let [only] = chain.as_slice() else {
            return None;
        };
        (only.issuer() != only.subject()).then(|| {
            format!(
                "the intermediate certificate {} is missing, so only clients that already trust it accept this \
                 certificate; use the file with the full chain (fullchain.pem)",
                only.issuer()
            )
        })
    }

    /// Returns the identifier for ACME renewal information (RFC 9773 §4.1): the issuer's key identifier and the serial
    /// number, in base64. Returns `None` if the certificate has no authority key identifier.
    fn ari_id(&self) -> Option<(String, String)> {
        let (_, read) = X509Certificate::from_der(self.identity.chain().next()?).ok()?;
        let issuer = read
            .iter_extensions()
            .find_map(|e| match e.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(known) => {
                    known.key_identifier.as_ref().map(|id| id.0.to_vec())
                }
                _ => None,
            })?;
        Some((
            URL_SAFE_NO_PAD.encode(issuer),
            URL_SAFE_NO_PAD.encode(read.raw_serial()),
        ))
    }
}

impl TryFrom<Pem> for Certificate {
    type Error = BadCertificate;

    fn try_from(pem: Pem) -> Result<Self, BadCertificate> {
        Self::read(&pem.chain, &pem.key)
    }
}

impl From<Certificate> for Pem {
    fn from(certificate: Certificate) -> Self {
        Self {
            chain: certificate.chain().to_owned(),
            key: certificate.key().to_owned(),
        }
    }
}

impl PartialEq for Certificate {
    fn eq(&self, other: &Self) -> bool {
        self.chain() == other.chain()
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({})", self.names.join(", "))
    }
}

/// Splits a [restricted](Certificate::restricted_to) chain into the list of its sites and the chain as it was uploaded.
pub fn split_restriction(chain: &str) -> Option<(&str, &str)> {
    chain.strip_prefix(RESTRICTION)?.split_once('\n')
}

/// Returns the subject alternative names. Clients ignore the common name (RFC 9525 §2).
fn names(certificate: &X509Certificate<'_>) -> Result<Vec<String>, String> {
    let extension = certificate.subject_alternative_name();
    let Some(extension) = extension.map_err(|error| error.to_string())? else {
        return Err("it has no subject alternative names, so no client accepts it".to_owned());
    };
    let names = extension.value.general_names.iter();
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(octets) => match <[u8; 4]>::try_from(*octets) {
            Ok(four) => Some(IpAddr::from(four).to_string()),
            Err(_) => <[u8; 16]>::try_from(*octets)
                .ok()
                .map(|six| IpAddr::from(six).to_string()),
        },
        _ => None,
    });
    Ok(names.collect())
}

/// Checks whether the first certificate of a PEM `chain` lists its uses, and client authentication is not among them.
pub fn excludes_client_use(chain: &str) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(chain.as_bytes()) else {
        return false;
    };
    let Ok(leaf) = pem.parse_x509() else {
        return false;
    };
    let uses = leaf.extended_key_usage().ok().flatten();
    uses.is_some_and(|uses| !uses.value.client_auth && !uses.value.any)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generate(names: &[&str]) -> (String, String) {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn a_certificate_only_for_servers_excludes_client_use() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        for (uses, expected) in [
            (vec![], false),
            (vec![ServerAuth], true),
            (vec![ServerAuth, ClientAuth], false),
        ] {
            let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
            params.extended_key_usages = uses;
            let made = params.self_signed(&rcgen::KeyPair::generate().unwrap());
            assert_eq!(excludes_client_use(&made.unwrap().pem()), expected);
        }
    }

    #[test]
    fn names_and_dates_are_read_from_the_pem() {
        let (chain, key) = generate(&[
            "WWW.example.com",
            "*.example.org",
            "192.0.2.7",
            "2001:db8::1",
        ]);
        // Windows programs save files with a byte-order mark and CRLF line endings.
        let [chain, key] = [chain, key].map(|pem| format!("\u{feff}{}", pem.replace('\n', "\r\n")));
        let read = Certificate::read(&chain, &key).unwrap();
        assert_eq!(
            read.names(),
            [
                "www.example.com",
                "*.example.org",
                "192.0.2.7",
                "2001:db8::1"
            ]
        );
        assert!(read.not_before_s() < read.not_after_s());
        for (host, covered) in [
            ("www.example.com", true),
            ("example.com", false),
            ("a.example.org", true),
            ("example.org", false),
            ("a.b.example.org", false),
            ("192.0.2.7", true),
        ] {
            assert_eq!(read.covers(host), covered, "{host}");
        }
    }

    #[test]
    fn an_incomplete_or_misordered_chain_is_reported() {
        let now = runtime::clock::Clock::system().now();
        let (ours, other) = ["ours", "other"]
            .map(|name| authority::Authority::generate(name, now))
            .into();
        let leaf = ours.issue(&["a.test".to_owned()], now).unwrap();
        let (selfsigned, own_key) = generate(&["a.test"]);
        for (chain, key, problem) in [
            (selfsigned, &*own_key, None),
            (
                leaf.chain().to_owned(),
                leaf.key(),
                Some("CN=ours is missing"),
            ),
            (leaf.chain().to_owned() + ours.root(), leaf.key(), None),
            (
                leaf.chain().to_owned() + other.root(),
                leaf.key(),
                Some("not in order"),
            ),
        ] {
            let message = Certificate::read(&chain, key).unwrap().chain_problem();
            assert_eq!(message.is_some(), problem.is_some(), "{message:?}");
            assert!(problem.is_none_or(|problem| message.unwrap().contains(problem)));
        }
    }

    #[test]
    fn files_joined_without_a_line_break_form_a_chain() {
        let now = runtime::clock::Clock::system().now();
        let ca = authority::Authority::generate("ours", now);
        let leaf = ca.issue(&["a.test".to_owned()], now).unwrap();
        let joined = leaf.chain().trim_end().to_owned() + ca.root();
        let read = Certificate::read(&joined, leaf.key()).unwrap();
        assert_eq!(read.identity().chain().count(), 2);
    }

    #[test]
    fn a_renewal_gets_the_intermediates_of_its_predecessor_only_if_they_fit() {
        let now = runtime::clock::Clock::system().now();
        let [ours, other] = ["ours", "other"].map(|name| authority::Authority::generate(name, now));
        let issue = |ca: &authority::Authority| ca.issue(&["a.test".to_owned()], now).unwrap();
        let earlier = issue(&ours).chain().to_owned() + ours.root();
        let completed = issue(&ours).completed_from(&earlier).unwrap();
        assert_eq!(completed.identity().chain().count(), 2);
        assert!(completed.completed_from(&earlier).is_none());
        assert!(issue(&other).completed_from(&earlier).is_none());
    }

    #[test]
    fn a_missing_or_mismatched_key_or_certificate_is_rejected() {
        let (chain, key) = generate(&["a.test"]);
        let (_, other) = generate(&["a.test"]);
        for (chain, key, reason) in [
            (&*chain, &*other, "does not match the certificate"),
            (&chain, &chain, "no private key"),
            (&key, &key, "no certificate"),
            ("", &key, "no certificate"),
            ("hello", &key, "no certificate"),
        ] {
            let rejected = Certificate::read(chain, key).unwrap_err().to_string();
            assert!(rejected.contains(reason), "{rejected}");
        }
    }
}
