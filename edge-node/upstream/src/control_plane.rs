//! Client for the signed documents that control planes publish: the site registry, rankings, certificates and the purge
//! log. Without a control plane, the node keeps using the last state that it received.

pub mod admission;
pub mod certificates;
mod join;
pub mod purge_log;
mod report_misbehaviour;
mod site_registry;
pub mod submit_purge;
pub mod summaries;
mod trust;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use bytes::Bytes;
use crypto::{identity::NodeKey, invitation::Exchange, secret::ClusterSecret};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use http_body_util::{BodyExt as _, Full};
use link::{
    auth::{self, Signer},
    envelope,
};
use runtime::{clock::Clock, headers::HeaderText as _, timer::TimeLimit};
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use wire::CopyVersion;

pub use self::site_registry::SiteRegistry;
use crate::http_client::{self, Body, Document, Pool, RequestTimeouts, Reuse};

/// Timeout for connecting to a control plane.
const CONNECT_TIMEOUT: TimeLimit = TimeLimit::from_secs(2);
/// The usual timeout for its response headers.
const HEAD_TIMEOUT: TimeLimit = TimeLimit::from_secs(5);
/// Timeout for a whole document. Control planes are tried one after the other.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// First wait after a failure; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Largest overhead of an encrypted envelope beyond its body: the response headers and a key.
const ENVELOPE_OVERHEAD_MAX: usize = 64 << 10;

/// Returns the backoff after the `nth` consecutive failure.
pub fn retry_after(nth: u32) -> Duration {
    RETRY_MIN
        .saturating_mul(1 << nth.saturating_sub(1).min(16))
        .min(RETRY_MAX)
}

/// A failure to get a document from any control plane.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{url}: {reason}")]
pub struct ControlError {
    /// The URL that was tried last.
    pub url: String,
    /// The reason why the request to the last URL failed.
    pub reason: String,
}

/// The configured control planes. Clones share connections.
#[derive(Clone)]
pub struct ControlPlanes {
    pool: Pool,
    /// Connections without TLS, for [envelopes](envelope).
    plaintext_pool: Pool,
    /// The base URLs. They are replaced when the control plane moves.
    pub bases: Arc<ArcSwap<Vec<String>>>,
    secret: Option<ClusterSecret>,
    /// Request signer; some control planes reject unsigned requests.
    pub(crate) signing: Option<(Signer, Clock)>,
    /// This node's key. It also signs requests, so that no other member can impersonate this node.
    pub(crate) key: Option<NodeKey>,
}

/// The maximum size of a response, and the time by which it must have arrived.
#[derive(Clone, Copy)]
struct ReadLimits {
    bytes_max: usize,
    deadline: Instant,
}

impl ReadLimits {
    fn until(bytes_max: usize, deadline: Instant) -> Self {
        Self {
            bytes_max,
            deadline,
        }
    }
}

impl ControlPlanes {
    /// Creates a client for these base URLs, in order of preference. With a secret, a document is accepted only if its
    /// MAC proves that the author knows the secret.
    pub(crate) fn new(pool: Pool, bases: &[String], secret: Option<ClusterSecret>) -> Self {
        let bases = bases
            .iter()
            .map(|base| base.trim_end_matches('/').to_owned())
            .collect();
        Self {
            plaintext_pool: pool.without_links(),
            pool,
            bases: Arc::new(ArcSwap::from_pointee(bases)),
            secret,
            signing: None,
            key: None,
        }
    }

    /// Returns the signature headers of a request for `path`; none if requests are not signed.
    fn signature_headers(&self, method: &str, path: &str) -> HeaderMap {
        let Some((signer, clock)) = &self.signing else {
            return HeaderMap::new();
        };
        let all = wire::CONTROL_PLANES
            .parse()
            .expect("the constant is a valid node ID");
        let now_ms = clock.unix_ms();
        let headers = match &self.key {
            Some(key) => Vec::from(signer.sign_with(key, &all, method, path, now_ms)),
            None => Vec::from(signer.sign(&all, method, path, now_ms)),
        };
        let headers = headers.into_iter().map(|(name, value)| {
            let value = HeaderValue::try_from(value)
                .expect("signature headers contain only names and digits");
            (HeaderName::from_static(name), value)
        });
        headers.collect()
    }

    /// Returns the base URLs.
    pub fn bases(&self) -> Arc<Vec<String>> {
        self.bases.load_full()
    }

    /// Checks whether any control plane is configured.
    pub fn is_configured(&self) -> bool {
        !self.bases.load().is_empty()
    }

    /// Fetches the document at `path` (with its query) from the first control plane that has a valid one which passes
    /// `accept`, and returns the result of that. `copy` is this node's version of the document.
    ///
    /// # Errors
    ///
    /// The failure of the last control plane tried.
    pub(crate) async fn document<T: DeserializeOwned>(
        &self,
        path: &str,
        copy: CopyVersion,
        bytes_max: usize,
        accept: impl Fn(T) -> Result<T, String>,
    ) -> Result<T, ControlError> {
        let mut last = ControlError {
            url: String::new(),
            reason: "no control plane configured".into(),
        };
        for base in &*self.bases() {
            let url = format!("{base}{path}");
            let checked = self
                .fetch_bytes(&url, path, copy, bytes_max)
                .await
                .and_then(|bytes| {
                    let document = serde_json::from_slice(&bytes);
                    accept(document.map_err(|e| format!("invalid document: {e}"))?)
                });
            match checked {
                Ok(document) => return Ok(document),
                Err(reason) => last = ControlError { url, reason },
            }
        }
        Err(last)
    }

    async fn fetch_bytes(
        &self,
        url: &str,
        path: &str,
        copy: CopyVersion,
        bytes_max: usize,
    ) -> Result<Bytes, String> {
        let request = || {
            let request = http_client::get(url, self.signature_headers("GET", path));
            let mut request = request.map_err(|e| e.to_string())?;
            copy.write(request.headers_mut());
            Ok(request)
        };
        let bounds = ReadLimits::until(bytes_max, Instant::now() + DOCUMENT_TIMEOUT);
        let document = self
            .send_request(
                url,
                Reuse::Allowed,
                request,
                timeouts(HEAD_TIMEOUT.get()),
                bounds,
            )
            .await?;
        if document.head.status != http::StatusCode::OK {
            let reason = error_message(&document.body);
            return Err(format!("{} {reason}", document.head.status));
        }
        self.verify_mac("document", path, &document)?;
        Ok(document.body)
    }

    /// Posts `body` as JSON to `resource` (which may have a query) on the control plane at `base`. Returns the path
    /// that the response's MAC covers, and the response, read within `limits`.
    async fn post(
        &self,
        base: &str,
        resource: &str,
        body: &Bytes,
        timeouts: RequestTimeouts,
        limits: ReadLimits,
    ) -> Result<(String, Document), String> {
        let separator = if resource.contains('?') { '&' } else { '?' };
        let path = format!("{resource}{separator}{}", auth::body_parameter(body));
        let url = format!("{base}{path}");
        // Sign each attempt again: a control plane that has seen the first one would reject a copy as a replay.
        let request = || self.build_post(&url, &path, body);
        let response = self.send_request(&url, Reuse::Allowed, request, timeouts, limits);
        let response = response.await?;
        Ok((path, response))
    }

    fn build_post(&self, url: &str, path: &str, body: &Bytes) -> Result<Request<Body>, String> {
        let mut headers = self.signature_headers("POST", path);
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::CONTENT_TYPE, json);
        let request = http_client::get(url, headers);
        let mut request = request.map_err(|error| format!("invalid URL: {error}"))?;
        *request.method_mut() = Method::POST;
        let full = Full::new(body.clone()).map_err(|never| match never {});
        *request.body_mut() = full.boxed_unsync();
        Ok(request)
    }

    /// Sends the request that `request` builds for `url`, and reads the response, within `limits`.
    /// If a proxy does not pass TLS through, the request is wrapped in an [envelope].
    async fn send_request(
        &self,
        url: &str,
        reuse: Reuse,
        request: impl Fn() -> Result<Request<Body>, String> + Copy,
        timeouts: RequestTimeouts,
        limits: ReadLimits,
    ) -> Result<Document, String> {
        let ReadLimits {
            bytes_max,
            deadline,
        } = limits;
        if !self.pool.needs_envelope(url) {
            let result = self
                .pool
                .document_with_reuse::<String>(reuse, request, timeouts, bytes_max, deadline)
                .await;
            if result.is_ok() || !self.pool.needs_envelope(url) {
                return result;
            }
        }
        Box::pin(self.send_in_envelope(request()?, reuse, timeouts, limits)).await
    }

    /// Sends a request in an encrypted envelope, and decrypts the response.
    async fn send_in_envelope(
        &self,
        request: Request<Body>,
        reuse: Reuse,
        timeouts: RequestTimeouts,
        ReadLimits {
            bytes_max,
            deadline,
        }: ReadLimits,
    ) -> Result<Document, String> {
        let secret = self
            .secret
            .as_ref()
            .ok_or("an encrypted request needs the cluster secret")?;
        let (parts, body) = request.into_parts();
        let body = body.collect().await.map_err(|error| error.to_string())?;
        let key_exchange = Exchange::begin();
        let envelope = envelope::seal_request(secret, &key_exchange, &parts, &body.to_bytes());
        let envelope = Bytes::from(envelope);
        let authority = parts
            .uri
            .authority()
            .ok_or("an encrypted request needs a URL with a host")?;
        let path = format!("{}?{}", wire::ENVELOPES, auth::body_parameter(&envelope));
        let url = format!("http://{authority}{path}");
        let request = || self.build_post(&url, &path, &envelope);
        let sealed_max = 2 * bytes_max + ENVELOPE_OVERHEAD_MAX;
        let response = self
            .plaintext_pool
            .document_with_reuse::<String>(reuse, request, timeouts, sealed_max, deadline)
            .await?;
        if response.head.status != http::StatusCode::OK {
            let status = response.head.status;
            let reason = error_message(&response.body);
            return Err(format!("{status} {reason}"));
        }
        self.verify_mac("response", &path, &response)?;
        let text = String::from_utf8_lossy(&response.body);
        let opened =
            envelope::open_response(key_exchange, &text).ok_or("cannot decrypt the response")?;
        let (head, body) = opened.into_parts();
        Ok(Document {
            head,
            body: Bytes::from(body),
            round_trip: response.round_trip,
        })
    }

    /// Verifies that the author of the document at `path` knows the cluster secret, if this node has one. `what` names
    /// the document in the error.
    fn verify_mac(&self, what: &str, path: &str, document: &Document) -> Result<(), String> {
        let Some(secret) = &self.secret else {
            return Ok(());
        };
        let mac = document.head.headers.text(wire::MAC_HEADER);
        let mac = mac.ok_or_else(|| format!("the {what} is not signed"))?;
        if !auth::verify_document(secret, path, &document.body, mac) {
            return Err(format!(
                "the author of the {what} does not know the cluster's secret"
            ));
        }
        Ok(())
    }
}

/// Returns the reason in the body of an error response; empty if there is none.
fn error_message(body: &[u8]) -> String {
    let error_body: Option<wire::ErrorResponse> = serde_json::from_slice(body).ok();
    error_body.map_or_else(String::new, |error_body| error_body.error)
}

/// Returns the timeouts of a request whose response headers may take `head`.
fn timeouts(head: Duration) -> RequestTimeouts {
    RequestTimeouts {
        connect: CONNECT_TIMEOUT.get(),
        head,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use runtime::net::SystemNet;
    use site::{Site, SiteMap, SiteSet};

    use super::*;
    use crate::{
        http_client::KeepAliveLimits,
        scripted::{ScriptedServer, serving},
    };

    pub(super) fn secret(text: &str) -> ClusterSecret {
        ClusterSecret::from_bytes(text.repeat(4).as_bytes()).unwrap()
    }

    pub(super) type SharedSites = Arc<Mutex<SiteSet>>;

    /// Starts a control plane that signs with `secret`.
    pub(super) async fn control_plane(
        site_set: SharedSites,
        secret: Option<ClusterSecret>,
    ) -> ScriptedServer {
        serving(move |request: Request<Incoming>| {
            let path = request.uri().path_and_query().unwrap().as_str();
            let body = serde_json::to_vec(&*site_set.lock().unwrap()).unwrap();
            let mut response = Response::builder();
            if let Some(secret) = &secret {
                response =
                    response.header(wire::MAC_HEADER, auth::document_mac(secret, path, &body));
            }
            if request.uri().path() != wire::SITES {
                response = response.status(404);
            }
            let response = response.body(Full::from(body)).unwrap();
            async move { response }
        })
        .await
    }

    pub(super) fn shared_sites(version: u64, hosts: &[&str]) -> SharedSites {
        let sites = vec![Site::new("www", hosts, &["http://origin.test"])];
        Arc::new(Mutex::new(SiteSet { version, sites }))
    }

    pub(super) fn planes(
        servers: &[&ScriptedServer],
        secret: Option<ClusterSecret>,
    ) -> ControlPlanes {
        let bases: Vec<String> = servers.iter().map(|server| server.url() + "/").collect();
        ControlPlanes::new(
            Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES),
            &bases,
            secret,
        )
    }

    async fn sites(planes: &ControlPlanes) -> Result<SiteSet, ControlError> {
        let accept = |set| SiteMap::new(&set).map(|_| set).map_err(|e| e.to_string());
        planes
            .document(
                wire::SITES,
                CopyVersion::default(),
                wire::SITES_BYTES_MAX,
                accept,
            )
            .await
    }

    #[tokio::test]
    async fn documents_must_be_signed_with_the_cluster_secret() {
        let ours = secret("0123456789abcdef");
        let good = control_plane(shared_sites(3, &["a.test"]), Some(ours.clone())).await;
        let foreign = control_plane(
            shared_sites(4, &["b.test"]),
            Some(secret("fedcba9876543210")),
        )
        .await;
        let unsigned = control_plane(shared_sites(5, &["c.test"]), None).await;
        let ask = |servers: &[&ScriptedServer]| {
            let planes = planes(servers, Some(ours.clone()));
            async move { sites(&planes).await.map(|set| set.version) }
        };
        assert_eq!(ask(&[&foreign, &unsigned, &good]).await, Ok(3));
        let error = ask(&[&foreign]).await.unwrap_err();
        assert!(
            error.reason.contains("does not know the cluster's secret"),
            "{error}"
        );
        let error = ask(&[&unsigned]).await.unwrap_err();
        assert!(error.reason.ends_with("is not signed"), "{error}");
        // A node without a cluster secret cannot verify the MAC, so it accepts an unsigned document.
        assert_eq!(sites(&planes(&[&unsigned], None)).await.unwrap().version, 5);
    }

    #[tokio::test]
    async fn falls_back_to_the_next_control_plane() {
        let broken = shared_sites(1, &["not a host"]);
        let broken = control_plane(broken, None).await;
        let wordy = serving(|_| async { Response::new(Full::from(vec![b' '; 100])) }).await;
        let good = control_plane(shared_sites(2, &["a.test"]), None).await;
        let gone = ScriptedServer::refusing().await;
        let bases = [gone, broken.url(), wordy.url(), good.url()];
        let planes = ControlPlanes::new(
            Pool::new(Arc::new(SystemNet), KeepAliveLimits::NODES),
            &bases,
            None,
        );
        assert_eq!(sites(&planes).await.unwrap().version, 2);
        let cut = planes
            .document::<SiteSet>(wire::SITES, CopyVersion::default(), 50, Ok)
            .await
            .unwrap_err();
        assert!(cut.reason.contains("over 50 bytes"), "{cut}");
        let none = planes
            .document::<SiteSet>("/v1/none", CopyVersion::default(), 5000, Ok)
            .await
            .unwrap_err();
        assert!(none.reason.contains("404"), "{none}");
    }
}
