//! Keeps a request from another site cross-site through a challenge. The reload comes from the challenge page, so a browser
//! adds its `SameSite=Strict` cookies. A cookie of the challenge tells every edge which cookies the first request had. Pure.

use cache::headers::cookie::{self, CHALLENGE, cookies};
use http::{HeaderMap, HeaderName, HeaderValue};

/// How long a browser may take for a challenge, in seconds.
const COOKIE_TTL_S: u64 = 120;
/// The most cookies that browsers keep for a site.
const COOKIES_MAX: usize = 180;
/// Number of hex digits that stand for a URL or the name of a cookie.
const HASH_DIGITS: usize = 8;

pub(super) const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Makes the `headers` of a request for the page `target` cross-site again, if it may be the reload of such a request.
/// The cookie stays until it expires, because another window may have the same URL.
pub(super) fn restore(target: &str, headers: &mut HeaderMap) {
    let is_automatic = headers
        .get(SEC_FETCH_SITE)
        .is_some_and(|site| site == "same-origin")
        && !headers.contains_key("sec-fetch-user");
    if !is_automatic {
        return;
    }
    let own_name = cookie_name(target);
    let Some((_, first_names)) = cookies(headers).find(|(name, _)| *name == own_name.as_bytes())
    else {
        return;
    };
    let first_names = String::from_utf8_lossy(first_names).into_owned();
    headers.insert(SEC_FETCH_SITE, HeaderValue::from_static("cross-site"));
    cookie::retain(headers, |name| {
        cookie::is_own(name) || first_names.split('.').any(|first| first == hash(name))
    });
}

/// Returns the `Set-Cookie` for a challenge of the request for `target`, if that is cross-site.
pub(super) fn challenge_cookie(target: &str, headers: &HeaderMap) -> Option<HeaderValue> {
    headers
        .get(SEC_FETCH_SITE)
        .filter(|site| *site == "cross-site")?;
    let names = cookies(headers).filter(|(name, _)| !cookie::is_own(name));
    let names = Vec::from_iter(names.take(COOKIES_MAX).map(|(name, _)| hash(name))).join(".");
    let own_name = cookie_name(target);
    let line =
        format!("{own_name}={names}; Path=/; Max-Age={COOKIE_TTL_S}; SameSite=Lax; HttpOnly");
    HeaderValue::try_from(line).ok()
}

/// Each URL has its own cookie, because several tabs may be challenged at once.
fn cookie_name(target: &str) -> String {
    format!("{CHALLENGE}_{}", hash(target.as_bytes()))
}

fn hash(text: &[u8]) -> String {
    blake3::hash(text).to_hex()[..HASH_DIGITS].to_owned()
}

#[cfg(test)]
mod tests {
    use http::header::COOKIE;

    use super::*;

    fn request(initiator: &str, cookies: &str) -> HeaderMap {
        HeaderMap::from_iter([
            (SEC_FETCH_SITE, initiator.parse().unwrap()),
            (COOKIE, cookies.parse().unwrap()),
        ])
    }

    #[test]
    fn the_reload_of_a_cross_site_request_has_no_further_cookies() {
        assert!(challenge_cookie("/page", &request("none", "lax=1")).is_none());
        let set = challenge_cookie("/page", &request("cross-site", "lax=1")).unwrap();
        let (own, _) = set.to_str().unwrap().split_once(';').unwrap();
        for (target, initiator, is_click, is_restored) in [
            ("/page", "same-origin", false, true),
            ("/page", "same-origin", true, false),
            ("/page", "none", false, false),
            ("/other", "same-origin", false, false),
        ] {
            let mut headers = request(initiator, &format!("lax=1; strict=2; {own}"));
            if is_click {
                headers.insert("sec-fetch-user", HeaderValue::from_static("?1"));
            }
            let mut expected = headers.clone();
            if is_restored {
                expected = request("cross-site", &format!("lax=1; {own}"));
            }
            restore(target, &mut headers);
            assert_eq!(headers, expected);
        }
    }
}
