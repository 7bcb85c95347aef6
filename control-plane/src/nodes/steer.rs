//! Steering: chooses the edge and URL that a client is redirected to. No I/O.

pub mod rank;

use std::sync::Arc;

use runtime::label;
use site::{Site, https::PlainHttp};
use wire::RankedEdge;

/// Edges whose score is within this margin of the best are treated as equal. Client locations are accurate to about a
/// hundred kilometres, which adds about this much latency.
pub(crate) const TIE_MARGIN_MS: f64 = 2.0;

label! {
    /// The reason an edge was chosen.
    pub(crate) enum Reason {
        /// The edge is nearest to the client, taking load into account.
        Nearest = "nearest",
        /// The client's location is unknown, so the edges in its region, or else all edges, take turns by load.
        Unlocated = "unplaced",
    }
}

/// Chooses the edge for a client, or `None` if there is no edge. `ranked` is sorted best first, as returned by
/// [`crate::nodes::steer::rank::edges_for`]. Edges [close](TIE_MARGIN_MS) to the best are chosen round-robin by the
/// counter `turn`.
pub(crate) fn choose(ranked: &[RankedEdge], turn: u64) -> Option<&RankedEdge> {
    let best = ranked.first()?;
    let tied = ranked
        .iter()
        .take_while(|edge| edge.score <= best.score + TIE_MARGIN_MS)
        .count();
    let tied = tied.max(1) as u64;
    ranked.get(usize::try_from(turn % tied).unwrap_or(0))
}

/// Checks whether an edge with the base URL `base` can identify which of `sites` a visitor wants. Without `{host}` in
/// the URL, all visitors arrive with the same host name, which only works if there is a single site.
pub(crate) fn identifies_site(base: &str, sites: &[Arc<Site>]) -> bool {
    let has_name = |site: &Site| site.hosts.iter().any(|h| h == "*" || !h.starts_with('*'));
    base.contains("{host}") || matches!(sites, [only] if has_name(only))
}

/// The scheme a visitor uses at the edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EdgeScheme {
    Https,
    Http,
    /// The site refuses plain HTTP.
    Refused,
}

/// Chooses the scheme for a visitor at an edge. An HTTPS visitor is never downgraded to plain HTTP. A plain HTTP
/// visitor stays on HTTP if the site allows it or the edge has no HTTPS for the site. `plain` is the site's setting,
/// `serves_https` whether the edge serves HTTPS, and `is_certified` whether the host has a certificate.
pub(crate) fn edge_scheme(
    is_https: bool,
    plain: Option<PlainHttp>,
    serves_https: bool,
    is_certified: bool,
) -> EdgeScheme {
    match plain {
        _ if is_https => EdgeScheme::Https,
        Some(PlainHttp::Refuse) => EdgeScheme::Refused,
        Some(PlainHttp::Redirect) if serves_https => EdgeScheme::Https,
        None if serves_https && is_certified => EdgeScheme::Https,
        // Keep the visitor on HTTP: the edge itself applies the site's rule for plain HTTP.
        Some(PlainHttp::Allow | PlainHttp::Redirect) | None => EdgeScheme::Http,
    }
}

/// Checks whether `edge` can identify which of `sites` a visitor wants. If its HTTP and HTTPS URLs differ in this
/// respect, `scheme` decides which one applies.
pub(crate) fn leads_to_site(
    edge: &RankedEdge,
    sites: &[Arc<Site>],
    scheme: impl FnOnce() -> EdgeScheme,
) -> bool {
    let http = identifies_site(&edge.http, sites);
    let https = identifies_site(&edge.https, sites);
    if http == https {
        return http;
    }
    match scheme() {
        EdgeScheme::Https => https,
        EdgeScheme::Http => http,
        EdgeScheme::Refused => true,
    }
}

/// Returns the redirect URL for a request to `host` (lower case, without port) at the edge with the base URL `base`.
/// `{host}` in the base is replaced with the host; path and query are preserved byte for byte.
pub(crate) fn location(base: &str, host: &str, path_and_query: &str) -> String {
    let base = base.trim_end_matches('/').replace("{host}", host);
    // `OPTIONS *` targets the server as a whole (RFC 9112 §3.2.4), which a URL cannot express.
    let path = path_and_query.strip_prefix('*').unwrap_or(path_and_query);
    let slash = if path.starts_with('/') { "" } else { "/" };
    format!("{base}{slash}{path}")
}

#[cfg(test)]
mod tests {
    use membership::node::Load;

    use super::*;

    fn ranked(scores: &[(&str, f64)]) -> Vec<RankedEdge> {
        scores
            .iter()
            .map(|(id, score)| RankedEdge {
                id: id.parse().unwrap(),
                region: String::new(),
                http: format!("http://{id}"),
                https: String::new(),
                distance_km: None,
                load: Load::default(),
                score: *score,
            })
            .collect()
    }

    #[test]
    fn edges_close_to_the_best_are_chosen_round_robin() {
        let turns = |edges: &[RankedEdge]| -> Vec<String> {
            (0..4)
                .filter_map(|turn| choose(edges, turn))
                .map(|e| e.id.to_string())
                .collect()
        };
        assert_eq!(turns(&ranked(&[("a", 5.0), ("b", 8.0)])), ["a"; 4]);
        assert_eq!(
            turns(&ranked(&[("a", 150.0), ("b", 151.5), ("c", 153.0)])),
            ["a", "b", "a", "b"]
        );
        assert!(turns(&[]).is_empty());
    }

    #[test]
    fn a_url_without_host_placeholder_works_for_one_site_only() {
        let site = |hosts: &[&str]| Arc::new(Site::new("a", hosts, &[]));
        let named = site(&["a.test"]);
        let any = site(&["*"]);
        let below = site(&["*.a.test"]);
        for (base, sites, expected) in [
            ("http://fra.test", vec![named.clone()], true),
            ("http://fra.test", vec![any.clone()], true),
            ("http://fra.test", vec![below.clone()], false),
            ("http://fra.test", vec![named.clone(), any.clone()], false),
            ("http://{host}.fra.test", vec![named, any, below], true),
        ] {
            assert_eq!(identifies_site(base, &sites), expected, "{base} {sites:?}");
        }
    }

    #[test]
    fn only_the_url_of_the_chosen_scheme_must_identify_the_site() {
        use EdgeScheme::{Http, Https, Refused};
        let site = |host: &str| Arc::new(Site::new(host, &[host], &[]));
        let sites = [site("a.test"), site("b.test")];
        let named = "//{host}.fra.test";
        let bare = "//192.0.2.1";
        for (http, https, scheme, expected) in [
            (bare, named, Https, true),
            (bare, named, Http, false),
            (bare, named, Refused, true),
            (named, bare, Https, false),
            (named, bare, Http, true),
            (named, "", Http, true),
            (named, named, Https, true),
            (bare, bare, Https, false),
            (bare, "", Http, false),
        ] {
            let mut edge = ranked(&[("a", 5.0)]).remove(0);
            edge.http = http.to_owned();
            edge.https = https.to_owned();
            let leads = leads_to_site(&edge, &sites, || scheme);
            assert_eq!(leads, expected, "{http} {https} {scheme:?}");
            assert!(
                leads_to_site(&edge, &sites[..1], || scheme),
                "any URL works for a single site"
            );
        }
    }

    #[test]
    fn no_visitor_is_redirected_from_https_to_http() {
        use EdgeScheme::{Http, Https, Refused};
        use PlainHttp::{Allow, Redirect, Refuse};
        for (by_https, plain, serves, certified, expected) in [
            (true, None, true, true, Https),
            (true, Some(Allow), true, false, Https),
            (true, Some(Refuse), true, true, Https),
            (false, Some(Refuse), true, true, Refused),
            (false, Some(Redirect), true, false, Https),
            (false, Some(Redirect), false, false, Http),
            (false, Some(Allow), true, true, Http),
            (false, None, true, true, Https),
            (false, None, true, false, Http),
            (false, None, false, true, Http),
        ] {
            let reported = edge_scheme(by_https, plain, serves, certified);
            assert_eq!(
                reported, expected,
                "{by_https} {plain:?} {serves} {certified}"
            );
        }
    }

    #[test]
    fn path_and_query_are_kept_byte_by_byte() {
        for (base, host, path, url) in [
            (
                "http://e1:8080",
                "www.a.test",
                "/x/../y?b=%2F&c",
                "http://e1:8080/x/../y?b=%2F&c",
            ),
            (
                "http://{host}.fra.cdn.test",
                "www.a.test",
                "/",
                "http://www.a.test.fra.cdn.test/",
            ),
            ("http://{host}:8081", "[::1]", "/?", "http://[::1]:8081/?"),
            ("https://e1/", "a", "//evil.test/", "https://e1//evil.test/"),
            ("http://e1", "a", "*", "http://e1/"),
            ("http://e1", "a", "?q", "http://e1/?q"),
        ] {
            assert_eq!(location(base, host, path), url);
        }
    }
}
