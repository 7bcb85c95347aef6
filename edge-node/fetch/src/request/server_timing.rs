//! `Server-Timing` for sites with `server_timing = true`: one entry for each edge on the route, with the time from the
//! request's arrival there to the response headers. The last entry is the visitor's edge.

use cache::deliver::cache_status;
use http::{HeaderMap, HeaderName, HeaderValue};
use site::Site;

use crate::services::Services;

const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");
/// The entries on their way between nodes, kept apart from the origin's own `Server-Timing`, which may be cached.
const HOP_TIMING: HeaderName = HeaderName::from_static("cdn-timing");

/// Adds this node's entry to a response for another node. The request arrived at `started_ms`.
pub(crate) fn add_hop(services: &Services, site: &Site, started_ms: u64, headers: &mut HeaderMap) {
    if site.server_timing {
        append(
            headers,
            HOP_TIMING,
            "shield",
            services.me.as_str(),
            services.now().saturating_sub(started_ms),
        );
    }
}

/// Adds the entries of all nodes to a response for a visitor. This node's entry names the source of the response.
pub fn add_server_timing(
    services: &Services,
    site: &Site,
    started_ms: u64,
    headers: &mut HeaderMap,
) {
    if !site.server_timing {
        return;
    }
    let hops: Vec<HeaderValue> = headers.get_all(HOP_TIMING).into_iter().cloned().collect();
    headers.remove(HOP_TIMING);
    for hop in hops {
        headers.append(SERVER_TIMING, hop);
    }
    let me = services.me.as_str();
    let description = match cache_status::detail(headers, me) {
        "" => format!("{me} cache"),
        source => format!("{me} {source}"),
    };
    append(
        headers,
        SERVER_TIMING,
        "edge",
        &description,
        services.now().saturating_sub(started_ms),
    );
}

fn append(headers: &mut HeaderMap, name: HeaderName, metric: &str, description: &str, ms: u64) {
    if let Ok(entry) = HeaderValue::try_from(format!("{metric};desc=\"{description}\";dur={ms}")) {
        headers.append(name, entry);
    }
}
