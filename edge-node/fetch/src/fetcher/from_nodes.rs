//! Builds requests to other nodes, and checks whether the objects they return may be stored here.

use std::{borrow::Cow, time::Duration};

use cache::{
    entry::{self, Head},
    key,
    tiers::distrust::Distrust,
    vary,
};
use http::{HeaderMap, HeaderValue, header};
use object::manifest::Manifest;
use purge::{Position, PurgeEffect};
use rule_engine::forward;
use runtime::timer::TimeLimit;
use site::rules::Shield;
use tracing::debug;
use upstream::{
    http_client::OnInterim,
    peers::selection::Candidate,
    shield::{
        protocol::{Forwarded, ShieldRequest},
        route::ShieldRoute,
    },
};

use super::Fetcher;
use crate::request::{SiteRequest, slice::RangeMode};

/// The time that a fill through shields may take beyond the timeouts of its origin.
const SHIELD_ALLOWANCE: Duration = Duration::from_secs(2);

impl SiteRequest {
    /// Returns an anonymous request to another node, with those of `headers` that do not identify the visitor.
    pub(crate) fn anonymous_request<'a>(&'a self, headers: &'a HeaderMap) -> ShieldRequest<'a> {
        ShieldRequest {
            key: self.object.key,
            site: &self.site().name,
            host: &self.object.host,
            scheme: self.client.visitor.scheme,
            port: self.client.visitor.explicit_port(),
            target: self.target(),
            slice: self.object.slice,
            confirmed: self.rules.confirmed.map(|version| version.0),
            headers,
            forwarded: None,
            is_repeatable: true,
            visitor: forward::hop_client(self.client.visitor.address, &self.site().privacy),
            etag: None,
            first_piece: 0,
            allows_swarm: false,
            purge_position: self.validity.purges.applied(),
        }
    }

    /// Returns a request that forwards all of `headers` to a shield.
    pub(crate) fn forwarded_request<'a>(
        &'a self,
        headers: &'a HeaderMap,
        on_interim: Option<&'a OnInterim>,
    ) -> ShieldRequest<'a> {
        ShieldRequest {
            forwarded: Some(Forwarded {
                version: self.head.version,
                on_interim,
                claim: self.client.claim,
            }),
            ..self.anonymous_request(headers)
        }
    }

    /// Returns the timeout for a fill through shields: the origin's timeouts plus an allowance for reaching the shield.
    /// A shield gives up slightly earlier and reports the reason.
    pub(crate) fn shield_timeout(&self) -> Duration {
        let queue = self.site().origin_queue_timeout;
        let queue = queue.unwrap_or(site::ORIGIN_QUEUE_TIMEOUT_DEFAULT);
        // A request may wait for its turn, or for a busy origin's handshake, as long as for the response.
        TimeLimit(queue.0).get()
            + TimeLimit(self.origin_site().connect_timeout.0).get()
            + 2 * TimeLimit(self.origin_site().first_byte_timeout.0).get()
            + SHIELD_ALLOWANCE
    }
}

impl Fetcher {
    /// Returns the shields for this request. There are none if its response is unlikely to serve other edges, if it may
    /// not be forwarded as it is, or if a shield would compute another key.
    pub(crate) fn route(&self, request: &SiteRequest, mode: RangeMode) -> ShieldRoute {
        let wants_part =
            !request.fills_whole(mode) && request.head.headers.contains_key(header::RANGE);
        // With the other settings, shields see no `Authorization`.
        let shares_tokens = request.site().shield() == Shield::Auto || request.rules.share_bodies;
        let stays_here = request.is_authorized()
            && (!shares_tokens
                || request.may_be_signed()
                || request.site.access.has_identity(&request.head.headers));
        if wants_part || stays_here {
            return ShieldRoute::new();
        }
        let shields = &self.services.upstream.shields;
        let level = request.requester.level;
        let mut route = shields.route(request.site(), request.object.url_key, level);
        let distrust = self.services.cache.distrusted();
        let now_ms = self.services.now();
        route.retain(|shield| !distrust.has(&shield.id, now_ms));
        let may_forward = || {
            let site = &request.site().name;
            let rules = &request.site.key;
            let target = request.target();
            let headers = self.fill_headers(request);
            let key = key::key(site, request.host_in_key(), target, &headers, rules);
            shields.may_forward(target, &headers) && key == request.object.url_key
        };
        if route.is_empty() || may_forward() {
            route
        } else {
            ShieldRoute::new()
        }
    }

    /// Returns the headers that a shield gets for `request`.
    pub(crate) fn shield_headers(&self, request: &SiteRequest) -> HeaderMap {
        let mut headers = self.fill_headers(request);
        if request.head.accepts_trailers {
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        forward::join_loop(&mut headers, &self.services.me);
        request.identity().add_to(&mut headers);
        headers
    }

    /// Checks whether another node's object may be stored here, is selected by this request, and was fetched by a
    /// trusted node.
    pub(crate) fn is_usable_here(&self, request: &SiteRequest, head: &Head) -> bool {
        let cache = &self.services.cache;
        let now_ms = self.services.now();
        let is_range =
            request.object.slice.is_some() || request.head.headers.contains_key(header::RANGE);
        let bytes_max = if is_range {
            cache.sliced_bytes_max()
        } else {
            cache.object_bytes_max()
        };
        (head.length).is_none_or(|length| length <= bytes_max)
            && head.doubt(&request.rules).is_none()
            && !cache.distrusted().has(&head.fetched_by, now_ms)
            && vary::matches(&head.selected_by, &request.head.headers)
    }

    /// Checks whether another node's object is newer than every change to it that this node knows of.
    pub(crate) fn is_unchanged(&self, request: &SiteRequest, head: &Head) -> bool {
        let purges = &request.validity.purges;
        let named = request.url().named();
        let cache = &self.services.cache;
        let is_outdated = |key| cache.predates_invalidation(key, head.fetched_at);
        !is_outdated(request.object.key)
            && !request.url().whole_key().is_some_and(is_outdated)
            && !request.predates_change(head.fetched_at)
            && !cache.is_superseded(request.object_key(), head)
            && !purges.is_declared_changed(named, head)
            && purges.unconfirmed(named, &head.headers, head.fetched_at) == PurgeEffect::Valid
    }

    /// Checks whether a response from another node is newer than all matching purges known here. `from` is that node's
    /// role, for logs and metrics.
    pub(crate) fn is_newer(
        &self,
        request: &SiteRequest,
        headers: &HeaderMap,
        as_of: Position,
        from: &'static str,
    ) -> bool {
        let purges = &request.validity.purges;
        let named = request.url().named();
        let is_newer = purges.verdict(named, headers, as_of) == PurgeEffect::Valid;
        if !is_newer {
            debug!(uri = %request.head.uri, from, ?as_of, "response from another node predates a purge");
            self.services.metrics.purge_refused(from);
        }
        is_newer
    }
}

/// Returns the holders that are trusted.
pub(crate) fn trusted<'c>(
    holders: &'c [Candidate],
    distrust: &Distrust,
    now_ms: u64,
) -> Cow<'c, [Candidate]> {
    if !distrust.any() {
        return Cow::Borrowed(holders);
    }
    let trusted = holders.iter();
    let trusted = trusted.filter(|holder| !distrust.has(&holder.id, now_ms));
    Cow::Owned(trusted.cloned().collect())
}

/// Returns the headers of another node's object of this `age`, and the time from which their `Age` counts.
pub(crate) fn headers_with_age(
    manifest: &Manifest,
    age: Duration,
    now_ms: u64,
) -> (HeaderMap, u64) {
    let mut headers = entry::headers_of(manifest);
    headers.insert(header::AGE, age.as_secs().into());
    // `Age` is in whole seconds. Backdate the time of receipt by the remaining fraction, so that passing between nodes
    // does not make the object younger.
    (headers, now_ms.saturating_sub(age.subsec_millis().into()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cache::{
        entry::{Body, Entry, Provenance},
        policy::{Freshness, Rules},
    };
    use crypto::identity::{NodeKey, PublicKey};
    use http::{HeaderName, HeaderValue, StatusCode};
    use membership::node::NodeId;
    use object::{
        key::Key,
        manifest::author::{Author, KeyStatus},
    };
    use proptest::prelude::*;

    use super::*;

    const KEY: Key = Key(7);
    const NOW_MS: u64 = 1_800_000_000_000;

    /// Returns the manifest that a node forwards after storing the one that another node `sent`.
    fn forwarded_manifest(sent: &Manifest, age: Duration, body: &Bytes) -> Manifest {
        let (headers, then_ms) = headers_with_age(sent, age, NOW_MS);
        let status = entry::status_of(sent);
        let freshness = Freshness::of(status, &headers, &Rules::default(), then_ms);
        let head = Head::from_manifest(sent, headers, freshness, then_ms);
        let body = Body::Whole(body.clone());
        let stored = Entry::new(KEY, 1, head, body, Provenance::Origin);
        stored.manifest().expect("the body is complete")
    }

    #[test]
    fn future_dates_from_other_nodes_are_clamped() {
        let at = |seq| Position { log: 7, seq };
        for ((fetched_at, as_of), expected) in [
            ((u64::MAX, at(u64::MAX)), (NOW_MS + 30_000, at(3))),
            ((NOW_MS + 5, at(3)), (NOW_MS + 5, at(3))),
            ((1, at(2)), (1, at(2))),
        ] {
            let manifest = Manifest {
                status: 200,
                fields: Vec::new(),
                selected_by: Vec::new(),
                length: 0,
                pieces: Vec::new(),
                fetched_by: "edge-1".parse().unwrap(),
                fetched_at,
                as_of,
            };
            let status = StatusCode::OK;
            let headers = HeaderMap::new();
            let freshness = Freshness::of(status, &headers, &Rules::default(), NOW_MS);
            let head = Head::from_manifest(&manifest, headers, freshness, NOW_MS);
            let head = head.clamp_dates(at(3), NOW_MS);
            assert_eq!((head.fetched_at, head.as_of), expected);

            // A vouching node's signature covers the object's dates, so the signature is dropped if this node adjusts
            // them. Otherwise this node would seem to have forged them.
            let own = NodeKey::generate();
            let node = &manifest.fetched_by;
            let vouched =
                Author::sign(&own, KEY, &manifest).with_voucher(node, &own, KEY, &manifest);
            let head = head.with_author(node, node, &manifest, Some(vouched));
            let is_unchanged = (fetched_at, as_of) == expected;
            assert_eq!(head.author.unwrap().voucher.is_some(), is_unchanged);
        }
    }

    proptest! {
        /// If forwarding broke the author's signature, honest nodes would be blamed for objects that others signed.
        #[test]
        fn forwarding_preserves_the_authors_signature(
            header_map in prop::collection::vec(("(age|etag|vary|x-[a-c])", "[!-~é]{0,4}"), 0..9),
            status in 200..600_u16,
            body in prop::collection::vec(any::<u8>(), 0..99),
            ages in prop::collection::vec(0..9_999_u64, 0..4),
        ) {
            let mut headers = HeaderMap::new();
            for (name, value) in &header_map {
                let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
                headers.append(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
            let status = StatusCode::from_u16(status).unwrap();
            let head = Head {
                status,
                freshness: Freshness::of(status, &headers, &Rules::default(), NOW_MS),
                headers: headers.into(),
                requested_ms: NOW_MS,
                selected_by: vec![("accept-language".into(), Some(b"de".to_vec()))],
                length: Some(body.len() as u64),
                part: None,
                fetched_by: "edge-1".parse().unwrap(),
                fetched_at: NOW_MS,
                as_of: Position { log: 1, seq: 2 },
                author: None,
            };
            let body = Bytes::from(body);
            let entry = Entry::new(KEY, 1, head, Body::Whole(body.clone()), Provenance::Origin);
            let mut manifest = entry.manifest().unwrap();
            let mut author = Author::sign(&NodeKey::generate(), KEY, &manifest);
            for ms in ages {
                let sent = manifest.encode_signed(Some(&author)).unwrap();
                let (received, signed) = Manifest::decode_signed(&sent).unwrap();
                author = signed.unwrap();
                let known = |_: &NodeId, _: &PublicKey| KeyStatus::Known;
                prop_assert_eq!(author.verify(KEY, &received, known), Ok(()));
                manifest = forwarded_manifest(&received, Duration::from_millis(ms), &body);
            }
            prop_assert!(author.matches_headers(&manifest));
        }
    }
}
