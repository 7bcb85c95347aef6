//! Decompresses the part of a request body that a firewall inspects. Applications do so too, and CrowdSec does not.

use bytes::Bytes;
use cache::coding::encoder::decoded_start;
use http::{HeaderMap, header};
use runtime::task::spawn_blocking;
use upstream::http_client::grpc;

/// Returns up to `bytes_max` bytes of the text in `body`, as far as it is compressed as its `headers` say.
pub(in crate::proxy) async fn decompressed(
    headers: &HeaderMap,
    sent: Bytes,
    bytes_max: usize,
) -> Bytes {
    let name_in = |name: &str| {
        Some(
            headers
                .get(name)?
                .to_str()
                .ok()?
                .trim()
                .to_ascii_lowercase(),
        )
    };
    let of_body = name_in(header::CONTENT_ENCODING.as_str());
    let of_messages = name_in("grpc-encoding");
    if sent.is_empty() || of_body.is_none() && of_messages.is_none() {
        return Bytes::new();
    }
    let decoding = spawn_blocking(move || {
        let whole = of_body.iter().map(|coding| (coding, &sent[..]));
        let messages = of_messages
            .iter()
            .flat_map(|coding| grpc::compressed_messages(&sent).map(move |bytes| (coding, bytes)));
        let mut text = Vec::new();
        for (coding, bytes) in whole.chain(messages) {
            text.extend(decoded_start(bytes, coding, bytes_max - text.len()));
        }
        text
    });
    decoding.await.unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text `attack` in the zlib format.
    const DEFLATED: &[u8] = b"\x78\x9c\x4b\x2c\x29\x49\x4c\xce\x06\x00\x08\xb4\x02\x79";

    #[tokio::test]
    async fn the_firewall_gets_the_text_of_a_compressed_body_or_message() {
        let message = [&[1, 0, 0, 0, DEFLATED.len() as u8], DEFLATED].concat();
        for (name, coding, body, expected) in [
            (
                "content-encoding",
                "Deflate",
                DEFLATED.to_vec(),
                &b"attack"[..],
            ),
            ("grpc-encoding", "deflate", message.repeat(2), b"attackatt"),
            ("content-encoding", "gzip", b"plain".to_vec(), b""),
            ("content-encoding", "other", DEFLATED.to_vec(), b""),
            ("accept-encoding", "deflate", DEFLATED.to_vec(), b""),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), coding.parse().unwrap())]);
            assert_eq!(
                decompressed(&headers, body.into(), 9).await,
                expected,
                "{name}: {coding}"
            );
        }
    }
}
