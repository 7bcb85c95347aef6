//! Outbound TLS to other servers: trusted certificates and the client certificate.

mod files;

use std::{io, sync::Arc};

use aws_lc_rs::digest;
use runtime::{debug_by_name, net::BoxStream};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    SignatureScheme, WantsVerifier,
    client::{
        ResolvesClientCert, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
    sign::CertifiedKey,
};
use settings::text;
use tokio_rustls::TlsConnector;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

pub use self::files::{TlsFileError, TlsFiles};
use super::{Identity, provider_for_other_servers};

/// A function that returns the current client certificate, for servers that request one.
pub type ClientCertSource = Arc<dyn Fn() -> Option<Identity> + Send + Sync>;

/// A connector that opens TLS connections and verifies server certificates. Clones share the configuration.
#[derive(Clone)]
pub struct Connector(TlsConnector);

impl Connector {
    /// Creates a connector that trusts the CAs in `ca` (PEM), or by default the system's CAs (including
    /// `SSL_CERT_FILE`) and the public ones. Blocks.
    ///
    /// # Errors
    ///
    /// `ca` contains no CA certificate.
    pub fn new(ca: Option<&[u8]>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        match ca {
            Some(pem) => {
                for certificate in CertificateDer::pem_slice_iter(&text::ascii(pem)) {
                    let added = certificate
                        .map_err(|error| error.to_string())
                        .and_then(|found| roots.add(found).map_err(|error| error.to_string()));
                    added.map_err(|error| format!("it contains no certificate: {error}"))?;
                }
                if roots.is_empty() {
                    return Err("it contains no certificate".to_owned());
                }
            }
            None => {
                // Ignore unreadable entries in the system's store, because the public CAs are enough to start.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
            }
        }
        let config = config(provider_for_other_servers())
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self::with_config(config))
    }

    /// Creates a connector for origins. It trusts `trusted`, or else the public CAs, and sends the client certificate
    /// from `client_cert` to servers that request one.
    pub fn to_origins(
        trusted: Option<TrustedCerts>,
        client_cert: Option<ClientCertSource>,
    ) -> Self {
        let provider = provider_for_other_servers();
        let config = config(provider.clone());
        let config = match trusted {
            Some(trusted) => config
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(ConfiguredVerifier::new(
                    trusted, provider,
                ))),
            None => config.with_root_certificates(public_roots()),
        };
        let config = match client_cert {
            Some(client_cert) => {
                config.with_client_cert_resolver(Arc::new(ClientCertResolver(client_cert)))
            }
            None => config.with_no_client_auth(),
        };
        Self::with_config(config)
    }

    fn with_config(config: ClientConfig) -> Self {
        Self(TlsConnector::from(Arc::new(config)))
    }

    /// Performs the handshake over `stream` with the server `host`, a name or an address. The caller sets the timeout.
    ///
    /// # Errors
    ///
    /// The server does not use TLS, or has no trusted certificate for `host`.
    pub async fn connect(&self, stream: BoxStream, host: &str) -> io::Result<BoxStream> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(self.0.connect(name, stream).await?))
    }

    /// Performs the handshake like [`Self::connect`], and asks for HTTP/2.
    ///
    /// # Errors
    ///
    /// As [`Self::connect`].
    pub async fn connect_http2(&self, stream: BoxStream, host: &str) -> io::Result<BoxStream> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connecting = self.0.with_alpn(super::alpn(&["h2"])).connect(name, stream);
        Ok(Box::new(connecting.await?))
    }
}

fn public_roots() -> RootCertStore {
    webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect()
}

fn config(provider: Arc<CryptoProvider>) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider offers the default protocol versions")
}

/// The certificates that the operator configured as trusted: CAs, or servers' own certificates. Clones share them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustedCerts {
    certificates: Arc<[CertificateDer<'static>]>,
    fingerprint: Option<[u8; 32]>,
}

impl TrustedCerts {
    /// Trusts only the server certificate with this SHA-256 `fingerprint`, whatever its names and dates.
    pub fn with_fingerprint(fingerprint: [u8; 32]) -> Self {
        Self {
            certificates: Arc::default(),
            fingerprint: Some(fingerprint),
        }
    }

    /// Reads the certificates from PEM.
    ///
    /// # Errors
    ///
    /// No certificate is valid at `now_s` (Unix seconds). The error has the reason and advice.
    pub fn read(pem: &[u8], now_s: u64) -> Result<Self, String> {
        let plain = text::ascii(pem);
        let pem = &*plain;
        let no_certificate = || match pem {
            // A sequence in DER, with its length in two bytes.
            [0x30, 0x82, ..] => {
                "it is DER, not PEM: convert it with `openssl x509 -inform der`".to_owned()
            }
            _ if pem.windows(11).any(|text| text == b"PRIVATE KEY") => {
                "it contains a private key but no certificate; use the certificate file".to_owned()
            }
            _ => "it contains no certificate: expected a block that begins with \
                  -----BEGIN CERTIFICATE-----"
                .to_owned(),
        };
        let mut found = Vec::new();
        let mut expired = None;
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate
                .map_err(|error| format!("it contains a malformed certificate: {error}"))?;
            let (_, read) = X509Certificate::from_der(&certificate)
                .map_err(|error| format!("it contains a malformed certificate: {error}"))?;
            let until = read.validity().not_after;
            if u64::try_from(until.timestamp()).is_ok_and(|until_s| until_s > now_s) {
                found.push(certificate.clone())
            } else {
                expired = Some(format!("{}, until {until}", read.subject()));
            }
        }
        match (found.is_empty(), expired) {
            (false, _) => Ok(Self {
                certificates: found.into(),
                fingerprint: None,
            }),
            (true, Some(which)) => Err(format!("its certificate has expired ({which}): renew it")),
            (true, None) => Err(no_certificate()),
        }
    }
}

/// A verifier that trusts the certificates that the operator configured. A server's own certificate is trusted for any
/// name, because only that server has its key. Such certificates are usually marked as CAs, which standard verification
/// rejects for a server.
#[derive(Debug)]
struct ConfiguredVerifier {
    standard: Option<Arc<WebPkiServerVerifier>>,
    trusted: TrustedCerts,
    provider: Arc<CryptoProvider>,
}

impl ConfiguredVerifier {
    fn new(trusted: TrustedCerts, provider: Arc<CryptoProvider>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.certificates.iter().cloned());
        let usual =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
        Self {
            standard: usual.ok(),
            trusted,
            provider,
        }
    }
}

impl ServerCertVerifier for ConfiguredVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let has_fingerprint =
            |wanted: [u8; 32]| digest::digest(&digest::SHA256, own).as_ref() == wanted;
        if self.trusted.fingerprint.is_some_and(has_fingerprint) {
            return Ok(ServerCertVerified::assertion());
        }
        if self
            .trusted
            .certificates
            .iter()
            .any(|trusted| trusted == own)
        {
            let bad = |error| Err(rustls::Error::InvalidCertificate(error));
            let Ok((_, read)) = X509Certificate::from_der(own) else {
                return bad(CertificateError::BadEncoding);
            };
            let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
            let validity = read.validity();
            return match now.as_secs() {
                now if now > seconds(validity.not_after.timestamp()) => {
                    bad(CertificateError::Expired)
                }
                now if now < seconds(validity.not_before.timestamp()) => {
                    bad(CertificateError::NotValidYet)
                }
                _ => Ok(ServerCertVerified::assertion()),
            };
        }
        match &self.standard {
            Some(usual) => usual.verify_server_cert(own, others, name, ocsp, now),
            None => Err(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer,
            )),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, own, signed, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, own, signed, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

struct ClientCertResolver(ClientCertSource);

debug_by_name!(ClientCertResolver);

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        (self.0)().map(|identity| identity.0)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The reason why a handshake with a server failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HandshakeFailure {
    /// The certificate is not signed by a trusted CA; usually it is self-signed.
    UnknownIssuer,
    /// The certificate has expired.
    Expired,
    /// The certificate is for another name.
    NameMismatch,
    /// The server requires a client certificate, or rejects ours.
    ClientCertificate,
    /// The server does not use TLS, or an unknown version.
    NotTls,
    /// Another reason.
    Other,
}

impl HandshakeFailure {
    /// Classifies the error of a TLS stream. Returns `None` if it is not a TLS error.
    pub fn of(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        runtime::causes::cause::<rustls::Error>(error).map(Self::from)
    }
}

impl From<&rustls::Error> for HandshakeFailure {
    fn from(error: &rustls::Error) -> Self {
        use rustls::AlertDescription::{
            AccessDenied, BadCertificate, CertificateExpired, CertificateRequired,
            CertificateUnknown, UnknownCA, UnsupportedCertificate,
        };
        match error {
            rustls::Error::InvalidCertificate(problem) => match problem {
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    Self::Expired
                }
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => Self::NameMismatch,
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    Self::UnknownIssuer
                }
                // The server presents a CA certificate as its own.
                CertificateError::Other(_) => Self::UnknownIssuer,
                _ => Self::Other,
            },
            rustls::Error::AlertReceived(
                CertificateRequired
                | BadCertificate
                | UnknownCA
                | CertificateUnknown
                | CertificateExpired
                | UnsupportedCertificate
                | AccessDenied,
            ) => Self::ClientCertificate,
            rustls::Error::InvalidMessage(_) => Self::NotTls,
            _ => Self::Other,
        }
    }
}
