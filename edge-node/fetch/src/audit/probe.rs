//! The origin request of an audit. It is the request that a fill would send, but it has the lowest priority and its
//! response is not stored.

use std::time::Duration;

use bytes::Bytes;
use cache::policy::{self, part::Extent};
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use object::{
    audit::OriginResponse,
    manifest::{PIECE_BYTES, PieceHash, content_hash},
};
use tokio::time::timeout;
use upstream::{
    http_client,
    origin::{OriginBody, selection::Preferred},
};

use super::Auditor;
use crate::request::{SiteRequest, slice};

/// Timeout for the whole response, including its body.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum body size that an audit reads.
pub(super) const BODY_BYTES_MAX: u64 = 8 << 20;
/// Typical browser request headers. Some origins respond differently to browsers without saying so in `Vary`. Two
/// honest nodes may then have fetched different objects for different visitors.
const BROWSER_HEADERS: [(HeaderName, &str); 3] = [
    (
        header::ACCEPT,
        "text/html,application/xhtml+xml,image/avif,image/webp,*/*;q=0.8",
    ),
    (header::ACCEPT_LANGUAGE, "en-US,en;q=0.5"),
    (
        header::USER_AGENT,
        "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0",
    ),
];

/// The set of request headers that an audit sends to the origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderProfile {
    /// Only the headers that select the variant.
    Plain,
    /// The headers that select the variant, plus those of a browser.
    Browser,
}

/// The reason why an audit got no usable response from the origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeError {
    /// The origin is busy.
    Busy,
    /// The origin failed, or its response cannot be compared.
    Failed,
}

impl Auditor {
    /// Fetches the object of `request` from the origin for comparison. A browser's request goes to each origin, because
    /// the copy may be from any of them, and they must all agree.
    pub(super) async fn probe(
        &self,
        request: &SiteRequest,
        profile: HeaderProfile,
    ) -> Result<OriginResponse, ProbeError> {
        let response = self.probe_one(request, profile, None).await?;
        let origins = request.origins();
        if profile == HeaderProfile::Browser && origins.len() > 1 {
            for index in (0..origins.len()).filter(|index| !origins[*index].backup) {
                if self
                    .probe_one(request, profile, Some(Preferred(index)))
                    .await?
                    != response
                {
                    return Err(ProbeError::Failed);
                }
            }
        }
        Ok(response)
    }

    async fn probe_one(
        &self,
        site_request: &SiteRequest,
        profile: HeaderProfile,
        origin: Option<Preferred>,
    ) -> Result<OriginResponse, ProbeError> {
        let fetcher = &self.fetcher;
        let site = site_request.site();
        if fetcher
            .outages
            .unreachable(&site.name, site_request.origins())
            .is_some()
        {
            return Err(ProbeError::Failed);
        }
        let slot = self.services().upstream.origins.acquire_spare_slot(site);
        let slot = slot.ok_or(ProbeError::Busy)?;
        let mut headers = fetcher.whole_object_headers(site_request);
        if profile == HeaderProfile::Browser {
            for (name, value) in BROWSER_HEADERS {
                let value = HeaderValue::from_static(value);
                headers.entry(name).or_insert(value);
            }
        }
        let mut request = site_request.to_origin(Method::GET, headers, http_client::empty());
        if let Some(origin) = origin {
            request.extensions_mut().insert(origin);
        }
        let host = site_request.host_for_origin();
        let probing = async {
            let result = fetcher
                .send_to_origin(site_request, &host, request, slot)
                .await;
            read(site_request, result.map_err(|_| ProbeError::Failed)?).await
        };
        let looked = timeout(PROBE_TIMEOUT, Box::pin(probing)).await;
        looked.unwrap_or(Err(ProbeError::Failed))
    }
}

/// Reads the response to `request` and returns the parts that an audit compares.
async fn read(
    request: &SiteRequest,
    response: Response<OriginBody>,
) -> Result<OriginResponse, ProbeError> {
    let (head, mut body) = response.into_parts();
    let url = request.spelled_url();
    // The audited copy may have been fetched with another spelling of the URL.
    if !url.shares(head.status, &head.headers)
        || url.is_spelling_redirect(head.status, &head.headers)
    {
        return Err(ProbeError::Failed);
    }
    let status = match &request.object.slice {
        _ if policy::is_error(head.status) => return Err(ProbeError::Failed),
        None => head.status,
        Some(wanted) => {
            let status = head.status;
            let headers = &head.headers;
            match slice::extent(wanted.piece, status, headers, u64::MAX) {
                // A slice is stored with status 200.
                Extent::Whole(_) => StatusCode::OK,
                Extent::Part(_) | Extent::Unknown => return Err(ProbeError::Failed),
            }
        }
    };
    if matches!(
        status,
        StatusCode::PARTIAL_CONTENT | StatusCode::TOO_MANY_REQUESTS
    ) {
        return Err(ProbeError::Failed);
    }
    let mut length = 0;
    let mut pieces = PieceHasher::default();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| ProbeError::Failed)?;
        let bytes = frame.into_data().unwrap_or_default();
        length += bytes.len() as u64;
        if length > BODY_BYTES_MAX {
            return Err(ProbeError::Failed);
        }
        pieces.add(bytes);
    }
    let header_value = |name: &str| head.headers.get(name).map(HeaderValue::as_bytes);
    let hash = content_hash(&pieces.end());
    Ok(OriginResponse::new(
        status.as_u16(),
        header_value,
        length,
        hash,
    ))
}

/// An incremental hasher for the pieces of a body that is not kept.
#[derive(Default)]
struct PieceHasher {
    done: Vec<PieceHash>,
    /// The hash state of the current piece; `piece_bytes` counts its bytes so far.
    hasher: blake3::Hasher,
    piece_bytes: usize,
}

impl PieceHasher {
    fn add(&mut self, mut bytes: Bytes) {
        while !bytes.is_empty() {
            let remaining = PIECE_BYTES - self.piece_bytes;
            let part = bytes.split_to(remaining.min(bytes.len()));
            self.hasher.update(&part);
            self.piece_bytes += part.len();
            if self.piece_bytes == PIECE_BYTES {
                self.finish_piece();
            }
        }
    }

    fn finish_piece(&mut self) {
        self.done.push(*self.hasher.finalize().as_bytes());
        self.hasher.reset();
        self.piece_bytes = 0;
    }

    fn end(mut self) -> Vec<PieceHash> {
        if self.piece_bytes > 0 {
            self.finish_piece();
        }
        self.done
    }
}

#[cfg(test)]
mod tests {
    use object::manifest::content_hash_of;

    use super::*;

    #[test]
    fn body_hash_does_not_depend_on_chunk_size() {
        for length in [0, 1, PIECE_BYTES - 1, PIECE_BYTES, 2 * PIECE_BYTES + 7] {
            let body: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            for chunk in [600_000, 3 * PIECE_BYTES] {
                let mut pieces = PieceHasher::default();
                for part in body.chunks(chunk) {
                    pieces.add(Bytes::copy_from_slice(part));
                }
                let hash = content_hash(&pieces.end());
                assert_eq!(hash, content_hash_of(&body), "{length} {chunk}");
            }
        }
    }
}
