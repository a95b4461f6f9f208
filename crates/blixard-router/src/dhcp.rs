//! Answers the DHCP requests on one tap. The tap decides the address, so the server has no state.

use std::net::Ipv4Addr;

use blixard_core::{RoutedGuest, Subnet};
use tokio::net::UdpSocket;

use crate::DOMAIN;
use crate::destinations::HOST_IN_GUEST;
use crate::packet::array;
use crate::published::NODES_IN_GUEST;

pub(crate) const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
/// Offset of the options, after the fixed fields and this cookie.
const OPTIONS_AT: usize = 240;
const COOKIE: [u8; 4] = [99, 130, 83, 99];
/// Some clients ignore shorter messages.
const MESSAGE_BYTES_MIN: usize = 300;

// Options and kinds of messages, from RFC 2132 and 3442.
const PAD: u8 = 0;
const SUBNET_MASK: u8 = 1;
const ROUTER: u8 = 3;
const NAME_SERVER: u8 = 6;
const DOMAIN_NAME: u8 = 15;
const REQUESTED_ADDRESS: u8 = 50;
const LEASE_TIME: u8 = 51;
const MESSAGE_TYPE: u8 = 53;
const SERVER_ID: u8 = 54;
const CLIENT_ID: u8 = 61;
const CLASSLESS_ROUTES: u8 = 121;
const END: u8 = 255;
const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const ACK: u8 = 5;
const NAK: u8 = 6;

/// Settings that a guest gets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lease {
    pub(crate) subnet: Subnet,
    pub(crate) address: Ipv4Addr,
    /// True if the guest may have another default route. It then needs routes to the sources of tunnels and ports.
    pub(crate) has_lan: bool,
    pub(crate) has_default_route: bool,
}

impl Lease {
    pub(crate) fn of(subnet: Subnet, guest: &RoutedGuest) -> Self {
        Self {
            subnet,
            address: guest.address,
            has_lan: guest.has_lan,
            has_default_route: !guest.has_lan_gateway,
        }
    }
}

/// Serves a guest. Never returns.
pub(crate) async fn serve(socket: UdpSocket, lease: Lease) {
    let mut request = [0; 1500];
    loop {
        let Ok(length) = socket.recv(&mut request).await else {
            continue;
        };
        if let Some(reply) = reply(&request[..length], lease) {
            // The client repeats its request after a loss.
            let _ = socket
                .send_to(&reply, (Ipv4Addr::BROADCAST, CLIENT_PORT))
                .await;
        }
    }
}

pub(crate) fn reply(request: &[u8], lease: Lease) -> Option<Vec<u8>> {
    let Lease {
        subnet,
        address,
        has_lan,
        has_default_route,
    } = lease;
    let is_ethernet_request =
        array(request, 0)? == [1, 1, 6] && array(request, OPTIONS_AT - 4)? == COOKIE;
    let options = request.get(OPTIONS_AT..).filter(|_| is_ethernet_request)?;
    // A client that renews its lease has its address in the field `ciaddr`, at offset 12, and not in an option.
    let wanted = option(options, REQUESTED_ADDRESS)
        .and_then(|value| array(value, 0))
        .or(array(request, 12))?;
    let kind = match option(options, MESSAGE_TYPE)? {
        [DISCOVER] => OFFER,
        [REQUEST] if wanted == address.octets() => ACK,
        // A clone or a restored guest asks for the address of its origin.
        [REQUEST] => NAK,
        _ => return None,
    };

    // The reply keeps the request's transaction id, flags and hardware address. It changes `op` to BOOTREPLY, clears
    // `hops` and the four IP addresses, and puts the guest's address into `yiaddr`.
    let mut reply = request[..44].to_vec();
    reply[0] = 2;
    reply[3] = 0;
    reply[12..28].fill(0);
    if kind != NAK {
        reply[16..20].copy_from_slice(&address.octets());
    }
    reply.resize(OPTIONS_AT - 4, 0);
    reply.extend(COOKIE);

    let gateway = subnet.gateway().octets();
    let mut add =
        |code: u8, value: &[u8]| reply.extend([code, value.len() as u8].iter().chain(value));
    add(MESSAGE_TYPE, &[kind]);
    add(SERVER_ID, &gateway);
    option(options, CLIENT_ID)
        .into_iter()
        .for_each(|id| add(CLIENT_ID, id));
    if kind != NAK {
        // The lease never ends.
        add(LEASE_TIME, &[0xff; 4]);
        add(SUBNET_MASK, &[255, 255, 0, 0]);
        if has_default_route {
            add(ROUTER, &gateway);
        }
        if has_lan {
            // A client that reads `CLASSLESS_ROUTES` ignores `ROUTER`, so the default route is repeated here.
            let default = if has_default_route {
                [&[0][..], &gateway].concat()
            } else {
                Vec::new()
            };
            let host = HOST_IN_GUEST.octets();
            let nodes = NODES_IN_GUEST.octets();
            add(
                CLASSLESS_ROUTES,
                &[
                    &[32][..],
                    &host,
                    &gateway,
                    &[16],
                    &nodes[..2],
                    &gateway,
                    &default,
                ]
                .concat(),
            );
        }
        add(NAME_SERVER, &gateway);
        add(DOMAIN_NAME, DOMAIN.as_bytes());
    }
    reply.push(END);
    reply.resize(reply.len().max(MESSAGE_BYTES_MIN), 0);
    Some(reply)
}

fn option(mut options: &[u8], wanted: u8) -> Option<&[u8]> {
    loop {
        options = match options {
            [PAD, rest @ ..] => rest,
            [code, length, rest @ ..] if *code != END => {
                let (value, rest) = rest.split_at_checked(usize::from(*length))?;
                if *code == wanted {
                    return Some(value);
                }
                rest
            }
            _ => return None,
        };
    }
}
