//! Signed links in the format of Bunny's token authentication. No I/O.
//!
//! The token is in the query (`/a.mp4?token=…&expires=…`), or in a first path segment that relative URLs inherit
//! (`/bcdn_token=…&expires=…/a.mp4`).

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr};

use aws_lc_rs::{digest, hmac};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::Uri;
use memchr::memmem;
use settings::{network::masked, path::decoded};

use crate::path_pattern::escape;

const IN_PATH: &str = "/bcdn_token=";
const TOKEN_PATH: &str = "token_path";
const IGNORE_PARAMETERS: &str = "token_ignore_params";
const COUNTRIES: &str = "token_countries";
const BLOCKED_COUNTRIES: &str = "token_countries_blocked";
/// The parameter with a player's statistics (CTA-5004). It differs for each request, so it is not forwarded.
const PLAYER_DATA: &str = "CMCD";
/// The prefixes of the parameters that players add to the URL of a playlist.
const PLAYER_PREFIXES: [&str; 2] = ["_HLS_", "_DASH_"];
/// ASCII in the order of JavaScript's `localeCompare`, by which Bunny's signer for Node sorts parameters.
const LOCALE_ORDER: &str =
    " _-,;:!?.'\"()[]{}@*/\\&#%`^+<=>|~$0123456789abcdefghijklmnopqrstuvwxyz";
/// The signed fields have no separators. With a fixed length of `expires`, no digit can move there from the path.
const EXPIRES_DIGITS: usize = 10;
/// Length of a SHA-256 value in unpadded Base64.
const MAC_CHARS: usize = 43;

/// The token of a request, and the values that it signs.
#[derive(Clone, Debug, Default)]
pub struct SignedLink {
    token: String,
    expires: String,
    path: String,
    /// All other parameters, decoded.
    parameters: BTreeMap<String, String>,
    /// Whether a parameter is repeated or could be read as two.
    is_ambiguous: bool,
    /// The token as it was sent: a path segment with its leading slash, or query parameters.
    text: String,
}

/// Why a signed link is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkError {
    /// The token does not match, or is not for this visitor.
    Invalid,
    /// The token matches, but has expired.
    Expired,
}

/// The visitor who presents a link.
#[derive(Clone, Copy, Debug)]
pub struct Bearer<'a> {
    /// The visitor's address.
    pub address: IpAddr,
    /// The visitor's country, if known.
    pub country: Option<&'a str>,
    /// The current Unix time in seconds.
    pub now_s: u64,
}

impl SignedLink {
    /// Takes the token out of a request target. Returns the target without it, or `None` if it has none.
    pub fn split(target: &str) -> Option<(String, Self)> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (in_path, path) = if path.starts_with(IN_PATH) {
            path[1..].split_at(path[1..].find('/')?)
        } else {
            ("", path)
        };
        let mut link = Self {
            path: path.to_owned(),
            ..Self::default()
        };
        let mut kept = Vec::new();
        let mut own = Vec::new();
        for pair in in_path
            .split('&')
            .chain(query.split('&'))
            .filter(|pair| !pair.is_empty())
        {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let [name, value] = [name, value].map(|text| decoded(&text.replace('+', " ")));
            link.is_ambiguous |= name.is_none() || value.is_none();
            let name = name.unwrap_or_default();
            let value = value.unwrap_or_default();
            link.is_ambiguous |= name.contains(|c: char| c.is_control() || matches!(c, '&' | '='))
                || value.contains("&token_");
            let is_own =
                matches!(&*name, "token" | "bcdn_token" | "expires") || name.starts_with("token_");
            if is_own {
                own.push(pair)
            } else {
                kept.extend((name != PLAYER_DATA).then_some(pair))
            }
            let is_repeated = match &*name {
                "token" | "bcdn_token" => !std::mem::replace(&mut link.token, value).is_empty(),
                "expires" => !std::mem::replace(&mut link.expires, value).is_empty(),
                _ => link.parameters.insert(name, value).is_some(),
            };
            link.is_ambiguous |= is_repeated;
        }
        link.text = match in_path {
            "" => own.join("&"),
            segment => format!("/{segment}"),
        };
        let separator = if kept.is_empty() { "" } else { "?" };
        let target = [path, separator, &kept.join("&")].concat();
        (!link.token.is_empty()).then_some((target, link))
    }

    /// Returns the path prefix that the token is for, if it is not for one path. The caller must check it.
    pub fn token_path(&self) -> Option<&str> {
        self.parameters.get(TOKEN_PATH).map(String::as_str)
    }

    /// Returns `target` with this token, in the place where it was sent. Returns `None` if the target has a token
    /// already, or if this one is not for its path.
    pub fn attach_to(&self, target: &str) -> Option<String> {
        let (url, fragment) = target.split_at(target.find('#').unwrap_or(target.len()));
        let path = url.split('?').next()?;
        let is_covered = match self.token_path() {
            Some(prefix) => path.starts_with(prefix) || decoded(path)?.starts_with(prefix),
            None => path == self.path,
        };
        let separator = if url.contains('?') { "&" } else { "?" };
        (is_covered && !has_token(url.as_bytes(), true)).then(|| {
            if self.text.starts_with('/') {
                [&self.text, target].concat()
            } else {
                [url, separator, &self.text, fragment].concat()
            }
        })
    }

    /// Verifies the token. With `legacy`, one of Bunny's older format is accepted too.
    ///
    /// # Errors
    ///
    /// No key gives this token, or it has expired.
    pub fn verify(&self, keys: &[&str], legacy: bool, bearer: Bearer<'_>) -> Result<(), LinkError> {
        let lists = |name| {
            let list = self.parameters.get(name).filter(|list| !list.is_empty())?;
            let is_own = |code: &str| {
                bearer
                    .country
                    .is_some_and(|own| own.eq_ignore_ascii_case(code.trim()))
            };
            Some(list.split(',').any(is_own))
        };
        // Some signers decode the path first.
        let plain = decoded(&self.path).filter(|plain| *plain != self.path && !plain.contains('%'));
        let paths = self
            .token_path()
            .map_or([Some(&*self.path), plain.as_deref()], |path| {
                [Some(path), None]
            });
        let forms = self.signed_parameters();
        let is_signed = |key: &&str| {
            paths.into_iter().flatten().any(|path| {
                let mut signed = forms.iter().map(|parameters| Signed {
                    key,
                    path,
                    parameters,
                });
                signed.any(|signed| self.matches(signed, legacy, bearer.address))
            })
        };
        let is_valid = !self.is_ambiguous
            && self.expires.len() == EXPIRES_DIGITS
            && self.expires.bytes().all(|byte| byte.is_ascii_digit())
            && lists(COUNTRIES) != Some(false)
            && lists(BLOCKED_COUNTRIES) != Some(true)
            && keys.iter().any(is_signed);
        match self.expires.parse::<u64>() {
            Ok(expires) if is_valid && bearer.now_s <= expires => Ok(()),
            Ok(_) if is_valid => Err(LinkError::Expired),
            _ => Err(LinkError::Invalid),
        }
    }

    fn matches(&self, signed: Signed<'_>, legacy: bool, address: IpAddr) -> bool {
        let equals = |expected: &str| {
            // Comparing hashes takes the same time wherever the tokens differ.
            blake3::hash(expected.as_bytes()) == blake3::hash(self.token.as_bytes())
        };
        if let Some(mac) = self.token.strip_prefix("HS256-") {
            return equals(&self.token(signed, (mac.len() > MAC_CHARS).then_some(address)));
        }
        let addresses = [String::new(), address.to_canonical().to_string()];
        legacy
            && addresses.iter().any(|address| {
                let text = [
                    signed.key,
                    signed.path,
                    &self.expires,
                    address,
                    signed.parameters,
                ]
                .concat();
                equals(&URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, text.as_bytes())))
            })
    }

    fn token(&self, signed: Signed<'_>, address: Option<IpAddr>) -> String {
        let Signed {
            key,
            path,
            parameters,
        } = signed;
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()));
        mac.update(path.as_bytes());
        mac.update(self.expires.as_bytes());
        match address.map(|address| address.to_canonical()) {
            Some(IpAddr::V4(address)) => mac.update(&address.octets()),
            Some(address) => {
                if let IpAddr::V6(network) = masked(address, 64) {
                    mac.update(&network.octets());
                }
            }
            None => {}
        }
        mac.update(parameters.as_bytes());
        let bound = if address.is_some() { "1-" } else { "" };
        format!("HS256-{bound}{}", URL_SAFE_NO_PAD.encode(mac.sign()))
    }

    /// Returns the texts that a signer may have made of the parameters, starting with this program's.
    fn signed_parameters(&self) -> Vec<String> {
        let ignores = self
            .parameters
            .get(IGNORE_PARAMETERS)
            .is_some_and(|value| value == "true");
        let counts = |name: &str| !ignores || [IGNORE_PARAMETERS, TOKEN_PATH].contains(&name);
        let by_bytes: Vec<_> = self
            .parameters
            .iter()
            .filter(|(name, _)| counts(name))
            .collect();
        let mut by_locale = by_bytes.clone();
        by_locale.sort_by_cached_key(|(name, _)| locale_key(name));
        let mut forms = Vec::new();
        for has_player_parameters in [true, false] {
            for pairs in [&by_bytes, &by_locale] {
                let signed = pairs
                    .iter()
                    .filter(|(name, _)| has_player_parameters || !is_from_player(name));
                let signed: Vec<_> = signed
                    .map(|(name, value)| format!("{name}={value}"))
                    .collect();
                forms.push(signed.join("&"));
            }
        }
        forms.dedup();
        forms
    }
}

/// The inputs of a signature, besides the expiry time and the address.
#[derive(Clone, Copy)]
struct Signed<'a> {
    key: &'a str,
    path: &'a str,
    parameters: &'a str,
}

fn is_from_player(name: &str) -> bool {
    name == PLAYER_DATA
        || PLAYER_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// Returns a key that sorts names as `localeCompare` does: case only breaks ties, with lower case first.
fn locale_key(name: &str) -> (Vec<usize>, Vec<bool>) {
    let rank = |c: char| {
        LOCALE_ORDER
            .find(c.to_ascii_lowercase())
            .unwrap_or(c as usize)
    };
    name.chars().map(|c| (rank(c), c.is_uppercase())).unzip()
}

/// Returns a URL, or a text that ends with one, without the token of a signed link. The token is recognised by its form,
/// so this needs no site, and leaves an application's own `token` parameter alone.
pub fn without_token(url: &str) -> Cow<'_, str> {
    if !has_token(url.as_bytes(), true) {
        return Cow::Borrowed(url);
    }
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let (base, rest) = path.split_at(path.find(IN_PATH).unwrap_or(path.len()));
    let rest = rest.trim_start_matches('/');
    let (in_path, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let names = ["token=", "bcdn_token=", "expires=", "token_"];
    // A parameter such as `next` may hold a whole signed link.
    let is_token =
        |pair: &str| names.iter().any(|own| pair.starts_with(own)) || pair.contains("HS256-");
    let is_kept = |pair: &&str| !pair.is_empty() && !is_token(pair);
    let pairs = in_path.split('&').chain(query.split('&'));
    let query = pairs.filter(is_kept).collect::<Vec<_>>().join("&");
    let separator = if query.is_empty() { "" } else { "?" };
    Cow::Owned([base, path, separator, &query].concat())
}

/// Does the same as [`without_token`] for a header value.
pub fn value_without_token(url: &[u8]) -> Cow<'_, [u8]> {
    if !has_token(url, true) {
        return Cow::Borrowed(url);
    }
    let text = String::from_utf8_lossy(url);
    Cow::Owned(without_token(&text).into_owned().into_bytes())
}

/// Checks whether a URL has the token of a signed link, in either place. A token in the `legacy` format counts only on
/// request, because an application's own may look the same.
pub fn has_token(url: &[u8], legacy: bool) -> bool {
    let has = |text: &str| memmem::find(url, text.as_bytes()).is_some();
    let is_legacy = |pair: &[u8]| pair.strip_prefix(b"token=").map(<[u8]>::len) == Some(MAC_CHARS);
    let has_legacy = || has("expires=") && url.split(|byte| b"?&".contains(byte)).any(is_legacy);
    let marks = ["token=HS256-", "token%3DHS256-", "bcdn_token="];
    url.contains(&b'=') && (marks.into_iter().any(has) || legacy && has_legacy())
}

/// The scope and expiry time of a signed link.
#[derive(Clone, Debug, Default)]
pub struct Grant {
    /// The last Unix time in seconds at which the link is valid.
    pub expires: u64,
    /// A path prefix for which the token is valid, instead of one path.
    pub token_path: Option<String>,
    /// The only address, or IPv6 /64, for which the link is valid.
    pub address: Option<IpAddr>,
    /// The only countries in which the link is valid.
    pub countries: Vec<String>,
    /// Whether the token goes into the path, so that relative URLs inherit it.
    pub in_path: bool,
}

/// Signs a URL or a path.
///
/// # Errors
///
/// The URL is invalid, or an edge would refuse the link.
pub fn sign(key: &str, url: &str, grant: &Grant) -> Result<String, String> {
    let mut escaped = String::new();
    escape(url.trim().as_bytes(), b"", &mut escaped);
    let uri = escaped
        .parse::<Uri>()
        .ok()
        .filter(|uri| uri.path().starts_with('/'));
    let uri = uri.ok_or("expected a URL such as https://example.com/a.mp4, or a path")?;
    let path = uri.path();
    let expires = grant.expires.to_string();
    let mut pairs: Vec<_> = uri.query().map(str::to_owned).into_iter().collect();
    let countries = (!grant.countries.is_empty()).then(|| grant.countries.join(",").to_uppercase());
    for (name, value) in [(COUNTRIES, &countries), (TOKEN_PATH, &grant.token_path)] {
        if let Some(value) = value {
            let mut pair = format!("{name}=");
            escape(value.as_bytes(), b"%/&+=?#", &mut pair);
            pairs.push(pair);
        }
    }
    pairs.push(format!("expires={expires}"));
    let pairs = pairs.join("&");
    let link = SignedLink::split(&format!("{path}?token=x&{pairs}"));
    let (_, link) = link
        .filter(|(_, link)| !link.is_ambiguous)
        .ok_or("the query repeats a name or has a token already; sign the URL without it")?;
    let covered = link.token_path().unwrap_or(path);
    if !covered.starts_with('/')
        || !path.starts_with(covered)
            && !decoded(path).is_some_and(|path| path.starts_with(covered))
    {
        return Err(format!("{path} does not start with the prefix {covered:?}"));
    }
    if expires.len() != EXPIRES_DIGITS {
        return Err("the expiry time must be between 2002 and 2286".to_owned());
    }
    let signed = Signed {
        key: key.trim(),
        path: covered,
        parameters: &link.signed_parameters()[0],
    };
    let token = link.token(signed, grant.address);
    let base = uri.scheme().zip(uri.authority());
    let base = base
        .map(|(scheme, host)| format!("{scheme}://{host}"))
        .unwrap_or_default();
    Ok(if grant.in_path {
        format!("{base}{IN_PATH}{token}&{}{path}", pairs.replace('/', "%2F"))
    } else {
        format!("{base}{path}?token={token}&{pairs}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "HS256-htH-4lAxXI9pD5pMODdJ927Jr8oTBIk8_VKluL2UUq0";
    const PREFIX: &str = "HS256-f__lMEZVWV8JzLksMk1rsLO5_aONc7Gflk5APfGXC0s";
    const V4: &str = "HS256-1-WREQtBODe3HEXw2DyqUtwUf05t1CSB1bnf3gkK4GZ6A";
    const V6: &str = "HS256-1-6fBedcehbjAi0J06bzZk5hFSiLPqU6XVOzJSSpPxdVM";
    const LEGACY: &str = "a-WYwg7xAOOrKQNOYxFt-S28jjwAzUiDSd3qUHjMqp0";

    /// Returns the target without the token, if the link is valid for a visitor in Germany.
    fn verify(target: &str, address: &str, legacy: bool) -> Result<String, LinkError> {
        let (clean, link) = SignedLink::split(target).unwrap();
        let bearer = Bearer {
            address: address.parse().unwrap(),
            country: Some("DE"),
            now_s: 1_900_000_000,
        };
        let keys = ["old", "example-key"];
        link.verify(&keys, legacy, bearer).map(|()| clean)
    }

    #[test]
    fn known_tokens_are_accepted() {
        let query = |token| format!("/v/a.mp4?token={token}&expires=2000000000");
        for (token, address, is_valid) in [
            (PLAIN, "::1", true),
            (V4, "203.0.113.7", true),
            (V4, "::ffff:203.0.113.7", true),
            (V4, "203.0.113.8", false),
            (V6, "2001:db8:1:2::77", true),
            (V6, "2001:db8:1:3::9", false),
            (LEGACY, "::1", false),
        ] {
            let expected = is_valid.then(|| "/v/a.mp4".to_owned());
            assert_eq!(
                verify(&query(token), address, false).ok(),
                expected,
                "{token} {address}"
            );
        }
        assert!(verify(&query(LEGACY), "::1", true).is_ok());
        let in_path =
            format!("/bcdn_token={PREFIX}&token_path=%2Fv%2F&w=a%20b&expires=2000000000/v/1.ts");
        assert_eq!(verify(&in_path, "::1", false).unwrap(), "/v/1.ts?w=a%20b");
    }

    #[test]
    fn a_player_may_add_its_own_parameters() {
        for (added, expected) in [
            (
                "_HLS_msn=7&_HLS_part=2",
                Some("/v/a.mp4?_HLS_msn=7&_HLS_part=2"),
            ),
            ("CMCD=bl%3D100%2Csid%3D%22a%22", Some("/v/a.mp4")),
            ("_HLS_msn=7&width=2", None),
        ] {
            let target = format!("/v/a.mp4?token={PLAIN}&expires=2000000000&{added}");
            assert_eq!(verify(&target, "::1", false).ok().as_deref(), expected);
        }
    }

    #[test]
    fn parameters_may_be_signed_in_the_order_of_javascript() {
        let query = "a_b=1&a1=2&b=3&B=4&Width=5";
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"example-key");
        let mac =
            URL_SAFE_NO_PAD.encode(hmac::sign(&key, format!("/a2000000000{query}").as_bytes()));
        let target = format!("/a?token=HS256-{mac}&expires=2000000000&{query}");
        assert_eq!(verify(&target, "::1", false), Ok(format!("/a?{query}")));
    }

    #[test]
    fn a_token_is_attached_only_to_paths_that_it_covers() {
        let token = "token=HS256-a&token_path=%2Fv%2F&expires=1";
        for (sent, target, expected) in [
            ("/bcdn_@/v/a", "/v/b?c", "/bcdn_@/v/b?c"),
            ("/v/a?@", "/v/b?c#d", "/v/b?c&@#d"),
            ("/v/a?@", "/other", ""),
            ("/v/a?@", "/v/b?token=HS256-b", ""),
        ] {
            let (_, link) = SignedLink::split(&sent.replace('@', token)).unwrap();
            let attached = link.attach_to(target).unwrap_or_default();
            assert_eq!(attached, expected.replace('@', token));
        }
    }

    #[test]
    fn tokens_are_removed_from_urls() {
        for (url, expected) in [
            (format!("/a?token={PLAIN}&expires=1"), "/a"),
            (
                format!("GET /a?b=1&token={V4}&token_path=%2F&expires=1&c"),
                "GET /a?b=1&c",
            ),
            (
                format!("https://a.test/a?expires=1&token={LEGACY}"),
                "https://a.test/a",
            ),
            (
                format!("http://a.test/bcdn_token={LEGACY}&expires=1/v/a?b"),
                "http://a.test/v/a?b",
            ),
            (
                format!("http://a.test/bcdn_token={PREFIX}&expires="),
                "http://a.test",
            ),
            (
                format!("/login?a=1&next=%2Fv%3Ftoken%3D{PLAIN}"),
                "/login?a=1",
            ),
            (format!("/play?src=/v?token={PLAIN}&expires=1"), "/play"),
            (
                "/reset?token=mine&expires=1".to_owned(),
                "/reset?token=mine&expires=1",
            ),
        ] {
            assert_eq!(without_token(&url), expected, "{url}");
        }
    }

    #[test]
    fn changed_links_are_refused() {
        let signed = |url, countries: &[&str], expires| {
            let countries = countries.iter().map(|code| (*code).to_owned()).collect();
            sign(
                "example-key",
                url,
                &Grant {
                    expires,
                    countries,
                    ..Grant::default()
                },
            )
            .unwrap()
        };
        let later = 2_000_000_000;
        assert!(signed("/v/a.mp4", &[], later).contains(PLAIN));
        assert_eq!(
            verify(&signed("/é x?a=1", &["fr", "de"], later), "::1", false).unwrap(),
            "/%C3%A9%20x?a=1"
        );
        assert_eq!(
            verify(&signed("/a", &[], 1_800_000_000), "::1", false),
            Err(LinkError::Expired)
        );
        let invoice = signed("/invoice/12", &[], later);
        let french = signed("/a?a=1", &["FR"], later);
        for changed in [
            invoice
                .replace("/12?", "/1?")
                .replace("expires=", "expires=2"),
            format!("{invoice}&a=1"),
            format!("{invoice}&expires=2000000000"),
            french.replace("&token_countries=", "%26token_countries%3D"),
            french.replace("a=1&token_countries", "a%3D1%26token_countries"),
            french,
        ] {
            assert_eq!(
                verify(&changed, "::1", false),
                Err(LinkError::Invalid),
                "{changed}"
            );
        }
    }
}
