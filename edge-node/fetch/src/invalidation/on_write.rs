//! `purge_on_write`: a write by an editor purges the site's pages. An edge cannot verify a session, so it ignores the
//! responses that show a refusal, and limits the rate of the rest.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use http::{HeaderMap, Method, StatusCode, header};
use purge::Scope;
use rule_engine::rules::PAGE_TAG;
use runtime::{headers::HeaderText as _, sync::locked, token_bucket::TokenBucket};
use tokio::time::{Instant, sleep};

use super::Invalidation;
use crate::request::SiteRequest;

/// Maximum number of a site's purges that an edge makes without a delay.
const BURST: f64 = 10.0;
/// The interval between further purges.
const INTERVAL: Duration = Duration::from_secs(6);
/// Texts that mark a redirect to a login form.
const LOGIN_MARKS: [&str; 3] = ["reauth=", "login.php", "/login?"];

/// The rate limits of the sites that were purged recently.
#[derive(Debug, Default)]
pub(super) struct Budgets(Mutex<HashMap<String, TokenBucket>>);

impl Budgets {
    /// Returns the delay before the next purge of `site`, or `None` if one is waiting already.
    fn reserve(&self, site: &str, now: Instant) -> Option<Duration> {
        let mut all = locked(&self.0);
        all.retain(|_, bucket| bucket.refill(now) < BURST);
        let full = TokenBucket::new(INTERVAL.as_secs_f64().recip(), BURST);
        let bucket = all.entry(site.to_owned()).or_insert(full);
        (bucket.refill(now) >= 0.0).then(|| {
            bucket.tokens -= 1.0;
            INTERVAL.mul_f64((-bucket.tokens).max(0.0))
        })
    }
}

impl Invalidation {
    /// Purges the site's pages if `purge_on_write` applies to a request and its response.
    pub(crate) async fn purge_on_write(
        &self,
        request: &SiteRequest,
        status: StatusCode,
        response: &HeaderMap,
    ) {
        let site = &request.site;
        let head = &request.head;
        let is_by_editor = || {
            site.purges_on_write(&request.settings, head.uri.query())
                && (request.is_authorized()
                    || site.session_cookie(&head.headers).is_some()
                    || response.contains_key(header::SET_COOKIE))
        };
        let is_write = site.purges_pages
            && is_accepted_write(&head.method, status, response)
            && (has_revalidated_pages(response) || is_by_editor());
        let reserve = || {
            self.write_budgets
                .reserve(&site.config.name, Instant::now())
        };
        let Some(delay) = is_write.then(reserve).flatten() else {
            return;
        };
        let own = self.clone();
        let site = site.clone();
        let cause = request.purge_cause();
        let purging = async move {
            let pages = [Scope::Tag(PAGE_TAG.to_owned())];
            own.purge_declared(&site, &pages, &cause).await;
        };
        if delay.is_zero() {
            return Box::pin(purging).await;
        }
        tokio::spawn(async move {
            sleep(delay).await;
            purging.await;
        });
    }
}

/// Checks whether a server action of Next.js has changed pages. Links load a page under other URLs than its own.
fn has_revalidated_pages(response: &HeaderMap) -> bool {
    let value = response.get("x-action-revalidated");
    // Until version 15, the value is a list of the paths, the tags and the cookies.
    value.is_some_and(|value| value == "1" || value.as_bytes().starts_with(b"[[],1"))
}

/// Checks whether the origin has carried out a write, as far as its response shows.
fn is_accepted_write(method: &Method, status: StatusCode, response: &HeaderMap) -> bool {
    let is_login = |location: &str| LOGIN_MARKS.iter().any(|mark| location.contains(mark));
    // A POST can be a read, by a method override. WordPress lists the methods that the visitor may use.
    let is_read = |method: &str| ["GET", "HEAD", "OPTIONS"].contains(&method.trim());
    !method.is_safe()
        && matches!(status.as_u16(), 200..=299 | 302 | 303)
        && !response.text(header::LOCATION).is_some_and(is_login)
        && !response
            .text(header::ALLOW)
            .is_some_and(|methods| methods.split(',').all(is_read))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_refusals_are_not_writes() {
        for (method, status, name, value, expected) in [
            ("POST", 201, "allow", "GET, POST", true),
            ("POST", 302, "location", "/wp-admin/post.php?post=1", true),
            ("GET", 302, "location", "/wp-admin/edit.php", false),
            ("POST", 302, "location", "/wp-login.php", false),
            ("POST", 302, "location", "/secret-door/?reauth=1", false),
            ("POST", 301, "location", "/", false),
            ("POST", 200, "allow", "GET", false),
            ("DELETE", 401, "allow", "GET, DELETE", false),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            let status = StatusCode::from_u16(status).unwrap();
            let found = is_accepted_write(&method.parse().unwrap(), status, &headers);
            assert_eq!(found, expected, "{method} {status} {value}");
        }
    }

    #[test]
    fn a_flood_of_writes_is_limited_but_the_last_one_is_followed_by_a_purge() {
        let budgets = Budgets::default();
        let start = Instant::now();
        let writes = (0..600).map(|n| start + Duration::from_millis(100 * n));
        let purges: Vec<_> = (writes.clone())
            .filter_map(|at| Some(at + budgets.reserve("a", at)?))
            .collect();
        assert_eq!(purges.len(), 20, "the burst, and ten in the minute");
        for at in writes {
            let is_soon_after = |purge: &Instant| (at..=at + INTERVAL).contains(purge);
            assert!(purges.iter().any(is_soon_after), "{:?}", at - start);
        }
        assert_eq!(
            budgets.reserve("b", start + 100 * INTERVAL),
            Some(Duration::ZERO)
        );
        assert_eq!(locked(&budgets.0).len(), 1, "idle sites are forgotten");
    }
}
