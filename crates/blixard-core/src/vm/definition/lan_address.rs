//! Addresses of a card in a LAN.

use std::net::Ipv4Addr;

use super::text::{Text, shortened};

/// IPv4 address with the length of its network's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LanAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// Length of the prefix, from 1 to 32.
    pub bits: u8,
}

/// Hardware address of one card.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MacAddress(pub [u8; 6]);

impl LanAddress {
    /// Returns true for the addresses of its network.
    pub fn contains(self, other: Ipv4Addr) -> bool {
        (self.address.to_bits() ^ other.to_bits()) & !self.host_mask() == 0
    }

    fn host_mask(self) -> u32 {
        u32::MAX.checked_shr(self.bits.into()).unwrap_or(0)
    }

    /// Returns false for the address of the network itself, its broadcast address, and loopback, multicast and reserved
    /// addresses. Networks of /31 and /32 have no network or broadcast address.
    fn is_of_a_host(self) -> bool {
        let host = self.address.to_bits() & self.host_mask();
        (self.bits > 30 || host != 0 && host != self.host_mask())
            && !matches!(self.address.octets()[0], 0 | 127 | 224..)
    }
}

impl Text for LanAddress {
    const EXPECTED: &str =
        "a host's IPv4 address with the length of its prefix, such as 192.168.1.50/24";

    fn parse(text: &str) -> Result<Self, String> {
        if let Some((address, bits)) = text.split_once('/')
            && let (Ok(address), Ok(bits @ 1..=32)) = (address.parse(), bits.parse())
        {
            let parsed = Self { address, bits };
            if parsed.is_of_a_host() {
                return Ok(parsed);
            }
        }
        Err(format!("{:?} is not {}", shortened(text), Self::EXPECTED))
    }

    fn text(&self) -> String {
        format!("{}/{}", self.address, self.bits)
    }
}

impl Text for MacAddress {
    const EXPECTED: &str =
        "the hardware address of one card, such as 52:54:00:12:34:56, whose first byte is even";

    fn parse(text: &str) -> Result<Self, String> {
        let bytes: Option<Vec<u8>> = text.splitn(7, [':', '-']).map(hex_byte).collect();
        // The lowest bit of the first byte marks a multicast address.
        if let Some(bytes) = bytes
            && let Ok(mac) = <[u8; 6]>::try_from(bytes)
            && mac[0] & 1 == 0
            && mac != [0; 6]
        {
            return Ok(Self(mac));
        }
        Err(format!("{:?} is not {}", shortened(text), Self::EXPECTED))
    }

    fn text(&self) -> String {
        self.0.map(|byte| format!("{byte:02x}")).join(":")
    }
}

/// Reads exactly two hexadecimal digits.
fn hex_byte(text: &str) -> Option<u8> {
    if text.len() != 2 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    u8::from_str_radix(text, 16).ok()
}
