//! The addresses at which others reach this node: taken from the configuration, else from its listeners, else from the
//! system's outbound route.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use membership::{
    node::{NodeInfo, Role},
    outward_address,
};
use rule_engine::rules::own_names::with_port;
use serve::visitor::Scheme;
use settings::{host::authority, network::is_private};

use super::{Addresses, StartError};
use crate::{
    config::{AdvertiseSection, Config},
    dns::public_addresses,
};

/// The clients of a listener.
#[derive(Clone, Copy, Debug)]
enum Clients {
    Visitors,
    /// Other nodes. They gossip with this node at this address, so all of them support its address family.
    Nodes {
        gossip: IpAddr,
    },
}

/// Sets the addresses for clients and peers in `me`. `gossip` is the address of the gossip listener.
pub(super) fn advertise(
    me: &mut NodeInfo,
    configured: &AdvertiseSection,
    listening: &Addresses,
    gossip: IpAddr,
) -> Result<(), StartError> {
    let unknown = |key| move |error| StartError::Advertise { key, error };
    let http = url(Scheme::Http, configured.http.as_deref(), listening.http);
    me.http = http.map_err(unknown("http"))?;
    if let Some(at) = listening.https {
        me.https = match (&configured.https, &configured.http) {
            (None, Some(http)) => https_url(http, at.port()),
            (https, _) => url(Scheme::Https, https.as_deref(), at).map_err(unknown("https"))?,
        };
    }
    if let Some(at) = listening.peer {
        let nodes = Clients::Nodes { gossip };
        me.peer = address(configured.peer.as_deref(), at, nodes, outward_address)
            .map_err(unknown("peer"))?;
    }
    me.admin = Some(listening.admin);
    me.steering.addresses = public_addresses(me, configured, listening.http.ip(), outward_address);
    Ok(())
}

/// Returns the addresses that an edge with this configuration advertises.
///
/// # Errors
///
/// This host's address cannot be determined.
pub fn advertised_node(config: &Config) -> Result<NodeInfo, StartError> {
    let mut me = NodeInfo::new(config.id.clone(), Role::Edge);
    let listen = &config.listen;
    let listening = Addresses {
        http: listen.http,
        https: listen.https,
        admin: listen.admin,
        peer: Some(listen.http),
        gossip: None,
    };
    advertise(&mut me, &config.advertise, &listening, listen.gossip.ip())?;
    Ok(me)
}

/// Returns the address at which a listener's clients reach it.
fn address(
    configured: Option<&str>,
    listening: SocketAddr,
    clients: Clients,
    outward_address: impl Fn(IpAddr) -> io::Result<IpAddr>,
) -> io::Result<String> {
    if let Some(configured) = configured {
        return Ok(configured.to_owned());
    }
    if !listening.ip().is_unspecified() {
        return Ok(listening.to_string());
    }
    let outward = outward(listening.ip(), clients, outward_address)?;
    Ok(SocketAddr::new(outward, listening.port()).to_string())
}

/// Returns this machine's address for a wildcard listener. A listener on `[::]` also accepts IPv4.
///
/// IPv4 is preferred for visitors, because many have nothing else. But if the machine's only public address is IPv6,
/// nobody outside its network can reach it over IPv4.
fn outward(
    listening: IpAddr,
    clients: Clients,
    outward_address: impl Fn(IpAddr) -> io::Result<IpAddr>,
) -> io::Result<IpAddr> {
    let v4 = outward_address(Ipv4Addr::UNSPECIFIED.into());
    if listening.is_ipv4() {
        return v4;
    }
    match (v4, outward_address(listening)) {
        (Ok(v4), Ok(v6)) => {
            let is_by_v6 = match clients {
                Clients::Visitors => is_private(v4) && !is_private(v6),
                Clients::Nodes { gossip } => gossip.is_ipv6(),
            };
            Ok(if is_by_v6 { v6 } else { v4 })
        }
        (Err(_), v6) => v6,
        (v4, Err(_)) => v4,
    }
}

/// Returns the base URL of a listener for clients.
fn url(scheme: Scheme, configured: Option<&str>, listening: SocketAddr) -> io::Result<String> {
    let address = address(configured, listening, Clients::Visitors, outward_address)?;
    Ok(if address.contains("://") {
        address
    } else {
        format!("{scheme}://{address}")
    })
}

/// Derives the HTTPS base URL from the advertised HTTP URL: the same name with the HTTPS port. An IP address would not
/// work, because certificates are issued for names.
fn https_url(http: &str, port: u16) -> String {
    format!("https://{}", with_port(authority(http), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_https_url_defaults_to_the_advertised_http_name() {
        for (http, port, https) in [
            ("http://{host}:8081", 443, "https://{host}"),
            (
                "http://{host}.fra.cdn.example",
                8443,
                "https://{host}.fra.cdn.example:8443",
            ),
            ("edge-1.example:80", 443, "https://edge-1.example"),
            ("http://[2001:db8::1]", 443, "https://[2001:db8::1]"),
            ("http://[2001:db8::1]:80/", 444, "https://[2001:db8::1]:444"),
        ] {
            assert_eq!(https_url(http, port), https);
        }
    }

    #[test]
    fn the_advertised_address_defaults_to_the_listen_address() {
        let at = "192.0.2.1:80".parse().unwrap();
        let advertised = |configured| url(Scheme::Http, configured, at).unwrap();
        assert_eq!(advertised(None), "http://192.0.2.1:80");
        assert_eq!(advertised(Some("a.test:81")), "http://a.test:81");
        assert_eq!(advertised(Some("https://a.test")), "https://a.test");
        let route = |_| Ok(IpAddr::from([192, 0, 2, 7]));
        let anywhere = address(None, "[::]:80".parse().unwrap(), Clients::Visitors, route);
        assert_eq!(anywhere.unwrap(), "192.0.2.7:80");
    }

    #[test]
    fn a_wildcard_listener_is_advertised_in_its_clients_address_family() {
        let any = |text: &str| text.parse::<IpAddr>().unwrap();
        let nodes = |gossip| Clients::Nodes {
            gossip: any(gossip),
        };
        let by_v4 = nodes("0.0.0.0");
        let by_v6 = nodes("::");
        for (listening, clients, v4, v6, expected) in [
            (
                "::",
                Clients::Visitors,
                "192.0.2.1",
                "2001:db8::1",
                "192.0.2.1",
            ),
            ("::", Clients::Visitors, "192.0.2.1", "", "192.0.2.1"),
            ("::", Clients::Visitors, "", "2001:db8::1", "2001:db8::1"),
            ("::", Clients::Visitors, "10.0.0.1", "fd00::1", "10.0.0.1"),
            // The IPv4 address is behind NAT, so visitors get the public IPv6 address.
            (
                "::",
                Clients::Visitors,
                "10.0.0.1",
                "2001:db8::1",
                "2001:db8::1",
            ),
            (
                "0.0.0.0",
                Clients::Visitors,
                "10.0.0.1",
                "2001:db8::1",
                "10.0.0.1",
            ),
            ("::", by_v4, "10.0.0.1", "2001:db8::1", "10.0.0.1"),
            ("::", by_v6, "192.0.2.1", "2001:db8::1", "2001:db8::1"),
            ("::", by_v6, "192.0.2.1", "", "192.0.2.1"),
        ] {
            let route = |like: IpAddr| {
                let own = if like.is_ipv4() { v4 } else { v6 };
                own.parse::<IpAddr>()
                    .map_err(|_| io::Error::other("no route"))
            };
            let found = outward(any(listening), clients, route).unwrap();
            assert_eq!(found, any(expected), "{listening} {clients:?} {v4} {v6}");
        }
        let cut_off = |_| Err(io::Error::other("no route"));
        let error = outward(any("::"), Clients::Visitors, cut_off).unwrap_err();
        assert_eq!(error.to_string(), "no route");
    }
}
