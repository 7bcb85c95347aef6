//! Sockets that outlive a process. A duplicate of each open socket is kept for the next process. A listener reuses the
//! socket that systemd or the previous process opened for its address, if there is one.
//!
//! Pending connections belong to the socket, not to a process, so none is refused while a new process takes over. The
//! only file that uses the listenfd crate.

use std::{
    fs, io,
    net::SocketAddr,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::PermissionsExt,
    },
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use socket2::SockRef;

use crate::{
    net::{self, BoxStream, Datagrams, Listener, Net, SystemNet},
    sync::locked,
};

/// Maximum length of a Unix socket path, less a safety margin.
const UNIX_PATH_BYTES_MAX: usize = 100;

/// The purpose of a socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketUse {
    /// A TCP listener on this address, as configured: port 0 stays 0.
    Tcp(SocketAddr),
    /// A UDP socket on this address, as configured.
    Udp(SocketAddr),
    /// A Unix socket for local processes, identified by its file name.
    Unix(String),
}

/// An open socket, and its purpose.
#[derive(Debug)]
pub struct Socket {
    /// The socket's purpose.
    pub for_use: SocketUse,
    /// The socket.
    pub descriptor: OwnedFd,
}

impl Socket {
    /// Checks whether the socket is a file in the data directory. Such a socket is unique, and stays open for the life
    /// of the process.
    fn is_in_data_dir(&self) -> bool {
        matches!(self.for_use, SocketUse::Unix(_))
    }

    /// Checks whether this is a UDP socket that is bound to `at`.
    fn is_udp_at(&self, at: SocketAddr) -> bool {
        let bound = SockRef::from(&self.descriptor).local_addr();
        matches!(self.for_use, SocketUse::Udp(_))
            && bound.is_ok_and(|bound| bound.as_socket() == Some(at))
    }
}

/// The machine's network, with sockets that outlive this process. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Sockets(Arc<Mutex<Vec<SocketSlot>>>);

#[derive(Debug)]
struct SocketSlot {
    socket: Socket,
    /// Whether a component of this process uses the socket.
    is_used: bool,
}

impl Sockets {
    /// Adds sockets that another process opened.
    pub fn inherit(&self, sockets: Vec<Socket>) {
        let slot = sockets.into_iter().map(|socket| SocketSlot {
            socket,
            is_used: false,
        });
        locked(&self.0).extend(slot);
    }

    /// Returns duplicates of all sockets, for the next process.
    ///
    /// # Errors
    ///
    /// There are too many open files.
    pub fn copies(&self) -> io::Result<Vec<Socket>> {
        let copy = |slot: &SocketSlot| {
            Ok(Socket {
                for_use: slot.socket.for_use.clone(),
                descriptor: slot.socket.descriptor.try_clone()?,
            })
        };
        locked(&self.0).iter().map(copy).collect()
    }

    /// Closes the unused sockets, and returns their purposes.
    pub fn close_unused(&self) -> Vec<SocketUse> {
        let unused = locked(&self.0)
            .extract_if(.., |slot| !slot.is_used)
            .collect::<Vec<_>>();
        unused.into_iter().map(|slot| slot.socket.for_use).collect()
    }

    /// Closes the duplicate sockets kept for an upgrade, because no new process will take over. Connections are refused
    /// as soon as the listeners close their own descriptors.
    pub fn close(&self) {
        locked(&self.0).clear();
    }

    /// Marks the sockets as unused, before the components of this process are rebuilt and request them again.
    pub fn mark_unused(&self) {
        for slot in &mut *locked(&self.0) {
            slot.is_used = slot.socket.is_in_data_dir();
        }
    }

    /// Listens on the Unix socket `name` in `dir` for processes of the same user, replacing any socket file that an
    /// earlier process left there.
    ///
    /// # Errors
    ///
    /// The OS error.
    pub fn unix(&self, dir: &Path, name: &str) -> io::Result<tokio::net::UnixListener> {
        let for_use = SocketUse::Unix(name.to_owned());
        let listener = match self.reuse(&for_use)? {
            Some(descriptor) => std::os::unix::net::UnixListener::from(descriptor),
            None => {
                let new = format!("{name}.new");
                let _ = fs::remove_file(dir.join(&new));
                let listener =
                    std::os::unix::net::UnixListener::bind(socket_path(dir, &new)?.path())?;
                fs::set_permissions(dir.join(&new), fs::Permissions::from_mode(0o600))?;
                fs::rename(dir.join(&new), dir.join(name))?;
                self.keep(for_use, &listener)?;
                listener
            }
        };
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    }

    /// Returns a duplicate of an unused socket with this purpose, and marks it as used.
    fn reuse(&self, for_use: &SocketUse) -> io::Result<Option<OwnedFd>> {
        let mut all = locked(&self.0);
        let is_free = |slot: &&mut SocketSlot| !slot.is_used || slot.socket.is_in_data_dir();
        let mut free = all.iter_mut().filter(is_free);
        let Some(slot) = free.find(|slot| slot.socket.for_use == *for_use) else {
            return Ok(None);
        };
        let copy = slot.socket.descriptor.try_clone()?;
        slot.is_used = true;
        Ok(Some(copy))
    }

    fn keep(&self, for_use: SocketUse, socket: &impl AsFd) -> io::Result<()> {
        let descriptor = socket.as_fd().try_clone_to_owned()?;
        let socket = Socket {
            for_use,
            descriptor,
        };
        locked(&self.0).push(SocketSlot {
            socket,
            is_used: true,
        });
        Ok(())
    }
}

#[async_trait]
impl Net for Sockets {
    async fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Listener>> {
        if let Some(descriptor) = self.reuse(&SocketUse::Tcp(at))? {
            return Ok(Box::new(net::listener_of(descriptor.into())?));
        }
        let listener = net::listen_at(at)?;
        self.keep(SocketUse::Tcp(at), &listener)?;
        Ok(Box::new(listener))
    }

    async fn connect(&self, to: &str) -> io::Result<BoxStream> {
        SystemNet.connect(to).await
    }

    async fn dial(&self, to: &str) -> io::Result<net::DialedStream> {
        SystemNet.dial(to).await
    }

    async fn connect_as_visitor(&self, to: SocketAddr) -> io::Result<BoxStream> {
        SystemNet.connect_as_visitor(to).await
    }

    async fn datagrams(&self, at: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
        if let Some(descriptor) = self.reuse(&SocketUse::Udp(at))? {
            return Ok(Arc::new(net::datagrams_of(descriptor.into())?));
        }
        let socket = std::net::UdpSocket::bind(at)?;
        self.keep(SocketUse::Udp(at), &socket)?;
        Ok(Arc::new(net::datagrams_of(socket)?))
    }

    async fn packets(&self, at: SocketAddr) -> io::Result<std::net::UdpSocket> {
        // HTTP/3 asks for the address to which the HTTPS listener is bound. With systemd's sockets, that can differ from
        // the configured address in their label: `[::]:443` for `0.0.0.0:443`.
        let label = locked(&self.0)
            .iter()
            .find(|slot| slot.socket.is_udp_at(at))
            .map_or(SocketUse::Udp(at), |slot| slot.socket.for_use.clone());
        if let Some(descriptor) = self.reuse(&label)? {
            return net::quic_socket_of(descriptor.into());
        }
        let socket = net::quic_socket(at)?;
        self.keep(SocketUse::Udp(at), &socket)?;
        Ok(socket)
    }

    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        SystemNet.resolve(name).await
    }
}

/// Returns a path to a Unix socket that fits the OS length limit, even if the directory's path is long.
pub fn socket_path(dir: &Path, name: &str) -> io::Result<SocketPath> {
    let path = dir.join(name);
    if path.as_os_str().len() <= UNIX_PATH_BYTES_MAX {
        return Ok(SocketPath { path, _dir: None });
    }
    use std::os::fd::AsRawFd;
    let dir = fs::File::open(dir)?;
    let path = format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into();
    Ok(SocketPath {
        path,
        _dir: Some(dir),
    })
}

/// A path that is valid until this value is dropped.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _dir: Option<fs::File>,
}

impl SocketPath {
    /// Returns the path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// A socket that systemd opened, with its name from the unit (`FileDescriptorName`).
#[derive(Debug)]
pub struct ActivatedSocket {
    /// The name, or systemd's default, such as `edge-node.socket`, if the unit sets none.
    pub name: String,
    /// The socket's local address.
    pub address: SocketAddr,
    /// The socket.
    pub socket: Socket,
}

/// Takes the sockets that systemd passed to this process. Call this once, before other threads start.
///
/// # Errors
///
/// A socket is neither a TCP listener nor a UDP socket.
pub fn activated() -> io::Result<Vec<ActivatedSocket>> {
    let names = std::env::var_os("LISTEN_FDNAMES").unwrap_or_default();
    let names = names.to_string_lossy().into_owned();
    let mut names = names.split(':');
    let mut handed = listenfd::ListenFd::from_env();
    let mut found = Vec::new();
    for number in 0..handed.len() {
        let name = names.next().unwrap_or_default().to_owned();
        let (for_use, address, descriptor) = match handed.take_tcp_listener(number) {
            Ok(Some(listener)) => {
                let address = listener.local_addr()?;
                (SocketUse::Tcp(address), address, listener.into())
            }
            _ => {
                let wrong = |error| {
                    io::Error::other(format!(
                        "socket {name:?} from systemd is neither TCP nor UDP: {error}"
                    ))
                };
                let socket = handed.take_udp_socket(number).map_err(wrong)?;
                let socket = socket.ok_or_else(|| wrong(io::ErrorKind::NotFound.into()))?;
                let address = socket.local_addr()?;
                (SocketUse::Udp(address), address, socket.into())
            }
        };
        found.push(ActivatedSocket {
            name,
            address,
            socket: Socket {
                for_use,
                descriptor,
            },
        });
    }
    Ok(found)
}

/// Assigns systemd's sockets to the listeners, by name or else by port. A listener without an address is not
/// configured.
///
/// Each socket is labelled with its listener's configured address, because the next process receives it from this one
/// without its name.
///
/// # Errors
///
/// A socket matches no listener.
pub fn assign<const N: usize>(
    activated: Vec<ActivatedSocket>,
    listeners: [(&str, Option<SocketAddr>); N],
) -> io::Result<Vec<Socket>> {
    let mut sockets = Vec::new();
    for ActivatedSocket {
        name,
        address,
        mut socket,
    } in activated
    {
        let named = listeners.iter().position(|(listener, _)| *listener == name);
        let same_port =
            |(_, at): &(_, Option<SocketAddr>)| at.is_some_and(|at| at.port() == address.port());
        let fitting = named.or_else(|| listeners.iter().position(same_port));
        let Some(at) = fitting.and_then(|number| listeners[number].1) else {
            let names = listeners.map(|(listener, _)| listener).join(", ");
            return Err(io::Error::other(format!(
                "systemd passed a socket {name:?} at {address}, but no listener has that port: set it in [listen], \
                 or name the socket with FileDescriptorName (one of {names})"
            )));
        };
        socket.for_use = match socket.for_use {
            SocketUse::Udp(_) => SocketUse::Udp(at),
            _ => SocketUse::Tcp(at),
        };
        sockets.push(socket);
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: ([u8; 4], u16) = ([127, 0, 0, 1], 0);

    #[tokio::test]
    async fn a_connection_survives_the_exit_of_the_listening_process() {
        let first = Sockets::default();
        let listener = first.listen(ANY.into()).await.unwrap();
        let second_listener = first.listen(ANY.into()).await.unwrap();
        let addresses = [listener.local_addr(), second_listener.local_addr()];
        let client = tokio::net::TcpStream::connect(addresses[1]).await.unwrap();

        let next = Sockets::default();
        next.inherit(first.copies().unwrap());
        drop((listener, second_listener, first));
        let again = [
            next.listen(ANY.into()).await.unwrap(),
            next.listen(ANY.into()).await.unwrap(),
        ];
        assert_eq!([again[0].local_addr(), again[1].local_addr()], addresses);
        let accepted = again[1].accept().await.unwrap();
        assert_eq!(accepted.from, client.local_addr().unwrap());
        // There are only two inherited sockets, so the third one is new.
        let third = next.listen(ANY.into()).await.unwrap().local_addr();
        assert!(!addresses.contains(&third));
    }

    #[test]
    fn systemd_sockets_are_assigned_to_listeners_by_name_or_port() {
        let activated = |name: &str, address: &str| {
            let address = address.parse().unwrap();
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let socket = Socket {
                for_use: SocketUse::Tcp(address),
                descriptor: socket.into(),
            };
            vec![ActivatedSocket {
                name: name.into(),
                address,
                socket,
            }]
        };
        let at = |port| SocketAddr::from(([0, 0, 0, 0], port));
        for (name, address, port) in [
            ("http", "[::]:81", 80),
            ("edge.socket", "[::]:80", 80),
            ("edge.socket", "127.0.0.1:90", 90),
        ] {
            let listeners = [
                ("http", Some(at(80))),
                ("admin", Some(at(90))),
                ("https", None),
            ];
            let assigned = assign(activated(name, address), listeners).unwrap();
            let uses: Vec<_> = assigned.into_iter().map(|socket| socket.for_use).collect();
            assert_eq!(uses, [SocketUse::Tcp(at(port))]);
        }
        for name in ["https", "edge.socket"] {
            let rejected = assign(activated(name, "[::]:443"), [("https", None)]).unwrap_err();
            assert!(rejected.to_string().contains("[listen]"), "{rejected}");
        }
    }

    #[tokio::test]
    async fn http3_uses_the_udp_socket_from_systemd() {
        let unit = include_str!("../../../../deploy/edge-node.socket");
        assert!(unit.contains("\nListenDatagram=443\n"));
        for has_http3 in [true, false] {
            // Like systemd, the test keeps the socket open, so its port cannot be bound again.
            let held = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = held.local_addr().unwrap();
            let activated = vec![ActivatedSocket {
                name: "edge-node.socket".into(),
                address,
                socket: Socket {
                    for_use: SocketUse::Udp(address),
                    descriptor: held.try_clone().unwrap().into(),
                },
            }];
            let configured = SocketAddr::from(([0, 0, 0, 0], address.port()));
            let sockets = Sockets::default();
            sockets.inherit(assign(activated, [("https", Some(configured))]).unwrap());
            if has_http3 {
                let socket = sockets.packets(address).await.unwrap();
                assert_eq!(socket.local_addr().unwrap(), address);
            }
            assert_eq!(sockets.close_unused().is_empty(), has_http3);
        }
    }

    #[tokio::test]
    async fn unused_sockets_are_closed() {
        let sockets = Sockets::default();
        let gossip = sockets.datagrams(ANY.into()).await.unwrap();
        let _http = sockets.listen(ANY.into()).await.unwrap();
        sockets.mark_unused();
        let _http = sockets.listen(ANY.into()).await.unwrap();
        assert_eq!(sockets.close_unused(), [SocketUse::Udp(ANY.into())]);
        assert_eq!(sockets.copies().unwrap().len(), 1);
        drop(gossip);
    }

    #[tokio::test]
    async fn a_unix_socket_with_a_long_path_works_and_has_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(120));
        fs::create_dir(&deep).unwrap();
        let sockets = Sockets::default();
        let listener = sockets.unix(&deep, "a.sock").unwrap();
        let mode = fs::metadata(deep.join("a.sock")).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
        let to = socket_path(&deep, "a.sock").unwrap();
        let _client = tokio::net::UnixStream::connect(to.path()).await.unwrap();
        listener.accept().await.unwrap();
    }
}
