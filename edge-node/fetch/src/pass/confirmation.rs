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

use crate::{fetcher::Fetcher, request::SiteRequest};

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

impl Confirmation {
    /// Returns the headers of the request for a confirmation; `None` if the visitor's must go to the origin unchanged.
    pub fn request_headers(fetcher: &Fetcher, request: &SiteRequest) -> Option<HeaderMap> {
        if request.head.method != Method::GET
            || request.may_be_signed()
            || request.cache_control.no_store
            || fetcher
                .services
                .cache
                .is_hit_for_pass(request.confirmed_ranges_marker())
        {
            return None;
        }
        let mut headers = fetcher.fill_headers(request);
        headers.insert(
            header::RANGE,
            one_byte_of(request.head.headers.get(header::RANGE))?,
        );
        fetcher.add_hop(request, &mut headers);
        Some(headers)
    }

    /// Interprets the origin's `response` to the request with these [headers](Self::request_headers).
    pub fn of(fetcher: &Fetcher, request: &SiteRequest, response: &Response<OriginBody>) -> Self {
        let headers = response.headers();
        let rules = &request.rules;
        let now_ms = fetcher.services.now();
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
            | StatusCode::NOT_IMPLEMENTED => return Self::Unusable,
            _ => return Self::Final,
        };
        let may_share = rules.share_bodies || request.admit(StatusCode::OK, headers).is_ok();
        let Some(version) = Version::strong(headers).filter(|_| may_share) else {
            if !is_range {
                return Self::Final;
            }
            Self::pause(fetcher, request);
            return Self::Unusable;
        };
        let mut body = request.for_version(version, now_ms);
        if let Some(range) = request.head.headers.get(header::RANGE).filter(|_| is_range) {
            body.head.headers.insert(header::RANGE, range.clone());
        }
        Self::Granted(Arc::new(body))
    }

    /// Makes the requests for a URL go to the origin unchanged for a while, because its bodies cannot be shared.
    pub fn pause(fetcher: &Fetcher, request: &SiteRequest) {
        fetcher
            .services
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
