//! Determines the gossip address that this node advertises.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use runtime::net::Net;
use tokio::time::timeout;

use super::config::MembershipError;

/// Timeout for resolving a name.
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the address to advertise: `advertise` if it is configured, otherwise the socket's address `local`.
pub(super) async fn advertised(
    advertise: &str,
    local: SocketAddr,
    net: &dyn Net,
) -> Result<SocketAddr, MembershipError> {
    let mut address = local;
    if !advertise.is_empty() {
        let fail = |reason| MembershipError::Advertise {
            name: advertise.to_owned(),
            reason,
        };
        let found = timeout(RESOLVE_TIMEOUT, net.resolve(advertise))
            .await
            .map_err(|_| fail(format!("no response within {RESOLVE_TIMEOUT:?}")))?
            .map_err(|e| fail(e.to_string()))?;
        address = *found
            .iter()
            .find(|one| one.is_ipv4() == local.is_ipv4())
            .or_else(|| found.first())
            .ok_or_else(|| fail("it has no address".to_owned()))?;
    }
    if address.port() == 0 {
        address.set_port(local.port());
    }
    if address.ip().is_unspecified() {
        let outward = outward_address(address.ip()).map_err(MembershipError::NoOutwardAddress)?;
        address.set_ip(outward);
    }
    Ok(address)
}

/// Returns this machine's source address for internet traffic, in the address family of `like`. Nothing is sent:
/// connecting a UDP socket only consults the routing table. The target addresses are reserved for documentation.
///
/// # Errors
///
/// The OS error, most likely that there is no route.
pub fn outward_address(like: IpAddr) -> io::Result<IpAddr> {
    let (any, target): (IpAddr, IpAddr) = match like {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), [192, 0, 2, 1].into()),
        IpAddr::V6(_) => (
            Ipv6Addr::UNSPECIFIED.into(),
            [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
        ),
    };
    let socket = std::net::UdpSocket::bind((any, 0))?;
    socket.connect((target, 9))?;
    Ok(socket.local_addr()?.ip())
}
