//! Announces where and how visitors reach this edge. Addresses and certificates may come and go while it runs.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use membership::{Membership, node::NodeInfo, outward_address};
use runtime::task::spawn_blocking;
use settings::network::is_private;
use steering::health::{address_in, first_address};
use tls::Identities;
use tokio::time::sleep;

use super::Dns;
use crate::config::AdvertiseSection;

/// Interval between checks of the machine's addresses, and of the certificates.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the future is dropped.
pub(super) async fn run(dns: Dns, membership: Arc<Membership>) {
    let listening = dns.0.parts.listening;
    loop {
        let config = dns.0.parts.config.load_full();
        let checking = dns.clone();
        let checked_version = dns.0.parts.certificates.distributed_version();
        let has_certificate = config.listen.https.is_some()
            && spawn_blocking(move || has_certificate(&checking))
                .await
                .unwrap_or(true);
        membership.update(|me| {
            me.steering.addresses =
                public_addresses(me, &config.advertise, listening, outward_address);
            if me.certificates_version <= checked_version {
                me.steering.serves_https = Some(has_certificate || me.http.starts_with("https://"));
            }
        });
        sleep(INTERVAL).await;
    }
}

/// Checks whether this edge has a certificate for any site. Takes milliseconds if thousands of sites have none.
fn has_certificate(dns: &Dns) -> bool {
    let sites = dns.0.parts.sites.load_full();
    let certificates = &dns.0.parts.certificates;
    let mut hosts = sites.all().flat_map(|site| &site.hosts);
    hosts.any(|host| match host.as_str() {
        "*" => certificates.find(None).is_some(),
        _ => certificates.has(&host.replace('*', "any")),
    })
}

/// Returns the addresses that DNS gives to visitors: the advertised ones, completed by the public addresses on which
/// the node listens.
pub(crate) fn public_addresses(
    me: &NodeInfo,
    configured: &AdvertiseSection,
    listening: IpAddr,
    outward_address: impl Fn(IpAddr) -> io::Result<IpAddr>,
) -> Vec<IpAddr> {
    if !configured.addresses.is_empty() {
        return configured
            .addresses
            .iter()
            .map(IpAddr::to_canonical)
            .collect();
    }
    let own = if listening.is_unspecified() {
        [Ipv4Addr::UNSPECIFIED.into(), listening].map(|any| outward_address(any).ok())
    } else {
        [Some(listening), None]
    };
    let mut addresses = Vec::from_iter(first_address(me));
    for address in own.into_iter().flatten() {
        let replaces = |known: IpAddr| match configured.http.as_deref() {
            // The known address was this machine's when the node started.
            None => true,
            // With a host name for visitors, the known address is that for other nodes.
            Some(url) => address_in(url).is_none() && is_private(known) && !is_private(address),
        };
        let is_same_family = |known: &IpAddr| known.is_ipv6() == address.is_ipv6();
        match addresses.iter().position(is_same_family) {
            Some(at) if replaces(addresses[at]) => addresses[at] = address,
            None if addresses.is_empty() || !is_private(address) => addresses.push(address),
            _ => {}
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use membership::node::Role;

    use super::*;

    #[test]
    fn addresses_follow_the_machine_unless_they_are_configured() {
        // `advertise.http`, the machine's current addresses, and the announced ones.
        #[rustfmt::skip]
        let cases = [
            (None, "192.0.2.1 2001:db8::1", "192.0.2.1 2001:db8::1"),
            (None, "192.0.2.2 fd00::1", "192.0.2.2"),
            (None, "", "192.0.2.1"),
            (Some("10.0.0.9:80"), "192.0.2.1 2001:db8::1", "10.0.0.9 2001:db8::1"),
            (Some("fra.example.com"), "192.0.2.1", "192.0.2.1"),
            (Some("fra.example.com"), "172.16.0.1", "10.8.0.1"),
        ];
        let parse = |list: &str| Vec::<IpAddr>::from_iter(list.split(' ').flat_map(str::parse));
        for (http, own, expected) in cases {
            let mut me = NodeInfo::new("fra".parse().unwrap(), Role::Edge);
            me.http = format!("http://{}", http.unwrap_or("192.0.2.1:80"));
            me.peer = "10.8.0.1:7947".to_owned();
            let configured = AdvertiseSection {
                http: http.map(str::to_owned),
                ..AdvertiseSection::default()
            };
            let route = |like: IpAddr| {
                let found = parse(own)
                    .into_iter()
                    .find(|one| one.is_ipv6() == like.is_ipv6());
                found.ok_or_else(|| io::Error::other("no route"))
            };
            let found = public_addresses(&me, &configured, "::".parse().unwrap(), route);
            assert_eq!(found, parse(expected), "{http:?} {own}");
        }
    }
}
