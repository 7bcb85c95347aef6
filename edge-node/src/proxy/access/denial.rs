//! A refusal by an access rule, on its way to the error response.

use bytes::Bytes;
use fetch::SiteRequest;
use http::Response;
use rule_engine::rules::access::AccessRefusal;
use runtime::request_error::ServeError;

/// The reason why a request is refused. It is the cause of the visitor's error, whose response it shapes.
#[derive(Debug, thiserror::Error)]
#[error("{refusal:?}")]
pub(in crate::proxy) struct Denial {
    pub refusal: AccessRefusal,
    /// The response with which an access service has refused the request.
    pub response: Option<Box<Response<Bytes>>>,
}

impl From<AccessRefusal> for Denial {
    fn from(refusal: AccessRefusal) -> Self {
        Self {
            refusal,
            response: None,
        }
    }
}

impl Denial {
    /// Returns the error for `request`, which the access rule with this index has refused.
    pub(in crate::proxy) fn of_rule(self, request: &SiteRequest, index: usize) -> ServeError {
        ServeError::of_rule(self.refusal.kind(), &request.site().name, index).with_cause(self)
    }
}
