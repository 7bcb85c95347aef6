//! Detects untrusted proxies in front of sites with address rules. Such a rule sees the proxy's address instead of the
//! visitor's, so whatever it allows the proxy, it allows every visitor.

use runtime::forwarded::HeaderSource;
use serve::visitor::VisitorSource;
use site::Site;
use tracing::warn;

use crate::proxy::Proxy;

impl Proxy {
    /// Checks whether `site` has address rules and the request seems to come through an untrusted proxy. If so, logs a
    /// rate-limited warning.
    pub(in crate::proxy) fn detect_untrusted_proxy(
        &self,
        visitors: &VisitorSource,
        site: &Site,
        headers: &impl HeaderSource,
    ) -> bool {
        if !visitors.is_behind_untrusted_proxy(headers) || !site.uses_client_address() {
            return false;
        }
        let proxy = visitors.address.to_string();
        if self.state.untrusted_proxy_log.is_due(&proxy) {
            warn!(
                proxy,
                site = %site.name,
                "untrusted proxy is forwarding client addresses: the site's address, country and purge rules see \
                 the proxy's address instead. If the proxy is yours, add it to listen.trusted_proxies \
                 (--trusted-proxies); logged once an hour per proxy"
            );
        }
        true
    }
}
