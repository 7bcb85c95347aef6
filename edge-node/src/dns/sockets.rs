//! The sockets of the name server. A wildcard in `listen.dns` stands for the machine's outward and advertised
//! addresses: systemd-resolved has port 53 on a loopback address, which blocks a wildcard socket, and such a socket may
//! respond from the wrong address.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use membership::{Membership, outward_address, steering::ADDRESSES_MAX};
use runtime::{conditions::Condition, net::Net};
use steering::{dns::server::DnsSockets, health::address_in};
use tokio::{task::JoinSet, time::sleep};
use tracing::{error, info};

use super::{Dns, announce};
use crate::config::Config;

/// Maximum number of addresses that one process binds. Sockets stay open, because a floating address may return.
const BOUND_MAX: usize = 32;

/// The sockets of a name server.
#[derive(Default)]
pub(crate) struct NameServerSockets {
    /// The actual address of each bound one. They differ for port 0.
    bound: BTreeMap<SocketAddr, SocketAddr>,
    /// The sockets that are not served yet.
    new: Vec<DnsSockets>,
}

impl NameServerSockets {
    /// Binds the configured addresses. The error has the address that failed.
    pub(crate) async fn bind(
        net: &dyn Net,
        config: &Config,
    ) -> Result<Self, (SocketAddr, io::Error)> {
        let mut sockets = Self::default();
        for address in addresses(config, &[]) {
            sockets
                .add(net, address)
                .await
                .map_err(|error| (address, error))?;
        }
        sockets.refresh(net, config).await;
        Ok(sockets)
    }

    /// Serves the sockets, and those of addresses that appear later, until the future is dropped.
    pub(super) async fn serve(mut self, dns: &Dns, membership: &Membership) {
        let parts = &dns.0.parts;
        let mut servers = JoinSet::new();
        loop {
            let current = self.refresh(&*parts.net, &parts.config.load_full()).await;
            membership.update(|me| me.steering.name_server = current);
            for sockets in self.new.drain(..) {
                info!(addresses = ?[sockets.address()], "serving DNS");
                let server = dns.0.server.clone();
                servers.spawn(async {
                    if let Err(error) = server.serve(sockets).await {
                        error!(%error, "cannot start the name server");
                        Condition::Run.set("the name server", Some(error));
                    }
                });
            }
            sleep(announce::INTERVAL).await;
        }
    }

    /// Binds the addresses that are new, and returns the current ones. Failures are normal: behind NAT, the machine
    /// never has its advertised address.
    async fn refresh(&mut self, net: &dyn Net, config: &Config) -> Vec<SocketAddr> {
        let mut advertised = config.advertise.addresses.clone();
        advertised.extend(config.advertise.http.as_deref().and_then(address_in));
        let mut current = Vec::new();
        for address in addresses(config, &advertised) {
            let bound = self.add(net, address).await.ok();
            current.extend(bound.filter(|bound| !current.contains(bound)));
        }
        current.truncate(ADDRESSES_MAX);
        current
    }

    async fn add(&mut self, net: &dyn Net, address: SocketAddr) -> io::Result<SocketAddr> {
        if !self.bound.contains_key(&address) && self.bound.len() < BOUND_MAX {
            let sockets = DnsSockets::bind(net, address).await?;
            self.bound.insert(address, sockets.address());
            self.new.push(sockets);
        }
        let bound = self.bound.get(&address).copied();
        bound.ok_or_else(|| io::ErrorKind::QuotaExceeded.into())
    }
}

/// Returns `listen.dns`, with each wildcard replaced by the `advertised` and the outward addresses that it covers.
fn addresses(config: &Config, advertised: &[IpAddr]) -> Vec<SocketAddr> {
    let expand = |&at: &SocketAddr| {
        if !at.ip().is_unspecified() {
            return vec![at];
        }
        let outward = [Ipv4Addr::UNSPECIFIED.into(), at.ip()].map(outward_address);
        let all = advertised
            .iter()
            .map(IpAddr::to_canonical)
            .chain(outward.into_iter().flatten());
        let covered = all.filter(|address| at.is_ipv6() || address.is_ipv4());
        covered.map(|address| (address, at.port()).into()).collect()
    };
    config.listen.dns.iter().flat_map(expand).collect()
}
