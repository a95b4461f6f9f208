//! Reads the ClientHello of a TLS connection, which may arrive in any number of records and segments.

use std::io;

use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Real ones have about 2 KiB, with post-quantum keys.
const HELLO_BYTES_MAX: usize = 64 << 10;
const READ_BYTES: usize = 2048;
/// A TLS record with the fatal alert `unrecognized_name`. rustls has no function that sends it.
const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

pub(crate) struct Hello {
    pub(crate) accepted: Accepted,
    /// All bytes that were read from the socket. With passthrough, the backend needs them.
    pub(crate) bytes: Vec<u8>,
}

pub(crate) async fn read(socket: &mut TcpStream) -> io::Result<Hello> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::new();
    while bytes.len() < HELLO_BYTES_MAX {
        let start = bytes.len();
        bytes.reserve(READ_BYTES);
        if socket.take(READ_BYTES as u64).read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // rustls gets all bytes before it parses. Those after the ClientHello belong to the same handshake.
        let mut unread = &bytes[start..];
        while !unread.is_empty() {
            acceptor.read_tls(&mut unread)?;
        }

        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok(Hello { accepted, bytes }),
            Ok(None) => {}
            Err((_, mut alert)) => {
                let mut record = Vec::new();
                alert.write_all(&mut record)?;
                socket.write_all(&record).await?;
                break;
            }
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Fails the handshake, for a name that the proxy cannot serve.
pub(crate) async fn refuse(socket: &mut TcpStream) -> io::Result<()> {
    socket.write_all(&UNRECOGNIZED_NAME).await
}
