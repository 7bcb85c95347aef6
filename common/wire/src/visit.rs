//! The request with which a node checks a public address as a visitor would. It ends at the first node that
//! knows the site, before the site's rules, its usage and its origin.

use crypto::secret::ClusterSecret;
use http::{HeaderName, HeaderValue, Method, Request};
use membership::node::NodeId;
use runtime::headers::HeaderText as _;

/// Public listeners: `HEAD {PATH}` with [`HEADER`] is a visit.
pub const PATH: &str = "/.well-known/cdn-check";
/// In the request, the [`ClusterSecret::cluster_id`]. In the response, [`SAME_CLUSTER`] or [`OTHER_CLUSTER`].
pub const HEADER: HeaderName = HeaderName::from_static("cdn-check");
/// The node has the sender's cluster secret.
pub const SAME_CLUSTER: HeaderValue = HeaderValue::from_static("same-cluster");
/// The node has another cluster secret, or none.
pub const OTHER_CLUSTER: HeaderValue = HeaderValue::from_static("other-cluster");

/// In a request and then in its response, [`PADDING_TEXT`], so that both need a packet of full size.
pub const PADDING: HeaderName = HeaderName::from_static("cdn-padding");
/// The value of [`PADDING`]. HTTP/2 does not compress this character.
pub const PADDING_TEXT: &str = match std::str::from_utf8(&[b'X'; 1_500]) {
    Ok(text) => text,
    Err(_) => unreachable!(),
};
/// The first generation of site keys whose edges pad their responses.
pub const PADDING_SINCE: u32 = 12;

/// Checks whether a visit comes from the cluster with this secret. Returns `None` if the request is not a visit.
pub fn is_from_cluster<B>(request: &Request<B>, secret: Option<&ClusterSecret>) -> Option<bool> {
    if request.method() != Method::HEAD || request.uri().path() != PATH {
        return None;
    }
    let id: u64 = request.headers().parsed(HEADER)?;
    Some(secret.is_some_and(|secret| secret.key_ids().contains(&id.to_be_bytes())))
}

/// Returns a node's member of `CDN-Loop` (RFC 8586). Edges of all releases end a request that has theirs.
pub fn loop_member(node: &NodeId) -> String {
    ["geo-cdn; node=", node.as_str()].concat()
}
