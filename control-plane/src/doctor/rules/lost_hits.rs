//! The rules that find sites whose visitors miss the cache: because of credentials, or for live playlists. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use wire::{CredentialName, LostHits};

use super::Finding;
use crate::doctor::{Facts, format::list};

/// Minimum number of lost hits that is reported.
const REQUESTS_MIN: u64 = 20;
/// Maximum number of credentials named.
const SHOWN_MAX: usize = 3;
/// Parts of the names of logins, in lower case. The finding never suggests that such a credential is harmless.
const LOGIN_WORDS: [&str; 11] = [
    "sess", "sid", "auth", "token", "login", "logged", "user", "jwt", "key", "pass", "member",
];

/// Finds sites that lose most of their possible hits.
pub(super) fn lost_hits(facts: &Facts) -> Vec<Finding> {
    let mut by_site = BTreeMap::<&str, LostHits>::new();
    for one in facts
        .health_reports()
        .flat_map(|(_, health)| &health.lost_hits)
    {
        let all = by_site.entry(&one.site).or_default();
        all.requests = all.requests.saturating_add(one.requests);
        all.hits = all.hits.saturating_add(one.hits);
        all.credentials.extend(one.credentials.iter().cloned());
    }
    by_site
        .into_iter()
        .filter_map(|(site, lost)| finding(site, lost))
        .collect()
}

/// Finds sites whose origin gets each viewer's reloads of a live playlist.
pub(super) fn unshared_playlists(facts: &Facts) -> Vec<Finding> {
    let reports = facts.health_reports();
    let sites = BTreeSet::from_iter(reports.flat_map(|(_, health)| &health.unshared_playlists));
    let finding = |site: &String| {
        let summary =
            format!("the origin of {site} gets every viewer's reloads of a live playlist");
        // The finding cannot name the folder, because only admin tokens may see paths.
        let hint = "If everybody may watch the stream, add a [[site.rule]] for its folder, such as `path = \"/live/*.m3u8\"` \
            (or *.mpd), with `ttl_override = \"5s\"` and `strip_cookies = true`. Keep protected playlists out of that \
            path: the origin can then no longer refuse or count single viewers, or choose CORS headers for each.";
        Finding::warn(format!("playlists-{site}"), summary, hint).of_site(site)
    };
    sites.into_iter().map(finding).collect()
}

fn finding(site: &str, mut lost: LostHits) -> Option<Finding> {
    if lost.requests < REQUESTS_MIN.max(lost.hits) || lost.credentials.is_empty() {
        return None;
    }
    lost.credentials.sort();
    lost.credentials.dedup();
    let names = list(&lost.credentials, SHOWN_MAX);
    let summary = format!("{site} loses most of its possible cache hits, because of {names}");
    let hint = match harmless_line(&lost.credentials) {
        Some(line) => format!(
            "Such requests go to the origin, in case they are signed in. If no page depends on that, add this to the \
             site: `{line}`. Never list a login there. If pages do depend on a cookie with few values, such as a \
             consent or a load balancer's, list it in `key.cookies` instead."
        ),
        None => "Such requests go to the origin, because they may be signed in. Have the origin send \
            `Cache-Control: public, max-age=60` with the pages that are the same for everybody, or start a session only \
            at a login."
            .to_owned(),
    };
    Some(Finding::warn(format!("lost-hits-{site}"), summary, hint).of_site(site))
}

/// Returns the site key that declares those of `credentials` harmless which do not look like logins.
fn harmless_line(credentials: &[CredentialName]) -> Option<String> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for credential in credentials.iter().take(SHOWN_MAX) {
        let (key, name) = match credential {
            CredentialName::Cookie(name) => ("cookies", name),
            CredentialName::Header(name) => ("headers", name),
        };
        let lower = name.to_ascii_lowercase();
        if !LOGIN_WORDS.iter().any(|word| lower.contains(word)) {
            by_key.entry(key).or_default().push(name);
        }
    }
    let keys = Vec::from_iter(
        by_key
            .iter()
            .map(|(key, names)| format!("{key} = {names:?}")),
    );
    (!keys.is_empty()).then(|| format!("harmless = {{ {} }}", keys.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_finding_needs_most_hits_lost_and_never_calls_a_session_harmless() {
        for (requests, hits, cookie, expected) in [
            (19, 0, "banner", None),
            (20, 21, "banner", None),
            (
                20,
                20,
                "banner",
                Some(r#"`harmless = { cookies = ["banner"] }`"#),
            ),
            (20, 0, "PHPSESSID", Some("Cache-Control")),
        ] {
            let lost = LostHits {
                site: "www".to_owned(),
                requests,
                hits,
                credentials: vec![CredentialName::Cookie(cookie.to_owned())],
            };
            let hint = finding("www", lost).map(|found| found.hint);
            assert_eq!(hint.is_some(), expected.is_some(), "{requests} {hits}");
            assert!(
                hint.unwrap_or_default()
                    .contains(expected.unwrap_or_default()),
                "{cookie}"
            );
        }
    }
}
