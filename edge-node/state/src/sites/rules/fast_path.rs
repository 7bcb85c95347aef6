//! How much of a site's traffic the fast path may handle without evaluating rules. No I/O.

use cluster::site::{
    Site,
    privacy::Privacy,
    rules::{BypassRule, KeyRule},
};

/// Which of a site's requests the fast path can handle without evaluating per-request rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FastPathScope {
    /// None: rules are evaluated for each hit, and misses take the full path.
    Nothing,
    /// Only cache hits use the fast path. Misses take the full path.
    Hits,
    /// Both hits and misses use the fast path. Misses go to the site's only origin with the client's headers unchanged.
    HitsAndMisses,
}

impl FastPathScope {
    /// Returns which requests of `site` the fast path may handle. The pattern has no `..`, so a new site setting does
    /// not compile until it is added to one of the groups.
    #[expect(clippy::too_many_lines, reason = "one line per setting")]
    pub(super) fn of(site: &Site) -> Self {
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
            // These settings change the request to the origin.
            origins,
            origin_header,
            follow_redirects,
            privacy,
            // The fast path applies these settings when it resolves the host, in `proxy/fast/host_context.rs`.
            name: _,
            hosts: _,
            http: _,
            query: _,
            server_timing: _,
            // The fast path applies these settings in `OriginFastPath`.
            origin_host: _,
            private_origins: _,
            first_byte_timeout: _,
            origin_concurrency: _,
            // The fast path applies these settings through `ResponseEdits`.
            hsts: _,
            targets: _,
            forward_targets: _,
            forward_tags: _,
            // These settings are applied by code that the fast path and the full path share.
            default_ttl: _,
            ttl_max: _,
            heuristic: _,
            harmless: _,
            object_max: _,
            compression: _,
            shield: _,
            purge_limit: _,
            access_log: _,
            // These settings matter only in cases that take the full path anyway: new and encrypted connections,
            // queueing, failover, slow bodies, stale objects, reloads, range misses, purges and denied requests.
            tls: _,
            ca_file: _,
            client_certificate: _,
            connect_timeout: _,
            origin_queue: _,
            origin_queue_timeout: _,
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
        } = site;
        let has_no_rules = *key == KeyRule::default()
            && *bypass == BypassRule::default()
            && rule.is_empty()
            && access.is_empty()
            && takedown.is_empty()
            && (preset, redirects, cors, maintenance, develop_until_ms)
                == (&None, &None, &None, &None, &None)
            && (rewrite, index, fallback) == (&None, &None, &None)
            && headers.is_empty()
            && request_headers.is_empty()
            && errors.is_empty();
        let forwards_unchanged = origins.len() == 1
            && follow_redirects.is_empty()
            && origin_header.is_none()
            && *privacy == Privacy::default();
        match (has_no_rules, forwards_unchanged) {
            (false, _) => Self::Nothing,
            (true, false) => Self::Hits,
            (true, true) => Self::HitsAndMisses,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_settings_restrict_the_fast_path() {
        let of = |text: &str| {
            let site = format!("name = 'a'\nhosts = ['*']\n{text}");
            FastPathScope::of(&toml::from_str(&site).unwrap())
        };
        assert_eq!(
            of("origins = ['http://a', 'http://b']"),
            FastPathScope::Hits
        );
        for (text, expected) in [
            ("", FastPathScope::HitsAndMisses),
            (
                "origin_host = 'b'\nhsts = '1d'",
                FastPathScope::HitsAndMisses,
            ),
            ("privacy.referer = false", FastPathScope::Hits),
            ("key.cookies = ['a']", FastPathScope::Nothing),
            ("bypass.paths = ['/a']", FastPathScope::Nothing),
            ("[[rule]]\nttl = '1s'", FastPathScope::Nothing),
            ("[[access]]\naction = 'deny'", FastPathScope::Nothing),
        ] {
            let site = format!("origins = ['http://a']\n{text}");
            assert_eq!(of(&site), expected, "{text}");
        }
    }
}
