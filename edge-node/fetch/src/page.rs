//! The work for a page that a visitor must wait for: the browser gets Early Hints, and the edge that has or fetches the
//! page is asked to [send its files](upstream::shield::page_files).
//!
//! This edge claims the fill of each announced file, so the browser's requests wait for it and cause no second transfer.

pub(crate) mod reader;

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cache::{FillRole, Filler, policy::media::MediaFile};
use cluster::purge::Position;
use http::{HeaderMap, HeaderValue, StatusCode, Version, header};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, timeout_at},
};
use tracing::debug;
use upstream::shield::{
    page_files::{FILES_MAX, FileKind, IncomingFile, Needs, PageFile, PagePart},
    route::{Level, ShieldTarget},
};

use crate::{
    fill::{Fetcher, admission::FillSlot},
    lookup::{LookupResult, StaleEntry},
    request::SiteRequest,
};

/// Maximum size of the `Link` header of Early Hints.
const HINT_BYTES_MAX: usize = 2 << 10;
/// Timeout for the start of all files of a page. Visitors that still wait then fetch the files themselves.
const FILES_TIMEOUT: Duration = Duration::from_secs(10);

/// An announced file whose fill this edge has claimed. Dropping it lets the waiters fetch the file themselves.
struct ExpectedFile {
    request: SiteRequest,
    filler: Option<Filler>,
    _slot: FillSlot,
}

impl Drop for ExpectedFile {
    fn drop(&mut self) {
        if let Some(filler) = self.filler.take() {
            filler.retry_lookups();
        }
    }
}

impl Fetcher {
    /// Starts to bring the files of a page to the browser, if `request` is for one. Call it when the request has passed
    /// the access rules and must wait for another node or the origin.
    pub(crate) fn prepare_page(self: &Arc<Self>, request: &Arc<SiteRequest>) {
        if !request.is_for_page()
            // The requests for the files have some of the visitor's headers.
            || request.pending_checks().next().is_some()
            || request
                .progress
                .has_prepared_page
                .swap(true, Ordering::Relaxed)
        {
            return;
        }
        self.send_hints(request);
        if request.site().sends_early_hints() {
            self.read_modules(request);
        }
        if self.services.upstream.peers.is_enabled()
            && let Some(slot) = self.spare_slot()
            && (self.services.pages).should_request(request.url().named(), self.services.now())
        {
            let fetcher = self.clone();
            let page = request.clone();
            tokio::spawn(async move {
                let _slot = slot;
                let accept = page.head.headers.get(header::ACCEPT);
                let accept = accept.and_then(|value| Some(("accept", value.to_str().ok()?)));
                let guest = page.as_guest(&fetcher.services, page.target(), accept)?;
                let node = fetcher.source_of_page(&guest)?;
                let needs = Needs {
                    has: fetcher.fingerprints(&page),
                    ..Needs::default()
                };
                fetcher.receive_files(&page, &guest, &node, &needs).await
            });
        }
    }

    /// Starts a task that receives what a player `needs` after `request`, if that comes from a distant edge.
    pub(crate) fn request_player_files(
        self: &Arc<Self>,
        request: &Arc<SiteRequest>,
        needs: Needs,
    ) -> Option<JoinHandle<Option<()>>> {
        let is_range = request.head.headers.contains_key(header::RANGE);
        let guest = request.as_player(&self.services, request.target(), is_range)?;
        let node = self.source_of_page(&guest)?;
        let slot = self.spare_slot()?;
        let fetcher = self.clone();
        let request = request.clone();
        Some(tokio::spawn(async move {
            let _slot = slot;
            fetcher.receive_files(&request, &guest, &node, &needs).await
        }))
    }

    /// Records that `file` is on its way here, before a player has sent this `request` for it.
    pub(crate) fn record_fetched_ahead(&self, request: &SiteRequest, file: &PageFile) {
        if matches!(file.kind, FileKind::Playlist | FileKind::Segment) {
            self.viewers
                .set_trigger(request.object.key, self.services.now());
        }
        self.viewers
            .record_fetched(request.folder_key(&file.target), file.fingerprint());
    }

    fn send_hints(&self, page: &SiteRequest) {
        // Browsers ignore hints over HTTP/1.1, and some other clients take them for the response. They use only the
        // first hints, and the origin knows better.
        let is_wanted = page.site().sends_early_hints()
            && page.head.version >= Version::HTTP_2
            && !(page.site.observations.origin_sends_hints).load(Ordering::Relaxed);
        let Some(interim) = page.client.interim.as_ref().filter(|_| is_wanted) else {
            return;
        };
        let services = &*self.services;
        let url = page.url().named();
        let is_allowed = |file: &PageFile| page.for_file(services, file, page.target()).is_some();
        if let Some(links) = preload_links(&services.pages.hints(url), is_allowed) {
            interim.send(
                StatusCode::EARLY_HINTS,
                &HeaderMap::from_iter([(header::LINK, links)]),
            );
            services.pages.record_hints(url, services.now());
        }
    }

    /// Requests the files of `page` from `node`, and stores them as they arrive. `guest` is the request that `node` gets.
    async fn receive_files(
        self: &Arc<Self>,
        page: &SiteRequest,
        guest: &SiteRequest,
        node: &ShieldTarget,
        needs: &Needs,
    ) -> Option<()> {
        // A visitor with credentials may get other files than the guest for whom the last hop would fetch them.
        let may_fetch =
            node.level == Level::Cluster && page.is_anonymous() && !page.decisions.bypasses;
        let headers = &guest.head.headers;
        let wanted = if may_fetch {
            guest.forwarded_request(headers, None)
        } else {
            guest.anonymous_request(headers)
        };
        let purge_position = self.services.purges.as_of();
        let deadline = Instant::now() + FILES_TIMEOUT;
        let shields = &self.services.upstream.shields;
        let files = timeout_at(deadline, shields.page_files(node, wanted, needs))
            .await
            .ok()?;
        let mut files = files
            .inspect_err(|error| debug!(node = %node.id, %error, "no files for the page"))
            .ok()?;
        let mut expected = Vec::new();
        let mut storing = JoinSet::new();
        loop {
            let mut next = pin!(files.next());
            let part = match timeout_at(deadline, next.as_mut()).await {
                Ok(part) => part,
                // Visitors may be reading the files that have begun, so those must not be cut off.
                Err(_) => {
                    expected.fill_with(|| None);
                    tokio::select! {
                        part = next => part,
                        () = async { while storing.join_next().await.is_some() {} } => None,
                    }
                }
            };
            match part {
                Some(PagePart::Announced(announced)) => {
                    for file in announced.iter().take(FILES_MAX - expected.len()) {
                        expected.push(self.expect(page, file).await);
                    }
                }
                Some(PagePart::File(number, incoming)) => {
                    let Some(file) = expected.get_mut(number).and_then(Option::take) else {
                        continue;
                    };
                    if let Some(incoming) = incoming {
                        storing.spawn(self.clone().store_expected(
                            file,
                            incoming,
                            node.clone(),
                            purge_position,
                        ));
                    }
                }
                None => break,
            }
        }
        storing.detach_all();
        Some(())
    }

    async fn store_expected(
        self: Arc<Self>,
        mut file: ExpectedFile,
        incoming: Box<IncomingFile>,
        node: ShieldTarget,
        purge_position: Position,
    ) -> Option<()> {
        let response = incoming.response().await?;
        let filler = file.filler.take()?;
        self.store_page_file(filler, &file.request, response, &node, purge_position)
            .await;
        Some(())
    }

    /// Returns the node that `page` comes from, if it is distant: a holder, at [`Level::Origin`], or the last hop.
    fn source_of_page(&self, page: &SiteRequest) -> Option<ShieldTarget> {
        let upstream = &self.services.upstream;
        let route = self.route(page);
        let last_hop = route
            .iter()
            .find(|shield| shield.level == Level::Cluster)
            .or_else(|| route.first());
        let distrust = self.services.cache.distrusted();
        let now_ms = self.services.now();
        let mut holders = upstream.peers.holders(page.object.key);
        holders.retain(|holder| !distrust.has(&holder.id, now_ms));
        let holder = holders.first().filter(|holder| {
            last_hop.is_none_or(|hop| hop.id != holder.id) && !self.is_origin_nearer(page, &holders)
        });
        let holder = holder.map(|holder| ShieldTarget {
            id: holder.id.clone(),
            addr: holder.addr.clone(),
            level: Level::Origin,
        });
        let node = holder.or_else(|| last_hop.cloned())?;
        upstream.shields.is_distant(&node.id).then_some(node)
    }

    /// Returns the fingerprints of the files that `page` may need and that are fresh here.
    fn fingerprints(&self, page: &SiteRequest) -> Vec<u32> {
        let services = &*self.services;
        let is_fresh = |file: &PageFile| {
            Some(self.has_fresh(&page.for_file(services, file, page.target())?))
        };
        let files = services.pages.related_files(page.url().named()).into_iter();
        let fresh = files.filter(|needed| is_fresh(&needed.file) == Some(true));
        fresh.map(|needed| needed.file.fingerprint()).collect()
    }

    /// Claims the fill of an announced file, unless it is fresh here or being fetched.
    async fn expect(&self, page: &SiteRequest, file: &PageFile) -> Option<ExpectedFile> {
        let request = page.for_file(&self.services, file, page.target())?;
        let slot = self.spare_slot()?;
        match self.look_up(&request, || false).await {
            LookupResult::Missing {
                role: FillRole::Fill(filler),
                ..
            }
            | LookupResult::Stale(StaleEntry {
                role: FillRole::Fill(filler),
                ..
            }) => {
                // The sender may wait for a shield of the cluster.
                filler.set_reach(Level::ClusterNext as u8);
                if file.kind.is_media() {
                    self.record_fetched_ahead(&request, file);
                }
                if let FileKind::Slice(_) = file.kind
                    && !matches!(MediaFile::of(page.target()), Some(MediaFile::Mp4))
                {
                    self.viewers.record_ranged(request.object_key());
                }
                Some(ExpectedFile {
                    request,
                    filler: Some(filler),
                    _slot: slot,
                })
            }
            _ => None,
        }
    }
}

/// Returns a `Link` header for those of `files` that are allowed and fit.
fn preload_links(
    files: &[PageFile],
    is_allowed: impl Fn(&PageFile) -> bool,
) -> Option<HeaderValue> {
    let mut links = String::new();
    for file in files {
        let separator = if links.is_empty() { "" } else { ", " };
        let target = &file.target;
        let kind = file.kind.destination();
        let cors = if file.is_cors { "; crossorigin" } else { "" };
        let link = format!("{separator}<{target}>; rel=preload; as={kind}{cors}");
        let fits = links.len() + link.len() <= HINT_BYTES_MAX;
        if fits && is_allowed(file) {
            links.push_str(&link);
        }
    }
    HeaderValue::try_from(links)
        .ok()
        .filter(|links| !links.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needed(target: &str, kind: FileKind) -> PageFile {
        PageFile {
            target: target.to_owned(),
            kind,
            is_cors: kind == FileKind::Font,
            accept: None,
        }
    }

    #[test]
    fn hints_name_only_allowed_files_within_a_size_limit() {
        let files = [
            needed("/a.css", FileKind::Style),
            needed("/denied.js", FileKind::Script),
            needed("/a.woff2", FileKind::Font),
        ];
        assert_eq!(
            preload_links(&files, |file| file.target != "/denied.js").unwrap(),
            "</a.css>; rel=preload; as=style, </a.woff2>; rel=preload; as=font; crossorigin"
        );
        assert_eq!(preload_links(&files, |_| false), None);
        let many = vec![files[0].clone(); 2 * FILES_MAX];
        assert!(
            (HINT_BYTES_MAX - 40..=HINT_BYTES_MAX)
                .contains(&preload_links(&many, |_| true).unwrap().len())
        );
    }
}
