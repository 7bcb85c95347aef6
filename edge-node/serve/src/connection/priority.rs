//! Response priorities (RFC 9218) on HTTP/2 and HTTP/3. This file parses them; [`scheduler`] and [`body`] apply them to
//! HTTP/2, and quinn applies them to HTTP/3.

pub(crate) mod body;
pub(crate) mod scheduler;

use http::{HeaderMap, HeaderName, HeaderValue, header};

const PRIORITY: HeaderName = HeaderName::from_static("priority");
/// The lowest urgency.
pub(crate) const URGENCY_MAX: u8 = 7;

/// The priority of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Priority {
    /// From 0, the most urgent, to [`URGENCY_MAX`].
    pub urgency: u8,
    /// Whether responses of the same urgency share the connection. Otherwise they are sent in request order.
    pub is_incremental: bool,
}

impl Priority {
    /// The values of parameters that a `Priority` header omits (RFC 9218 §4).
    pub(crate) const DEFAULT: Self = Self {
        urgency: 3,
        is_incremental: false,
    };

    /// Returns the priority that a request asks for, if any.
    pub(crate) fn requested(headers: &HeaderMap) -> Option<Self> {
        headers
            .contains_key(PRIORITY)
            .then(|| Self::DEFAULT.with_headers(headers))
    }

    /// Returns the priority of a response with these headers. The origin's parameters override the `requested` ones
    /// (RFC 9218 §8); without a request, the content type decides.
    pub(crate) fn of_response(requested: Option<Self>, headers: &HeaderMap) -> Self {
        let by_type = || Self::of_type(headers.get(header::CONTENT_TYPE));
        requested.unwrap_or_else(by_type).with_headers(headers)
    }

    /// Puts the files that block rendering first, and media last. All are incremental, because a client that sends no
    /// priorities may be a proxy with many visitors.
    fn of_type(content_type: Option<&HeaderValue>) -> Self {
        const URGENCIES: [(&str, u8); 9] = [
            ("text/html", 1),
            ("text/css", 1),
            ("font/", 1),
            ("text/javascript", 2),
            ("application/javascript", 2),
            ("application/json", 2),
            ("image/", 4),
            ("audio/", 4),
            ("video/", 4),
        ];
        let content_type = content_type.map_or(&[][..], HeaderValue::as_bytes);
        let known = URGENCIES.iter().find(|(prefix, _)| {
            let start = content_type.get(..prefix.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
        });
        Self {
            urgency: known.map_or(Self::DEFAULT.urgency, |(_, urgency)| *urgency),
            is_incremental: true,
        }
    }

    fn with_headers(self, headers: &HeaderMap) -> Self {
        let lines = headers.get_all(PRIORITY).into_iter();
        lines.fold(self, |priority, line| priority.with(line.as_bytes()))
    }

    /// Applies the parameters in a `Priority` value. Unknown and invalid ones are ignored.
    pub(crate) fn with(mut self, value: &[u8]) -> Self {
        for member in value.split(|byte| *byte == b',') {
            let item = member.split(|byte| *byte == b';').next();
            match item.unwrap_or_default().trim_ascii() {
                [b'u', b'=', digit @ b'0'..=b'7'] => self.urgency = digit - b'0',
                b"i" | b"i=?1" => self.is_incremental = true,
                b"i=?0" => self.is_incremental = false,
                _ => {}
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_priority_overrides_client_priority_which_overrides_content_type() {
        let headers = |pairs: &[(&'static str, &str)]| -> HeaderMap {
            let present = pairs.iter().filter(|(_, value)| !value.is_empty());
            present
                .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
                .collect()
        };
        for (client, content_type, origin, expected) in [
            ("", "", "", (3, true)),
            ("", "Text/CSS; charset=utf-8", "", (1, true)),
            ("", "image/png", "", (4, true)),
            ("u=0", "image/png", "", (0, false)),
            ("u=5, i", "text/css", "", (5, true)),
            ("i=?1;x=1,u=2", "", "", (2, true)),
            ("u=8, u=-1, u=11, i=1, x", "", "", (3, false)),
            ("u=5, i", "", "u=1", (1, true)),
            ("", "image/png", "i=?0", (4, false)),
        ] {
            let requested = Priority::requested(&headers(&[("priority", client)]));
            let response = headers(&[("content-type", content_type), ("priority", origin)]);
            let found = Priority::of_response(requested, &response);
            assert_eq!(
                (found.urgency, found.is_incremental),
                expected,
                "{client} {content_type} {origin}"
            );
        }
    }
}
