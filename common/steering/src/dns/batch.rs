//! Receives and sends datagrams in batches, which saves a fifth of the CPU time under load. The only file that uses the
//! `nix` crate.

use std::net::{SocketAddr, UdpSocket};

/// Maximum number of datagrams per system call.
#[cfg(target_os = "linux")]
const BATCH_MAX: usize = 16;
/// Maximum size of a query. Real ones, with padding, are below 500 bytes.
pub(super) const QUERY_BYTES_MAX: usize = 1500;

/// Responds to datagrams while `is_running`. `respond` writes the response to a query, and returns whether there is one.
///
/// Errors are ignored: they are the socket's timeout, or concern one datagram, which its resolver repeats.
#[cfg(target_os = "linux")]
pub(super) fn serve(
    socket: &UdpSocket,
    is_running: impl Fn() -> bool,
    mut respond: impl FnMut(&[u8], SocketAddr, &mut Vec<u8>) -> bool,
) {
    use std::{
        io::{IoSlice, IoSliceMut},
        os::fd::AsRawFd,
    };

    use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};

    let [mut received, mut sent] =
        [(); 2].map(|()| MultiHeaders::<SockaddrStorage>::preallocate(BATCH_MAX, None));
    let mut queries = [[0; QUERY_BYTES_MAX]; BATCH_MAX];
    let mut responses = [const { Vec::new() }; BATCH_MAX];
    let mut recipients = Vec::with_capacity(BATCH_MAX);
    while is_running() {
        let mut buffers = queries.each_mut().map(|query| [IoSliceMut::new(query)]);
        let batch = recvmmsg(
            socket.as_raw_fd(),
            &mut received,
            &mut buffers,
            MsgFlags::MSG_WAITFORONE,
            None,
        );
        recipients.clear();
        for datagram in batch.into_iter().flatten() {
            let v4 =
                |from: &SockaddrStorage| from.as_sockaddr_in().map(|from| SocketAddr::from(*from));
            let v6 =
                |from: &SockaddrStorage| from.as_sockaddr_in6().map(|from| SocketAddr::from(*from));
            let from = datagram
                .address
                .as_ref()
                .and_then(|from| v4(from).or_else(|| v6(from)));
            let query = datagram.iovs().next().unwrap_or_default();
            if from.is_some_and(|from| respond(query, from, &mut responses[recipients.len()])) {
                recipients.push(datagram.address);
            }
        }
        let buffers = responses
            .each_ref()
            .map(|response| [IoSlice::new(response)]);
        let mut done = 0;
        while done < recipients.len() {
            let rest = &buffers[done..recipients.len()];
            let result = sendmmsg(
                socket.as_raw_fd(),
                &mut sent,
                rest,
                &recipients[done..],
                [],
                MsgFlags::empty(),
            );
            // An error concerns the first datagram.
            done += result.map_or(0, Iterator::count).max(1);
        }
    }
}

/// Responds to datagrams one at a time while `is_running`.
#[cfg(not(target_os = "linux"))]
pub(super) fn serve(
    socket: &UdpSocket,
    is_running: impl Fn() -> bool,
    mut respond: impl FnMut(&[u8], SocketAddr, &mut Vec<u8>) -> bool,
) {
    let mut query = [0; QUERY_BYTES_MAX];
    let mut response = Vec::new();
    while is_running() {
        if let Ok((length, from)) = socket.recv_from(&mut query)
            && respond(&query[..length], from, &mut response)
        {
            let _ = socket.send_to(&response, from);
        }
    }
}
