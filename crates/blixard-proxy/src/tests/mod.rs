//! Tests of the proxy in this process, on loopback. The tests play the clients and the backends byte by byte.
#![allow(clippy::unwrap_used, reason = "all code here belongs to tests")]

mod balancing;
mod certificates;
mod fixture;
mod handshakes;
mod limits;
mod mock_router;
mod requests;
mod streams;
mod wire;
