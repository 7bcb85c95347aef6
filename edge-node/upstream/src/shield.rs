//! A shield is the edge that fetches from the origin for a region or for the cluster: see [how it is chosen](route),
//! [the client](client), and [the protocol](protocol). Headers and metrics call it `home`. Uncacheable requests
//! [pass] through the edge nearest to the origin too, and [a page's files](page_files) come with the page.

mod changed;
mod client;
pub mod page_files;
pub mod pass;
pub mod protocol;
pub mod report;
pub mod route;

use http::HeaderMap;

use crate::peers::{Peers, is_impersonal};

/// The shields of all keys. Clones share everything.
#[derive(Clone)]
pub struct Shields {
    peers: Peers,
    /// Whether this node uses shields.
    is_enabled: bool,
    /// Whether shields may get all of a visitor's headers.
    shares_headers: bool,
}

impl Shields {
    pub(crate) fn new(peers: Peers, is_enabled: bool, shares_headers: bool) -> Self {
        Self {
            peers,
            is_enabled,
            shares_headers,
        }
    }

    /// Checks whether a request with this target and these headers may be forwarded to a shield as it is.
    pub fn may_forward(&self, target: &str, headers: &HeaderMap) -> bool {
        (self.shares_headers || headers.keys().all(is_impersonal))
            && protocol::can_forward(target, headers)
    }
}
