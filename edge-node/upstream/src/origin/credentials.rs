//! Credentials between this node and origins, as sites set them: files that are read again regularly, certificates that
//! may be replaced at any time, and secrets that control planes have sealed.

use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use crypto::secret::ClusterSecret;
use http::{HeaderName, HeaderValue, Method, request::Parts};
use runtime::{clock::Clock, task::spawn_blocking};
use settings::text;
use site::{
    Site,
    credentials::{OriginHeader, VALUE_BYTES_MAX, header_value},
    origin::{Bucket, Signer},
};
use tls::{
    Identity,
    client::{ClientCertSource, Connector, TrustedCerts},
};
use tokio::time::Instant;

use crate::{http_client::TlsSettings, locked};

/// How long the content of a file is used before the file is read again.
const FILE_CACHE_TTL: Duration = Duration::from_secs(10);
/// Maximum size of a CA file. The bundle of all public CAs is a quarter of this.
const CA_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of cached header values, one per site. At the limit, all are dropped and read again.
const VALUES_MAX: usize = 10_000;

/// A function that looks up one of this node's certificates by name.
pub type Certificates = Arc<dyn Fn(&str) -> Option<Identity> + Send + Sync>;

/// The certificates and secrets that this node uses with origins.
pub(crate) struct Credentials {
    secret: Option<ClusterSecret>,
    certificates: Certificates,
    clock: Clock,
    /// Cached secret headers, by site name.
    values: Mutex<HashMap<String, CachedHeader>>,
}

struct CachedHeader {
    config: OriginHeader,
    header: (HeaderName, HeaderValue),
    read_at: Instant,
}

impl Credentials {
    pub(crate) fn new(
        secret: Option<ClusterSecret>,
        certificates: Certificates,
        clock: Clock,
    ) -> Self {
        Self {
            secret,
            certificates,
            clock,
            values: Mutex::default(),
        }
    }

    /// Returns the same credentials, with an empty cache of secret headers.
    pub(super) fn isolated(&self) -> Self {
        let certificates = self.certificates.clone();
        Self::new(self.secret.clone(), certificates, self.clock.clone())
    }

    /// Returns the site's TLS settings for an origin, if there are any. A `fingerprint` replaces the site's `ca_file`.
    pub(super) fn tls(
        &self,
        site: &Site,
        fingerprint: Option<[u8; 32]>,
    ) -> Option<Arc<dyn TlsSettings>> {
        if site.ca_file.is_none() && site.client_certificate.is_none() && fingerprint.is_none() {
            return None;
        }
        let named = site.client_certificate.clone().map(|name| {
            let certificates = self.certificates.clone();
            let wanted = name.clone();
            (
                name,
                Arc::new(move || certificates(&wanted)) as ClientCertSource,
            )
        });
        Some(Arc::new(OriginTls {
            ca_file: site
                .ca_file
                .as_ref()
                .filter(|_| fingerprint.is_none())
                .map(PathBuf::from),
            fingerprint,
            client_certificate: named,
            clock: self.clock.clone(),
            cached: Mutex::default(),
        }))
    }

    /// Adds the credentials that the site's origins expect to a request or a health check.
    ///
    /// # Errors
    ///
    /// The secret is unavailable; the message says why and how to fix it.
    pub(super) async fn authorize(&self, site: &Site, request: &mut Parts) -> Result<(), String> {
        if request.method == Method::TRACE {
            // A TRACE response echoes the request, and would reveal the secret.
            if let Some(header) = &site.origin_header {
                request.headers.remove(&header.name);
            }
        } else if let Some((name, value)) = self.secret_header(site).await? {
            request.headers.insert(name, value);
        }
        Ok(())
    }

    /// Returns the headers that authenticate a request to a bucket; none if the bucket is public.
    ///
    /// # Errors
    ///
    /// The secret is unavailable; the message says why and how to fix it.
    pub(super) fn sign(
        &self,
        site: &Site,
        bucket: &Bucket,
        method: &Method,
        host: &str,
        path: &str,
    ) -> Result<Vec<(&'static str, String)>, String> {
        let (Some(key_id), Some(secret)) = (&bucket.key_id, &bucket.secret) else {
            return Ok(Vec::new());
        };
        let secret = site.reveal(secret, self.secret.as_ref());
        let secret =
            secret.map_err(|error| format!("s3.secret is {error}, or apply the site again"))?;
        let signer = Signer {
            key_id,
            secret: &secret,
            region: bucket.region(),
        };
        let now_s = self.clock.unix_ms() / 1000;
        Ok(signer.sign(method, host, path, now_s).into())
    }

    /// Returns the secret header of the site, if it has one.
    async fn secret_header(
        &self,
        site: &Site,
    ) -> Result<Option<(HeaderName, HeaderValue)>, String> {
        let Some(header) = &site.origin_header else {
            return Ok(None);
        };
        let before = {
            let values = locked(&self.values);
            let cached = values
                .get(&site.name)
                .filter(|cached| cached.config == *header);
            cached.map(|cached| (cached.header.clone(), cached.read_at))
        };
        if let Some((field, read)) = &before
            && read.elapsed() < FILE_CACHE_TTL
        {
            return Ok(Some(field.clone()));
        }
        let field = match (self.load_header(site, header).await, before) {
            (Ok(field), _) => field,
            // The secret's file may be missing for a moment while it is replaced. Keep using the cached header value.
            (Err(_), Some((field, _))) => field,
            (Err(reason), None) => return Err(reason),
        };
        let mut values = locked(&self.values);
        if values.len() >= VALUES_MAX {
            values.clear();
        }
        let value = CachedHeader {
            config: header.clone(),
            header: field.clone(),
            read_at: Instant::now(),
        };
        values.insert(site.name.clone(), value);
        Ok(Some(field))
    }

    async fn load_header(
        &self,
        site: &Site,
        header: &OriginHeader,
    ) -> Result<(HeaderName, HeaderValue), String> {
        let name = HeaderName::try_from(&header.name).map_err(|error| error.to_string())?;
        let value = match (&header.value, &header.value_file, &header.sealed_value) {
            (Some(value), ..) => header_value(value),
            (_, Some(path), _) => {
                let path = PathBuf::from(path);
                let read = spawn_blocking(move || read_value_file(&path)).await;
                let read = read.map_err(|error| error.to_string())?;
                read.map_err(|reason| format!("value_file {reason}"))
            }
            (.., Some(sealed)) => {
                let secret = self.secret.as_ref();
                let secret = secret.ok_or(
                    "the value of origin_header is encrypted, and this node has no cluster secret",
                )?;
                let opened = site.unseal(secret, sealed);
                let opened = opened.map_err(|error| {
                    format!("the value of origin_header is {error}, or apply the site again")
                });
                opened.and_then(|value| header_value(&value))
            }
            _ => Err("origin_header has no value".to_owned()),
        };
        Ok((name, value?))
    }
}

/// A site's TLS settings for its origins.
struct OriginTls {
    ca_file: Option<PathBuf>,
    fingerprint: Option<[u8; 32]>,
    client_certificate: Option<(String, ClientCertSource)>,
    clock: Clock,
    cached: Mutex<Option<CachedTls>>,
}

#[derive(Clone)]
struct CachedTls {
    trusted: Option<TrustedCerts>,
    tls: Connector,
    read_at: Instant,
}

#[async_trait]
impl TlsSettings for OriginTls {
    async fn current(&self) -> Result<Connector, String> {
        if let Some((name, identity)) = &self.client_certificate
            && identity().is_none()
        {
            return Err(no_certificate(name));
        }
        let before = locked(&self.cached).clone();
        if let Some(cached) = &before
            && (self.ca_file.is_none() || cached.read_at.elapsed() < FILE_CACHE_TTL)
        {
            return Ok(cached.tls.clone());
        }
        let trusted = match &self.ca_file {
            None => self.fingerprint.map(TrustedCerts::with_fingerprint),
            Some(path) => {
                let path = path.clone();
                let now_s = self.clock.unix_ms() / 1000;
                let read = spawn_blocking(move || read_ca_file(&path, now_s)).await;
                match (read.map_err(|error| error.to_string())?, &before) {
                    (Ok(trusted), _) => Some(trusted),
                    // The CA file may be missing for a moment while it is replaced. Keep using the cached CAs.
                    (Err(_), Some(cached)) => cached.trusted.clone(),
                    (Err(reason), None) => return Err(format!("ca_file {reason}")),
                }
            }
        };
        let tls = match before {
            Some(cached) if cached.trusted == trusted => cached.tls,
            _ => {
                let identity = self
                    .client_certificate
                    .as_ref()
                    .map(|(_, identity)| identity.clone());
                Connector::to_origins(trusted.clone(), identity)
            }
        };
        *locked(&self.cached) = Some(CachedTls {
            trusted,
            tls: tls.clone(),
            read_at: Instant::now(),
        });
        Ok(tls)
    }
}

fn no_certificate(name: &str) -> String {
    format!(
        "client_certificate: there is no certificate {name:?} on this node: upload it with `control-plane certificates \
         put {name} --cert FILE --key FILE`, or list its files in [[certificate]]"
    )
}

/// Checks that the files which a site configures for its origins are usable. Blocks.
///
/// # Errors
///
/// A file is missing or unusable; returns its configuration key, and a message with the cause and the fix.
pub fn check_files(site: &Site) -> Result<(), (&'static str, String)> {
    if let Some(path) = &site.ca_file {
        let now_s = Clock::system().unix_ms() / 1000;
        read_ca_file(Path::new(path), now_s).map_err(|reason| ("ca_file", reason))?;
    }
    let header = site.origin_header.as_ref();
    if let Some(path) = header.and_then(|header| header.value_file.as_ref()) {
        read_value_file(Path::new(path)).map_err(|reason| ("origin_header.value_file", reason))?;
    }
    Ok(())
}

fn read_ca_file(path: &Path, now_s: u64) -> Result<TrustedCerts, String> {
    let describe = |reason: String| format!("{}: {reason}", path.display());
    let pem = read(path, CA_BYTES_MAX).map_err(describe)?;
    TrustedCerts::read(&pem, now_s).map_err(describe)
}

fn read_value_file(path: &Path) -> Result<HeaderValue, String> {
    let describe = |reason: String| format!("{}: {reason}", path.display());
    // Editors may add a byte-order mark and a newline, and may save as UTF-16.
    let bytes = read(path, 2 * VALUE_BYTES_MAX as u64 + 6).map_err(describe)?;
    let text = text::decode(&bytes).map_err(|_| describe("not a text file".to_owned()))?;
    header_value(&text).map_err(|flaw| describe(format!("it {flaw}")))
}

fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    let describe = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => {
            "no such file on this node: create it, or fix the path".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "permission denied for this node's user: change the file's owner or mode".to_owned()
        }
        _ => error.to_string(),
    };
    let length = fs::metadata(path).map_err(describe)?.len();
    if length > bytes_max {
        return Err(format!(
            "the file has {length} bytes; the limit is {bytes_max}"
        ));
    }
    text::read_bytes(path, bytes_max).map_err(describe)
}
