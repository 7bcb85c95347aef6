//! Whether the fast path may serve a site's hits without evaluating rules. No I/O.

use site::{
    Site,
    rules::{BypassRule, KeyRule},
};

/// Checks whether `site` has no rules that depend on the request. The pattern has no `..`, so a new site setting does not
/// compile until it is added to one of the groups.
#[expect(clippy::too_many_lines, reason = "one line per key")]
pub(super) fn is_plain(site: &Site) -> bool {
    let Site {
        // These settings depend on the path, the headers or the address of a request.
        key,
        bypass,
        rule,
        access,
        takedown,
        preset,
        redirects,
        headers,
        request_headers,
        cors,
        errors,
        maintenance,
        develop_until_ms,
        rewrite,
        index,
        fallback,
        respond,
        origins,
        // The fast path applies these settings when it resolves the host, in `proxy/fast/host_context.rs`.
        name: _,
        hosts: _,
        http: _,
        query: _,
        server_timing: _,
        // These settings are applied by code that the fast path and the full path share.
        hsts: _,
        targets: _,
        forward_targets: _,
        forward_tags: _,
        default_ttl: _,
        ttl_max: _,
        heuristic: _,
        harmless: _,
        compression: _,
        purge_limit: _,
        access_log: _,
        // These settings do not affect a fresh hit.
        body_max: _,
        buffer: _,
        origin_header: _,
        follow_redirects: _,
        privacy: _,
        origin_host: _,
        private_origins: _,
        first_byte_timeout: _,
        origin_concurrency: _,
        object_max: _,
        shield: _,
        tls: _,
        ca_file: _,
        client_certificate: _,
        connect_timeout: _,
        origin_queue: _,
        origin_queue_timeout: _,
        overload_protection: _,
        origin_workers: _,
        failover: _,
        health: _,
        between_bytes_timeout: _,
        stale_while_revalidate: _,
        stale_if_error: _,
        honour_client_reload: _,
        range_miss: _,
        purge_from: _,
        blocked_by: _,
        redirect_existing: _,
        early_hints: _,
        prefetch: _,
    } = site;
    *key == KeyRule::default()
        && *bypass == BypassRule::default()
        && rule.is_empty()
        && access.is_empty()
        && takedown.is_empty()
        && preset.is_none()
        && redirects.is_none()
        && cors.is_none()
        && maintenance.is_none()
        && develop_until_ms.is_none()
        && rewrite.is_none()
        && index.is_none()
        && fallback.is_none()
        && headers.is_empty()
        && request_headers.is_empty()
        && errors.is_empty()
        && respond.is_none()
        && !origins.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_with_rules_for_requests_is_not_plain() {
        for (text, expected) in [
            ("", true),
            ("origin_host = 'b'\nhsts = '1d'", true),
            ("key.cookies = ['a']", false),
            ("bypass.paths = ['/a']", false),
            ("[[rule]]\nttl = '1s'", false),
            ("[[access]]\naction = 'deny'", false),
        ] {
            let site = format!("name = 'a'\nhosts = ['*']\norigins = ['http://a']\n{text}");
            assert_eq!(
                is_plain(&toml::from_str(&site).unwrap()),
                expected,
                "{text}"
            );
        }
    }
}
