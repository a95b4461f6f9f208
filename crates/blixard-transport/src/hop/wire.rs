//! Messages between members for routes. Each stream begins with a request; frames follow on a stream for a route.

use anyhow::{Context, ensure};
use blixard_core::EndpointId;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum number of members between the two ends of a route. Each adds delay and load. A cluster that needs more
/// should have a link repaired instead.
pub(super) const FORWARDERS_MAX: usize = 3;
/// Maximum number of members that a request names as already asked. Any further ones may be asked twice.
pub(super) const ASKED_MAX: usize = 64;
/// Maximum size of a request or an answer: one with [`ASKED_MAX`] keys.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Maximum content of a frame: as much as QUIC sends at once, ten packets of an Ethernet.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// Size of a frame's header: the length of all packets, and the length of one.
const HEAD_BYTES: usize = 4;

/// A request to a helper, at the start of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Asks whether the helper reaches a member, and how fast. The helper replies with [`ReachResponse`].
    Reach {
        /// The wanted member.
        target: EndpointId,
        /// Members that need not be asked, because another node asks them.
        asked: Vec<EndpointId>,
        /// Number of further members that the route may go through.
        further: u8,
    },
    /// Asks the helper to take part in a route. Frames follow in both directions. The far end first sends an empty
    /// frame, which confirms that the route is open.
    Carry {
        /// All members of the route, from one end to the other. Each appears once, so there are no loops.
        route: Vec<EndpointId>,
    },
}

/// Answer of a helper that was asked for a member. None when it does not reach the member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachResponse(pub(super) Option<Reached>);

/// A route to a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reached {
    /// Members between the two ends, in order.
    pub(super) through: Vec<EndpointId>,
    /// Sum of the round trips of its links, in microseconds.
    pub(super) round_trip_us: u64,
}

fn is_unique(members: &[EndpointId]) -> bool {
    members
        .iter()
        .enumerate()
        .all(|(place, member)| !members[..place].contains(member))
}

impl Request {
    /// Decodes a complete request.
    ///
    /// # Errors
    /// When it is invalid, or exceeds a limit that every correct member observes.
    pub fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        let request = decode(bytes)?;
        match &request {
            Self::Reach { asked, further, .. } => {
                ensure!(
                    asked.len() <= ASKED_MAX,
                    "a request that names {} asked members, more than {ASKED_MAX}",
                    asked.len()
                );
                ensure!(
                    usize::from(*further) < FORWARDERS_MAX,
                    "a route through more than {FORWARDERS_MAX} members"
                );
            }
            Self::Carry { route } => {
                let forwarders = route
                    .len()
                    .checked_sub(2)
                    .context("a route without two ends")?;
                ensure!(
                    (1..=FORWARDERS_MAX).contains(&forwarders),
                    "a route through {forwarders} members"
                );
                ensure!(is_unique(route), "a route that contains a member twice");
            }
        }
        Ok(request)
    }
}

impl ReachResponse {
    /// Decodes a complete answer.
    ///
    /// # Errors
    /// When it is invalid, or its route exceeds a limit.
    pub fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        let answer: Self = decode(bytes)?;
        let through: &[EndpointId] = match &answer.0 {
            Some(reached) => &reached.through,
            None => &[],
        };
        ensure!(
            through.len() < FORWARDERS_MAX,
            "a route through more than {FORWARDERS_MAX} members"
        );
        ensure!(is_unique(through), "a route that contains a member twice");
        Ok(answer)
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> anyhow::Result<T> {
    let (message, rest) =
        postcard::take_from_bytes(bytes).context("decode a message of another member")?;
    ensure!(
        rest.is_empty(),
        "{} extra bytes after a message of another member",
        rest.len()
    );
    Ok(message)
}

/// Writes a message with its length in front.
///
/// # Errors
/// When the stream has ended.
pub(super) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> anyhow::Result<()> {
    let message = postcard::to_vec(message).context("encode a message to another member")?;
    stream
        .write_u16(u16::try_from(message.len()).context("encode a message to another member")?)
        .await?;
    stream.write_all(&message).await?;
    Ok(())
}

/// Reads the bytes of one message.
///
/// # Errors
/// When the stream ends too early, or the message is too long.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    ensure!(
        length <= MESSAGE_BYTES_MAX,
        "a message of {length} bytes; the longest has {MESSAGE_BYTES_MAX}"
    );
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Packets that are sent together, in the encoding of a stream: the length of all packets, the length of one, and the
/// packets. Only the last packet may be shorter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame(Bytes);

impl Frame {
    /// Returns a frame without packets.
    pub(super) fn empty() -> Self {
        Self(Bytes::from_static(&[0; HEAD_BYTES]))
    }

    /// Splits packets of equal length into as few frames as possible.
    pub(super) fn of(packets: &[u8], packet_bytes: usize) -> impl Iterator<Item = Self> {
        // Packets that are longer than a frame are dropped, as on a link that does not support their size.
        let packet_bytes = if packets.is_empty() {
            0
        } else {
            packet_bytes.min(packets.len())
        };
        let fitting = FRAME_BYTES_MAX.checked_div(packet_bytes).unwrap_or(0) * packet_bytes;
        let packets = if fitting == 0 { &[] } else { packets };
        packets.chunks(fitting.max(1)).map(move |some| {
            let mut frame = BytesMut::with_capacity(HEAD_BYTES + some.len());
            frame.put_u16(u16::try_from(some.len()).expect("a frame is shorter than 64 KiB"));
            frame.put_u16(
                u16::try_from(packet_bytes.min(some.len()))
                    .expect("a frame is shorter than 64 KiB"),
            );
            frame.put_slice(some);
            Self(frame.freeze())
        })
    }

    /// Removes the first frame from the received bytes. None while it is incomplete.
    ///
    /// # Errors
    /// When the bytes do not begin with a valid frame.
    pub fn take(received: &mut BytesMut) -> anyhow::Result<Option<Self>> {
        let Some(mut head) = received.get(..HEAD_BYTES) else {
            return Ok(None);
        };
        let length = usize::from(head.get_u16());
        let packet_bytes = usize::from(head.get_u16());
        ensure!(
            length <= FRAME_BYTES_MAX,
            "a frame of {length} bytes; the longest has {FRAME_BYTES_MAX}"
        );
        ensure!(
            packet_bytes <= length && (packet_bytes > 0 || length == 0),
            "packets of {packet_bytes} bytes in {length}"
        );
        if received.len() < HEAD_BYTES + length {
            return Ok(None);
        }
        Ok(Some(Self(received.split_to(HEAD_BYTES + length).freeze())))
    }

    /// Returns the encoded frame.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns all packets, one after the other.
    pub(super) fn packets(&self) -> Bytes {
        self.0.slice(HEAD_BYTES..)
    }

    /// Returns the length of each packet except the last.
    pub(super) fn packet_bytes(&self) -> usize {
        usize::from((&self.0[2..]).get_u16())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn keys(numbers: &[u8]) -> Vec<EndpointId> {
        numbers
            .iter()
            .map(|number| EndpointId([*number; 32]))
            .collect()
    }

    #[test]
    fn routes_with_too_many_or_repeated_members_are_refused() {
        let read = |numbers: &[u8]| {
            let request = Request::Carry {
                route: keys(numbers),
            };
            Request::decode(&postcard::to_vec(&request).unwrap())
                .map(drop)
                .map_err(|error| error.to_string())
        };
        assert_eq!(read(&[1, 2, 3]), Ok(()));
        assert_eq!(read(&[1, 2, 3, 4, 5]), Ok(()));
        assert!(read(&[1, 2]).unwrap_err().contains("through 0"));
        assert!(read(&[1, 2, 3, 4, 5, 6]).unwrap_err().contains("through 4"));
        assert!(read(&[1, 2, 1]).unwrap_err().contains("twice"));
        assert!(read(&[]).unwrap_err().contains("two ends"));
    }

    #[test]
    fn frames_preserve_packets() {
        for (length, packet_bytes) in [
            (1200, 1200),
            (14_520, 1452),
            (3000, 1452),
            (40_000, 1300),
            (1, 1),
            (900, 1200),
        ] {
            let packets: Vec<u8> = (0..length).map(|place| (place % 251) as u8).collect();
            let mut stream = BytesMut::new();
            Frame::of(&packets, packet_bytes)
                .for_each(|frame| stream.extend_from_slice(frame.bytes()));
            let mut received = BytesMut::new();
            let mut got: Vec<Vec<u8>> = vec![];
            // The stream may be cut anywhere on its way.
            for piece in stream.chunks(777) {
                received.extend_from_slice(piece);
                while let Some(frame) = Frame::take(&mut received).unwrap() {
                    got.extend(
                        frame
                            .packets()
                            .chunks(frame.packet_bytes())
                            .map(<[u8]>::to_vec),
                    );
                }
            }
            assert!(received.is_empty());
            assert_eq!(
                got,
                packets
                    .chunks(packet_bytes)
                    .map(<[u8]>::to_vec)
                    .collect::<Vec<_>>()
            );
        }
        assert_eq!(
            Frame::of(&[0; 20_000], 20_000).count(),
            0,
            "a packet that is too long for any link"
        );
        assert_eq!(
            Frame::take(&mut BytesMut::from(&[0, 0, 0, 0][..])).unwrap(),
            Some(Frame::empty())
        );
    }

    #[test]
    fn invalid_frame_headers_are_refused_before_the_content_arrives() {
        for head in [[255, 255, 1, 0], [0, 1, 0, 0], [0, 1, 0, 2], [0, 0, 0, 1]] {
            assert!(
                Frame::take(&mut BytesMut::from(&head[..])).is_err(),
                "{head:?}"
            );
        }
    }
}
