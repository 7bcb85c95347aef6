//! Access denials and takedowns, for clients and for other nodes. URLs are checked before the cache lookup, and bodies
//! once their hash is known.

use std::sync::Arc;

use cache::entry::{Body, Entry};
use http::{HeaderMap, Uri};
use object::manifest::{Manifest, PIECE_BYTES, PieceHash, content_hash};
use rule_engine::rules::{CompiledSite, access::AccessVerdict};
use runtime::{
    headers::HeaderText as _,
    request_error::{Kind, ServeError},
};
use tracing::{debug, info};
use upstream::shield::protocol;

use super::SiteRequest;
use crate::services::Services;

/// The check that blocks denied and taken-down content.
pub struct TakedownCheck(pub(crate) Arc<Services>);

impl TakedownCheck {
    /// Checks whether a request with this verdict may be served.
    ///
    /// # Errors
    ///
    /// Fails if an access rule denies the request or its URL is taken down.
    pub(crate) fn check_request(
        &self,
        request: &SiteRequest,
        verdict: AccessVerdict,
    ) -> Result<(), ServeError> {
        match verdict {
            AccessVerdict::Serve => Ok(()),
            AccessVerdict::TooLong => Err(ServeError::new(Kind::TargetTooLong, "ambiguous path")),
            AccessVerdict::Maintenance => Err(ServeError::new(Kind::Maintenance, "")),
            AccessVerdict::TakenDown { index } => Err(self.takedown_error(request, index)),
            AccessVerdict::Deny { status, rule } => {
                let kind = match status {
                    451 => Kind::Blocked,
                    _ => Kind::Denied,
                };
                Err(ServeError::of_rule(kind, &request.site().name, rule))
            }
        }
    }

    /// Checks whether another node's request may be served. Access rules for clients do not apply to nodes.
    ///
    /// # Errors
    ///
    /// Fails if the URL is taken down.
    pub(crate) fn check_node_request(&self, request: &SiteRequest) -> Result<(), ServeError> {
        match request.decisions.verdict {
            AccessVerdict::TakenDown { index } => Err(self.takedown_error(request, index)),
            AccessVerdict::TooLong => self.check_request(request, AccessVerdict::TooLong),
            AccessVerdict::Serve | AccessVerdict::Maintenance | AccessVerdict::Deny { .. } => {
                Ok(())
            }
        }
    }

    /// Checks whether a body may be served. Waits for a single-piece body that is still arriving, because its hash is
    /// only known at the end.
    ///
    /// # Errors
    ///
    /// Fails if the body is taken down.
    pub(crate) async fn check_body(
        &self,
        request: &SiteRequest,
        entry: &Entry,
    ) -> Result<(), ServeError> {
        if !request.site.takedowns.has_hashes() {
            return Ok(());
        }
        let hash = match &entry.body {
            Body::Growing(growing) if is_one_piece(entry) => growing.piece_hash(0).await.ok(),
            _ => entry.content_hash(None),
        };
        self.check_hash(request, hash.as_ref())
    }

    /// Checks whether a peer's object may be fetched.
    ///
    /// # Errors
    ///
    /// Fails if the body is taken down.
    pub(crate) fn check_manifest(
        &self,
        request: &SiteRequest,
        manifest: &Manifest,
    ) -> Result<(), ServeError> {
        if !request.site.takedowns.has_hashes() {
            return Ok(());
        }
        self.check_hash(request, Some(&content_hash(&manifest.pieces)))
    }

    fn check_hash(
        &self,
        request: &SiteRequest,
        hash: Option<&PieceHash>,
    ) -> Result<(), ServeError> {
        match hash.and_then(|hash| request.site.takedowns.of_body(hash)) {
            Some(index) => Err(self.takedown_error(request, index)),
            None => Ok(()),
        }
    }

    /// Checks whether a node's request is for taken-down content: by the URL in its `headers`, and by the body
    /// hash of `entry`, if given.
    pub fn is_taken_down(&self, headers: &HeaderMap, entry: Option<&Entry>) -> bool {
        let Some(host) = headers.text(protocol::HOST_HEADER) else {
            return false;
        };
        let sites = self.0.sites.load();
        let Some(selected) = sites.select(host) else {
            return false;
        };
        let takedowns = &selected.site.takedowns;
        if takedowns.is_empty() {
            return false;
        }
        let hash = entry.and_then(|entry| entry.content_hash(None));
        if hash.is_some_and(|hash| takedowns.of_body(&hash).is_some()) {
            return true;
        }
        let target = headers
            .text(protocol::TARGET_HEADER)
            .and_then(|target| target.parse().ok());
        target.is_some_and(|target: Uri| is_url_taken_down(&selected.site, &target, &selected.host))
    }

    fn takedown_error(&self, request: &SiteRequest, index: usize) -> ServeError {
        let site = &request.site().name;
        let takedowns = &request.site.takedowns;
        let description = takedowns.get(index).map(|takedown| takedown.describe());
        let description = description.unwrap_or_default();
        if takedowns.is_first_match(index) {
            info!(site, host = request.object.host, uri = %request.head.uri, takedown = description, "taken down; responded with 451");
        } else {
            debug!(site, host = request.object.host, uri = %request.head.uri, takedown = description, "taken down; responded with 451");
        }
        self.0.metrics.taken_down(site);
        ServeError::new(
            Kind::Blocked,
            format!("takedown of site {site}: {description}"),
        )
    }
}

/// Checks whether a URL is taken down for every client.
fn is_url_taken_down(site: &CompiledSite, target: &Uri, host: &str) -> bool {
    let path = site.path_forms(target.path().as_bytes());
    site.takedowns
        .of_url(&path, target.query(), host, &site.key)
        .is_some()
}

fn is_one_piece(entry: &Entry) -> bool {
    let length = entry.length().filter(|_| entry.head.part.is_none());
    length.is_some_and(|length| (1..=PIECE_BYTES as u64).contains(&length))
}
