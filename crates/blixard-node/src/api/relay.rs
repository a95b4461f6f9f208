//! Copies bytes between two connections.
//!
//! A stream that is not read ends its whole connection sooner or later, and that of a console carries other requests too.
//! So each direction is always read, and bytes that the other end does not accept in time wait in a bounded buffer.
//! When the buffer is full, both streams end. A client that counts the bytes it received can then ask for the rest. It
//! could not recover bytes that were dropped in the middle.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::Poll;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_util::sync::CancellationToken;

/// Most bytes that wait for a slow reader in each direction: several screens of text.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const CHUNK_BYTES: usize = 16 << 10;
/// Buffer for each direction of a tunnel.
const TUNNEL_BUFFER_BYTES: usize = 64 << 10;

/// Copies bytes both ways for a tunnel, which has connections of its own. A slow reader slows its sender down.
///
/// Ends when the client has left and its bytes are passed on. The guest may never close its side, for example while it
/// has no network yet.
pub(super) async fn carry(client: impl AsyncRead + AsyncWrite, guest: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (from_client, mut to_client) = tokio::io::split(client);
    let (mut from_guest, mut to_guest) = tokio::io::split(guest);
    let all_sent = CancellationToken::new();
    let sending = async {
        tokio::io::copy_buf(&mut BufReader::with_capacity(TUNNEL_BUFFER_BYTES, from_client), &mut to_guest).await?;
        to_guest.shutdown().await?;
        all_sent.cancel();
        io::Result::Ok(())
    };
    let receiving = async {
        let mut buffer = vec![0; TUNNEL_BUFFER_BYTES];
        loop {
            let client_left = async {
                all_sent.cancelled().await;
                reader_left(&mut to_client).await;
            };
            let len = tokio::select! {
                len = from_guest.read(&mut buffer) => len?,
                () = client_left => return Ok(()),
            };
            if len == 0 {
                return to_client.shutdown().await;
            }
            to_client.write_all(&buffer[..len]).await?;
        }
    };
    tokio::try_join!(sending, receiving).map(drop)
}

/// Waits until the reader of a response has left. The transport reports that as the error of a flush, and wakes the
/// task that flushed last.
async fn reader_left(response: &mut (impl AsyncWrite + Unpin)) {
    let flush = std::future::poll_fn(|cx| match Pin::new(&mut *response).poll_flush(cx) {
        Poll::Ready(Err(_)) => Poll::Ready(()),
        Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
    });
    flush.await;
}

/// Copies bytes both ways until both directions have ended, or one has failed. Neither end can stall the other.
pub(super) async fn relay(left: impl AsyncRead + AsyncWrite, right: impl AsyncRead + AsyncWrite) -> io::Result<()> {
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
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use axum::body::Body;
    use blixard_consensus::testing;
    use blixard_transport::http::{Requests, send, serve};
    use blixard_transport::{Protocol, handler};
    use http::Request;
    use hyper_util::rt::TokioIo;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_tunnel_stays_half_open_for_its_client_and_ends_when_the_client_leaves() {
        let (client, node) = (testing::transport().await, testing::transport().await);
        node.access().set_members([client.id()]);
        let (mut guest, socket) = tokio::io::duplex(64);
        let (report, mut ended) = tokio::sync::mpsc::channel(1);
        let socket = Arc::new(Mutex::new(Some(socket)));
        let app = axum::Router::new().fallback(async move |request: Request<Body>| {
            let socket = socket.lock().unwrap().take().unwrap();
            tokio::spawn(async move {
                let client = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
                report.send(carry(client, socket).await).await.unwrap();
            });
            (http::StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "test")])
        });
        node.serve(vec![(Protocol::Peer, handler(move |connection| serve(Requests::new(1), connection, app.clone())))]);
        let connection = client.dial(&node.address(), Protocol::Peer).await.unwrap();
        let request = Request::get("/").header("connection", "upgrade").header("upgrade", "test");
        let answer = send(&connection, request.body(Body::empty()).unwrap()).await.unwrap();
        let mut tunnel = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());

        tunnel.write_all(b"question").await.unwrap();
        tunnel.shutdown().await.unwrap();
        assert_eq!(guest.read_to_end(&mut Vec::new()).await.unwrap(), 8);
        guest.write_all(b"!").await.unwrap();
        assert_eq!(tunnel.read_u8().await.unwrap(), b'!');

        // The guest keeps its side open.
        drop((tunnel, connection));
        let ended = tokio::time::timeout(Duration::from_secs(60), ended.recv()).await;
        ended.expect("the tunnel outlives its client").unwrap().unwrap();
        client.close().await;
        node.close().await;
    }

    #[tokio::test]
    async fn bytes_and_ends_of_streams_pass_both_ways() {
        let (mut a, left) = tokio::io::duplex(64);
        let (right, mut b) = tokio::io::duplex(64);
        let relaying = tokio::spawn(relay(left, right));
        a.write_all(b"to b").await.unwrap();
        b.write_all(b"to a").await.unwrap();
        a.shutdown().await.unwrap();
        b.shutdown().await.unwrap();
        let (mut at_a, mut at_b) = (String::new(), String::new());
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
        assert_eq!(relaying.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        let mut got = Vec::new();
        sink.read_to_end(&mut got).await.unwrap();
        let numbers = got.as_chunks::<4>().0.iter().map(|number| u32::from_le_bytes(*number));
        assert!(!got.is_empty() && numbers.enumerate().all(|(at, number)| at == number as usize), "{got:?}");
    }
}
