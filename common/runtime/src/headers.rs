//! Header values as text.

use std::str::FromStr;

use http::{HeaderMap, header::AsHeaderName};

/// Reads the first header with a name. A value that is not visible ASCII counts as absent.
pub trait HeaderText {
    /// Returns the value as text.
    fn text(&self, name: impl AsHeaderName) -> Option<&str>;

    /// Returns the parsed value, or `None` if it is absent or malformed.
    fn parsed<T: FromStr>(&self, name: impl AsHeaderName) -> Option<T> {
        self.text(name)?.parse().ok()
    }
}

impl HeaderText for HeaderMap {
    fn text(&self, name: impl AsHeaderName) -> Option<&str> {
        self.get(name)?.to_str().ok()
    }
}
