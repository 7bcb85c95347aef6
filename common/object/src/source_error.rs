//! Why the source of an object's body stopped before its end.

/// The failure of a body's source. Releases up to 0.4.0 recognise the first two by their wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The origin has another version by now, so only nodes that hold this one can complete the body.
    #[error("the object has changed at the origin meanwhile")]
    Changed,
    /// The body does not match the origin's own digest, so no other source has the right one.
    #[error("{0}")]
    DigestMismatch(String),
    /// The body is truncated, the connection has failed, or a timeout has expired.
    #[error("{0}")]
    Other(String),
}

impl SourceError {
    /// Creates an error that is known only by its message.
    pub fn other(message: impl ToString) -> Self {
        Self::Other(message.to_string())
    }
}
