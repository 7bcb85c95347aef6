//! Sends a response that is not stored to the one node that forwarded its request.

use futures_util::{FutureExt as _, StreamExt as _};
use http::Response;
use http_body::Body as _;
use http_body_util::BodyStream;
use object::source_error::SourceError;
use upstream::{
    origin::OriginBody,
    shield::protocol::{BLOCK_BYTES, Frame, ResponseHead},
};

use super::frame_sender::{FrameSender, RequesterGone};

/// Sends `response` at the requester's pace. Frames that are ready together go out in one write.
pub(super) async fn send(
    out: &mut FrameSender,
    response: Response<OriginBody>,
) -> Result<(), RequesterGone> {
    let length = response.body().size_hint().exact();
    let head = ResponseHead::of(&response, length);
    let mut body = BodyStream::new(response.into_body());
    let mut frames = vec![Frame::Private(Box::new(head))];
    let mut total = 0;
    let mut unsent = 0;
    loop {
        let next = match body.next().now_or_never() {
            Some(next) => next,
            None => {
                out.send(&std::mem::take(&mut frames)).await?;
                unsent = 0;
                out.wait(body.next()).await?
            }
        };
        let mut bytes = match next.map(|next| next.map(http_body::Frame::into_data)) {
            Some(Ok(Ok(bytes))) => bytes,
            Some(Ok(Err(other))) => {
                frames.extend(other.into_trailers().ok().map(Frame::Trailers));
                continue;
            }
            Some(Err(error)) => {
                frames.push(Frame::Failed(SourceError::other(error)));
                return out.send(&frames).await;
            }
            None => {
                frames.push(Frame::End(total));
                return out.send(&frames).await;
            }
        };
        total += bytes.len() as u64;
        while !bytes.is_empty() {
            let block = bytes.split_to(bytes.len().min(BLOCK_BYTES));
            unsent += block.len();
            frames.push(Frame::Block(block));
            if unsent >= BLOCK_BYTES {
                out.send(&std::mem::take(&mut frames)).await?;
                unsent = 0;
            }
        }
    }
}
