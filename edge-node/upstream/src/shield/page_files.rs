//! The protocol by which a page's files follow the page, without a round trip for each level of style sheets.
//!
//! Beside its request for a page, an edge sends `GET /v1/page-files/{key}` to the same node, with the headers of a
//! [fill request](super::protocol). `cdn-has` lists the [fingerprints](PageFile::fingerprint) of files that it has. A
//! forwarded request also allows the node to fetch files that it finds in the page.
//!
//! `GET /v1/player-files/{key}` does the same for a playlist or film. `cdn-after` lists the segments that viewers have
//! just requested; without it, a viewer is starting.
//!
//! The response has [`Frame::Files`] and [`Frame::File`], and ends with [`Frame::End`]. Older releases respond with 404.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode};
use membership::node::NodeId;
use runtime::headers::HeaderText as _;
use tokio::sync::mpsc;

pub use super::protocol::page_file::{
    FILE_BYTES_MAX, FILE_RESPONSE_BYTES_MAX, FILES_MAX, FileKind, PageFile, path_fingerprint,
};
use super::{
    Shields,
    protocol::{self, AUTHORS_HEADER, Frame, ShieldRequest, ShieldResponse},
    route::ShieldTarget,
};
use crate::{
    http_client::IncomingBody,
    peers::{BodyReader, PeerError},
};

/// A nearer node is not asked for a page's files, because a round trip to it costs little.
const DISTANT_MS: f64 = 10.0;
/// Request: fingerprints in hexadecimal, separated by commas.
const HAS_HEADER: &str = "cdn-has";

const AFTER_HEADER: &str = "cdn-after";
/// Maximum number of frames that are queued for the reader of one file.
const FILE_QUEUE_MAX: usize = 8;

/// A requester's description of the files that it needs.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    /// Whether they are for a player, rather than a page.
    pub is_player: bool,
    /// The fingerprints of the files that it has.
    pub has: Vec<u32>,
    /// The fingerprints of the segments that its viewers have just requested; `None` for a viewer who starts.
    pub after: Option<Vec<u32>>,
}

impl Needs {
    /// Reads the headers of a request.
    pub fn parse(headers: &HeaderMap, is_player: bool) -> Self {
        let fingerprints = |name| {
            let members = headers.text(name)?.split(',');
            Some(Vec::from_iter(
                members.filter_map(|hex| u32::from_str_radix(hex, 16).ok()),
            ))
        };
        Self {
            is_player,
            has: fingerprints(HAS_HEADER).unwrap_or_default(),
            after: fingerprints(AFTER_HEADER),
        }
    }

    fn write(&self, headers: &mut HeaderMap) {
        for (name, list) in [
            (HAS_HEADER, Some(&self.has)),
            (AFTER_HEADER, self.after.as_ref()),
        ] {
            let Some(list) = list else {
                continue;
            };
            let members = Vec::from_iter(list.iter().map(|fingerprint| format!("{fingerprint:x}")));
            if let Ok(value) = HeaderValue::try_from(members.join(",")) {
                headers.insert(name, value);
            }
        }
    }
}

/// A file that has begun to arrive. Its rest arrives only while [`PageFiles::next`] is called.
pub struct IncomingFile {
    frames: BodyReader,
    round_trip: Duration,
}

impl IncomingFile {
    /// Waits for the start of the response.
    pub async fn response(self) -> Option<ShieldResponse> {
        protocol::read_response(self.frames, self.round_trip, None)
            .await
            .ok()
    }
}

/// The next part of the response.
pub enum PagePart {
    /// Further files that will follow. They are numbered from 0, across all such parts.
    Announced(Vec<PageFile>),
    /// The response for a file; `None` if it is not sent after all.
    File(usize, Option<Box<IncomingFile>>),
}

/// The files that a node sends for a page.
pub struct PageFiles {
    frames: BodyReader,
    /// An upper bound on the time that a file takes to get here.
    round_trip: Duration,
    /// The readers of the files that have begun, by number.
    readers: HashMap<u8, mpsc::Sender<Bytes>>,
}

impl Shields {
    /// Checks whether `node` is far enough away to send a page's files ahead.
    pub fn is_distant(&self, node: &NodeId) -> bool {
        let health = self.peers.health();
        let ms = health.with_distances(|distance| distance(node));
        self.is_enabled && ms.is_none_or(|ms| ms >= DISTANT_MS)
    }

    /// Requests the files of `page` from `node`. A failure does not affect
    /// the node's health, because the request for the page shows it too.
    ///
    /// # Errors
    ///
    /// The node failed, is busy, or runs an older release.
    pub async fn page_files(
        &self,
        node: &ShieldTarget,
        page: ShieldRequest<'_>,
        needs: &Needs,
    ) -> Result<PageFiles, PeerError> {
        let client = self.peers.client()?;
        let route = if needs.is_player {
            wire::PLAYER_FILES
        } else {
            wire::PAGE_FILES
        };
        let path = format!("{route}/{}", page.key);
        let mut headers = protocol::request_headers(page)?;
        headers.insert(AUTHORS_HEADER, HeaderValue::from_static("1"));
        needs.write(&mut headers);
        let began = tokio::time::Instant::now();
        let request = || client.request(&node.id, &node.addr, &path, headers.clone());
        let sending = client
            .pool
            .send_with_retry::<PeerError>(request, client.timeouts(&node.id));
        let response = sending.await?.response;
        if response.status() != StatusCode::OK {
            return Err(PeerError::from_status(response.status()));
        }
        let mut frames = BodyReader::new(response.into_body());
        // Visitors will wait for these files, so a hung node must be noticed.
        frames.request = Some(self.peers.begin_request(&node.id)?.1);
        Ok(PageFiles {
            frames,
            round_trip: began.elapsed(),
            readers: HashMap::new(),
        })
    }
}

impl PageFiles {
    /// Starts the file whose first frames are `bytes`, if there are any.
    fn begin(&mut self, number: u8, bytes: Bytes) -> Option<Box<IncomingFile>> {
        if bytes.is_empty() {
            return None;
        }
        let (reader, parts) = mpsc::channel(FILE_QUEUE_MAX);
        reader.try_send(bytes).ok()?;
        self.readers.insert(number, reader);
        Some(Box::new(IncomingFile {
            frames: BodyReader::new(IncomingBody::Parts(parts)),
            round_trip: self.round_trip,
        }))
    }

    /// Returns the next part; `None` at the end, or after a failure.
    pub async fn next(&mut self) -> Option<PagePart> {
        let end = loop {
            match protocol::next_frame(&mut self.frames, 0).await {
                Ok(Frame::Wait) => {}
                Ok(Frame::Files(files)) => return Some(PagePart::Announced(files)),
                Ok(Frame::File(number, bytes)) => match self.readers.get(&number) {
                    // A reader that has left does not want the rest.
                    Some(reader) => _ = reader.send(bytes).await,
                    None => return Some(PagePart::File(number.into(), self.begin(number, bytes))),
                },
                Ok(Frame::End(_)) => break Ok(()),
                Ok(_) => break Err(protocol::invalid_response("unexpected frame".into())),
                Err(error) => break Err(error),
            }
        };
        self.frames
            .request
            .take()?
            .finish("page_files", end.as_ref().copied());
        None
    }
}
