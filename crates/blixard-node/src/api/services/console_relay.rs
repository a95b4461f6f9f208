//! Copies bytes between two connections of a console.
//!
//! A stream that is not read ends its whole connection sooner or later, and that of a console carries other requests too.
//! So each direction is always read, and bytes that the other end does not accept in time wait in a bounded buffer.
//! When the buffer is full, both streams end. A client that counts the bytes it received can then ask for the rest. It
//! could not recover bytes that were dropped in the middle.

use std::collections::VecDeque;
use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Most bytes that wait for a slow reader in each direction: several screens of text.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const CHUNK_BYTES: usize = 16 << 10;

/// Copies bytes both ways until both directions have ended, or one has failed. Neither end can stall the other.
pub(crate) async fn relay(
    left: impl AsyncRead + AsyncWrite,
    right: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (left_read, left_write) = tokio::io::split(left);
    let (right_read, right_write) = tokio::io::split(right);
    tokio::try_join!(copy(left_read, right_write), copy(right_read, left_write))?;
    Ok(())
}

async fn copy(reader: impl AsyncRead, writer: impl AsyncWrite) -> io::Result<()> {
    tokio::pin!(reader, writer);
    let mut buffer = VecDeque::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut ended = false;
    while !ended || !buffer.is_empty() {
        tokio::select! {
            read = reader.read(&mut chunk), if !ended => {
                let len = read?;
                ended = len == 0;
                buffer.extend(&chunk[..len]);
                if buffer.len() > BUFFER_BYTES_MAX {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "the receiver is too slow: the buffer is full"));
                }
            }
            written = writer.write(buffer.as_slices().0), if !buffer.is_empty() => {
                let len = written?;
                if len == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                buffer.drain(..len);
            }
        }
    }
    writer.shutdown().await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_and_ends_of_streams_pass_both_ways() {
        let (mut a, left) = tokio::io::duplex(64);
        let (right, mut b) = tokio::io::duplex(64);
        let relaying = tokio::spawn(relay(left, right));
        a.write_all(b"to b").await.unwrap();
        b.write_all(b"to a").await.unwrap();
        a.shutdown().await.unwrap();
        b.shutdown().await.unwrap();
        let mut at_a = String::new();
        let mut at_b = String::new();
        a.read_to_string(&mut at_a).await.unwrap();
        b.read_to_string(&mut at_b).await.unwrap();
        assert_eq!((at_a.as_str(), at_b.as_str()), ("to a", "to b"));
        relaying.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_stalled_receiver_is_disconnected_without_a_gap_in_its_bytes() {
        let (mut source, left) = tokio::io::duplex(CHUNK_BYTES);
        let (right, mut sink) = tokio::io::duplex(16);
        let relaying = tokio::spawn(relay(left, right));
        // Sends far more than fits, until the relay no longer reads.
        let mut sent = 0_u32;
        while source.write_all(&sent.to_le_bytes()).await.is_ok() {
            sent += 1;
        }
        assert_eq!(
            relaying.await.unwrap().unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        let mut got = Vec::new();
        sink.read_to_end(&mut got).await.unwrap();
        let numbers = got
            .as_chunks::<4>()
            .0
            .iter()
            .map(|number| u32::from_le_bytes(*number));
        assert!(
            !got.is_empty()
                && numbers
                    .enumerate()
                    .all(|(at, number)| at == number as usize),
            "{got:?}"
        );
    }
}
