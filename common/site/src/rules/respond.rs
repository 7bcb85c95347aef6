//! A fixed response, which edges send without an origin. No I/O.

use http::HeaderValue;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::pattern::quote_for_error;

use crate::{
    content::Content,
    field_error::{FieldError, TEXT_BYTES_MAX},
    keys::SHOWN,
};

/// Maximum size of the body, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// A response that edges send themselves, for every method.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct FixedResponse {
    /// The status of a fixed response.
    #[serde(default = "ok")]
    #[schemars(extend("key" = SHOWN))]
    pub status: u16,
    /// The `Content-Type` of a fixed response. Default: plain text.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    #[schemars(extend("key" = SHOWN))]
    pub content_type: Option<String>,
    /// The body of a fixed response, up to 64 KiB. Default: empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<Content>,
}

const fn ok() -> u16 {
    200
}

impl FixedResponse {
    /// Returns the body of a validated response.
    pub fn text(&self) -> &str {
        let text = self.body.as_ref().and_then(Content::text);
        text.unwrap_or_default()
    }

    /// Checks whether clients need a `Location` with this response.
    pub(crate) fn is_redirect(&self) -> bool {
        matches!(self.status, 301..=303 | 307 | 308)
    }

    pub(crate) fn check(&self) -> Result<(), FieldError> {
        let status = self.status;
        if !(200..=599).contains(&status) || matches!(status, 206 | 304) {
            let reason = format!("must be 200 to 599, except 206 and 304, not {status}");
            return Err(("respond.status", reason));
        }
        let is_type = |text: &&String| {
            text.contains('/')
                && text.len() <= TEXT_BYTES_MAX
                && HeaderValue::try_from(*text).is_ok()
        };
        if let Some(text) = self.content_type.as_ref().filter(|text| !is_type(text)) {
            let shown = quote_for_error(text);
            let reason = format!("{shown} is not a media type such as \"application/json\"");
            return Err(("respond.type", reason));
        }
        let Some(body) = &self.body else {
            return Ok(());
        };
        let reason = match body.public("respond.body")?.len() {
            1.. if matches!(status, 204 | 205) => format!("status {status} has no body; remove it"),
            ..=BODY_BYTES_MAX => return Ok(()),
            _ => "has more than 64 KiB; serve it from an origin".to_owned(),
        };
        Err(("respond.body", reason))
    }
}
