//! The work for a page that a visitor must wait for: the browser gets Early Hints, and the edge that has or fetches the
//! page is asked to [send its files](upstream::shield::page_files).
//!
//! This edge claims the fill of each announced file, so the browser's requests wait for it and cause no second transfer.

pub(crate) mod links;
pub(crate) mod reader;

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cache::{FillRole, Filler, deliver::cache_status::Fwd, policy::media::MediaFile};
use http::{HeaderMap, HeaderValue, StatusCode, Version, header};
use purge::Position;
use site::rules::Shield;
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, timeout_at},
};
use tracing::debug;
use upstream::{
    peers::order::Order,
    shield::{
        page_files::{FILES_MAX, FileKind, IncomingFile, Needs, PageFile, PagePart},
        route::{Level, ShieldTarget},
    },
};

use crate::{
    fetcher::{Fetcher, admission::FillSlot},
    fill::Fill,
    lookup::Search,
    request::{SiteRequest, miss::Miss, slice::RangeMode},
};

/// Maximum size of the `Link` header of Early Hints.
const HINT_BYTES_MAX: usize = 2 << 10;
/// Timeout for the start of all files of a page. Visitors that still wait then fetch the files themselves.
const FILES_TIMEOUT: Duration = Duration::from_secs(10);

/// An announced file whose fill this edge has claimed. Dropping it lets the waiters fetch the file themselves.
struct ExpectedFile {
    request: Arc<SiteRequest>,
    claim: Option<(Filler, FillSlot)>,
}

impl Drop for ExpectedFile {
    fn drop(&mut self) {
        if let Some((filler, _)) = self.claim.take() {
            filler.retry_lookups();
        }
    }
}

/// A visitor's request for a page or a playlist, whose files are to follow.
#[derive(Clone)]
pub struct Page {
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) request: Arc<SiteRequest>,
}

impl Page {
    /// Starts to bring the files of a page to the browser, if `request` is for one. Call it once, when the request must
    /// wait for another node or the origin. It must have passed all access rules, because the requests for the files have
    /// some of its headers.
    pub fn prepare(fetcher: &Arc<Fetcher>, request: &Arc<SiteRequest>) {
        if !request.is_for_page() {
            return;
        }
        let page = Self {
            fetcher: fetcher.clone(),
            request: request.clone(),
        };
        page.send_hints();
        if request.site().sends_early_hints() {
            page.read_modules();
        }
        let services = &fetcher.services;
        if services.upstream.peers.is_enabled()
            && let Some(slot) = fetcher.spare_slot()
            && (services.pages).should_request(request.url().named(), services.now())
        {
            tokio::spawn(page.request_files(slot));
        }
    }

    /// Checks whether `request` is for a page whose files would follow it from a distant edge.
    pub(crate) fn is_distant(fetcher: &Arc<Fetcher>, request: &Arc<SiteRequest>) -> bool {
        let page = || Self {
            fetcher: fetcher.clone(),
            request: request.clone(),
        };
        request.is_for_page() && page().source(request).is_some()
    }

    /// Receives the files that this edge lacks, if the page comes from a distant edge.
    async fn request_files(self, _slot: FillSlot) -> Option<()> {
        let page = &self.request;
        let accept = page.head.headers.get(header::ACCEPT);
        let accept = accept.and_then(|value| Some(("accept", value.to_str().ok()?)));
        let guest = page.as_guest(&self.fetcher.services, page.target(), accept)?;
        let node = self.source(&guest)?;
        let needs = Needs {
            has: self.fingerprints(),
            ..Needs::default()
        };
        self.receive_files(&guest, &node, &needs).await
    }

    /// Starts a task that receives what a player `needs` next, if the playlist comes from a distant edge.
    pub(crate) fn request_player_files(self, needs: Needs) -> Option<JoinHandle<Option<()>>> {
        let request = &self.request;
        let is_range = request.head.headers.contains_key(header::RANGE);
        let guest = request.as_player(&self.fetcher.services, request.target(), is_range)?;
        let node = self.source(&guest)?;
        let slot = self.fetcher.spare_slot()?;
        Some(tokio::spawn(async move {
            let _slot = slot;
            self.receive_files(&guest, &node, &needs).await
        }))
    }

    fn send_hints(&self) {
        let page = &self.request;
        // Browsers ignore hints over HTTP/1.1, and some other clients take them for the response. They use only the
        // first hints, and the origin knows better.
        let is_wanted = page.site().sends_early_hints()
            && page.head.version >= Version::HTTP_2
            && !(page.site.observations.origin_sends_hints).load(Ordering::Relaxed);
        let Some(interim) = page.client.interim.as_ref().filter(|_| is_wanted) else {
            return;
        };
        let services = &*self.fetcher.services;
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

    /// Requests the files from `node`, and stores them as they arrive. `guest` is the request that `node` gets.
    async fn receive_files(
        &self,
        guest: &SiteRequest,
        node: &ShieldTarget,
        needs: &Needs,
    ) -> Option<()> {
        let page = &self.request;
        // A visitor with credentials may get other files than the guest for whom the last hop would fetch them.
        let may_fetch =
            node.level == Level::Cluster && page.is_anonymous() && !page.decisions.bypasses;
        let headers = &guest.head.headers;
        let wanted = if may_fetch {
            guest.forwarded_request(headers, None)
        } else {
            guest.anonymous_request(headers)
        };
        let purge_position = self.fetcher.services.purges.as_of();
        let deadline = Instant::now() + FILES_TIMEOUT;
        let shields = &self.fetcher.services.upstream.shields;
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
                        expected.push(self.expect(file).await);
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
        self,
        mut file: ExpectedFile,
        incoming: Box<IncomingFile>,
        node: ShieldTarget,
        purge_position: Position,
    ) -> Option<()> {
        let response = incoming.response().await?;
        let (filler, slot) = file.claim.take()?;
        let miss = Miss::new(Fwd::UriMiss);
        let fill = Fill::new(&self.fetcher, filler, &file.request, &miss, slot);
        fill.store_page_file(response, &node, purge_position).await;
        Some(())
    }

    /// Returns the node that `page` comes from, if it is distant: a holder, at [`Level::Origin`], or the last hop.
    fn source(&self, page: &SiteRequest) -> Option<ShieldTarget> {
        let upstream = &self.fetcher.services.upstream;
        let route = self.fetcher.route(page, RangeMode::ByRule);
        let last_hop = route
            .iter()
            .find(|shield| shield.level == Level::Cluster)
            .or_else(|| route.first());
        let distrust = self.fetcher.services.cache.distrusted();
        let now_ms = self.fetcher.services.now();
        let mut holders = upstream.peers.holders(page.object.key);
        holders.retain(|holder| !distrust.has(&holder.id, now_ms));
        let is_origin_nearer = page.site().shield() == Shield::Auto
            && upstream.peers.compare(page.site(), &holders).order == Order::OriginFirst;
        let holder = holders
            .first()
            .filter(|holder| !is_origin_nearer && last_hop.is_none_or(|hop| hop.id != holder.id));
        let holder = holder.map(|holder| ShieldTarget {
            id: holder.id.clone(),
            addr: holder.addr.clone(),
            level: Level::Origin,
        });
        let node = holder.or_else(|| last_hop.cloned())?;
        upstream.shields.is_distant(&node.id).then_some(node)
    }

    /// Returns the fingerprints of the files that the page may need and that are fresh here.
    fn fingerprints(&self) -> Vec<u32> {
        let page = &self.request;
        let services = &*self.fetcher.services;
        let is_fresh = |file: &PageFile| {
            Some(
                page.for_file(services, file, page.target())?
                    .has_fresh(services),
            )
        };
        let files = services.pages.related_files(page.url().named()).into_iter();
        let fresh = files.filter(|needed| is_fresh(&needed.file) == Some(true));
        fresh.map(|needed| needed.file.fingerprint()).collect()
    }

    /// Claims the fill of an announced file, unless it is fresh here or being fetched.
    async fn expect(&self, file: &PageFile) -> Option<ExpectedFile> {
        let fetcher = &self.fetcher;
        let page = &self.request;
        let request = Arc::new(page.for_file(&fetcher.services, file, page.target())?);
        let slot = fetcher.spare_slot()?;
        let lookup = Search::new(fetcher, &request).look_up().await;
        let (FillRole::Fill(filler), _) = lookup.into_fill()? else {
            return None;
        };
        // The sender may wait for a shield of the cluster.
        filler.set_reach(Level::ClusterNext as u8);
        if file.kind.is_media() {
            (fetcher.viewers).record_fetched_ahead(&request, file, fetcher.services.now());
        }
        if let FileKind::Slice(_) = file.kind
            && !matches!(MediaFile::of(page.target()), Some(MediaFile::Mp4))
        {
            fetcher.viewers.record_ranged(request.object_key());
        }
        Some(ExpectedFile {
            request,
            claim: Some((filler, slot)),
        })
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
