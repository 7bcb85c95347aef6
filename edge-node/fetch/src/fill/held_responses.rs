//! Responses to requests that the last hop sent ahead of a browser, and that turned out not to be shareable. Each waits
//! for the browser's own request, so the origin gets only one. A link that works only once thus still works.

use std::{collections::VecDeque, net::IpAddr, sync::Mutex, time::Duration};

use cluster::{object::key::Key, purge::Position};
use http::{Method, Response};
use runtime::sync::locked;
use state::sites::forward;
use tokio::time::Instant;
use upstream::origin::OriginBody;

use crate::request::SiteRequest;

/// Maximum number of responses. A new one replaces the oldest.
const RESPONSES_MAX: usize = 16;
/// How long a response waits for its request.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The responses, oldest first.
#[derive(Default)]
pub(crate) struct HeldResponses(Mutex<VecDeque<HeldResponse>>);

struct HeldResponse {
    key: Key,
    visitor: IpAddr,
    expires: Instant,
    as_of: Position,
    response: Response<OriginBody>,
}

impl HeldResponses {
    /// Keeps the `response` to `request`, which was sent at the purge log position `as_of`.
    pub(super) fn hold(
        &self,
        request: &SiteRequest,
        response: Response<OriginBody>,
        as_of: Position,
    ) {
        let mut all = locked(&self.0);
        if all.len() == RESPONSES_MAX {
            all.pop_front();
        }
        all.push_back(HeldResponse {
            key: request.object.key,
            visitor: request.client.visitor.address,
            expires: Instant::now() + WAIT_MAX,
            as_of,
            response,
        });
    }

    /// Takes the response for `request`, if that is the request which was sent ahead.
    pub(crate) fn take(&self, request: &SiteRequest) -> Option<Response<OriginBody>> {
        let mut all = locked(&self.0);
        all.retain(|held| Instant::now() < held.expires);
        let at = all.iter().position(|held| {
            (held.key, held.visitor) == (request.object.key, request.client.visitor.address)
                && request.head.method == Method::GET
                && !request.has_credentials()
                && !forward::is_selective(&request.head.headers)
                && request
                    .validity
                    .purges
                    .is_untouched(&request.site().name, held.as_of)
        })?;
        Some(all.remove(at)?.response)
    }
}
