//! Carries the case of header names across a link, where HTTP/2 would lose it. hyper keeps the case in a private
//! extension, so this file has hyper write and parse a message in memory to read and create that extension.

use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Request};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{HEAD_BYTES_MAX, opener::http1_builder};

/// The header that lists a message's header names in their original case, separated by commas.
const CASE_HEADER: HeaderName = HeaderName::from_static("cdn-case");

/// Adds `cdn-case` to the `headers` of a message that hyper has parsed, if any name has an upper-case letter.
pub async fn pack(headers: &mut HeaderMap, extensions: &Extensions) {
    headers.remove(CASE_HEADER);
    let mut request = Request::new(Empty::new());
    *request.extensions_mut() = extensions.clone();
    for (name, _) in &*headers {
        request.headers_mut().append(name, 0.into());
    }
    let (written, _) = exchange(request, "").await.unwrap_or_default();
    let names = written
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0));
    let names = Vec::from_iter(names).join(",");
    if names.bytes().any(|byte| byte.is_ascii_uppercase())
        && let Ok(names) = HeaderValue::try_from(names)
    {
        headers.insert(CASE_HEADER, names);
    }
}

/// Removes `cdn-case` from `headers`, and adds the extension that makes hyper write the names in that case.
pub async fn unpack(headers: &mut HeaderMap, extensions: &mut Extensions) {
    let Some(names) = headers.remove(CASE_HEADER) else {
        return;
    };
    let names = names.to_str().unwrap_or_default().split(',');
    let lines: String = names.flat_map(|name| [name, ": 0\r\n"]).collect();
    if let Some((_, case)) = exchange(Request::new(Empty::new()), &lines).await {
        extensions.extend(case);
    }
}

/// Sends `request` to a server in memory that responds with these header `lines`. Returns the request as it was
/// written, and the extensions of the response.
async fn exchange(request: Request<Empty<Bytes>>, lines: &str) -> Option<(String, Extensions)> {
    let (client, mut server) = tokio::io::duplex(HEAD_BYTES_MAX);
    let (mut sender, connection) = http1_builder().handshake(TokioIo::new(client)).await.ok()?;
    let serving = async move {
        let mut written = Vec::new();
        while !written.ends_with(b"\r\n\r\n") && server.read_buf(&mut written).await.ok()? > 0 {}
        let response = format!("HTTP/1.1 204 No Content\r\n{lines}\r\n");
        server.write_all(response.as_bytes()).await.ok()?;
        String::from_utf8(written).ok()
    };
    let (response, written, _) = tokio::join!(sender.send_request(request), serving, connection);
    Some((written?, response.ok()?.into_parts().0.extensions))
}
