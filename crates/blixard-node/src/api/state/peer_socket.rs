//! Asks the kernel about the other socket of a TCP connection within this host, as sock_diag(7) describes.

use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;

use nix::libc::{AF_INET, IPPROTO_TCP, NLM_F_REQUEST};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};

/// Type of the request and of its answer.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Length of a request: a netlink header, and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// Position of the socket's inode in an answer: after a netlink header, and the other fields of `inet_diag_msg`.
const INODE_AT: usize = 16 + 68;

/// Returns `Some(false)` if the process at `peer` has closed its socket, and `Some(true)` if it still holds the socket,
/// even after a `shutdown`. A reader at `own` sees the same end of file after a close and after a `shutdown`. Returns
/// `None` if the kernel does not tell.
pub(crate) fn is_open(own: SocketAddr, peer: SocketAddr) -> Option<bool> {
    let (SocketAddr::V4(own), SocketAddr::V4(peer)) = (own, peer) else {
        return None;
    };
    match inode(peer, own) {
        Some(inode) => Some(inode != 0),
        // The peer's socket is gone, or the kernel lacks the module for these requests. Such a kernel does not find
        // this process's own socket either, which tells the two cases apart.
        None => inode(own, peer).map(|_| false),
    }
}

/// Returns the inode of a socket. It is 0 for a socket that no process holds.
fn inode(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    let any_state = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        &[AF_INET as u8, IPPROTO_TCP as u8, 0, 0],
        &any_state,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &local.ip().octets(),
        &[0; 12],
        &remote.ip().octets(),
        &[0; 12],
        &any_interface,
        &no_cookie,
    ]
    .concat();

    let protocol = SockProtocol::NetlinkSockDiag;
    let kernel = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        protocol,
    )
    .ok()?;
    send(kernel.as_raw_fd(), &request, MsgFlags::empty()).ok()?;
    // The kernel has queued its answer before `send` returns.
    let mut answer = [0; 512];
    let len = recv(kernel.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT).ok()?;
    let inode = answer[..len].get(INODE_AT..)?.first_chunk()?;
    (answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then_some(u32::from_ne_bytes(*inode))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_shutdown_differs_from_a_close() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (peer, own_address) = listener.accept().unwrap();
        let peer_address = own.peer_addr().unwrap();
        peer.shutdown(Shutdown::Write).unwrap();
        assert_eq!(is_open(own_address, peer_address), Some(true));

        drop((listener, peer));
        // Another test may start a process, which holds the socket for a moment.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while is_open(own_address, peer_address) != Some(false) {
            assert!(
                std::time::Instant::now() < deadline,
                "the socket still counts as open"
            );
        }
    }
}
