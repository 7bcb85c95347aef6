//! Padding that keeps the congestion window of a link open.

use bytes::Bytes;
use http::{Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Limited};
use serve::body::RequestBody;
use tokio::time::timeout;
use upstream::shield::protocol::PADDED_WAIT_FRAME;
use wire::PADDING_BYTES_MAX;

use super::{
    BATCH_TIMEOUT, PeerBody, empty_response, parameter, upload_limits::Uploads, whole_response,
};

/// Returns the zeros that `query` asks for on a new link, or none if the operator has limited the upload rate.
pub(super) fn send(query: Option<&str>, uploads: &Uploads) -> Response<PeerBody> {
    let bytes = parameter(query, "bytes");
    let bytes = bytes.filter(|_| !uploads.has_rate_limit()).unwrap_or(0);
    let zeros = vec![0; PADDING_BYTES_MAX.min(bytes)];
    whole_response(StatusCode::OK, zeros)
}

/// Reads and discards a peer's padding.
pub(super) async fn discard(body: RequestBody) -> Response<PeerBody> {
    let mut body = Limited::new(body, PADDING_BYTES_MAX);
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = timeout(BATCH_TIMEOUT, reading).await;
    empty_response(StatusCode::NO_CONTENT)
}

/// Returns the bytes that fill the first packet of a shield's response on a shared link. After ten seconds, BBR needs a
/// new round-trip sample, and takes none from a lone short packet. It would then limit the link to four packets for
/// 200 ms and a round trip, just when a page's next requests come.
pub(super) fn first_packet(version: Version, uploads: &Uploads) -> Bytes {
    if version == Version::HTTP_2 && !uploads.has_rate_limit() {
        Bytes::from_static(&PADDED_WAIT_FRAME)
    } else {
        Bytes::new()
    }
}
