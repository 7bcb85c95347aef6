//! Sends the [files of a page](upstream::shield::page_files) to the edge whose visitor waits for that page.
//!
//! Known files come from the cache only. If the page is unknown and shareable, and the requester allows it, the files
//! that it [links to](crate::page::links) are fetched too. A player's files are those that [follow](crate::media::next_files)
//! its playlist. They may be large, so they are sent as they arrive.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use cache::{FillOutcome, FillRole, Lookup, entry::Entry};
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use http::StatusCode;
use membership::node::NodeId;
use pages::DEPTH_MAX;
use purge::{Position, PurgeEffect};
use runtime::timer::TimeLimit;
use tokio::{sync::mpsc, time::sleep};
use upstream::{
    http_client::OnInterim,
    shield::{
        page_files::{
            FILE_BYTES_MAX, FILE_RESPONSE_BYTES_MAX, FILES_MAX, FileKind, Needs, PageFile,
        },
        protocol::{self, Frame},
        route::Level,
    },
};

use super::{
    fill_request::NodeRequest,
    frame_sender::{FRAME_QUEUE_MAX, FrameSender, RequesterGone},
    shield::{FillRequest, PeerService, SendOptions},
};
use crate::{
    lookup::{Found, Search, delivery::DeliveryInfo},
    media::next_files::Stage,
    page::links,
    prefetch,
    request::SiteRequest,
};

/// Maximum size of the files of one page, beyond which no further one is sent.
const PAGE_BYTES_MAX: u64 = 2 << 20;
/// Maximum size of a segment that is sent ahead.
const SEGMENT_BYTES_MAX: u64 = 16 << 20;
/// The files wait for as long as a stored page takes at the rate of a warm link, so that they do not delay it.
const LINK_BYTES_PER_S: f64 = 12.5e6;
/// The request for the page may arrive after the one for its files: how long to look for its fill, and the pause.
const PAGE_WAIT_MAX: TimeLimit = TimeLimit::from_millis(20);
const LOOKUP_PAUSE: Duration = Duration::from_millis(2);

/// The result of a job.
#[derive(Default)]
struct Prepared {
    file: Option<FileFrames>,
    /// The files that the page or that file links to, with its target and their depth.
    links: Option<(String, usize, Vec<PageFile>)>,
}

/// Frames of the response for a file.
struct FileFrames {
    number: u8,
    /// Whether the file starts with these frames.
    is_first: bool,
    /// The bytes that count towards the budgets.
    length: u64,
    /// The frames; none if the file is not sent.
    frames: Bytes,
    /// The frames that are still to come.
    rest: Option<mpsc::Receiver<Bytes>>,
}

impl FileFrames {
    /// Returns a file that is complete.
    fn whole(number: u8, length: u64, frames: Bytes) -> Self {
        Self {
            number,
            is_first: true,
            length,
            frames,
            rest: None,
        }
    }

    /// Waits for the next frames in `rest`.
    async fn next(number: u8, is_first: bool, mut rest: mpsc::Receiver<Bytes>) -> Option<Self> {
        let frames = rest.recv().await?;
        Some(Self {
            number,
            is_first,
            length: frames.len() as u64,
            frames,
            rest: Some(rest),
        })
    }
}

/// The transfer of one page's files.
struct PageTransfer<'a> {
    service: &'a PeerService,
    page: &'a SiteRequest,
    requester: NodeId,
    /// Whether the requester allows files to be fetched from the origin.
    may_fetch: bool,
    /// The fingerprints of the files that the requester has, or that were announced.
    skipped: Vec<u32>,
    announced: usize,
    jobs: FuturesUnordered<BoxFuture<'a, Prepared>>,
}

impl PeerService {
    /// Starts serving a request for the files of a page, and returns the stream of encoded frames.
    pub fn serve_page_files(&self, request: FillRequest, needs: Needs) -> mpsc::Receiver<Bytes> {
        let (frames, receiver) = mpsc::channel(FRAME_QUEUE_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            let mut out = FrameSender::new(frames);
            service.send_page_files(&mut out, request, needs).await?;
            out.send(&[Frame::End(0)]).await
        });
        receiver
    }

    async fn send_page_files(
        &self,
        out: &mut FrameSender,
        request: FillRequest,
        needs: Needs,
    ) -> Result<(), RequesterGone> {
        let services = self.services();
        let requester = request.requester.clone();
        let may_fetch = request.forwarded.is_some();
        let is_current = out
            .wait(self.catch_up(protocol::parse_purge_position(&request.fields)))
            .await?;
        let mut page = self.site_request_from_node(request, out);
        if needs.is_player {
            // Unlike the node's request, this one has the access rules of its URL, which a segment may have too.
            page = page.and_then(|page| page.as_player(services, page.target(), false));
        }
        let Some(page) = page.filter(|_| is_current && services.announcer.spend(0)) else {
            return Ok(());
        };
        let page = &Arc::new(page);
        let url = page.url().named();
        let jobs = FuturesUnordered::new();
        let mut transfer = PageTransfer {
            service: self,
            page,
            requester,
            may_fetch,
            skipped: needs.has,
            announced: 0,
            jobs,
        };
        if needs.is_player {
            let stage = needs.after.as_deref().map_or(Stage::Start, Stage::After);
            transfer
                .jobs
                .push(self.read_page(page, Some(stage)).boxed());
            return transfer.run(out).await;
        }
        let known = services
            .pages
            .files(url)
            .into_iter()
            .map(|needed| needed.file);
        let announced = out
            .wait(transfer.add(known.collect(), page.target(), None))
            .await?;
        out.send(&[announced]).await?;
        if may_fetch && !services.pages.is_known(url) {
            transfer.jobs.push(self.read_page(page, None).boxed());
        }
        let stored = services.cache.find_nonblocking(
            page.object.key,
            |_| page.head.headers.clone(),
            services.now(),
        );
        if let Some(length) = stored.and_then(|entry| entry.length()) {
            sleep(Duration::from_secs_f64(
                length.min(FILE_BYTES_MAX) as f64 / LINK_BYTES_PER_S,
            ))
            .await;
        }
        transfer.run(out).await
    }

    /// Waits for `page`, without fetching it, and returns the files that it links to. `stage` is set for a player.
    async fn read_page(&self, page: &Arc<SiteRequest>, stage: Option<Stage<'_>>) -> Prepared {
        for _ in 0..PAGE_WAIT_MAX.get().as_millis() / LOOKUP_PAUSE.as_millis() {
            let entry = match Search::new(&self.fetcher, page).look_up().await {
                Lookup::Fresh(entry, _) => entry,
                lookup => match lookup.into_fill() {
                    Some((FillRole::Follow(waiter), _)) => match waiter.outcome().await {
                        FillOutcome::Shared(entry) | FillOutcome::Refreshed(entry) => entry,
                        _ => break,
                    },
                    Some((role, _)) => {
                        role.leave();
                        sleep(LOOKUP_PAUSE).await;
                        continue;
                    }
                    None => break,
                },
            };
            let links = self.read_links(page, &entry, 1, stage).await;
            return Prepared { file: None, links };
        }
        Prepared::default()
    }

    /// Returns the links in `entry`, if all visitors share it. Only then is it unlikely that a link is personal.
    async fn read_links(
        &self,
        request: &SiteRequest,
        entry: &Entry,
        depth: usize,
        stage: Option<Stage<'_>>,
    ) -> Option<(String, usize, Vec<PageFile>)> {
        let cache = &self.services().cache;
        let files = match stage {
            _ if depth > DEPTH_MAX => return None,
            Some(stage) => {
                self.fetcher
                    .playlists
                    .next_files(request, entry, stage, cache)
                    .await?
            }
            None if self.is_sendable(request, entry) => {
                let host = request.client.visitor.host.to_string();
                links::read(entry, cache, request.head.uri.clone(), host).await?
            }
            None => return None,
        };
        Some((request.target().to_owned(), depth, files))
    }

    fn is_sendable(&self, request: &SiteRequest, entry: &Entry) -> bool {
        entry.head.status == StatusCode::OK
            && entry.head.part.is_none()
            && request.is_hit(entry, self.services().now())
    }

    /// Looks up or fetches file `number`, and encodes the response if it is shareable. `depth` is set for a link that
    /// may be fetched.
    async fn prepare(
        &self,
        number: u8,
        mut request: SiteRequest,
        kind: FileKind,
        depth: Option<usize>,
    ) -> Prepared {
        request.check_purge_state().await;
        let request = Arc::new(request);
        let node_request = NodeRequest {
            fetcher: &self.fetcher,
            request: &request,
        };
        let found = node_request.find_admitted().await.ok();
        let depth = depth.map(|depth| depth + 1);
        let stage = Stage::of(kind);
        let has_links = stage.is_some()
            || matches!(kind, FileKind::Style | FileKind::Script) && depth.is_some();
        let links = match &found {
            Some(Found::Entry(entry, _)) if has_links => {
                self.read_links(&request, entry, depth.unwrap_or(DEPTH_MAX), stage)
                    .await
            }
            _ => None,
        };
        let shared = found.filter(|found| prefetch::judge(&self.fetcher, &request, found));
        let bytes_max = if kind.is_media() {
            SEGMENT_BYTES_MAX
        } else {
            FILE_BYTES_MAX
        };
        let file = match shared {
            Some(Found::Entry(entry, delivery))
                if entry.length().is_none_or(|length| length <= bytes_max) =>
            {
                let length = entry.length();
                let frames = self.encode(request, entry, delivery);
                if kind.is_media() {
                    FileFrames::next(number, true, frames).await
                } else {
                    collect(number, length, frames).await
                }
            }
            _ => None,
        };
        let file = Some(file.unwrap_or_else(|| FileFrames::whole(number, 0, Bytes::new())));
        Prepared { file, links }
    }

    /// Starts a task that encodes `entry` as a shield's response, for as long as the frames are received.
    fn encode(
        &self,
        request: Arc<SiteRequest>,
        entry: Arc<Entry>,
        mut delivery: DeliveryInfo,
    ) -> mpsc::Receiver<Bytes> {
        // These headers were for the request that fetched the file.
        delivery.own_headers = None;
        let (frames, received) = mpsc::channel(FRAME_QUEUE_MAX);
        let service = self.clone();
        tokio::spawn(async move {
            let mut out = FrameSender::new(frames);
            service
                .send_entry(&mut out, &request, entry, delivery, SendOptions::signed())
                .await
        });
        received
    }
}

/// Joins all `frames` of a page's file, which has a body of `length` bytes. Returns `None` if it is too large.
async fn collect(
    number: u8,
    length: Option<u64>,
    mut frames: mpsc::Receiver<Bytes>,
) -> Option<FileFrames> {
    let mut all = BytesMut::new();
    while let Some(bytes) = frames.recv().await {
        all.extend_from_slice(&bytes);
        if all.len() > FILE_RESPONSE_BYTES_MAX {
            return None;
        }
    }
    let length = length.unwrap_or(u64::MAX).min(all.len() as u64);
    Some(FileFrames::whole(number, length, all.freeze()))
}

impl PageTransfer<'_> {
    /// Starts a job for each of `files` that the requester lacks, and returns the frame that announces them. With a
    /// `depth`, they were found in `referer`, and may be fetched.
    async fn add(&mut self, files: Vec<PageFile>, referer: &str, depth: Option<usize>) -> Frame {
        let service = self.service;
        let mut added = Vec::new();
        let services = service.services();
        let may_fetch = self.may_fetch && service.fetcher.admission.has_spare_capacity();
        for file in files {
            let fingerprint = file.fingerprint();
            let request = self.page.for_file(services, &file, referer);
            let is_wanted = |request: &SiteRequest| {
                self.announced < FILES_MAX
                    && !self.skipped.contains(&fingerprint)
                    && !self.is_listed(request)
            };
            let Some(mut request) = request.filter(is_wanted) else {
                continue;
            };
            request.requester.level = Level::Region;
            let depth = depth.filter(|_| may_fetch && service.fetcher.may_prefetch(&request));
            if depth.is_some() {
                request.requester.forwarder = Some(OnInterim::new(|_, _| ()));
            } else {
                request.cache_control.only_if_cached = true;
                let stored = services
                    .cache
                    .stored(request.object.key, &request.head.headers);
                let stored = services.cache.read_with_timeout(stored).await.flatten();
                if !stored.is_some_and(|entry| service.is_sendable(&request, &entry)) {
                    continue;
                }
            }
            self.jobs.push(
                service
                    .prepare(self.announced as u8, request, file.kind, depth)
                    .boxed(),
            );
            self.announced += 1;
            self.skipped.push(fingerprint);
            added.push(file);
        }
        Frame::Files(added)
    }

    /// Checks whether the requester's digest shows that it has a file. A digest also lists purged objects.
    fn is_listed(&self, file: &SiteRequest) -> bool {
        let services = self.service.services();
        let ever_purged = || {
            services
                .purges
                .verdict(file.url().named(), &Default::default(), Position::default())
        };
        services
            .upstream
            .peers
            .is_listed_by(&self.requester, file.object.key)
            && ever_purged() == PurgeEffect::Valid
    }

    /// Sends each file as soon as it is ready, while the budgets last.
    async fn run(mut self, out: &mut FrameSender) -> Result<(), RequesterGone> {
        let services = self.service.services();
        let mut total = 0;
        while let Some(Prepared { file, links }) = out.wait(self.jobs.next()).await? {
            // The requester must know of a style sheet's files before the browser does.
            if let Some((referer, depth, files)) = links {
                for file in files.iter().filter(|file| !file.kind.is_media()) {
                    services.pages.record(
                        self.page.url_of(&referer).named(),
                        file.clone(),
                        None,
                        services.now(),
                    );
                }
                let announced = out.wait(self.add(files, &referer, Some(depth))).await?;
                out.send(&[announced]).await?;
            }
            let Some(mut file) = file else {
                continue;
            };
            // A file that has begun is sent to its end, because visitors may be reading it.
            let is_allowed =
                total < PAGE_BYTES_MAX && services.announcer.spend(file.length) || !file.is_first;
            services
                .metrics
                .count_page_file(if is_allowed { "sent" } else { "over_budget" }, file.length);
            match file.rest {
                _ if !is_allowed => file.frames.clear(),
                Some(rest) => {
                    let next = FileFrames::next(file.number, false, rest);
                    self.jobs
                        .push(next.map(|file| Prepared { file, links: None }).boxed());
                }
                None => total += file.length,
            }
            out.send(&[Frame::File(file.number, file.frames)]).await?;
        }
        Ok(())
    }
}
