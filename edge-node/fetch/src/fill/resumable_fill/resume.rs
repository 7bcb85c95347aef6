//! Requests that resume a body from its next source. Each checks, as far as headers allow, that the source has the same
//! version.

use std::{net::Ipv4Addr, sync::Arc};

use cache::{entry, policy::part::Part};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use object::{
    manifest::{Manifest, PIECE_BYTES},
    source_error::SourceError,
};
use rule_engine::forward;
use tokio::time::{Instant, timeout_at};
use upstream::{
    origin::OriginError,
    peers::FIRST_PIECES,
    shield::{
        protocol::{self, ShieldRequest, ShieldResponse},
        route::ShieldTarget,
    },
};

use super::{BodySource, ResumableFill};
use crate::{
    fetcher::from_nodes::trusted,
    fill::version::{begins_at, describes_resent_body, strong_etag},
    request::pieces,
};

impl ResumableFill<'_> {
    /// Requests the body from a shield: the pieces after `written` if a strong validator guarantees the same version,
    /// otherwise all of it. Also returns the offset at which the new body starts.
    pub(super) async fn resume_from_shield<'a>(
        &self,
        shield: &'a ShieldTarget,
        written: u64,
    ) -> Result<(BodySource<'a>, u64), String> {
        let site_request = self.request;
        let mut header_map = self.fetcher.shield_headers(site_request);
        forward::make_whole(&mut header_map);
        // If the manifest is already known, the source is a holder, which must not get the visitor's identity.
        let request = match self.verifier {
            Some(_) => ShieldRequest {
                visitor: Ipv4Addr::UNSPECIFIED.into(),
                ..site_request.anonymous_request(&header_map)
            },
            None => site_request.forwarded_request(&header_map, None),
        };
        let head = &self.writing.entry().head;
        let stored = &head.headers;
        let complete_pieces = u32::try_from(written / PIECE_BYTES as u64).unwrap_or(0);
        let have = strong_etag(stored).filter(|_| complete_pieces > 0);
        let wanted = ShieldRequest {
            etag: have,
            first_piece: have.map_or(0, |_| complete_pieces),
            allows_swarm: have.is_some(),
            ..request
        };
        let pending = self.fetcher.services.upstream.shields.fill(shield, wanted);
        let response = timeout_at(Instant::now() + site_request.shield_timeout(), pending).await;
        match response {
            Ok(Ok(ShieldResponse::Object(incoming)))
                if self.is_continued_by(
                    incoming.head.about.status,
                    &entry::headers_of(&incoming.head.about),
                ) && incoming.head.about.selected_by == head.selected_by
                    && incoming.head.from <= complete_pieces =>
            {
                let from = u64::from(incoming.head.from) * PIECE_BYTES as u64;
                Ok((BodySource::Shield(incoming, shield), from))
            }
            Ok(Ok(_)) => Err(format!("shield {} does not have this version", shield.id)),
            Ok(Err(error)) => Err(format!("shield {} {error}", shield.id)),
            Err(_) => Err(format!("shield {} timed out", shield.id)),
        }
    }

    /// Requests the pieces after `written` from the holders, if the best one has the same version. Also
    /// returns the offset at which these pieces start.
    pub(super) async fn resume_from_holders(
        &self,
        written: u64,
    ) -> Result<(BodySource<'static>, u64), String> {
        let request = self.request;
        let services = &self.fetcher.services;
        let upstream = &services.upstream;
        if upstream.two_witnesses {
            return Err(
                "cannot resume from a single holder: two witnesses are required".to_owned(),
            );
        }
        let key = request.object.key;
        let head = &self.writing.entry().head;
        let distrust = services.cache.distrusted();
        let now_ms = services.now();
        let holders = upstream.peers.holders(key);
        let holders = trusted(&holders, distrust, now_ms);
        let Some((tag, responder)) = strong_etag(&head.headers).zip(holders.first()) else {
            return Err("no other node is known to hold this version".to_owned());
        };
        let complete_pieces = u32::try_from(written / PIECE_BYTES as u64).unwrap_or(u32::MAX);
        let headers = protocol::request_headers(request.anonymous_request(&request.head.headers));
        let headers = headers.map_err(|error| error.to_string())?;
        let first = complete_pieces..complete_pieces.saturating_add(FIRST_PIECES);
        let object = Box::pin(upstream.peers.fetch(responder, key, &headers, first)).await;
        let object = object.map_err(|error| format!("peer {} {error}", responder.id))?;
        let manifest = object.manifest;
        if !self.is_same_version(&manifest, tag) || written >= manifest.length {
            return Err(format!("peer {} holds another version", responder.id));
        }
        if distrust.has_signed(&manifest.fetched_by, object.author.as_ref(), now_ms) {
            return Err(format!(
                "peer {} has a copy from an untrusted node",
                responder.id
            ));
        }
        let takedowns = &self.fetcher.takedowns;
        let admitted = takedowns.check_manifest(request, &manifest);
        admitted.map_err(|error| error.detail)?;
        let wanted = complete_pieces..pieces::all(manifest.length).end;
        let started = Some(object.pieces).filter(|pieces| pieces.end() > complete_pieces);
        let author = object.author.as_ref();
        let from = &responder.id;
        let fetched_by = entry::credited_fetcher(&manifest.fetched_by, author, from, &services.me);
        let gathering = upstream.transfers.gather(
            key,
            &request.head.headers,
            Arc::new(manifest),
            wanted,
            started,
            holders.to_vec(),
        );
        let from = u64::from(complete_pieces) * PIECE_BYTES as u64;
        Ok((BodySource::Holders(Box::new(gathering), fetched_by), from))
    }

    /// Checks whether `manifest` has this ETag and matches all that is known of the body.
    fn is_same_version(&self, manifest: &Manifest, tag: &HeaderValue) -> bool {
        let head = &self.writing.entry().head;
        let signed = self.verifier.as_ref().map(|signed| signed.hashes());
        entry::headers_of(manifest).get(header::ETAG) == Some(tag)
            && manifest.selected_by == head.selected_by
            && (manifest.pieces).starts_with(signed.unwrap_or_else(|| self.writing.hashes()))
            && head.length.is_none_or(|length| length == manifest.length)
    }

    /// Requests the body from the origin: the bytes after `written` if a strong validator guarantees the same version,
    /// otherwise all of it. Also returns the offset at which the new body starts.
    pub(super) async fn resume_from_origin(
        &self,
        written: u64,
    ) -> Result<(BodySource<'static>, u64), SourceError> {
        let request = self.request;
        let mut headers = self.fetcher.whole_object_headers(request);
        let may_be_personal = request.has_credentials()
            && request.rules.confirmed.is_none()
            && self.verifier.is_none();
        let own = (self.request_rest(written, headers.clone(), may_be_personal)).await;
        let Err(error) = own else {
            return own;
        };
        // Others may be reading the body, and a member's failure must not be theirs.
        if !may_be_personal || !self.has_known_bytes() {
            return Err(error);
        }
        request.remove_credentials(&mut headers);
        let as_guest = self.request_rest(written, headers, false).await;
        as_guest.map_err(|_| error)
    }

    /// Sends one such request with these `headers`. A response that `may_be_personal` must be cacheable, because personal
    /// responses often have the same ETag.
    async fn request_rest(
        &self,
        written: u64,
        mut headers: HeaderMap,
        may_be_personal: bool,
    ) -> Result<(BodySource<'static>, u64), SourceError> {
        let request = self.request;
        let head = &self.writing.entry().head;
        if let Some(tag) = strong_etag(&head.headers) {
            headers.insert(header::RANGE, request.range_from(written));
            headers.insert(header::IF_RANGE, tag.clone());
        }
        let pending = self.fetcher.request_origin(request, headers);
        let response = pending.await.map_err(|error| {
            let cause = error.cause::<OriginError>().cloned();
            cause.map_or(SourceError::Other(error.detail), SourceError::from)
        })?;
        let offset = request.slice_offset();
        let header_map = response.headers();
        // Without a length, a part that ends early would pass for the end of the body.
        let ends_early = head.length.is_none()
            && request.object.slice.is_none()
            && Part::of(header_map).is_some_and(|part| part.range.end < part.of);
        let from = match response.status() {
            StatusCode::PARTIAL_CONTENT
                if !ends_early && begins_at(header_map, offset + written) =>
            {
                written
            }
            StatusCode::PARTIAL_CONTENT
                if request.object.slice.is_some() && begins_at(header_map, offset) =>
            {
                0
            }
            StatusCode::OK if request.object.slice.is_none() => 0,
            status => {
                return Err(SourceError::Other(format!(
                    "origin responded with {status} instead of the rest of an object"
                )));
            }
        };
        let status = StatusCode::OK;
        let now_ms = self.fetcher.services.now();
        let (resent, _) = request.split_headers(response.status(), header_map, now_ms);
        let may_be_shared =
            self.has_known_bytes() && !may_be_personal || request.admit(status, header_map).is_ok();
        if !may_be_shared || !self.is_continued_by(status.as_u16(), &resent) {
            return Err(SourceError::Changed);
        }
        Ok((BodySource::Origin(response.message.into_body()), from))
    }

    /// Checks whether the body of a response with this status and these headers may continue this body.
    fn is_continued_by(&self, status: u16, headers: &HeaderMap) -> bool {
        let head = &self.writing.entry().head;
        if self.has_known_bytes() {
            headers.get(header::ETAG) == head.headers.get(header::ETAG)
        } else {
            head.status == status && describes_resent_body(&head.headers, headers)
        }
    }

    /// Checks whether a strong ETag or the hashes of a manifest identify every byte of the body.
    fn has_known_bytes(&self) -> bool {
        self.verifier.is_some() || strong_etag(&self.writing.entry().head.headers).is_some()
    }
}
