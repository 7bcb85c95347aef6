//! Confirmations: the origin gives a visitor the permission and the headers, and the cluster gives the
//! [bytes](cache::policy::confirmed).
//!
//! The origin gets the visitor's request with a range of one byte. A conditional request would need a stored version
//! first, and a 304 may lack headers such as `Content-Disposition`. A HEAD may be allowed where a GET is not.

use std::sync::Arc;

use cache::{
    deliver::range::{self, Ranges},
    policy::version::{Version, whole_length},
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use upstream::origin::OriginBody;

use crate::{fill::Fetcher, request::SiteRequest};

/// If the origin ignores the range, a body of up to this size is on its way before the response could be cancelled.
const SENT_BYTES_MAX: u64 = 256 << 10;

/// The meaning of the origin's response to a request for a confirmation.
pub enum Confirmation {
    /// The visitor gets its headers, with the body that this request is for.
    Granted(Arc<SiteRequest>),
    /// The visitor gets the response as it is.
    Final,
    /// The origin must get the visitor's request unchanged.
    Unusable,
}

impl Fetcher {
    /// Checks whether the cache serves `request` only after a confirmation. Without `share_bodies`, that is so for guests' ranges
    /// of an uncached file which HTTP allows to share after a revalidation.
    pub(crate) fn needs_confirmation(&self, request: &SiteRequest) -> bool {
        let cache = &self.services.cache;
        let is_marked_range = || {
            request.head.headers.contains_key(header::RANGE)
                && cache.is_cacheable(request.confirmed_ranges_marker())
                && !self.is_known_cacheable(request)
                && cache.is_absent(request.object.key)
                && !request.may_expire()
        };
        request.rules.confirmed.is_none() && (request.rules.share_bodies || is_marked_range())
    }

    /// Returns the headers of the request for a confirmation; `None` if the visitor's must go to the origin unchanged.
    pub fn confirmation_headers(&self, request: &SiteRequest) -> Option<HeaderMap> {
        if request.head.method != Method::GET
            || request.may_be_signed()
            || request.cache_control.no_store
            || self
                .services
                .cache
                .is_hit_for_pass(request.confirmed_ranges_marker())
        {
            return None;
        }
        let mut headers = self.fill_headers(request);
        headers.insert(
            header::RANGE,
            one_byte_of(request.head.headers.get(header::RANGE))?,
        );
        self.add_hop(request, &mut headers);
        Some(headers)
    }

    /// Interprets the origin's `response` to the request with these [headers](Self::confirmation_headers).
    pub fn confirmation(
        &self,
        request: &SiteRequest,
        response: &Response<OriginBody>,
    ) -> Confirmation {
        let headers = response.headers();
        let rules = &request.rules;
        let now_ms = self.services.now();
        let is_range = match response.status() {
            StatusCode::PARTIAL_CONTENT => true,
            StatusCode::OK
                if whole_length(headers).is_some_and(|length| length > SENT_BYTES_MAX) =>
            {
                false
            }
            // These may concern only the range.
            StatusCode::RANGE_NOT_SATISFIABLE
            | StatusCode::BAD_REQUEST
            | StatusCode::NOT_IMPLEMENTED => return Confirmation::Unusable,
            _ => return Confirmation::Final,
        };
        let may_share = rules.share_bodies || request.admit(StatusCode::OK, headers).is_ok();
        let Some(version) = Version::strong(headers).filter(|_| may_share) else {
            if !is_range {
                return Confirmation::Final;
            }
            self.pause_confirmations(request);
            return Confirmation::Unusable;
        };
        let mut body = request.for_version(version, now_ms);
        if let Some(range) = request.head.headers.get(header::RANGE).filter(|_| is_range) {
            body.head.headers.insert(header::RANGE, range.clone());
        }
        Confirmation::Granted(Arc::new(body))
    }

    /// Makes the requests for a URL go to the origin unchanged for a while, because its bodies cannot be shared.
    pub fn pause_confirmations(&self, request: &SiteRequest) {
        self.services
            .cache
            .start_hit_for_pass(request.confirmed_ranges_marker());
    }
}

/// Returns a range of one byte within the visitor's `range`; `None` unless that is absent or a single range.
fn one_byte_of(range: Option<&HeaderValue>) -> Option<HeaderValue> {
    let first = match range.map(|range| range::parse(range.as_bytes(), u64::MAX)) {
        None => 0,
        // Against this length, only a suffix starts so late.
        Some(Ranges::One(range)) if range.start > u64::MAX / 2 => {
            return Some(HeaderValue::from_static("bytes=-1"));
        }
        Some(Ranges::One(range)) => range.start,
        Some(_) => return None,
    };
    Some(range::header_value(&(first..first + 1), u64::MAX))
}
