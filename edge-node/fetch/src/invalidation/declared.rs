//! Purges that an origin declares in its response to an unsafe request, with the `X-Cache-Invalidate` header that Ghost
//! sends. The paths are invalidated here before the response is sent, and a control plane purges them on all edges.
//!
//! Any visitor can send such requests, so a site's purges are submitted one at a time, and those that arrive in the
//! meantime are batched.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Mutex,
    time::Duration,
};

use http::{HeaderMap, Uri};
use purge::{SCOPES_MAX, Scope};
use rule_engine::rules::CompiledSite;
use runtime::{conditions::Condition, sync::locked};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tracing::warn;
use upstream::control_plane::{retry_after, submit_purge::SubmitPurgeError};
use wire::{PurgeRequest, PurgeWait, timeouts};

use super::Invalidation;
use crate::request::SiteRequest;

const HEADER: &str = "x-cache-invalidate";
/// Maximum number of paths in one response. With more, the whole site is purged.
const PATHS_MAX: usize = 100;
/// Maximum path length in bytes. With a longer path, the whole site is purged.
const PATH_BYTES_MAX: usize = 1_024;
/// Pause between two purges of a site.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum attempts to submit a purge while no control plane responds, spanning half a minute.
const TRIES_MAX: u32 = 6;

/// The pending purge scopes, by site. While a site has an entry, a task is submitting its purges.
#[derive(Debug, Default)]
pub(super) struct PendingPurges(Mutex<HashMap<String, Batch>>);

/// The scopes of one purge, and the last request that added to them.
type Batch = (BTreeSet<Scope>, String);

impl PendingPurges {
    /// Adds purge scopes to the site's pending ones. Returns whether a task must be started to submit them.
    fn add(&self, site: &str, scopes: impl Iterator<Item = Scope>, cause: &str) -> bool {
        let mut all = locked(&self.0);
        let is_first = !all.contains_key(site);
        let (pending, last_cause) = all.entry(site.to_owned()).or_default();
        cause.clone_into(last_cause);
        pending.extend(scopes);
        if pending.len() > SCOPES_MAX {
            *pending = [Scope::All].into();
        }
        is_first
    }

    /// Takes the site's next batch of purge scopes. Returns `None` if there are none; the submitting task then ends.
    fn next(&self, site: &str) -> Option<Batch> {
        let mut all = locked(&self.0);
        let next = all.get_mut(site).map(std::mem::take);
        let next = next.filter(|(scopes, _)| !scopes.is_empty());
        if next.is_none() {
            all.remove(site);
        }
        next
    }
}

/// Returns the paths that the response headers declare changed, as scopes without a host.
pub(super) fn paths_in(response_headers: &HeaderMap) -> Vec<Scope> {
    let all = || vec![Scope::Prefix("/".to_owned())];
    let mut paths: Vec<String> = Vec::new();
    for value in response_headers.get_all(HEADER) {
        let text = match value.to_str() {
            Ok(text) => text,
            // The path has characters that are not valid in a URL, so purge the whole site.
            Err(_) if value.as_bytes().trim_ascii_start().starts_with(b"/") => return all(),
            Err(_) => continue,
        };
        let before = paths.len();
        for part in text.split(',') {
            if part.trim_start().starts_with('/') {
                paths.push(part.to_owned());
            } else if let Some(path) = paths.get_mut(before..).and_then(<[_]>::last_mut) {
                // A path may contain a comma. Text before the first path is ignored: other software uses this header
                // for other values.
                path.push(',');
                path.push_str(part);
            }
        }
    }
    if paths.len() > PATHS_MAX {
        return all();
    }
    let mut scopes = Vec::with_capacity(paths.len());
    for path in &paths {
        let path = path.trim();
        if path.len() > PATH_BYTES_MAX {
            return all();
        }
        // Purge too much rather than too little: ignore everything after a `*`.
        let (prefix, has_star) = match path.split_once('*') {
            Some((prefix, _)) => (prefix, true),
            None => (path, false),
        };
        if prefix.starts_with("//") || prefix.parse::<Uri>().is_err() {
            continue;
        }
        scopes.push(if has_star {
            Scope::Prefix(prefix.to_owned())
        } else {
            Scope::Url(prefix.to_owned())
        });
    }
    scopes
}

impl SiteRequest {
    /// Returns the method and the path, which name this request as the cause of a purge.
    pub(super) fn purge_cause(&self) -> String {
        format!(
            "{} {:.PATH_BYTES_MAX$}",
            self.head.method,
            self.head.uri.path()
        )
    }
}

impl Invalidation {
    /// Invalidates the `paths` that the origin declared changed: here immediately, and on all edges soon after.
    /// `cause` names the request in the purge log.
    pub(super) async fn purge_declared(&self, site: &CompiledSite, paths: &[Scope], cause: &str) {
        if paths.is_empty() {
            return;
        }
        let key_rules = &site.key;
        let site = &site.config.name;
        let purges = &self.services.purges;
        purges.declare_changed(site, key_rules, paths);
        if !self.services.upstream.control_planes.is_configured() {
            purges.mark_declared().await;
            return;
        }
        if !self.declared.add(site, paths.iter().cloned(), cause) {
            return;
        }
        let submitter = self.clone();
        let site = site.clone();
        let (first, is_done) = oneshot::channel();
        tokio::spawn(async move { submitter.submit_declared(&site, first).await });
        // On a timeout, the background task keeps submitting the purge.
        let _ = timeout(timeouts::NOTIFY.get(), is_done).await;
    }

    /// Submits the pending purges of `site` until none are left. Drops `first` after the first purge.
    async fn submit_declared(&self, site: &str, first: oneshot::Sender<()>) {
        let control_planes = &self.services.upstream.control_planes;
        let mut first = Some(first);
        let empty_purge = || PurgeRequest {
            site: site.to_owned(),
            wait: PurgeWait::None,
            ..PurgeRequest::default()
        };
        while let Some((scopes, cause)) = self.declared.next(site) {
            let mut purge = empty_purge();
            for scope in scopes {
                match scope {
                    Scope::Url(url) => purge.urls.push(url),
                    Scope::Prefix(prefix) => purge.prefixes.push(prefix),
                    Scope::Tag(tag) => purge.tags.push(tag),
                    Scope::All => purge.all = true,
                }
            }
            for tries in 1.. {
                let reason = match control_planes.submit_purge(&purge, &cause).await {
                    Ok(_) => break,
                    Err(SubmitPurgeError::Unavailable(_)) if tries < TRIES_MAX => {
                        sleep(retry_after(tries)).await;
                        continue;
                    }
                    // The control plane rejected a path, so purge the whole site. Omit the paths, which it would reject
                    // even with `all`.
                    Err(SubmitPurgeError::Refused { .. }) if !purge.all => {
                        purge = empty_purge();
                        purge.all = true;
                        continue;
                    }
                    Err(
                        SubmitPurgeError::Unavailable(reason)
                        | SubmitPurgeError::Refused { reason, .. },
                    ) => reason,
                };
                Condition::Drop.occur("purges", format!("site {site}: {reason}"));
                warn!(
                    site,
                    reason,
                    "cannot purge the pages that the origin has changed on other edges; purge them manually"
                );
                break;
            }
            drop(first.take());
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn parses_paths_in_ghosts_format() {
        let long = format!("/{}", "a".repeat(PATH_BYTES_MAX));
        let many = vec!["/a"; PATHS_MAX + 1].join(",");
        for (values, expected) in [
            (&["/*"][..], "/*"),
            (
                &["/p/1f/, /p/1f/?member_status=free, /p/1f/?member_status=paid"],
                "/p/1f/ /p/1f/?member_status=free /p/1f/?member_status=paid",
            ),
            (&["/tag/news/*,/rss/", " /a,b/"], "/tag/news/* /rss/ /a,b/"),
            (&["/a/*/b"], "/a/*"),
            (&["products,staff", "", "article:1"], ""),
            (&["//other.test/a, /b c, /d"], "/d"),
            (&[&*long], "/*"),
            (&[&*many], "/*"),
            (&["/größe/"], "/*"),
            (&[], ""),
        ] {
            let mut response_headers = HeaderMap::new();
            for value in values {
                response_headers.append(HEADER, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
            let parsed = paths_in(&response_headers)
                .into_iter()
                .map(|path| match path {
                    Scope::Url(path) => path,
                    Scope::Prefix(path) => format!("{path}*"),
                    other => format!("{other:?}"),
                });
            assert_eq!(parsed.collect::<Vec<_>>().join(" "), expected, "{values:?}");
        }
    }

    #[test]
    fn one_task_per_site_batches_pending_purges() {
        let pending = PendingPurges::default();
        let url = |n: usize| Scope::Url(format!("//a.test/{n}"));
        let add = |site, n| pending.add(site, [url(n)].into_iter(), "POST /");
        let batch =
            |scopes: &[Scope]| Some((scopes.iter().cloned().collect(), "POST /".to_owned()));
        assert!(add("a", 1) && !add("a", 2) && add("b", 3));
        assert_eq!(pending.next("a"), batch(&[url(1), url(2)]));
        assert!(!add("a", 4), "the task is still running");
        assert_eq!(pending.next("a"), batch(&[url(4)]));
        assert_eq!(pending.next("a"), None);
        assert!(pending.add("a", (0..=SCOPES_MAX).map(url), "POST /"));
        assert_eq!(pending.next("a"), batch(&[Scope::All]));
    }
}
