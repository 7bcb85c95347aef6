//! The `Cookie` request header (RFC 6265 §4.2.1).

use std::sync::LazyLock;

use http::{HeaderMap, header};

use super::{NameList, split_once};

/// The cookie of a solved browser challenge. The names of all [own](is_own) cookies start like this.
pub const CHALLENGE: &str = "cdn_challenge";

/// Cookies that applications do not personalise pages by.
static HARMLESS: LazyLock<NameList> =
    LazyLock::new(|| NameList::parse(include_str!("../../data/harmless-cookies.txt")));

/// Cookies that can change a page, but not a static file.
static FOR_PAGES: LazyLock<NameList> =
    LazyLock::new(|| NameList::parse(include_str!("../../data/page-cookies.txt")));

/// Returns the cookies of a request as names and values, in order. A pair without `=` is a name with an empty value.
pub fn cookies(headers: &HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    let lines = headers.get_all(header::COOKIE).iter();
    lines.flat_map(|line| pairs(line.as_bytes()))
}

/// Removes the cookies whose names `keeps` rejects. The others keep their spelling.
pub fn retain(headers: &mut HeaderMap, keeps: impl Fn(&[u8]) -> bool) {
    if cookies(headers).all(|(name, _)| keeps(name)) {
        return;
    }
    let lines = headers.get_all(header::COOKIE).iter();
    let all = lines.flat_map(|line| line.as_bytes().split(|b| *b == b';'));
    let kept = all.filter(|pair| pairs(pair).any(|(name, _)| keeps(name)));
    let kept: Vec<_> = kept.map(<[u8]>::trim_ascii).collect();
    match http::HeaderValue::try_from(kept.join(&b"; "[..])) {
        Ok(line) if !line.is_empty() => drop(headers.insert(header::COOKIE, line)),
        _ => drop(headers.remove(header::COOKIE)),
    }
}

/// Returns the names and values in one `Cookie` header.
pub(crate) fn pairs(line: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    line.split(|b| *b == b';')
        .map(<[u8]>::trim_ascii)
        .filter(|pair| !pair.is_empty())
        .map(|pair| split_once(pair, b'=').unwrap_or((pair, &b""[..])))
        .map(|(name, value)| (name.trim_ascii(), value.trim_ascii()))
}

/// Checks whether `name` is that of a cookie for edges. The origin does not get these.
pub fn is_own(name: &[u8]) -> bool {
    name.starts_with(CHALLENGE.as_bytes())
}

/// Checks whether `name` is that of a well-known harmless cookie, or of one for edges.
pub(crate) fn is_harmless(name: &[u8]) -> bool {
    is_own(name) || is_in(&HARMLESS, name)
}

/// Checks whether `name` is that of a well-known consent, marketing or load balancer cookie.
pub(crate) fn is_for_pages(name: &[u8]) -> bool {
    is_in(&FOR_PAGES, name)
}

fn is_in(list: &NameList, name: &[u8]) -> bool {
    list.candidates(name)
        .iter()
        .any(|known| match known.as_bytes() {
            [prefix @ .., b'*'] => name.starts_with(prefix),
            exact => name == exact,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn harmless_cookies_are_known_by_name() {
        for name in ["_fbp", "hubspotutk", "OptanonConsent", "AWSALB"] {
            assert!(is_for_pages(name.as_bytes()), "{name}");
            assert!(!is_harmless(name.as_bytes()), "{name}");
        }
        for name in ["_ga", "_ga_X1", "__utma", "_pk_id.1.ab"] {
            assert!(is_harmless(name.as_bytes()), "{name}");
        }
        for name in [
            "",
            "_gateway_session",
            "_GA",
            "x_ga",
            "__Host-id",
            "_fbp2",
            "AWSELBAuthSessionCookie-0",
        ] {
            assert!(!is_for_pages(name.as_bytes()), "{name}");
            assert!(!is_harmless(name.as_bytes()), "{name}");
        }
    }

    #[test]
    fn splits_cookies_in_one_header_or_several() {
        let mut headers = HeaderMap::new();
        for line in ["a=1; b=x=y;c", " ; d = 4 ;a=2", ""] {
            headers.append(header::COOKIE, line.parse().unwrap());
        }
        let found: Vec<_> = cookies(&headers)
            .map(|(name, value)| [name, value].map(|b| str::from_utf8(b).unwrap()))
            .collect();
        let expected = [["a", "1"], ["b", "x=y"], ["c", ""], ["d", "4"], ["a", "2"]];
        assert_eq!(found, expected);
    }
}
