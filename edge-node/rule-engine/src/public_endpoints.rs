//! How visitors reach this node: on which ports, and for which hosts over HTTPS. This determines whether plain HTTP is
//! redirected, and which ports in `Host` are left out of cache keys.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use serve::visitor::{Scheme, Visitor};
use settings::host::authority;
use site::https::PlainHttp;
use tls::Identities;

/// Arguments of [`PublicEndpoints::new`].
#[derive(Default)]
pub struct PublicEndpointsParts {
    /// The port on which this node listens for plain HTTP.
    pub http_port: u16,
    /// The port on which this node listens for HTTPS, if any.
    pub https_port: Option<u16>,
    /// `advertise.http`: a URL, or `host:port`.
    pub http_advertised: Option<String>,
    /// `advertise.https`.
    pub https_advertised: Option<String>,
    /// Whether a trusted proxy in front of this node may terminate TLS.
    pub trusts_proxies: bool,
    /// The certificates that this node serves.
    pub identities: Option<Arc<dyn Identities>>,
}

/// The ports and schemes on which visitors reach this node. A cloneable handle.
#[derive(Clone)]
pub struct PublicEndpoints(Arc<Inner>);

struct Inner {
    /// The port that visitors use for plain HTTP, and for HTTPS.
    ports: [Option<u16>; 2],
    listens_for_https: bool,
    trusts_proxies: AtomicBool,
    identities: Option<Arc<dyn Identities>>,
}

/// The handling of a request, based on its scheme.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SchemeDecision {
    /// Serve the request.
    #[default]
    Serve,
    /// Redirect the request to HTTPS.
    Redirect,
    /// Refuse the request, because it uses plain HTTP.
    Refuse,
}

impl PublicEndpoints {
    /// Creates the public endpoints from the listen and advertised addresses.
    pub fn new(parts: PublicEndpointsParts) -> Self {
        // If a port is advertised, the listen port is mapped to it, and no visitor uses the listen port.
        let port = |scheme: Scheme, advertised: Option<String>, listens: Option<u16>| {
            let advertised = advertised.map(|url| advertised_port(&url, scheme));
            advertised.or(listens)
        };
        Self(Arc::new(Inner {
            ports: [
                port(Scheme::Http, parts.http_advertised, Some(parts.http_port)),
                port(Scheme::Https, parts.https_advertised, parts.https_port),
            ],
            listens_for_https: parts.https_port.is_some(),
            trusts_proxies: parts.trusts_proxies.into(),
            identities: parts.identities,
        }))
    }

    /// Sets whether a proxy in front of this node may terminate TLS.
    pub fn trust_proxies(&self, trusts: bool) {
        self.0.trusts_proxies.store(trusts, Ordering::Relaxed);
    }

    fn port(&self, scheme: Scheme) -> Option<u16> {
        let [http, https] = self.0.ports;
        match scheme {
            Scheme::Http => http,
            Scheme::Https => https,
        }
    }

    /// Returns the port to which visitors are sent for HTTPS.
    pub fn https_port(&self) -> u16 {
        let port = self.port(Scheme::Https);
        port.unwrap_or(Scheme::Https.default_port())
    }

    /// Returns the visitor's port if it is not one of this node's public ports. Applications write the port from `Host`
    /// into their pages, so a port made up by one visitor must not reach others.
    pub fn foreign_port(&self, visitor: &Visitor<'_>) -> Option<u16> {
        let scheme = visitor.scheme;
        let port = visitor.port;
        let is_own = port == scheme.default_port() || self.port(scheme) == Some(port);
        (!is_own).then_some(port)
    }

    /// Decides whether to serve a request for `host` (as the visitor sent it). `http_policy` is the site's rule for
    /// plain HTTP.
    pub fn decide(
        &self,
        scheme: Scheme,
        host: &str,
        http_policy: Option<PlainHttp>,
    ) -> SchemeDecision {
        match (scheme, http_policy) {
            (Scheme::Https, _) | (_, Some(PlainHttp::Allow)) => SchemeDecision::Serve,
            (_, Some(PlainHttp::Redirect)) => SchemeDecision::Redirect,
            (_, Some(PlainHttp::Refuse)) => SchemeDecision::Refuse,
            (_, None) if self.has_certificate(host) => SchemeDecision::Redirect,
            (_, None) => SchemeDecision::Serve,
        }
    }

    /// Checks whether adding or removing a certificate can change whether a request is redirected to HTTPS.
    pub fn may_change(&self, scheme: Scheme, http_policy: Option<PlainHttp>) -> bool {
        scheme == Scheme::Http && http_policy.is_none() && self.0.listens_for_https
    }

    /// Checks whether this node can serve `host` over HTTPS itself.
    fn has_certificate(&self, host: &str) -> bool {
        let name = site::normal_host(host);
        let identities = self.0.identities.as_ref();
        self.0.listens_for_https && identities.is_some_and(|identities| identities.has(&name))
    }

    /// Checks whether requests can arrive over HTTPS, directly or through a trusted proxy.
    pub fn sees_https(&self) -> bool {
        self.0.listens_for_https || self.may_be_behind_tls()
    }

    /// Checks whether a trusted proxy in front of this node may terminate TLS.
    pub fn may_be_behind_tls(&self) -> bool {
        self.0.trusts_proxies.load(Ordering::Relaxed)
    }

    /// Returns the scheme under which a URL with this scheme is served. An HTTPS URL is served as plain HTTP if a proxy
    /// terminates TLS without telling this node. An HTTP URL is served over HTTPS if visitors are redirected there.
    pub fn served_scheme(
        &self,
        scheme: Scheme,
        host: &str,
        http_policy: Option<PlainHttp>,
    ) -> Scheme {
        let sees_https = self.sees_https();
        match scheme {
            Scheme::Https if sees_https => Scheme::Https,
            Scheme::Http
                if sees_https
                    && self.decide(scheme, host, http_policy) != SchemeDecision::Serve =>
            {
                Scheme::Https
            }
            _ => Scheme::Http,
        }
    }

    /// Returns why this node cannot follow a site's rule for plain HTTP, and how to fix that.
    pub fn http_policy_conflict(&self, http_policy: Option<PlainHttp>) -> Option<&'static str> {
        let lacks_https = !self.sees_https();
        match http_policy {
            Some(PlainHttp::Redirect) if lacks_https => Some(
                "http = \"redirect\" sends visitors to HTTPS, which this node does not serve: set listen.https; or, \
                 if a proxy in front of it terminates TLS, set trusted_proxies",
            ),
            Some(PlainHttp::Refuse) if lacks_https => Some(
                "http = \"refuse\" refuses every visitor, because this node does not serve HTTPS: set listen.https; \
                 or, if a proxy in front of it terminates TLS, set trusted_proxies",
            ),
            _ => None,
        }
    }
}

/// Returns the port of an advertised address.
fn advertised_port(address: &str, scheme: Scheme) -> u16 {
    let authority = authority(address);
    let port = authority.rsplit_once(':').map(|(_, port)| port.parse());
    port.and_then(Result::ok)
        .unwrap_or_else(|| scheme.default_port())
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use tls::Identity;

    use super::*;

    /// A certificate source with a certificate for `a.test` only.
    struct SingleCertificate(Identity);

    #[async_trait]
    impl Identities for SingleCertificate {
        fn find(&self, name: Option<&str>) -> Option<Identity> {
            (name == Some("a.test")).then(|| self.0.clone())
        }

        async fn wait(&self, _: &str) -> Result<Identity, String> {
            Err("there is no other".to_owned())
        }
    }

    fn identity() -> Identity {
        let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let key = made.signing_key.serialize_pem();
        Identity::read(made.cert.pem().as_bytes(), key.as_bytes()).unwrap()
    }

    fn endpoints(https_port: Option<u16>, trusts_proxies: bool) -> PublicEndpoints {
        PublicEndpoints::new(PublicEndpointsParts {
            http_port: 8080,
            https_port,
            trusts_proxies,
            identities: Some(Arc::new(SingleCertificate(identity()))),
            ..PublicEndpointsParts::default()
        })
    }

    #[test]
    fn plain_http_is_redirected_where_there_is_https() {
        use SchemeDecision::{Redirect, Refuse, Serve};
        let with = endpoints(Some(443), false);
        let without = endpoints(None, false);
        for (endpoints, host, http_policy, expected) in [
            (&with, "a.test", None, Redirect),
            (&with, "A.test.:8080", None, Redirect),
            (&with, "b.test", None, Serve),
            (&without, "a.test", None, Serve),
            (&with, "a.test", Some(PlainHttp::Allow), Serve),
            (&with, "a.test", Some(PlainHttp::Refuse), Refuse),
            (&with, "b.test", Some(PlainHttp::Redirect), Redirect),
            // The site's setting applies even where it cannot work; see `http_policy_conflict`.
            (&without, "b.test", Some(PlainHttp::Redirect), Redirect),
        ] {
            let decision = endpoints.decide(Scheme::Http, host, http_policy);
            assert_eq!(decision, expected, "{host} {http_policy:?}");
            assert_eq!(endpoints.decide(Scheme::Https, host, http_policy), Serve);
        }
        let redirect = Some(PlainHttp::Redirect);
        assert!(without.http_policy_conflict(redirect).is_some());
        assert!(
            without.http_policy_conflict(None).is_none()
                && with.http_policy_conflict(redirect).is_none()
        );
        assert!(
            endpoints(None, true)
                .http_policy_conflict(redirect)
                .is_none()
        );
    }

    #[test]
    fn a_port_is_foreign_unless_it_is_a_public_port_of_this_edge() {
        let of = |http: Option<&str>, https: Option<&str>| {
            PublicEndpoints::new(PublicEndpointsParts {
                http_port: 8080,
                https_port: Some(8443),
                http_advertised: http.map(str::to_owned),
                https_advertised: https.map(str::to_owned),
                ..PublicEndpointsParts::default()
            })
        };
        let plain = of(None, None);
        let mapped = of(Some("http://{host}:8081"), Some("https://{host}.cdn.test"));
        for (endpoints, scheme, host, expected) in [
            (&plain, Scheme::Http, "a.test", None),
            (&plain, Scheme::Http, "a.test:80", None),
            (&plain, Scheme::Http, "a.test:8080", None),
            (&plain, Scheme::Http, "a.test:443", Some(443)),
            (&plain, Scheme::Http, "a.test:1337", Some(1337)),
            (&plain, Scheme::Https, "a.test:8443", None),
            (&plain, Scheme::Https, "a.test:8080", Some(8080)),
            (&mapped, Scheme::Http, "a.test:8081", None),
            (&mapped, Scheme::Http, "a.test:8080", Some(8080)),
            (&mapped, Scheme::Https, "a.test:443", None),
            (&mapped, Scheme::Https, "a.test:8443", Some(8443)),
        ] {
            let visitor = Visitor::new([192, 0, 2, 1].into(), scheme, host);
            assert_eq!(
                endpoints.foreign_port(&visitor),
                expected,
                "{scheme} {host}"
            );
        }
        assert_eq!((plain.https_port(), mapped.https_port()), (8443, 443));
        let bare = of(Some("10.0.0.1:8082"), None);
        assert_eq!(bare.port(Scheme::Http), Some(8082));
    }

    #[test]
    fn prefetch_uses_the_scheme_that_visitors_get() {
        use Scheme::{Http, Https};
        for (endpoints, scheme, host, http_policy, expected) in [
            (endpoints(Some(443), false), Http, "a.test", None, Https),
            (endpoints(Some(443), false), Http, "b.test", None, Http),
            (endpoints(Some(443), false), Https, "b.test", None, Https),
            (
                endpoints(Some(443), false),
                Http,
                "a.test",
                Some(PlainHttp::Allow),
                Http,
            ),
            (
                endpoints(None, true),
                Http,
                "a.test",
                Some(PlainHttp::Redirect),
                Https,
            ),
            (endpoints(None, true), Https, "a.test", None, Https),
            // A proxy terminates TLS without telling the node.
            (endpoints(None, false), Https, "a.test", None, Http),
        ] {
            assert_eq!(
                endpoints.served_scheme(scheme, host, http_policy),
                expected,
                "{scheme} {host}"
            );
        }
    }
}
