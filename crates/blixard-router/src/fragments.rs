//! Joins and splits the fragments of large pings. The kernel does that for all other packets.

use std::collections::VecDeque;

use crate::packet::{array, checksum, number};

const V4_HEADER_BYTES: usize = 20;
const V6_HEADER_BYTES: usize = 40;
/// Protocol number and length of the extension header of a fragment in IPv6.
const V6_FRAGMENT: u8 = 44;
const V6_FRAGMENT_BYTES: usize = 8;
/// Bit of a fragment that is not the last, beside its offset.
const V4_HAS_MORE: u16 = 0x2000;
const V6_HAS_MORE: u16 = 1;
/// Payload of a fragment. It is a multiple of 8, and fits into each link that carries IPv6.
const PAYLOAD_BYTES: usize = 1232;
/// Most packets that may be incomplete at once. Few are enough: the kernel has reassembled each packet before, and
/// sends all its fragments in a row.
const INCOMPLETE_MAX: usize = 16;

/// Addresses and id, which all fragments of a packet share.
type Key = (Vec<u8>, u32);

struct Fragment<'a> {
    key: Key,
    /// Header of the whole packet, without options. Its length is not set.
    header: Vec<u8>,
    offset: usize,
    has_more: bool,
    payload: &'a [u8],
}

impl<'a> Fragment<'a> {
    /// Returns `None` for a packet that is no fragment.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        match bytes.first()? >> 4 {
            4 => Self::parse_v4(bytes),
            6 => Self::parse_v6(bytes),
            _ => None,
        }
    }

    fn parse_v4(bytes: &'a [u8]) -> Option<Self> {
        let place = number(bytes, 6)?;
        // A whole packet has neither an offset nor the bit for further fragments.
        if place & 0x3fff == 0 {
            return None;
        }
        let mut header = bytes.get(..V4_HEADER_BYTES)?.to_vec();
        let payload_start = usize::from(header[0] & 0xf) * 4;
        header[0] = 0x45;
        header[6..8].fill(0);
        Some(Self {
            key: (header[12..].to_vec(), number(bytes, 4)?.into()),
            header,
            offset: usize::from(place & 0x1fff) * 8,
            has_more: place & V4_HAS_MORE != 0,
            payload: bytes.get(payload_start..number(bytes, 2)?.into())?,
        })
    }

    fn parse_v6(bytes: &'a [u8]) -> Option<Self> {
        let header = bytes.get(..V6_HEADER_BYTES)?;
        if header[6] != V6_FRAGMENT {
            return None;
        }
        let mut header = header.to_vec();
        let extension: [u8; V6_FRAGMENT_BYTES] = array(bytes, V6_HEADER_BYTES)?;
        let place = number(&extension, 2)?;
        let end = V6_HEADER_BYTES + usize::from(number(bytes, 4)?);
        header[6] = extension[0];
        Some(Self {
            key: (
                header[8..].to_vec(),
                u32::from_be_bytes(array(&extension, 4)?),
            ),
            header,
            offset: usize::from(place & !7),
            has_more: place & V6_HAS_MORE != 0,
            payload: bytes.get(V6_HEADER_BYTES + V6_FRAGMENT_BYTES..end)?,
        })
    }
}

/// Joins a header without options and a payload. Returns `None` if the payload is too long.
fn packet_of(mut header: Vec<u8>, payload: &[u8]) -> Option<Vec<u8>> {
    if header[0] >> 4 == 4 {
        let length = u16::try_from(header.len() + payload.len()).ok()?;
        header[2..4].copy_from_slice(&length.to_be_bytes());
        header[10..12].fill(0);
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum);
    } else {
        let length = u16::try_from(payload.len()).ok()?;
        header[4..6].copy_from_slice(&length.to_be_bytes());
    }
    header.extend_from_slice(payload);
    Some(header)
}

/// Payloads of the packets whose last fragment is missing.
#[derive(Default)]
pub(crate) struct Reassembly(VecDeque<(Key, Vec<u8>)>);

impl Reassembly {
    /// Returns an unfragmented packet as it is. For a fragment, returns the reassembled packet if this was its last
    /// fragment, and `None` otherwise. Drops a packet whose fragments are out of order.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let Some(fragment) = Fragment::parse(bytes) else {
            return Some(bytes.to_vec());
        };
        let position = self.0.iter().position(|(key, _)| *key == fragment.key);
        let begun = position.and_then(|position| self.0.remove(position));
        let mut payload = begun.map(|(_, payload)| payload).unwrap_or_default();
        if payload.len() != fragment.offset {
            return None;
        }
        payload.extend_from_slice(fragment.payload);
        if !fragment.has_more {
            return packet_of(fragment.header, &payload);
        }

        self.0.truncate(INCOMPLETE_MAX - 1);
        self.0.push_front((fragment.key, payload));
        None
    }
}

/// Splits a packet that the router has built, unless it is short. No other packet of the moment may have this id.
pub(crate) fn split(packet: Vec<u8>, id: u16) -> Vec<Vec<u8>> {
    let is_v4 = packet[0] >> 4 == 4;
    let (header, payload) = packet.split_at(if is_v4 {
        V4_HEADER_BYTES
    } else {
        V6_HEADER_BYTES
    });
    if payload.len() <= PAYLOAD_BYTES {
        return vec![packet];
    }

    let mut fragments = Vec::new();
    let offsets = (0..=u16::MAX).step_by(PAYLOAD_BYTES);
    for (part, offset) in payload.chunks(PAYLOAD_BYTES).zip(offsets) {
        let has_more = usize::from(offset) + part.len() < payload.len();
        let mut header = header.to_vec();
        let fragment = if is_v4 {
            let place = (offset / 8) | if has_more { V4_HAS_MORE } else { 0 };
            header[4..6].copy_from_slice(&id.to_be_bytes());
            header[6..8].copy_from_slice(&place.to_be_bytes());
            packet_of(header, part)
        } else {
            let place = offset | if has_more { V6_HAS_MORE } else { 0 };
            let protocol = std::mem::replace(&mut header[6], V6_FRAGMENT);
            let extension = [[protocol, 0], place.to_be_bytes(), [0, 0], id.to_be_bytes()];
            packet_of(header, &[extension.as_flattened(), part].concat())
        };
        fragments.extend(fragment);
    }
    fragments
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn large_packet(fill: u8) -> Vec<u8> {
        let mut header = vec![0; V6_HEADER_BYTES];
        header[0] = 0x60;
        header[6] = 58;
        packet_of(header, &[fill; 3000]).unwrap()
    }

    #[test]
    fn fragments_of_two_packets_may_alternate() {
        let packets = [1, 2].map(large_packet);
        let [first, second] = [0, 1].map(|id| split(packets[usize::from(id)].clone(), id));
        let alternating = first.iter().zip(&second).flat_map(|(a, b)| [a, b]);
        let mut reassembly = Reassembly::default();
        let whole = Vec::from_iter(alternating.filter_map(|fragment| reassembly.add(fragment)));
        assert_eq!(whole, packets);
    }

    #[test]
    fn incomplete_packets_are_dropped() {
        let mut reassembly = Reassembly::default();
        let fragments = split(large_packet(1), 0);
        assert_eq!(reassembly.add(&fragments[0]), None);
        assert_eq!(reassembly.add(&fragments[2]), None);

        for id in 0..100 {
            reassembly.add(&split(large_packet(1), id)[0]);
        }
        assert_eq!(reassembly.0.len(), INCOMPLETE_MAX);
    }
}
