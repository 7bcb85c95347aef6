//! TLS, certificates and proxies that terminate TLS.

mod acme_cluster;
mod acme_limits;
mod acme_standalone;
mod control_plane_proxy;
mod handshakes;
mod redirects;
mod trusted_proxies;
