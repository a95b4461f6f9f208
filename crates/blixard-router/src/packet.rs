//! Reads the headers of IP packets, and builds the few packets with which the router answers by itself.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use blixard_core::Protocol;

const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP_V6: u8 = 58;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
/// Bytes of a packet that an ICMP error repeats.
const QUOTED_BYTES_MAX: usize = 128;

/// IP packet whose header is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet<'a> {
    /// Source address.
    pub source: IpAddr,
    /// Destination address.
    pub destination: IpAddr,
    protocol: u8,
    /// Empty for all fragments but the first.
    payload: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Reads a packet. The extension headers of IPv6 count as unknown protocols.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        match bytes.first()? >> 4 {
            4 => {
                let header_bytes = usize::from(bytes[0] & 0xf) * 4;
                let length = number(bytes, 2)?.into();
                let payload = bytes
                    .get(header_bytes..length)
                    .filter(|_| header_bytes >= 20)?;
                Some(Self {
                    source: Ipv4Addr::from(array(bytes, 12)?).into(),
                    destination: Ipv4Addr::from(array(bytes, 16)?).into(),
                    protocol: bytes[9],
                    payload: if number(bytes, 6)? & 0x1fff == 0 {
                        payload
                    } else {
                        &[]
                    },
                    bytes,
                })
            }
            6 => Some(Self {
                source: Ipv6Addr::from(array(bytes, 8)?).into(),
                destination: Ipv6Addr::from(array(bytes, 24)?).into(),
                protocol: bytes[6],
                payload: bytes.get(40..40 + usize::from(number(bytes, 4)?))?,
                bytes,
            }),
            _ => None,
        }
    }

    /// Returns TCP or UDP, or `None` for other protocols.
    pub fn protocol(&self) -> Option<Protocol> {
        match self.protocol {
            TCP => Some(Protocol::Tcp),
            UDP => Some(Protocol::Udp),
            _ => None,
        }
    }

    /// Returns the ports of source and destination, if the packet has them.
    pub fn ports(&self) -> Option<(u16, u16)> {
        self.protocol()
            .and(number(self.payload, 0).zip(number(self.payload, 2)))
    }

    /// Returns the ends of the connection that this packet opens, if it is a first SYN.
    pub(crate) fn opened_connection(&self) -> Option<(SocketAddr, SocketAddr)> {
        let is_syn = self.protocol == TCP
            && self.payload.len() >= 20
            && self.payload[13] & (SYN | ACK | RST) == SYN;
        let (from, to) = self.ports().filter(|_| is_syn)?;
        Some((
            SocketAddr::new(self.source, from),
            SocketAddr::new(self.destination, to),
        ))
    }

    /// Returns the ICMP message of a ping.
    pub(crate) fn echo_request(&self) -> Option<&'a [u8]> {
        let expected = if self.source.is_ipv4() {
            (ICMP, 8)
        } else {
            (ICMP_V6, 128)
        };
        (self.payload.len() >= 8 && (self.protocol, self.payload[0]) == expected)
            .then_some(self.payload)
    }

    /// Builds the reply to a ping.
    pub(crate) fn echo_reply(&self) -> Option<Vec<u8>> {
        let mut message = self.echo_request()?.to_vec();
        message[0] = if self.source.is_ipv4() { 0 } else { 129 };
        self.reply(self.protocol, message, 2)
    }

    /// Builds the reset that refuses a SYN.
    pub(crate) fn reset(&self) -> Option<Vec<u8>> {
        let (from, to) = self.opened_connection()?;
        let acknowledged = u32::from_be_bytes(array(self.payload, 4)?)
            .wrapping_add(1)
            .to_be_bytes();
        let ports = [to.port().to_be_bytes(), from.port().to_be_bytes()].concat();
        self.reply(
            TCP,
            [
                &ports[..],
                &[0; 4],
                &acknowledged,
                &[5 << 4, RST | ACK],
                &[0; 6],
            ]
            .concat(),
            16,
        )
    }

    /// Builds the ICMP error for a destination that cannot be reached.
    pub(crate) fn unreachable(&self) -> Option<Vec<u8>> {
        let (protocol, kind) = if self.source.is_ipv4() {
            (ICMP, [3, 1])
        } else {
            (ICMP_V6, [1, 3])
        };
        let quoted = &self.bytes[..self.bytes.len().min(QUOTED_BYTES_MAX)];
        self.reply(protocol, [&kind[..], &[0; 6], quoted].concat(), 2)
    }

    /// Builds a packet back to the source, and fills in the checksum of its payload.
    fn reply(&self, protocol: u8, mut payload: Vec<u8>, checksum_at: usize) -> Option<Vec<u8>> {
        let length = u16::try_from(payload.len()).ok()?;
        let (mut header, addresses) = match (self.destination, self.source) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let [high, low] = length.checked_add(20)?.to_be_bytes();
                (
                    vec![0x45, 0, high, low, 0, 0, 0x40, 0, 64, protocol, 0, 0],
                    [from.octets(), to.octets()].concat(),
                )
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let [high, low] = length.to_be_bytes();
                (
                    vec![0x60, 0, 0, 0, high, low, protocol, 64],
                    [from.octets(), to.octets()].concat(),
                )
            }
            _ => return None,
        };
        header.extend(&addresses);
        if self.source.is_ipv4() {
            let sum = checksum(&header);
            header[10..12].copy_from_slice(&sum);
        }

        let pseudo_header = [&addresses[..], &[0, protocol], &length.to_be_bytes()].concat();
        payload[checksum_at..][..2].fill(0);
        let sum = checksum(
            &[
                if protocol == ICMP {
                    &[][..]
                } else {
                    &pseudo_header
                },
                &payload,
            ]
            .concat(),
        );
        payload[checksum_at..][..2].copy_from_slice(&sum);
        Some([header, payload].concat())
    }
}

pub(crate) fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

pub(crate) fn number(bytes: &[u8], at: usize) -> Option<u16> {
    array(bytes, at).map(u16::from_be_bytes)
}

/// The checksum of RFC 1071.
pub(crate) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
    let mut sum: u32 = bytes.chunks(2).map(word).sum();
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    (!(sum as u16)).to_be_bytes()
}
