//! Connection-based authentication at the origin (NTLM, Negotiate).

use http::{HeaderMap, header};
use serve::{Connection, visitor::VisitorSource};
use tracing::warn;
use upstream::http_client::login::{self, Login};

use crate::proxy::Proxy;

/// Headers that reveal a proxy between the visitor and this node. A proxy may send several visitors' requests on one
/// connection.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "via", "x-forwarded-for"];

impl Proxy {
    /// Returns the connection-based login for a request on `connection`, if any. Once a request starts a login, all
    /// later requests on the connection use it, because the origin does not authenticate them again.
    pub(in crate::proxy) fn login(
        &self,
        connection: &Connection,
        visitors: &VisitorSource,
        headers: &HeaderMap,
    ) -> Option<Login> {
        if !login::is_login_request(headers) {
            return connection.login.get()?.downcast_ref().cloned();
        }
        let is_direct = visitors.has_one_visitor()
            && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        if is_direct {
            let login = connection.login.get_or_init(|| Box::new(Login::pinned()));
            return login.downcast_ref().cloned();
        }
        let proxy = connection.arrival.from.ip();
        if self
            .state
            .untrusted_proxy_log
            .is_due(&format!("login {proxy}"))
        {
            let scheme = headers.get(header::AUTHORIZATION);
            let scheme = scheme.and_then(|value| value.to_str().ok()?.split(' ').next());
            warn!(
                %proxy,
                scheme,
                "connection-based authentication fails behind a proxy: the proxy may share connections between \
                 visitors, so each request uses a new origin connection; make the proxy pass connections through \
                 with a PROXY header (listen.proxy_protocol), or use another authentication scheme"
            );
        }
        Some(Login::default())
    }
}
