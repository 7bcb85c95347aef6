//! Reads the start of a body, for the parsers that find the files to fetch ahead.

use std::{io::Read as _, time::Duration};

use cache::{Cache, coding::encoder::decoder, entry::Entry};
use futures_util::StreamExt as _;
use http::{HeaderMap, header};
use site::compression::Coding;
use tokio::time::timeout;

/// The content coding of a body, if it has one.
#[derive(Clone, Copy)]
pub(crate) struct BodyCoding(Option<Coding>);

impl BodyCoding {
    /// Returns the coding of a response with these headers; `None` if it is unknown.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let Some(name) = headers.get(header::CONTENT_ENCODING) else {
            return Some(Self(None));
        };
        let coding = Coding::ALL
            .into_iter()
            .find(|coding| name == coding.label())?;
        Some(Self(Some(coding)))
    }

    /// Returns up to `bytes_max` of the text that starts with `bytes`. Takes milliseconds.
    pub(crate) fn text(self, mut bytes: Vec<u8>, bytes_max: usize) -> String {
        if let Some(coding) = self.0 {
            let packed = std::mem::take(&mut bytes);
            // A truncated body ends with an error, after its text.
            let _ = decoder(&packed, coding)
                .and_then(|text| text.take(bytes_max as u64).read_to_end(&mut bytes));
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Returns up to `bytes_max` of the body of `entry`, as far as it arrives within `wait_max`.
pub(crate) async fn read(
    entry: &Entry,
    cache: &Cache,
    bytes_max: usize,
    wait_max: Duration,
) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let range = 0..entry.length().unwrap_or(u64::MAX);
    let mut body = entry.open(range, cache).ok()?.into_stream();
    let reading = async {
        while let Some(Ok(part)) = body.next().await {
            bytes.extend_from_slice(&part[..part.len().min(bytes_max - bytes.len())]);
            if bytes.len() == bytes_max {
                break;
            }
        }
    };
    let _ = timeout(wait_max, reading).await;
    Some(bytes)
}
