//! Servers behind one tunnel that have the same port at different loopback addresses. A connector before 0.3.0 takes them
//! for one, so earlier releases may have cached one site's responses for another. No I/O.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use settings::host::strip_brackets;
use site::{Site, origin::Origin};

/// The loopback addresses that are in use, by tunnel and port.
pub(super) struct LoopbackTwins<'a>(HashMap<(&'a str, u16), Vec<IpAddr>>);

impl<'a> LoopbackTwins<'a> {
    pub(super) fn of(sites: &'a [Arc<Site>]) -> Self {
        let mut all: HashMap<_, Vec<_>> = HashMap::new();
        let servers = sites.iter().flat_map(|site| site.servers());
        for (port, address) in servers.filter_map(|(_, server)| loopback(server)) {
            let addresses = all.entry(port).or_default();
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Self(all)
    }

    /// Checks whether an origin of `site` has a twin.
    pub(super) fn include(&self, site: &Site) -> bool {
        let mut origins = site.all_origins().filter_map(loopback);
        origins.any(|(port, _)| {
            self.0
                .get(&port)
                .is_some_and(|addresses| addresses.len() > 1)
        })
    }
}

/// Returns the tunnel, port and address of a server on its connector's loopback interface.
fn loopback(server: &Origin) -> Option<((&str, u16), IpAddr)> {
    let tunnel = server.tunnel.as_deref()?;
    let (host, port) = server.address()?;
    let address: IpAddr = match strip_brackets(&host) {
        "localhost" => [127, 0, 0, 1].into(),
        literal => literal.parse().ok()?,
    };
    address.is_loopback().then_some(((tunnel, port), address))
}
