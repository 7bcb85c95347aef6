//! Keeps a request from another site cross-site through a challenge. The reload comes from the challenge page, so a browser
//! adds its `SameSite=Strict` cookies. A cookie of the challenge tells every edge which cookies the first request had. Pure.

use cache::headers::cookie::{self, CHALLENGE, cookies};
use fetch::CrossSiteCookie;
use http::{HeaderMap, HeaderName, HeaderValue};

/// How long a browser may take for a challenge, in seconds.
const COOKIE_TTL_S: u64 = 600;
/// The most cookies that browsers keep for a site.
const COOKIES_MAX: usize = 180;
/// Number of hex digits that stand for a URL or the name of a cookie.
const HASH_DIGITS: usize = 8;

pub(super) const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Makes the `headers` of a request for the page `target` cross-site again, if it is the reload of such a request. Returns
/// the cookie for the response to a cross-site request.
pub(super) fn restore(target: &str, headers: &mut HeaderMap) -> Option<CrossSiteCookie> {
    let initiator = headers.get(SEC_FETCH_SITE)?;
    let is_cross_site = initiator == "cross-site";
    // Each URL has its own cookie, because several tabs may be challenged at once.
    let own_name = format!("{CHALLENGE}_{}", hash(target.as_bytes()));
    let own = cookies(headers).find(|(name, _)| *name == own_name.as_bytes());
    let first_names = own.map(|(_, value)| String::from_utf8_lossy(value).into_owned());
    if !is_cross_site {
        let first_names = first_names
            .as_ref()
            .filter(|_| initiator == "same-origin")?;
        headers.insert(SEC_FETCH_SITE, HeaderValue::from_static("cross-site"));
        cookie::retain(headers, |name| {
            cookie::is_own(name) || first_names.split('.').any(|first| first == hash(name))
        });
    }
    let names = cookies(headers).filter(|(name, _)| !cookie::is_own(name));
    let names = Vec::from_iter(names.take(COOKIES_MAX).map(|(name, _)| hash(name)));
    let set = |value: &str, ttl_s: u64| {
        let line = format!("{own_name}={value}; Path=/; Max-Age={ttl_s}; SameSite=Lax; HttpOnly");
        HeaderValue::try_from(line).expect("hashes are visible ASCII")
    };
    Some(CrossSiteCookie {
        with_challenge: set(&names.join("."), COOKIE_TTL_S),
        removal: first_names.map(|_| set("", 0)),
    })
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
        assert!(restore("/page", &mut request("none", "lax=1")).is_none());
        let first = restore("/page", &mut request("cross-site", "lax=1")).unwrap();
        assert!(first.removal.is_none());
        let (own, _) = first
            .with_challenge
            .to_str()
            .unwrap()
            .split_once(';')
            .unwrap();
        for (target, initiator, is_restored) in [
            ("/page", "same-origin", true),
            ("/page", "none", false),
            ("/other", "same-origin", false),
        ] {
            let mut headers = request(initiator, &format!("lax=1; strict=2; {own}"));
            let unchanged = headers.clone();
            let second = restore(target, &mut headers);
            if is_restored {
                assert_eq!(headers, request("cross-site", &format!("lax=1; {own}")));
                let second = second.unwrap();
                assert_eq!(second.with_challenge, first.with_challenge);
                assert!(second.removal.is_some());
            } else {
                assert!(second.is_none() && headers == unchanged);
            }
        }
    }
}
