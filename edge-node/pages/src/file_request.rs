//! Recognises a browser's request for a file of a page. No I/O.

use http::{StatusCode, header};
use runtime::{forwarded::HeaderSource, headers::HeaderText as _};
use upstream::shield::page_files::{FILE_BYTES_MAX, FileKind, PageFile};

use super::Delivery;

/// Maximum length of a file's target and of its `Accept`.
const TEXT_BYTES_MAX: usize = 300;
/// The request headers that a file may vary by: an edge can tell their values from the request for the page.
const KNOWN_HEADERS: [&str; 4] = ["accept", "accept-encoding", "accept-language", "origin"];

/// Returns the target of the referring page and the requested file, if both are on one host and any visitor may get the
/// file.
pub(super) fn parse<'a>(delivery: &Delivery<'a, impl HeaderSource>) -> Option<(&'a str, PageFile)> {
    let Delivery {
        url,
        visitor,
        headers,
        stored,
        ..
    } = *delivery;
    let text = |name| str::from_utf8(headers.values(name).next()?).ok();
    let destination = text("sec-fetch-dest")?;
    let kind = FileKind::ALL
        .into_iter()
        .find(|kind| kind.destination() == destination)?;
    let page = text("referer")?
        .strip_prefix(visitor.scheme.label())?
        .strip_prefix("://")?;
    let page = page.strip_prefix(&*visitor.host)?;
    let content_type = stored.headers.text(header::CONTENT_TYPE);
    let mut varies_by = stored.selected_by.iter().map(|(name, _)| name.as_str());
    let accept = text("accept").filter(|_| varies_by.clone().any(|name| name == "accept"));
    let is_needed = page.starts_with('/')
        // A prefetch is for another page.
        && text("sec-purpose").is_none()
        && is_plain(url.target)
        && accept.is_none_or(|accept| accept.len() <= TEXT_BYTES_MAX)
        && suits(kind, content_type.unwrap_or_default());
    let is_shared = stored.status == StatusCode::OK
        && stored.part.is_none()
        && stored.freshness.is_shareable()
        && stored.length.is_none_or(|length| length <= FILE_BYTES_MAX)
        && varies_by.all(|name| KNOWN_HEADERS.contains(&name));
    (is_needed && is_shared).then(|| {
        let file = PageFile {
            target: url.target.to_owned(),
            kind,
            is_cors: text("sec-fetch-mode") == Some("cors"),
            accept: accept.map(str::to_owned),
        };
        (page, file)
    })
}

/// Checks whether a target is short, and means the same when it is written in a `Link` header.
pub fn is_plain(target: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !br#"<>"\`#"#.contains(&byte);
    // Two slashes at the start would name a host.
    target.len() <= TEXT_BYTES_MAX && !target.starts_with("//") && target.bytes().all(is_allowed)
}

/// Checks whether a browser would use a response of this type as a file of that kind.
fn suits(kind: FileKind, content_type: &str) -> bool {
    match kind {
        FileKind::Style => content_type.starts_with("text/css"),
        FileKind::Script => content_type.contains("script"),
        _ => !content_type.starts_with("text/html"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_cannot_name_another_host_or_end_a_link() {
        for (target, expected) in [
            ("/a.css?v=1,2;3", true),
            ("//other.test/a.css", false),
            ("/\\other.test/a.css", false),
            ("/a.css>;rel=preload,<https://other.test/", false),
            ("/ä.css", false),
        ] {
            assert_eq!(is_plain(target), expected, "{target}");
        }
    }
}
