//! The control room (web UI): serves the files in `web`, which are embedded in the binary, at `/`. They are the
//! same for everybody; their data comes from the API, with the rights of the signed-in user.

use std::{collections::BTreeMap, io::Write as _, sync::Arc};

use axum::{
    Extension,
    body::Body,
    extract::Request,
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{
            ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY,
            CONTENT_TYPE, ETAG, IF_NONE_MATCH, REFERRER_POLICY, VARY,
        },
    },
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};

use super::{
    ApiError,
    extract::members,
    route::{Route, text},
};
use crate::access::rights::Permission;

/// The path and content of each file. `build.rs` generates the list.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/room.rs"));
/// The file that is served at `/`.
const INDEX: &str = "/index.html";
/// The Content Security Policy: no external resources, no scripts from strings, and no framing. `index.html` repeats
/// it, except for `frame-ancestors`, which only works in a header.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'; trusted-types 'none'; \
                      frame-ancestors 'none'";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/", file, Permission::Public)
            .label("room")
            .id("controlRoom")
            .summary(
                "Returns the control room, a web UI. Its other files are in the same directory.",
            )
            .responds(200, "The page.")
            .with("text/html", text)
            .responds(304, "Not modified.")
            .sets(("etag", "The hash of the file.")),
    ]
}

/// Responds with a file of the control room.
pub(super) async fn file(
    Extension(files): Extension<Arc<WebFiles>>,
    request: Request,
) -> Result<Response, ApiError> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let file = is_read.then(|| files.response(request.uri().path(), request.headers()));
    file.flatten()
        .ok_or_else(|| ApiError::not_found("no such resource"))
}

/// The files, ready to be sent.
#[derive(Debug)]
pub(super) struct WebFiles(BTreeMap<&'static str, File>);

#[derive(Debug)]
struct File {
    content_type: &'static str,
    plain: Bytes,
    /// The gzip-compressed content, if that is smaller.
    gzipped: Option<Bytes>,
    /// The hash of the content.
    tag: String,
}

impl WebFiles {
    /// Compresses and hashes the files. Takes some milliseconds.
    pub(super) fn new() -> Self {
        let files = FILES.iter().map(|(path, content)| {
            let gzipped = gzip(content).filter(|gzipped| gzipped.len() < content.len());
            let file = File {
                content_type: content_type(path),
                plain: Bytes::from_static(content),
                gzipped: gzipped.map(Bytes::from),
                tag: blake3::hash(content).to_hex()[..16].to_owned(),
            };
            (*path, file)
        });
        Self(files.collect())
    }

    /// Builds the response for the file at `path`, in an encoding that the client accepts; `None` if there is no file.
    fn response(&self, path: &str, headers: &HeaderMap) -> Option<Response> {
        let path = if path == "/" { INDEX } else { path };
        let file = self.0.get(path)?;
        let gzipped = file.gzipped.clone().filter(|_| accepts_gzip(headers));
        let suffix = if gzipped.is_some() { "-gzip" } else { "" };
        let etag = format!("\"{}{suffix}\"", file.tag);
        let mut response = if matches_etag(headers, &file.tag) {
            StatusCode::NOT_MODIFIED.into_response()
        } else {
            let is_gzipped = gzipped.is_some();
            let body = Body::from(gzipped.unwrap_or_else(|| file.plain.clone()));
            let mut response = ([(CONTENT_TYPE, file.content_type)], body).into_response();
            if is_gzipped {
                let gzip = HeaderValue::from_static("gzip");
                response.headers_mut().insert(CONTENT_ENCODING, gzip);
            }
            response
        };
        let etag = HeaderValue::try_from(etag).expect("hex digits in quotes");
        response.headers_mut().insert(ETAG, etag);
        for (name, value) in [
            (CACHE_CONTROL, "no-cache"),
            (VARY, "accept-encoding"),
            (CONTENT_SECURITY_POLICY, POLICY),
            (REFERRER_POLICY, "no-referrer"),
        ] {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        Some(response)
    }
}

/// Compresses content with gzip. Returns `None` on failure.
fn gzip(content: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(content).ok()?;
    encoder.finish().ok()
}

/// Returns a file's media type, based on its extension.
fn content_type(path: &str) -> &'static str {
    match path.rsplit_once('.').map_or("", |(_, end)| end) {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "json" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "txt" => "text/plain; charset=utf-8",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}

/// Checks whether the client accepts gzip (RFC 9110 §12.5.3).
fn accepts_gzip(headers: &HeaderMap) -> bool {
    members(headers, ACCEPT_ENCODING).any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let is_refused = |part: &str| {
            let weight = part.strip_prefix("q=").or_else(|| part.strip_prefix("Q="));
            weight.is_some_and(|weight| weight.trim().parse() == Ok(0.0_f32))
        };
        name.eq_ignore_ascii_case("gzip") && !parts.any(is_refused)
    })
}

/// Checks whether `If-None-Match` matches this content, in any encoding.
fn matches_etag(headers: &HeaderMap, tag: &str) -> bool {
    members(headers, IF_NONE_MATCH).any(|known| {
        let known = known.trim_start_matches("W/").trim_matches('"');
        known == "*" || known.strip_suffix("-gzip").unwrap_or(known) == tag
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use axum::body::to_bytes;
    use flate2::read::GzDecoder;

    use super::*;
    use crate::api::tests::headers;

    async fn body(response: Response) -> Vec<u8> {
        to_bytes(response.into_body(), usize::MAX)
            .await
            .unwrap()
            .to_vec()
    }

    #[test]
    fn all_files_have_a_content_type_imports_resolve_and_the_page_has_the_csp() {
        let content = |path: &str| {
            let file = FILES.iter().find(|(known, _)| *known == path);
            std::str::from_utf8(file.unwrap_or_else(|| panic!("no {path}")).1).unwrap()
        };
        for (path, _) in FILES {
            assert_ne!(content_type(path), "application/octet-stream", "{path}");
        }
        let (of_page, _) = POLICY.split_once("; frame-ancestors").unwrap();
        assert!(
            content(INDEX).contains(of_page),
            "{INDEX} has another policy"
        );
        // Every imported module exists.
        for (path, _) in FILES.iter().filter(|(path, _)| path.ends_with(".js")) {
            let folder = path.rsplit_once('/').unwrap().0;
            let is_import = |line: &&str| {
                let begins = ["import ", "export ", "} from "];
                begins.iter().any(|begin| line.starts_with(begin))
            };
            let lines = content(path).lines().filter(is_import);
            let imported =
                lines.filter_map(|line| line.split_once(" from '")?.1.split('\'').next());
            for module in imported {
                let module = match (module.strip_prefix("./"), module.strip_prefix("../")) {
                    (Some(beside), _) => format!("{folder}/{beside}"),
                    (_, Some(above)) => format!("{}/{above}", folder.rsplit_once('/').unwrap().0),
                    _ => panic!("{path}: {module} is not a relative import"),
                };
                content(&module);
            }
        }
    }

    #[tokio::test]
    async fn files_support_gzip_and_conditional_requests() {
        let room = WebFiles::new();
        let response =
            |path: &str, pairs: &[(&'static str, &str)]| room.response(path, &headers(pairs));
        assert!(response("/build.rs", &[]).is_none() && response("/../main.rs", &[]).is_none());
        let plain = response("/", &[]).unwrap();
        let named = |response: &Response, name: &str| {
            let value = response.headers().get(name);
            value
                .map(|value| value.to_str().unwrap().to_owned())
                .unwrap_or_default()
        };
        assert_eq!(named(&plain, "content-type"), "text/html; charset=utf-8");
        assert!(named(&plain, "content-security-policy").ends_with("frame-ancestors 'none'"));
        let tag = named(&plain, "etag");
        let whole = body(plain).await;
        for accepted in ["gzip", "deflate, GZIP;q=0.5"] {
            let gzipped = response("/", &[("accept-encoding", accepted)]).unwrap();
            assert_eq!(named(&gzipped, "content-encoding"), "gzip");
            assert_ne!(named(&gzipped, "etag"), tag);
            let packed_tag = named(&gzipped, "etag");
            let mut unpacked = Vec::new();
            let gzipped = body(gzipped).await;
            GzDecoder::new(&gzipped[..])
                .read_to_end(&mut unpacked)
                .unwrap();
            assert_eq!(unpacked, whole);
            for known in [&tag, &packed_tag, &format!("\"x\", W/{packed_tag}")] {
                let again = response("/", &[("if-none-match", known)]).unwrap();
                assert_eq!(again.status(), StatusCode::NOT_MODIFIED, "{known}");
            }
        }
        for refused in ["gzip;q=0", "br", "gzip; q=0.0"] {
            let plain = response("/", &[("accept-encoding", refused)]).unwrap();
            assert_eq!(named(&plain, "content-encoding"), "", "{refused}");
        }
        let other = response("/", &[("if-none-match", "\"x\"")]).unwrap();
        assert_eq!(other.status(), StatusCode::OK);
    }
}
