//! The requests that a browser will send for the files of a page.

use std::net::IpAddr;

use cache::{
    entry::Entry,
    key::{self, spelling::is_version},
    policy::media::MediaFile,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use pages::Delivery;
use rule_engine::{ResolvedSite, rules::access::AccessVerdict};
use runtime::headers::HeaderText as _;
use serve::visitor::{Visitor, identity::Identity};
use upstream::shield::page_files::{FileKind, PageFile};

use super::{Caller, PreviousHop, RequestHead, SiteRequest};
use crate::services::Services;

/// The request headers that a browser sends with the same value for a page and its files.
const SAME_HEADERS: [HeaderName; 3] = [
    header::ACCEPT_ENCODING,
    header::ACCEPT_LANGUAGE,
    header::USER_AGENT,
];

const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

impl SiteRequest {
    /// Checks whether a browser sent this request for a page that it will show.
    pub(crate) fn is_for_page(&self) -> bool {
        let has = |name, value| {
            self.head
                .headers
                .get(name)
                .is_some_and(|sent| sent == value)
        };
        self.head.method == Method::GET
            && (has(SEC_FETCH_MODE, "navigate") || has(SEC_FETCH_DEST, "document"))
    }

    /// Records that this request gets `entry`, which may be a file of a page.
    pub fn record_page_file(&self, services: &Services, entry: &Entry) {
        services.pages.learn(&Delivery {
            url: self.url().named(),
            visitor: &self.client.visitor,
            headers: &self.head.headers,
            stored: &entry.head,
            now_ms: services.now(),
        });
    }

    /// Returns the request for `file` of this page, without credentials; `None` if this visitor may not get the file
    /// from the cache. `referer` is the target of the page or style sheet that loads it.
    pub(crate) fn for_file(
        &self,
        services: &Services,
        file: &PageFile,
        referer: &str,
    ) -> Option<Self> {
        let request = if file.kind.is_media() {
            self.for_media_file(services, file)?
        } else {
            self.for_page_file(services, file, referer)?
        };
        let page = self.decisions;
        let decisions = request.decisions;
        // An access service decides for each URL.
        let needs_service = (self.site.access.selected(decisions.checks))
            .any(|(_, rule)| rule.written.authenticates());
        let is_served = decisions.verdict == AccessVerdict::Serve
            && !needs_service
            && !decisions.bypasses
            && (!decisions.checks.is_private || decisions.checks == page.checks);
        is_served.then_some(request)
    }

    fn for_media_file(&self, services: &Services, file: &PageFile) -> Option<Self> {
        let is_range = matches!(file.kind, FileKind::Slice(_));
        let mut request = self.as_player(services, &file.target, is_range)?;
        // The token of a signed link is no longer part of this target.
        if MediaFile::of(request.target()).is_none() || !is_plain_file(request.target()) {
            return None;
        }
        if let FileKind::Slice(piece) = file.kind {
            // Players request the file many times, so its link does not work only once.
            services.cache.mark_cacheable(request.object.key);
            request.select_slice(piece, piece, &services.cache);
        }
        Some(request)
    }

    fn for_page_file(&self, services: &Services, file: &PageFile, referer: &str) -> Option<Self> {
        let visitor = &self.client.visitor;
        let origin = format!("{}://{}", visitor.scheme, visitor.host);
        let accept = match file.kind {
            FileKind::Style => "text/css,*/*;q=0.1",
            FileKind::Image => image_accept(&self.head.headers),
            _ => "*/*",
        };
        let headers = [
            ("accept", file.accept.as_deref().unwrap_or(accept)),
            ("referer", &format!("{origin}{referer}")),
            ("sec-fetch-dest", file.kind.destination()),
            (
                "sec-fetch-mode",
                if file.is_cors { "cors" } else { "no-cors" },
            ),
            ("sec-fetch-site", "same-origin"),
        ];
        let headers = headers
            .into_iter()
            .chain(file.is_cors.then_some(("origin", &*origin)));
        self.as_guest(services, &file.target, headers)
    }

    /// Returns a request of the same visitor for `target`, with these `headers` and without credentials.
    pub(crate) fn as_guest<'a>(
        &self,
        services: &Services,
        target: &str,
        headers: impl IntoIterator<Item = (&'static str, &'a str)>,
    ) -> Option<Self> {
        let mut map = HeaderMap::new();
        for name in SAME_HEADERS {
            map.extend(
                self.head
                    .headers
                    .get(&name)
                    .map(|value| (name, value.clone())),
            );
        }
        for (name, value) in headers {
            map.insert(name, HeaderValue::from_str(value).ok()?);
        }
        self.on_same_host(self.client.visitor.address, services, target, map)
    }

    /// Returns a GET request from `address` for `target` on the same host, with the headers in `map`.
    pub(crate) fn on_same_host(
        &self,
        address: IpAddr,
        services: &Services,
        target: &str,
        map: HeaderMap,
    ) -> Option<Self> {
        let visitor = &self.client.visitor;
        let host = &self.object.host;
        let is_in_key = |port: &u16| {
            key::host_in_key(visitor.scheme, host, Some(*port)) == self.object.key_host
        };
        let caller = Caller {
            visitor: Visitor {
                address,
                ..visitor.clone()
            },
            foreign_port: visitor.explicit_port().filter(is_in_key),
            decision: self.decisions.scheme,
            identity: Some(Identity::of(&map, false)),
            interim: None,
            metrics: self.metrics.clone(),
            previous_hop: PreviousHop::default(),
        };
        let site = ResolvedSite {
            site: self.site.clone(),
            host: host.clone(),
        };
        let head = RequestHead::prefetch(target.parse().ok()?, map);
        Some(Self::new(
            services,
            &services.sites.load(),
            site,
            head,
            caller,
        ))
    }
}

/// Checks whether `target` holds no token, and names no script.
pub(crate) fn is_plain_file(target: &str) -> bool {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // A server may run the script in `/delete.php/a.png`.
    is_version(query) && !path.contains(".php") && !path.contains(';')
}

/// Returns the `Accept` with which the browser that sent these `headers` requests images. Origins choose formats by it.
fn image_accept(headers: &HeaderMap) -> &'static str {
    let agent = headers.text(header::USER_AGENT);
    let has = |product| agent.is_some_and(|agent| agent.contains(product));
    if has("Firefox/") {
        "image/avif,image/webp,image/png,image/svg+xml,image/*;q=0.8,*/*;q=0.5"
    } else if has("Safari/") && !has("Chrome/") {
        "image/webp,image/avif,image/jxl,image/heic,image/heic-sequence,video/*;q=0.8,image/png,image/svg+xml,\
         image/*;q=0.8,*/*;q=0.5"
    } else {
        "image/avif,image/webp,image/apng,image/svg+xml,image/*,*/*;q=0.8"
    }
}
