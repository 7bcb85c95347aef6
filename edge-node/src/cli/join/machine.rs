//! Defaults for this machine: file locations, listen addresses, and the addresses at which others reach it.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

use anyhow::bail;
use membership::outward_address;
use wire::JoinSettings;

use super::JoinArgs;

const PEER_PORT: u16 = 7947;
/// Candidate gossip ports; the first free one is used. A control plane on the same machine occupies port 7946.
const GOSSIP_PORTS: [u16; 5] = [7946, 7948, 7949, 7950, 7951];
const ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);
const ANY: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// Default paths and listen addresses for a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Defaults {
    pub(super) config: PathBuf,
    pub(super) data_dir: PathBuf,
    pub(super) http: SocketAddr,
    pub(super) https: Option<SocketAddr>,
}

impl Defaults {
    /// Returns the defaults. Those for root match the systemd unit. Other users can write only to their home directory
    /// and cannot bind ports below 1024.
    pub(super) fn of(is_root: bool, home_dir: Option<&Path>) -> Self {
        if is_root {
            return Self {
                config: crate::INSTALLED_CONFIG.into(),
                data_dir: "/var/lib/edge-node".into(),
                http: (ANY, 80).into(),
                https: Some((ANY, 443).into()),
            };
        }
        let (config, data_dir) = match home_dir {
            Some(home_dir) => (
                home_dir.join(".config/cdn/edge.toml"),
                home_dir.join(".local/share/edge-node"),
            ),
            None => ("edge.toml".into(), "data".into()),
        };
        Self {
            config,
            data_dir,
            http: (ANY, 8080).into(),
            https: None,
        }
    }
}

/// The node's listen addresses.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenAddresses {
    pub(super) http: SocketAddr,
    pub(super) https: Option<SocketAddr>,
    pub(super) dns: Option<SocketAddr>,
    pub(super) peer: SocketAddr,
    pub(super) gossip: SocketAddr,
    pub(super) admin: SocketAddr,
}

impl ListenAddresses {
    /// Takes the addresses from the arguments or the defaults. Gossip has only one address, so it uses the other nodes'
    /// address family.
    pub(super) fn of(args: &JoinArgs, defaults: &Defaults, admitted: &JoinSettings) -> Self {
        let is_v6 = |seed: &String| seed.starts_with('[');
        let any = if !admitted.seeds.is_empty() && admitted.seeds.iter().all(is_v6) {
            ANY
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        let https = defaults.https.filter(|_| args.http.is_none());
        let peer = SocketAddr::new(any, PEER_PORT);
        let gossip = args.gossip.map(|at| {
            if at.ip() == ANY {
                SocketAddr::new(any, at.port())
            } else {
                at
            }
        });
        Self {
            http: args.http.unwrap_or(defaults.http),
            https: args.https.or(https),
            dns: args.dns,
            peer: args.peer.unwrap_or(peer),
            gossip: gossip.unwrap_or_else(|| free_gossip(any)),
            admin: args.admin.unwrap_or(ADMIN),
        }
    }
}

/// Checks that a new node can bind its addresses, which another program such as a web server may be using.
pub(super) fn check_free(args: &JoinArgs, defaults: &Defaults) -> anyhow::Result<()> {
    let https = defaults.https.filter(|_| args.http.is_none());
    let peer = SocketAddr::new(ANY, PEER_PORT);
    let all = [
        ("--http", Some(args.http.unwrap_or(defaults.http))),
        ("--https", args.https.or(https)),
        ("--peer", Some(args.peer.unwrap_or(peer))),
        ("--admin", Some(args.admin.unwrap_or(ADMIN))),
    ];
    for (flag, at) in all {
        let Some(at) = at else { continue };
        check_bound(flag, at, TcpListener::bind(at))?;
    }
    match args.gossip {
        Some(at) => check_bound("--gossip", at, UdpSocket::bind(at)),
        None => Ok(()),
    }
}

/// Turns a failure to bind a flag's address into an error with a hint.
fn check_bound<T>(flag: &str, at: SocketAddr, bound: io::Result<T>) -> anyhow::Result<()> {
    match bound.map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => {
            bail!("{at} is already in use: choose another address with {flag}")
        }
        Err(ErrorKind::PermissionDenied) => {
            bail!(
                "no permission to listen on {at}: choose port 1024 or higher with {flag}, or run this as root"
            )
        }
        // A wildcard address is fine: without IPv6, the node falls back to IPv4.
        Err(ErrorKind::AddrNotAvailable) if !at.ip().is_unspecified() => bail!(
            "this machine does not have the address {at}: give {flag} only the port, such as \":{}\"",
            at.port()
        ),
        // Any other problem is reported when the node starts.
        _ => Ok(()),
    }
}

fn free_gossip(any: IpAddr) -> SocketAddr {
    let all = GOSSIP_PORTS.map(|port| SocketAddr::new(any, port));
    let free = all.into_iter().find(|at| UdpSocket::bind(at).is_ok());
    free.unwrap_or(all[0])
}

/// The addresses at which others reach this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExternalAddresses {
    /// The IP address at which other nodes reach this machine.
    pub(super) nodes: IpAddr,
    pub(super) visitors: IpAddr,
    /// Whether a control plane observed an address that this machine does not have.
    pub(super) is_behind_nat: bool,
}

impl ExternalAddresses {
    /// Derives the addresses from the one that the control plane observed and from this machine's outbound address.
    pub(super) fn of(observed: Option<IpAddr>, listen: &ListenAddresses) -> Option<Self> {
        let gossip = listen.gossip.ip();
        let own = outward_address(match gossip {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => ANY,
        });
        let observed = observed.filter(|observed| is_same_family(*observed, gossip));
        let external = Self {
            is_behind_nat: observed.is_some_and(|ip| UdpSocket::bind((ip, 0)).is_err()),
            ..Self::between(observed, own.ok())?
        };
        let v4 = outward_address(Ipv4Addr::UNSPECIFIED.into());
        Some(external.with_v4(listen.http.ip(), v4.ok()))
    }

    fn between(observed: Option<IpAddr>, own: Option<IpAddr>) -> Option<Self> {
        let nodes = observed.or(own)?;
        // The nodes are on a private network that visitors cannot reach.
        let public = own.filter(|own| is_private(nodes) && !is_private(*own));
        Some(Self {
            nodes,
            visitors: public.unwrap_or(nodes),
            is_behind_nat: false,
        })
    }

    /// Switches visitors to an IPv4 address if they can reach one: many have only IPv4, even where the nodes use IPv6.
    /// `http` is the listen address for visitors, and `v4` the outbound IPv4 address.
    fn with_v4(self, http: IpAddr, v4: Option<IpAddr>) -> Self {
        // Behind NAT, a machine's only public address may be IPv6.
        let is_reachable =
            |v4: &IpAddr| http.is_ipv4() || !is_private(*v4) || is_private(self.visitors);
        let is_open = self.visitors.is_ipv6() && http.is_unspecified();
        match v4.filter(|v4| is_open && is_reachable(v4)) {
            Some(visitors) => Self { visitors, ..self },
            None => self,
        }
    }

    /// Returns the socket address at which others reach `listener` via `address`, or `None` to use the listen address.
    pub(super) fn at(&self, address: IpAddr, listener: SocketAddr) -> Option<SocketAddr> {
        let is_open = listener.ip().is_unspecified() || self.is_behind_nat;
        // A listener on `[::]` also accepts IPv4.
        let is_accepted = listener.ip() == ANY || is_same_family(address, listener.ip());
        (is_open && is_accepted).then(|| SocketAddr::new(address, listener.port()))
    }
}

fn is_same_family(one: IpAddr, other: IpAddr) -> bool {
    one.is_ipv4() == other.is_ipv4()
}

fn is_private(address: IpAddr) -> bool {
    settings::network::is_private(address) && !address.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_paths_are_writable_by_the_user() {
        let root = Defaults::of(true, Some(Path::new("/root")));
        assert_eq!(root.config, Path::new("/etc/cdn/edge.toml"));
        assert_eq!(root.http.port(), 80);
        let user = Defaults::of(false, Some(Path::new("/home/a")));
        assert_eq!(user.config, Path::new("/home/a/.config/cdn/edge.toml"));
        assert_eq!((user.http.port(), user.https), (8080, None));
        let nobody = Defaults::of(false, None);
        assert_eq!(nobody.data_dir, Path::new("data"));
    }

    fn args() -> JoinArgs {
        let free = Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0));
        JoinArgs {
            dns: None,
            token: Vec::new(),
            id: None,
            config: None,
            data_dir: None,
            http: free,
            https: None,
            peer: free,
            gossip: None,
            admin: free,
            no_start: false,
        }
    }

    #[test]
    fn a_bind_error_names_the_flag() {
        let defaults = Defaults::of(true, None);
        check_free(&args(), &defaults).unwrap();
        let refused = |args: JoinArgs| check_free(&args, &defaults).unwrap_err().to_string();

        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = other.local_addr().ok();
        let actual = refused(JoinArgs { admin, ..args() });
        assert!(actual.ends_with("with --admin"), "{actual}");
        let other = UdpSocket::bind("127.0.0.1:0").unwrap();
        let gossip = other.local_addr().ok();
        let actual = refused(JoinArgs { gossip, ..args() });
        assert!(actual.ends_with("with --gossip"), "{actual}");

        // A machine behind NAT cannot bind its public address.
        let http = "203.0.113.7:80".parse().ok();
        let actual = refused(JoinArgs { http, ..args() });
        assert!(
            actual.ends_with("give --http only the port, such as \":80\""),
            "{actual}"
        );
        let denied = Err::<(), _>(ErrorKind::PermissionDenied.into());
        let actual = check_bound("--http", "[::]:80".parse().unwrap(), denied);
        assert!(actual.unwrap_err().to_string().contains("1024 or higher"));
    }

    fn admitted(seed: &str) -> JoinSettings {
        JoinSettings {
            rotated_at: None,
            cluster: "cdn".into(),
            secret: String::new(),
            seeds: vec![seed.into()],
            control_planes: vec![],
            region: String::new(),
            location: None,
            address: None,
        }
    }

    #[test]
    fn a_bare_gossip_port_uses_the_address_family_of_the_seeds() {
        let defaults = Defaults::of(true, None);
        for (seed, flag, expected) in [
            ("10.0.0.1:7946", "[::]:7948", "0.0.0.0:7948"),
            ("[2001:db8::1]:7946", "[::]:7948", "[::]:7948"),
            ("10.0.0.1:7946", "10.0.0.7:7948", "10.0.0.7:7948"),
        ] {
            let gossip = flag.parse().ok();
            let listen =
                ListenAddresses::of(&JoinArgs { gossip, ..args() }, &defaults, &admitted(seed));
            assert_eq!(listen.gossip.to_string(), expected, "{seed} {flag}");
        }
    }

    #[test]
    fn the_advertised_address_is_the_reachable_one() {
        for (observed, own, nodes, visitors) in [
            // No NAT between the node and the control plane.
            (
                "198.51.100.7",
                "198.51.100.7",
                "198.51.100.7",
                "198.51.100.7",
            ),
            // One-to-one NAT.
            ("198.51.100.7", "10.0.0.7", "198.51.100.7", "198.51.100.7"),
            // A private network between the nodes.
            ("10.0.0.7", "198.51.100.7", "10.0.0.7", "198.51.100.7"),
            ("10.0.0.7", "172.17.0.2", "10.0.0.7", "10.0.0.7"),
            // The control plane is on the same machine.
            ("", "198.51.100.7", "198.51.100.7", "198.51.100.7"),
            // No route to the internet.
            ("10.0.0.7", "", "10.0.0.7", "10.0.0.7"),
        ] {
            let external =
                ExternalAddresses::between(observed.parse().ok(), own.parse().ok()).unwrap();
            let actual = (external.nodes.to_string(), external.visitors.to_string());
            assert_eq!(actual, (nodes.into(), visitors.into()), "{observed} {own}");
        }
        assert_eq!(ExternalAddresses::between(None, None), None);
    }

    #[test]
    fn visitors_get_an_ipv4_address_even_if_nodes_use_ipv6() {
        for (nodes, http, v4, visitors) in [
            ("2001:db8::7", "::", "198.51.100.7", "198.51.100.7"),
            ("fd00::7", "::", "10.0.0.7", "10.0.0.7"),
            ("2001:db8::7", "0.0.0.0", "10.0.0.7", "10.0.0.7"),
            // Visitors get the IPv6 address if the machine's IPv4 address is behind NAT, or if it has none.
            ("2001:db8::7", "::", "10.0.0.7", "2001:db8::7"),
            ("2001:db8::7", "::", "100.64.0.7", "2001:db8::7"),
            ("2001:db8::7", "::", "", "2001:db8::7"),
            // The listener for visitors is IPv6 only.
            ("2001:db8::7", "2001:db8::7", "198.51.100.7", "2001:db8::7"),
            ("203.0.113.7", "::", "198.51.100.7", "203.0.113.7"),
        ] {
            let external = ExternalAddresses::between(nodes.parse().ok(), None).unwrap();
            let external = external.with_v4(http.parse().unwrap(), v4.parse().ok());
            let actual = (external.nodes.to_string(), external.visitors.to_string());
            assert_eq!(actual, (nodes.into(), visitors.into()), "{http} {v4}");
        }
    }

    #[test]
    fn a_specific_listen_address_is_advertised_unless_the_machine_is_behind_nat() {
        let listen = ListenAddresses::of(
            &args(),
            &Defaults::of(true, None),
            &admitted("10.0.0.1:7946"),
        );
        for (observed, listener, expected) in [
            ("127.0.0.1", "[::]:80", Some("127.0.0.1:80")),
            // The machine has both addresses.
            ("127.0.0.1", "127.0.0.2:80", None),
            ("198.51.100.7", "10.0.0.7:80", Some("198.51.100.7:80")),
            // This listener is not reachable over IPv4.
            ("198.51.100.7", "[2001:db8::7]:80", None),
        ] {
            let external = ExternalAddresses::of(observed.parse().ok(), &listen).unwrap();
            let at = external.at(external.nodes, listener.parse().unwrap());
            let at = at.map(|at| at.to_string());
            assert_eq!(at.as_deref(), expected, "{observed} {listener}");
        }
    }
}
