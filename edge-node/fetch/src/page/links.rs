//! Finds the files that a page, style sheet or module makes every browser load.
//!
//! A link counts only if it has the same host. Anything that a browser may skip is left out, such as lazy images and
//! alternatives. A file is *static* if it has the extension of its kind, and no query but a version.

use cache::{Cache, entry::Entry};
use html5gum::{DefaultEmitter, StartTag, Token, Tokenizer};
use http::{HeaderMap, Uri, header};
use pages::is_plain;
use runtime::{headers::HeaderText as _, task::spawn_blocking, timer::TimeLimit};
use upstream::shield::page_files::{FILES_MAX, FileKind, PageFile};

use crate::{
    invalidation::targets::resolve,
    media::body_start::{self, BodyCoding},
    request::page_file::is_plain_file,
};

/// How much of a body is read, before and after decompression.
pub(crate) const TEXT_BYTES_MAX: usize = 256 << 10;
/// How long to wait for a body that is still arriving. The files must be announced before the browser requests them.
const READ_TIMEOUT: TimeLimit = TimeLimit::from_millis(10);
/// Maximum number of images in a page. Later ones are not on the first screen.
const IMAGES_MAX: usize = 16;
/// A style sheet with more fonts, or more images, is a library, of which a page uses little.
const CSS_URLS_MAX: usize = 4;

/// A reference as it is written, the kind of file, and whether it is requested with CORS.
type Link = (String, FileKind, bool);

/// The type and the encoding of a body that can have links.
#[derive(Clone, Copy)]
pub(crate) struct Format {
    parse: fn(&str) -> Vec<Link>,
    coding: BodyCoding,
}

impl Format {
    /// Returns the format of a response with these headers, if it is HTML, CSS or JavaScript.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let parse = match headers.text(header::CONTENT_TYPE)?.split(';').next()? {
            "text/html" => html_links,
            "text/css" => css_links,
            "text/javascript" | "application/javascript" => module_links,
            _ => return None,
        };
        let coding = BodyCoding::of(headers)?;
        Some(Self { parse, coding })
    }

    /// Returns the links in the start of a body. Takes milliseconds.
    pub(crate) fn links(self, bytes: Vec<u8>) -> Vec<Link> {
        (self.parse)(&self.coding.text(bytes, TEXT_BYTES_MAX))
    }
}

/// Returns the static files that `entry` links to, if it is HTML, CSS or JavaScript. `base` and `host` are its URL.
pub(crate) async fn read(
    entry: &Entry,
    cache: &Cache,
    base: Uri,
    host: String,
) -> Option<Vec<PageFile>> {
    let format = Format::of(&entry.head.headers)?;
    let bytes = body_start::read(entry, cache, TEXT_BYTES_MAX, READ_TIMEOUT.get()).await?;
    let parsing = spawn_blocking(move || static_files(format.links(bytes), &base, &host));
    parsing.await.ok()
}

/// Resolves `links`, and returns those to files on the same host.
pub(crate) fn files(links: Vec<Link>, base: &Uri, host: &str) -> impl Iterator<Item = PageFile> {
    links
        .into_iter()
        .filter_map(move |(reference, kind, is_cors)| {
            let target = resolve(&reference, base, host)?;
            is_plain(&target).then_some(PageFile {
                target,
                kind,
                is_cors,
                accept: None,
            })
        })
}

/// Resolves `links`, and returns those to static files, the most urgent first.
fn static_files(links: Vec<Link>, base: &Uri, host: &str) -> Vec<PageFile> {
    let files = files(links, base, host).filter(|file| is_static(&file.target, file.kind));
    let mut files: Vec<_> = files.take(FILES_MAX).collect();
    files.sort_by_key(|file| file.kind);
    files
}

fn is_static(target: &str, kind: FileKind) -> bool {
    kind_of(target) == Some(kind) && is_plain_file(target)
}

fn kind_of(reference: &str) -> Option<FileKind> {
    let path = reference.split(['?', '#']).next()?;
    Some(match path.rsplit_once('.')?.1 {
        "css" => FileKind::Style,
        "js" | "mjs" => FileKind::Script,
        "woff2" => FileKind::Font,
        "avif" | "bmp" | "gif" | "jpeg" | "jpg" | "png" | "svg" | "webp" => FileKind::Image,
        _ => return None,
    })
}

/// Parses arbitrary bytes as HTML, CSS and a module, and checks the links. For fuzzing; panics on a defect.
#[doc(hidden)]
pub fn fuzz_links(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    for parse in [html_links, css_links, module_links] {
        let files = static_files(parse(&text), &Uri::from_static("/a/page"), "a.test");
        assert!(files.len() <= FILES_MAX);
        assert!(
            files
                .iter()
                .all(|file| file.target.starts_with('/') && is_plain(&file.target))
        );
    }
}

fn html_links(html: &str) -> Vec<Link> {
    let mut emitter = DefaultEmitter::default();
    emitter.naively_switch_states(true);
    let is_conditional = |name: &[u8]| matches!(name, b"picture" | b"template");
    let mut links = Vec::new();
    let mut images = 0;
    let mut conditions = 0_usize;
    for Ok(token) in Tokenizer::new_with_emitter(html, emitter) {
        match token {
            // It changes the meaning of the links that follow.
            Token::StartTag(tag) if *tag.name == b"base" => break,
            Token::StartTag(tag) if is_conditional(&tag.name) => conditions += 1,
            Token::EndTag(tag) if is_conditional(&tag.name) => {
                conditions = conditions.saturating_sub(1)
            }
            Token::StartTag(tag) if conditions == 0 => {
                let link = link_of(&tag).filter(|(_, kind, _)| {
                    images += usize::from(*kind == FileKind::Image);
                    *kind != FileKind::Image || images <= IMAGES_MAX
                });
                links.extend(link);
            }
            _ => {}
        }
    }
    links
}

fn link_of(tag: &StartTag<()>) -> Option<Link> {
    let value = |name: &str| str::from_utf8(tag.attributes.get(name.as_bytes())?).ok();
    let has_any = |names: &[&str]| names.iter().any(|name| value(name).is_some());
    let is_cors = has_any(&["crossorigin"]);
    let (reference, kind, is_cors) = match (&tag.name[..], value("rel"), value("type")) {
        (b"link", Some("stylesheet"), _) if !has_any(&["disabled"]) => {
            (value("href")?, FileKind::Style, is_cors)
        }
        (b"link", Some("modulepreload"), _) => (value("href")?, FileKind::Script, true),
        (b"link", Some("preload"), _) if !has_any(&["media", "imagesrcset"]) => {
            (value("href")?, kind_of(value("href")?)?, is_cors)
        }
        (b"script", _, Some("module")) => (value("src")?, FileKind::Script, true),
        (b"script", _, None | Some("text/javascript")) if !has_any(&["nomodule"]) => {
            (value("src")?, FileKind::Script, is_cors)
        }
        (b"img", ..) if value("loading") != Some("lazy") && !has_any(&["srcset"]) => {
            (value("src")?, FileKind::Image, is_cors)
        }
        _ => return None,
    };
    Some((reference.to_owned(), kind, is_cors))
}

fn css_links(css: &str) -> Vec<Link> {
    let mut references = css_references(css);
    references.dedup();
    let link = |reference: String| {
        kind_of(&reference).map(|kind| (reference, kind, kind == FileKind::Font))
    };
    let mut links: Vec<_> = references.into_iter().filter_map(link).collect();
    for kind in [FileKind::Font, FileKind::Image] {
        if links.iter().filter(|link| link.1 == kind).count() > CSS_URLS_MAX {
            links.retain(|link| link.1 != kind);
        }
    }
    links
}

/// Returns the URLs in imports and top-level rules. Rules within `@media` and the like may not apply.
fn css_references(css: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut depth = 0_usize;
    let mut rest = css;
    while let Some(at) = rest.find(['/', '"', '\'', '(', '{', '}', '\\']) {
        let before = &rest[..at];
        let (mark, after) = rest[at..].split_at(1);
        let (end, is_url) = match mark {
            "/" if after.starts_with('*') => ("*/", false),
            "(" if before.ends_with("url") => (")", depth <= 1),
            "\"" | "'" => (mark, before.trim_end().ends_with("@import")),
            "\\" => (after.get(..1).unwrap_or_default(), false),
            _ => {
                depth = (depth + usize::from(mark == "{")).saturating_sub((mark == "}").into());
                ("", false)
            }
        };
        let Some((text, behind)) = after.split_once(end) else {
            break;
        };
        found.extend(is_url.then(|| text.trim().trim_matches(['"', '\'']).to_owned()));
        rest = behind;
    }
    found
}

/// Returns the imports at the start of a module, where authors and bundlers put them. No other code is parsed.
fn module_links(mut code: &str) -> Vec<Link> {
    let mut links = Vec::new();
    while let Some((reference, rest)) = next_import(code) {
        // Other references are package names, which only the page's import map can resolve.
        if reference.starts_with(['.', '/']) {
            links.push((reference.to_owned(), FileKind::Script, true));
        }
        code = rest;
    }
    links
}

/// If the first statement of `code` is a static import, returns its reference and the code after that.
fn next_import(mut code: &str) -> Option<(&str, &str)> {
    loop {
        code = code.trim_start_matches(|c: char| c.is_whitespace() || c == ';');
        code = match code.get(..2)? {
            "//" => code.split_once('\n')?.1,
            "/*" => code.split_once("*/")?.1,
            _ => break,
        };
    }
    let (names, rest) = code.strip_prefix("import")?.split_once(['"', '\''])?;
    let is_static = names.trim().is_empty() || names.trim_end().ends_with("from");
    rest.split_once(['"', '\'']).filter(|_| is_static)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(links: Vec<Link>) -> String {
        let files = static_files(links, &Uri::from_static("/docs/page"), "www.test");
        Vec::from_iter(files.into_iter().map(|file| file.target)).join(" ")
    }

    #[test]
    fn a_page_links_to_the_static_files_that_every_browser_loads() {
        for (html, expected) in [
            (
                "<img src=a.png><script src='../a.js?ver=6.1'></script><LINK REL=stylesheet href=/a.css?2022.1>",
                "/a.css?2022.1 /a.js?ver=6.1 /docs/a.png",
            ),
            (
                "<link rel=preload as=font href=//www.test/a.woff2><script type=module src=https://www.test/a.mjs></script>",
                "/a.mjs /a.woff2",
            ),
            (
                "<img src=https://other.test/a.png><a href=a.png><iframe src=a.png></iframe><link rel=prefetch href=a.js>",
                "",
            ),
            (
                "<img src=/logout><img src=a.png?token=1><img src=a.png?v=1&amp;once=2><img src=a.png?secret><img src=a.php/a.png>",
                "",
            ),
            (
                "<img src=a.png loading=lazy><img src=a.png srcset=b.png><script nomodule src=a.js></script><script type=text/plain src=a.js></script>",
                "",
            ),
            (
                "<!-- <img src=a.png> --><noscript><img src=a.png></noscript><script>'<img src=a.png>'</script>",
                "",
            ),
            (
                "<picture><img src=a.png></picture><template><img src=a.png></template><img src=b.png><img src=c.pn",
                "/docs/b.png",
            ),
            ("<base href=/other/><img src=a.png>", ""),
        ] {
            assert_eq!(targets(html_links(html)), expected, "{html}");
        }
        assert_eq!(html_links(&"<img src=a.png>".repeat(100)).len(), IMAGES_MAX);
    }

    #[test]
    fn a_style_sheet_links_to_its_imports_and_a_few_fonts_and_images() {
        let library =
            String::from_iter((0..5).map(|n| format!(".i{n}{{background:url({n}.png)}}")));
        for (css, expected) in [
            (
                "@import 'a.css'; @import url(\"/b.css\"); /* url(c.css) */",
                "/docs/a.css /b.css",
            ),
            (
                "@font-face{src:url(a.woff2),url(a.ttf)} p{background:url('a.png');content:'b.png'}",
                "/docs/a.woff2 /docs/a.png",
            ),
            (
                "@media print{p{background:url(a.png)}} p{background:url(data:image/png;base64,a.png)}",
                "",
            ),
            (&library, ""),
            (&"{(".repeat(100_000), ""),
        ] {
            assert_eq!(targets(css_links(css)), expected, "{css:.80}");
        }
    }

    #[test]
    fn a_module_links_to_the_static_imports_at_its_start() {
        for (code, expected) in [
            (
                "/*! licence */ // note\nimport './a.js'\nimport {\n b,\n} from \"../b.mjs\";import*as c from'/c.js';c()",
                "/docs/a.js /b.mjs /c.js",
            ),
            ("import a from 'a.js'; import './b.js'", "/docs/b.js"),
            ("import('./a.js'); import './b.js'", ""),
            ("importScripts('./a.js')", ""),
            ("const text = \"import './a.js'\"", ""),
            ("import './logout'; import './a.js?token=1'", ""),
            ("/* import './a.js'", ""),
        ] {
            assert_eq!(targets(module_links(code)), expected, "{code}");
        }
    }
}
