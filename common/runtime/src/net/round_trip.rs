//! Reads the minimum round-trip time of a TCP connection from Linux, through `sock_diag(7)`. This needs neither
//! privileges nor the connection's descriptor, and never blocks.

use std::{
    io::{self, Read},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const IPPROTO_TCP: u8 = 6;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
/// The type of the attribute that holds a `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// Size of `struct nlmsghdr` with `struct inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// Size of `struct nlmsghdr` with `struct inet_diag_msg`, after which the attributes follow.
const ATTRIBUTES_OFFSET: usize = 16 + 72;
/// Offset of `tcpi_min_rtt` in `struct tcp_info`.
const MIN_RTT_OFFSET: usize = 148;
const RESPONSE_BYTES_MAX: usize = 1024;

/// A socket for queries to the kernel.
#[derive(Debug)]
pub struct RoundTrips(Socket);

impl RoundTrips {
    /// Opens the socket.
    ///
    /// # Errors
    ///
    /// The system is not Linux, or does not allow netlink sockets.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::new(
            Domain::from(AF_NETLINK),
            Type::DGRAM,
            Some(Protocol::from(NETLINK_SOCK_DIAG)),
        )?;
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Returns the minimum round-trip time of the connection between two addresses; `None` if it has closed.
    pub fn of(&mut self, local: SocketAddr, remote: SocketAddr) -> Option<Duration> {
        self.0.send(&request(local, remote)).ok()?;
        let mut response = [0; RESPONSE_BYTES_MAX];
        let length = self.0.read(&mut response).ok()?;
        min_rtt(&response[..length])
    }
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let padded = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    };
    let family = if remote.is_ipv4() { AF_INET } else { AF_INET6 };
    let sequence_and_port = [0; 8];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let any_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_port,
        &[family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0],
        &all_states,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local),
        &padded(remote),
        &any_interface,
        &any_cookie,
    ]
    .concat()
}

fn min_rtt(response: &[u8]) -> Option<Duration> {
    let half_word =
        |bytes: &[u8], at: usize| Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
    if half_word(response, 4)? != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    let mut attribute = response.get(ATTRIBUTES_OFFSET..)?;
    while half_word(attribute, 2)? != INET_DIAG_INFO {
        let length = usize::from(half_word(attribute, 0)?).max(4);
        attribute = attribute.get(length.next_multiple_of(4)..)?;
    }
    let micros = u32::from_ne_bytes(*attribute.get(4 + MIN_RTT_OFFSET..)?.first_chunk()?);
    // If the connection is gone, the kernel describes the listener, which has no round-trip time.
    (micros != 0 && micros != u32::MAX).then(|| Duration::from_micros(micros.into()))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_kernel_reports_open_connections_only() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let _client = TcpStream::connect(local).unwrap();
        let (_server, remote) = listener.accept().unwrap();
        let mut round_trips = RoundTrips::open().unwrap();
        assert!(round_trips.of(local, remote).is_some());
        assert_eq!(round_trips.of(local, ([127, 0, 0, 1], 1).into()), None);
    }
}
