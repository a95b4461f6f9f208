//! Sends the router advertisements from which a guest takes its IPv6 address. The address only leads to the outside.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::time::Duration;

use tokio::net::UdpSocket;

pub(crate) const GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// First 32 bits of the guests' prefixes. The next 32 are a guest's IPv4 address.
const PREFIX: u32 = 0xfd62_6c78;
const SOLICITATION: u8 = 133;
const ADVERTISEMENT: u8 = 134;
/// The longest lifetime of a default route that RFC 4861 allows.
const LIFETIME_S: u16 = 9000;
const INTERVAL: Duration = Duration::from_secs(600);

/// Returns the /64 of the guest with an IPv4 address.
pub(crate) fn prefix(guest: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(u128::from(PREFIX) << 96 | u128::from(guest.to_bits()) << 64)
}

/// Returns the IPv4 address of the guest that an IPv6 address belongs to.
pub(crate) fn guest_of(address: Ipv6Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits((address.to_bits() >> 64) as u32)
}

/// Advertises on a raw ICMPv6 socket, at intervals and on request. Never returns.
pub(crate) async fn serve(socket: UdpSocket, interface: u32, guest: Ipv4Addr) {
    // The kernel fills in the checksum.
    let header = [
        &[ADVERTISEMENT, 0, 0, 0, 64, 0][..],
        &LIFETIME_S.to_be_bytes(),
        &[0; 8],
    ]
    .concat();
    // The prefix is for the guest's own addresses, is not on the link, and is valid forever.
    let option = [
        &[3, 4, 64, 0x40][..],
        &[0xff; 8],
        &[0; 4],
        &prefix(guest).octets(),
    ]
    .concat();
    let advertisement = [header, option].concat();
    loop {
        // An error is ignored: a guest that has missed the advertisement sends a solicitation.
        let _ = socket
            .send_to(
                &advertisement,
                SocketAddrV6::new(ALL_NODES, 0, 0, interface),
            )
            .await;
        let solicited = async {
            let mut kind = [0];
            while socket.recv(&mut kind).await.is_err() || kind != [SOLICITATION] {}
        };
        let _ = tokio::time::timeout(INTERVAL, solicited).await;
    }
}
