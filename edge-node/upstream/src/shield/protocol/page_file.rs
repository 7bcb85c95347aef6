//! A file that a page needs, as it is announced in a frame.

use cluster::object::manifest::PIECE_BYTES;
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
}

impl FileKind {
    /// All kinds.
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
            Self::Data => "empty",
            Self::Image => "image",
        }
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
    /// Returns a short hash of the target. A collision only means that a file is not sent ahead.
    pub fn fingerprint(&self) -> u32 {
        let [a, b, c, ..] = *blake3::hash(self.target.as_bytes()).as_bytes();
        u32::from_le_bytes([a, b, c, 0])
    }
}
