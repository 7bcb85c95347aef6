//! `Alt-Svc` (RFC 7838): responses over HTTPS advertise this node's HTTP/3 listener. It depends on the connection, so
//! it is added after the site's [edits](rule_engine::rules::response_edits), which remove the origin's.

use http::{HeaderMap, HeaderValue, Version, header};
use serve::Connection;

use crate::proxy::Proxy;

/// How long clients cache `Alt-Svc`, in seconds. After HTTP/3 is disabled, they keep trying it alongside HTTP/2 for
/// this long.
const MAX_AGE_S: u32 = 3_600;

/// Returns the value that advertises HTTP/3 on this port.
pub(in crate::proxy) fn http3(port: u16) -> HeaderValue {
    let value = format!("h3=\":{port}\"; ma={MAX_AGE_S}");
    HeaderValue::try_from(value).expect("the Alt-Svc value is visible ASCII")
}

impl Proxy {
    /// Returns `Alt-Svc` for the response to a request of this version, if it has one.
    pub(in crate::proxy) fn alt_svc(
        &self,
        connection: &Connection,
        version: Version,
    ) -> Option<&HeaderValue> {
        let http3 = self.state.http3.as_ref()?;
        (connection.arrival.is_tls && version != Version::HTTP_3).then_some(http3)
    }

    /// Adds [`Self::alt_svc`] to `headers`.
    pub(in crate::proxy) fn add_alt_svc(
        &self,
        connection: &Connection,
        version: Version,
        headers: &mut HeaderMap,
    ) {
        if let Some(alt_svc) = self.alt_svc(connection, version) {
            headers.insert(header::ALT_SVC, alt_svc.clone());
        }
    }
}
