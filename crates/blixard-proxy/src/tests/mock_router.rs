//! A router that connects the proxy to backends on loopback.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use blixard_hypervisor::router::{BackendRequest, receive, send};
use socket2::{Domain, Socket, Type};

/// Answers the requests of one proxy until it disconnects, and shows each to `observe`.
pub(crate) fn serve(proxy: &UnixStream, observe: impl Fn(BackendRequest)) {
    while let Ok((request, _)) = receive::<BackendRequest>(proxy) {
        observe(request);
        assert!(request.backend.ip().is_loopback());
        let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).expect("a socket");
        // The proxy finds out how the attempt ends.
        let _ = socket.connect(&request.backend.into());
        if send(proxy, &Ok::<(), String>(()), &[socket.as_fd()]).is_err() {
            return;
        }
    }
}
