//! The failures that a shield reports, as values. Releases up to 0.4.0 send only a message, which is parsed here.

use object::source_error::SourceError;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{http_client::Fault, origin::OriginError};

/// The first byte of an encoded [`SourceError`], before its message. No UTF-8 text has these bytes.
const CHANGED: u8 = 0xfd;
const DIGEST_MISMATCH: u8 = 0xfe;
const OTHER: u8 = 0xff;

/// A shield's failed request to the origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginFailure {
    /// The class of the failure.
    pub fault: OriginFault,
    /// Details for the log.
    pub detail: String,
    /// The origin's own failure, unless the shield has given up first. It ends the frame, where older releases ignore it.
    #[serde(deserialize_with = "if_present")]
    cause: Option<Box<OriginError>>,
}

/// How an origin failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OriginFault {
    /// The origin is unreachable.
    Unreachable,
    /// The origin's response is malformed.
    BadAnswer,
    /// The origin did not respond in time.
    Timeout,
}

impl OriginFailure {
    /// Creates the report of a failure.
    pub fn new(fault: OriginFault, detail: String, cause: Option<OriginError>) -> Self {
        Self {
            fault,
            detail,
            cause: cause.map(Box::new),
        }
    }

    /// Returns the origin's own failure, if the shield has reported one.
    pub fn cause(&self) -> Option<OriginError> {
        let sent = self.cause.as_deref().cloned();
        sent.or_else(|| parse_origin_error(&self.detail))
    }
}

/// Reads a last field that older releases do not send, or that has a value of a newer release.
fn if_present<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Box<OriginError>>, D::Error> {
    Ok(Option::deserialize(input).unwrap_or(None))
}

/// Parses `origin URL FAULT: DETAIL`, which may follow the names of shields. The detail may name further faults.
fn parse_origin_error(message: &str) -> Option<OriginError> {
    let (_, rest) = message.split_once("origin ")?;
    let (subject, detail) = rest.split_once(": ")?;
    let others = [
        Fault::InvalidHttp,
        Fault::OnlyHttp2,
        Fault::Framing,
        Fault::TooLarge,
        Fault::ClosedEarly,
        Fault::HeadTimeout,
        Fault::BodyTimeout,
        Fault::DigestMismatch,
        Fault::Bucket,
        Fault::Redirect,
    ];
    let mut faults = Fault::CONNECT_FAULTS.into_iter().chain(others);
    faults.find_map(|kind| {
        Some(OriginError {
            kind,
            origin: subject.strip_suffix(&format!(" {kind}"))?.to_owned(),
            detail: detail.to_owned(),
        })
    })
}

/// Encodes the failure of a body's source.
pub(super) fn encode(error: &SourceError) -> Vec<u8> {
    let kind = match error {
        SourceError::Changed => CHANGED,
        SourceError::DigestMismatch(_) => DIGEST_MISMATCH,
        SourceError::Other(_) => OTHER,
    };
    [&[kind], error.to_string().as_bytes()].concat()
}

/// Decodes the failure of a body's source.
pub(super) fn decode(payload: &[u8]) -> SourceError {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match payload {
        [CHANGED, ..] => SourceError::Changed,
        [DIGEST_MISMATCH, message @ ..] => SourceError::DigestMismatch(text(message)),
        [OTHER, message @ ..] => SourceError::Other(text(message)),
        message => parse_source_error(text(message)),
    }
}

fn parse_source_error(message: String) -> SourceError {
    if message.ends_with(&SourceError::Changed.to_string()) {
        SourceError::Changed
    } else if message.contains(&Fault::DigestMismatch.to_string()) {
        SourceError::DigestMismatch(message)
    } else {
        SourceError::Other(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origins_failure_is_read_by_and_from_older_releases() {
        for (kind, detail) in [
            (Fault::Refused, "os error 111"),
            (Fault::ConnectTimeout, "3 s"),
            (Fault::Redirect, "http://storage refuses connections: 111"),
        ] {
            let cause = OriginError {
                kind,
                origin: "http://o:81".to_owned(),
                detail: detail.to_owned(),
            };
            let old = (OriginFault::BadAnswer, format!("shield origin: {cause}"));
            let sent = postcard::to_stdvec(&old).unwrap();
            let read: OriginFailure = postcard::from_bytes(&sent).unwrap();
            assert_eq!(read.cause().as_ref(), Some(&cause));

            let new = OriginFailure::new(old.0, "other words".to_owned(), Some(cause.clone()));
            let sent = postcard::to_stdvec(&new).unwrap();
            let read: OriginFailure = postcard::from_bytes(&sent).unwrap();
            assert_eq!(read.cause(), Some(cause));
            assert_eq!(postcard::from_bytes(&sent), Ok((new.fault, new.detail)));
        }
    }

    #[test]
    fn a_sources_failure_is_read_by_and_from_older_releases() {
        let mismatch = "origin http://o sends another body than its head says: sha-256";
        for error in [
            SourceError::Changed,
            SourceError::DigestMismatch(mismatch.to_owned()),
            SourceError::other("cut"),
        ] {
            let message = error.to_string();
            assert_eq!(decode(&encode(&error)), error);
            assert_eq!(decode(message.as_bytes()), error);
            assert!(String::from_utf8_lossy(&encode(&error)).ends_with(&message));
        }
        let quoting = SourceError::other(mismatch);
        assert_eq!(decode(&encode(&quoting)), quoting);
    }
}
