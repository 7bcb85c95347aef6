//! Reads the links of a page while a visitor receives it. Only those that guests get may be hinted, and a hint that any
//! visitor did not need is withdrawn.

use std::sync::Arc;

use cache::{headers::HeaderLines as _, policy::CacheControl};
use http::{Response, StatusCode, header};
use tokio::{runtime::Handle, sync::OwnedSemaphorePermit};
use upstream::shield::page_files::{FILES_MAX, FileKind};

use super::{
    Page,
    links::{self, Format, TEXT_BYTES_MAX},
};
use crate::{fetcher::Fetcher, request::SiteRequest};

/// A copy of the start of a page. Dropping it records the page's links.
pub struct PageReader {
    fetcher: Arc<Fetcher>,
    request: Arc<SiteRequest>,
    format: Format,
    is_guest: bool,
    /// Whether the origin may have made the page for this guest alone, for example because of its address.
    is_private: bool,
    bytes: Vec<u8>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Page {
    /// Returns a reader for the body of `response`, if it is a page whose links are due to be read. Any other response to
    /// a guest's navigation shows that guests no longer get the known links.
    pub fn reader<B>(
        fetcher: &Arc<Fetcher>,
        request: &Arc<SiteRequest>,
        response: &Response<B>,
    ) -> Option<Box<PageReader>> {
        let is_wanted = request.site().sends_early_hints()
            && request.is_for_page()
            && response.status() != StatusCode::NOT_MODIFIED;
        if !is_wanted {
            return None;
        }
        // A parameter that the cache key ignores may have unlocked the page.
        // A consent cookie may have added a tracker to the page, even if it is in the cache key.
        let key = request.site.whole_key.as_ref().unwrap_or(&request.site.key);
        // Even a header that every browser sends may have selected another page.
        let keyed = request.site.key.headers().iter();
        let mut selecting = keyed.chain(&request.settings.headers.selecting);
        let is_guest = request.is_anonymous()
            && !selecting.any(|name| request.head.headers.contains_key(name))
            && !key.has_unkeyed_cookie(&request.head.headers)
            && request.spelled_url().is_normal();
        let pages = &fetcher.services.pages;
        let page = request.url().named();
        let permit = pages.start_reading(page, is_guest, fetcher.services.now())?;
        let varies = |name: &str| response.headers().lists(&header::VARY, name.as_bytes());
        let is_for_all = response.status() == StatusCode::OK
            && !["referer", "accept-language", "*"].into_iter().any(varies);
        let Some(format) = Format::of(response.headers()).filter(|_| is_for_all) else {
            if is_guest {
                pages.record_links(page, &[], false, fetcher.services.now());
            }
            return None;
        };
        Some(Box::new(PageReader {
            fetcher: fetcher.clone(),
            request: request.clone(),
            format,
            is_guest,
            is_private: CacheControl::of(response.headers()).private,
            bytes: Vec::new(),
            permit: Some(permit),
        }))
    }

    /// Reads the imports of the cached modules of the page in the background, so that they can be hinted.
    pub(super) fn read_modules(&self) {
        let page = &self.request;
        let services = &self.fetcher.services;
        for file in services
            .pages
            .unread_modules(page.url().named(), services.now())
        {
            if let Some(module) = page.for_file(services, &file, page.target())
                && let Some(permit) =
                    services
                        .pages
                        .start_reading(module.url().named(), true, services.now())
            {
                tokio::spawn(self.clone().read_module(module, permit));
            }
        }
    }

    async fn read_module(self, module: SiteRequest, _permit: OwnedSemaphorePermit) -> Option<()> {
        let services = &self.fetcher.services;
        let cache = &services.cache;
        let stored = cache.stored(module.object.key, &module.head.headers);
        let entry = cache.read_with_timeout(stored).await??;
        if !module.is_hit(&entry, services.now()) {
            return None;
        }
        let host = module.client.visitor.host.to_string();
        let imports = links::read(&entry, cache, module.head.uri.clone(), host).await?;
        services
            .pages
            .record_links(module.url().named(), &imports, false, services.now());
        Some(())
    }
}

impl PageReader {
    /// Adds the next `part` of the body. Returns whether more is wanted.
    pub fn push(&mut self, part: &[u8]) -> bool {
        let room = TEXT_BYTES_MAX - self.bytes.len();
        self.bytes.extend_from_slice(&part[..part.len().min(room)]);
        part.len() < room
    }
}

impl Drop for PageReader {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        let services = self.fetcher.services.clone();
        let request = self.request.clone();
        let format = self.format;
        let is_guest = self.is_guest;
        let is_private = self.is_private;
        let bytes = std::mem::take(&mut self.bytes);
        let permit = self.permit.take();
        runtime.spawn_blocking(move || {
            let files = links::files(
                format.links(bytes),
                &request.head.uri,
                &request.client.visitor.host,
            );
            let mut files = Vec::from_iter(files.take(FILES_MAX));
            let page = request.url().named();
            // A visitor who has left before the first link shows nothing.
            if !files.is_empty() {
                services.pages.record_unlinked(page, &files, services.now());
            }
            if is_guest {
                files.retain(|file| !is_private || file.kind != FileKind::Image);
                let decisions = request.decisions;
                let is_open = !decisions.checks.is_private && !decisions.fallback.1.is_private;
                (services.pages).record_links(page, &files, is_open, services.now());
            }
            drop(permit);
        });
    }
}
