//! Removes credentials and values from a request before it is sampled. The results are printable ASCII. Pure.

use std::fmt::Write as _;

use site::privacy::Privacy;

/// Maximum size of a path with its parameter names, of one header, and of all headers of a message.
const TARGET_BYTES_MAX: usize = 512;
const VALUE_BYTES_MAX: usize = 300;
const HEADERS_BYTES_MAX: usize = 1_536;
/// Maximum size of the name of a parameter, a cookie or a header.
const NAME_BYTES_MAX: usize = 64;
/// The request headers whose values are kept.
const KEPT_IN_REQUESTS: [&str; 4] = ["user-agent", "accept", "origin", "sec-fetch-dest"];
/// The response headers whose values are kept.
const KEPT_IN_RESPONSES: [&str; 9] = [
    "content-type",
    "cache-control",
    "cdn-cache-control",
    "surrogate-control",
    "vary",
    "date",
    "expires",
    "last-modified",
    "access-control-allow-origin",
];
/// The response headers that are kept without their values.
const NAMED_IN_RESPONSES: [&str; 4] = ["set-cookie", "etag", "location", "www-authenticate"];

/// Returns a request target without the values of its parameters, also those in path segments.
pub(super) fn target(target: &str) -> String {
    let target = target.split('#').next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let segments = path.split('/').map(|segment| {
        let ends = ["=", "%3D", "%3d"].map(|sign| Some(segment.find(sign)? + sign.len()));
        &segment[..ends.into_iter().flatten().min().unwrap_or(segment.len())]
    });
    let mut kept = Vec::from_iter(segments).join("/");
    if !query.is_empty() {
        kept.push('?');
        kept.push_str(&names(query.as_bytes(), b'&', "&"));
    }
    printable(kept.as_bytes(), TARGET_BYTES_MAX)
}

/// Returns the request headers as lines, most of them without a value.
pub(super) fn request_headers(lines: &[u8], privacy: Privacy) -> String {
    headers(lines, |name, value| match name {
        "user-agent" if !privacy.user_agent => Some(String::new()),
        "origin" if !privacy.referer => Some(String::new()),
        "cookie" if privacy.cookies => Some(names(value, b';', "; ")),
        _ if KEPT_IN_REQUESTS.contains(&name) => Some(printable(value, VALUE_BYTES_MAX)),
        _ => Some(String::new()),
    })
}

/// Returns the response headers that decide about caching, as lines.
pub(super) fn response_headers(lines: &[u8], privacy: Privacy) -> String {
    headers(lines, |name, value| match name {
        // The value is usually the request's `Origin`.
        "access-control-allow-origin" if !privacy.referer => None,
        _ if KEPT_IN_RESPONSES.contains(&name) => Some(printable(value, VALUE_BYTES_MAX)),
        _ => NAMED_IN_RESPONSES.contains(&name).then(String::new),
    })
}

/// Checks whether the sample has the value of this request header.
pub(super) fn keeps_value(name: &str, privacy: Privacy) -> bool {
    match name {
        "user-agent" => privacy.user_agent,
        "origin" => privacy.referer,
        _ => KEPT_IN_REQUESTS.contains(&name),
    }
}

/// Rewrites header lines. `value_of` gets each name in lower case, and returns the value to keep.
fn headers(lines: &[u8], value_of: impl Fn(&str, &[u8]) -> Option<String>) -> String {
    let mut kept = String::new();
    for line in lines.split(|byte| *byte == b'\n') {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            continue;
        };
        let name = printable(&line[..colon], NAME_BYTES_MAX).to_ascii_lowercase();
        if let Some(value) = value_of(&name, line[colon + 1..].trim_ascii())
            && kept.len() + name.len() + value.len() < HEADERS_BYTES_MAX
        {
            kept.extend([&*name, ":", &value, "\n"]);
        }
    }
    kept
}

/// Returns the names in a list of pairs, each with its `=`. A member without a value may itself be a secret, such as a
/// token in Base64, so it is left out.
fn names(list: &[u8], separator: u8, joint: &str) -> String {
    let names = list.split(|byte| *byte == separator).filter_map(|pair| {
        let pair = pair.trim_ascii();
        let end = pair.iter().position(|byte| *byte == b'=')?;
        let has_value = pair[end..].iter().any(|byte| *byte != b'=');
        (has_value && end <= NAME_BYTES_MAX).then(|| printable(&pair[..=end], usize::MAX))
    });
    Vec::from_iter(names).join(joint)
}

/// Percent-encodes all bytes but printable ASCII, and cuts the result near `bytes_max`.
pub(crate) fn printable(text: &[u8], bytes_max: usize) -> String {
    let mut kept = String::new();
    for byte in text {
        if kept.len() >= bytes_max {
            break;
        }
        if (b' '..=b'~').contains(byte) {
            kept.push(char::from(*byte));
        } else {
            // Writing to a string does not fail.
            let _ = write!(kept, "%{byte:02X}");
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_loses_all_values() {
        for (sent, kept) in [
            ("/a/b.css", "/a/b.css"),
            ("/?p=1&token=SECRET", "/?p=&token="),
            ("/reset?SECRET", "/reset?"),
            ("/reset?SECRET==&a=b", "/reset?a="),
            ("/cart;jsessionid=SECRET/add", "/cart;jsessionid=/add"),
            ("/bcdn_token%3dSECRET/a.mp4", "/bcdn_token%3d/a.mp4"),
            ("/a#SECRET", "/a"),
            ("/é\u{9b}", "/%C3%A9%C2%9B"),
        ] {
            assert_eq!(target(sent), kept);
        }
    }

    #[test]
    fn headers_lose_their_values_and_follow_the_privacy_settings() {
        let sent = b"User-Agent:a\x1b[2J\nCookie:id=SECRET; SECRET\nAuthorization:Basic SECRET\n\
                     Referer:http://a.test/?SECRET\nOrigin:http://a.test\n";
        let kept =
            "user-agent:a%1B[2J\ncookie:id=\nauthorization:\nreferer:\norigin:http://a.test\n";
        assert_eq!(request_headers(sent, Privacy::default()), kept);
        let strict = Privacy {
            user_agent: false,
            referer: false,
            cookies: false,
            ..Privacy::default()
        };
        let names = "user-agent:\ncookie:\nauthorization:\nreferer:\norigin:\n";
        assert_eq!(request_headers(sent, strict), names);
        let response = b"HTTP/1.1 302 Found\r\nSet-Cookie: id=SECRET\r\nLocation: /?SECRET\r\n\
                         X-Token: SECRET\r\nVary: Cookie\r\n\r\n";
        let kept = "set-cookie:\nlocation:\nvary:Cookie\n";
        assert_eq!(response_headers(response, strict), kept);
    }

    proptest::proptest! {
        #[test]
        fn any_input_gives_short_printable_text(bytes: Vec<u8>, text: String) {
            let kept = request_headers(&bytes.repeat(50), Privacy::default()) + &target(&text.repeat(50));
            assert!(kept.len() <= HEADERS_BYTES_MAX + TARGET_BYTES_MAX + 4);
            assert!(kept.bytes().all(|byte| byte == b'\n' || (b' '..=b'~').contains(&byte)));
        }
    }
}
