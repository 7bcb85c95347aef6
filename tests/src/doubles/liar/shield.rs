//! A dishonest member's responses to `fill` requests.

use std::sync::atomic::Ordering;

use bytes::BytesMut;
use http::HeaderMap;
use object::{
    key::Key,
    manifest::{Manifest, PIECE_BYTES, author::Author},
};
use upstream::shield::protocol::{self, BLOCK_BYTES, Frame, ShieldHead, ShieldRefusal};

use super::{ADDED_HEADER, Lie, Member, ObjectCopy};
use crate::lock;

impl Lie {
    pub(super) fn is_of_shields(self) -> bool {
        matches!(
            self,
            Self::ForwardsUnsigned | Self::ForwardsForged | Self::RewritesHeads
        )
    }
}

impl Member {
    /// Handles a request to forward the object `key`.
    pub(super) fn fill(&self, key: Key, headers: &HeaderMap) -> BytesMut {
        let object = lock(&self.objects).get(&key).cloned();
        let frames = object.and_then(|object| self.frames(key, &object, headers));
        if frames.is_some() {
            self.fills.fetch_add(1, Ordering::Relaxed);
        }
        let mut bytes = BytesMut::new();
        for frame in frames.unwrap_or_else(|| vec![Frame::Refused(ShieldRefusal::Unknown)]) {
            frame.write(&mut bytes).expect("a frame fits in one block");
        }
        bytes
    }

    /// Returns the frames of the response, or `None` if its lie does not apply to this request.
    fn frames(&self, key: Key, object: &ObjectCopy, headers: &HeaderMap) -> Option<Vec<Frame>> {
        let right = self.manifest(object);
        let mut head = Box::new(ShieldHead {
            length: Some(right.length),
            about: Manifest {
                length: 0,
                pieces: Vec::new(),
                ..right.clone()
            },
            age_ms: 0,
            asked_for_you: true,
            failure: None,
            from: protocol::parse_first_piece(headers),
            author: None,
            own_headers: None,
        });
        let author = match self.lie {
            Lie::RewritesHeads if headers.contains_key(protocol::HAVE_HEADER) => {
                let added = (ADDED_HEADER.to_owned(), b"0; url=/elsewhere".to_vec());
                head.about.fields.push(added);
                return Some(vec![Frame::Same(head)]);
            }
            Lie::ForwardsUnsigned => {
                head.about.fetched_by = self.honest.clone();
                None
            }
            Lie::ForwardsForged | Lie::AltersTheRest => Some(Author::sign(&self.key, key, &right)),
            _ => return None,
        };
        let body = (object.altered().body).slice(head.from as usize * PIECE_BYTES..);
        let blocks = body.chunks(BLOCK_BYTES);
        let mut frames = vec![Frame::Head(head)];
        frames.extend(blocks.map(|block| Frame::Block(body.slice_ref(block))));
        frames.extend(author.map(|author| Frame::Author(Box::new(author))));
        frames.push(Frame::End(body.len() as u64));
        Some(frames)
    }
}
