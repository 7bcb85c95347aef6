//! A file that a page or a player needs, as it is announced in a frame.

use object::manifest::PIECE_BYTES;
use serde::{Deserialize, Serialize};

/// Maximum number of files of one page.
pub const FILES_MAX: usize = 64;
/// Maximum size of a file.
pub const FILE_BYTES_MAX: u64 = PIECE_BYTES as u64;
/// Maximum size of the frames for one file.
pub const FILE_RESPONSE_BYTES_MAX: usize = PIECE_BYTES + (64 << 10);

/// The role of a file in a page, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileKind {
    /// A style sheet.
    Style,
    /// A script.
    Script,
    /// A font.
    Font,
    /// Data that a script loads.
    Data,
    /// An image.
    Image,
    /// The playlist of a rendition that players start with.
    Playlist,
    /// The playlist of another rendition. Only nodes of 0.3.0 send it.
    OtherPlaylist,
    /// A segment of a stream.
    Segment,
    /// The slice of a video with this number.
    Slice(u32),
}

impl FileKind {
    /// All kinds of a page's files.
    pub const ALL: [Self; 5] = [
        Self::Style,
        Self::Script,
        Self::Font,
        Self::Data,
        Self::Image,
    ];

    /// Returns the value of `Sec-Fetch-Dest`, which is also that of `as` in a `preload` link.
    pub fn destination(self) -> &'static str {
        match self {
            Self::Style => "style",
            Self::Script => "script",
            Self::Font => "font",
            Self::Image => "image",
            _ => "empty",
        }
    }

    /// Checks whether a player requests the file.
    pub fn is_media(self) -> bool {
        self >= Self::Playlist
    }
}

/// A file on the same host as the page that needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageFile {
    /// Path and query.
    pub target: String,
    /// Its role in the page.
    pub kind: FileKind,
    /// Whether browsers request it with CORS, as they do for fonts and modules.
    pub is_cors: bool,
    /// The request's `Accept`, if the response varies by it.
    pub accept: Option<String>,
}

impl PageFile {
    /// Creates a file that a player requests.
    pub fn media(target: &str, kind: FileKind) -> Self {
        Self {
            target: target.to_owned(),
            kind,
            is_cors: false,
            accept: None,
        }
    }

    /// Returns a short hash that identifies the file. A collision only means that a file is not sent ahead.
    pub fn fingerprint(&self) -> u32 {
        match self.kind {
            FileKind::Slice(piece) => path_fingerprint(&self.target) ^ piece,
            kind if kind.is_media() => path_fingerprint(&self.target),
            _ => fingerprint(&self.target),
        }
    }
}

/// Returns the fingerprint of a segment. Its query does not count, because players add to it.
pub fn path_fingerprint(target: &str) -> u32 {
    fingerprint(target.split_once('?').map_or(target, |(path, _)| path))
}

fn fingerprint(text: &str) -> u32 {
    let [a, b, c, ..] = *blake3::hash(text.as_bytes()).as_bytes();
    u32::from_le_bytes([a, b, c, 0])
}
