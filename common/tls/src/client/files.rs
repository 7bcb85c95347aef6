//! The TLS files for connections to etcd and from CLI commands to a control plane: trusted CAs and the client
//! certificate.

use runtime::debug_by_name;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use settings::text;

use super::{Connector, config, provider_for_other_servers, public_roots};

/// The first bytes of a DER certificate: a SEQUENCE with a two-byte length.
const DER: &[u8] = &[0x30, 0x82];

/// The TLS certificates, as the raw contents of their PEM files.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates to trust; `None` trusts the public CAs.
    pub ca: Option<Vec<u8>>,
    /// The client certificate, and its key.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

debug_by_name!(TlsFiles);

/// An unusable TLS file, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsFileError {
    /// The CA file.
    #[error("{0}")]
    Ca(String),
    /// The client certificate.
    #[error("{0}")]
    Certificate(String),
    /// The key of the client certificate.
    #[error("{0}")]
    Key(String),
}

impl TlsFiles {
    /// Creates a connector that uses these certificates.
    ///
    /// # Errors
    ///
    /// Returns the first unusable file.
    pub fn connector(&self) -> Result<Connector, TlsFileError> {
        let roots = match &self.ca {
            None => public_roots(),
            Some(pem) => roots(pem).map_err(TlsFileError::Ca)?,
        };
        let builder = config(provider_for_other_servers()).with_root_certificates(roots);
        let Some((chain, key)) = &self.identity else {
            return Ok(Connector::with_config(builder.with_no_client_auth()));
        };
        let chain = certificates(chain).map_err(TlsFileError::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&text::ascii(key));
        let key = key.map_err(|error| TlsFileError::Key(format!("no key in PEM: {error}")))?;
        builder
            .with_client_auth_cert(chain, key)
            .map(Connector::with_config)
            .map_err(|error| TlsFileError::Key(error.to_string()))
    }
}

fn roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem)? {
        roots.add(certificate).map_err(|error| error.to_string())?;
    }
    Ok(roots)
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text::ascii(pem)).collect();
    match found {
        Ok(found) if found.is_empty() && pem.starts_with(DER) => {
            Err("it is DER, not PEM: convert it with openssl x509 -inform der".to_owned())
        }
        Ok(found) if found.is_empty() => Err("no certificate in PEM".to_owned()),
        Ok(found) => Ok(found),
        Err(error) => Err(format!("no certificate in PEM: {error}")),
    }
}
