//! Passes an open file from a client to a node on the same host. The node then reads the file itself, or shares its
//! blocks, and needs no right to its path.
//!
//! ```text
//! client                                     node
//!   listens on an abstract Unix socket
//!   sends the offer through the API    --->  checks the role, connects to the socket
//!   checks the secret                  <---  sends the secret
//!   sends the file's descriptor        --->  reads the file
//!   shows the progress                 <---  sends a byte for each MiB
//! ```
//!
//! Each user of the host can see the socket's name and connect to it. Only the node learns the secret.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::time::Duration;

use blixard_core::RequestId;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

/// Time limit for each side's first message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The node sends one progress byte to the client each time that it has read this many bytes of the file.
const PROGRESS_BYTES: usize = 1 << 20;
#[cfg(target_os = "linux")]
const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL;
#[cfg(target_os = "linux")]
const RECEIVE_FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
// Other systems have no abstract sockets, so their clients make no offer.
#[cfg(not(target_os = "linux"))]
const SEND_FLAGS: SendFlags = SendFlags::empty();
#[cfg(not(target_os = "linux"))]
const RECEIVE_FLAGS: RecvFlags = RecvFlags::empty();

/// Offer of an open file on the host of the node.
#[derive(Debug, Clone, Copy, JsonSchema, Serialize, Deserialize)]
pub struct FileOffer {
    /// The client listens on the abstract Unix socket `blixard-file-` with this ending.
    socket: RequestId,
    /// The node sends these 16 bytes. The client answers with one byte and the descriptor of a regular file.
    secret: RequestId,
}

/// The node's connection to the client that has offered a file.
#[derive(Debug)]
pub struct FileProgress {
    stream: UnixStream,
    unreported_bytes: usize,
}

impl FileOffer {
    fn address(&self) -> String {
        format!("\0blixard-file-{}", self.socket)
    }

    /// Creates an offer, and its socket.
    pub(crate) fn listen() -> io::Result<(Self, UnixListener)> {
        let mut random = [[0; 16]; 2];
        getrandom::fill(random.as_flattened_mut()).map_err(io::Error::other)?;
        let offer = Self {
            socket: RequestId(random[0]),
            secret: RequestId(random[1]),
        };
        Ok((offer, UnixListener::bind(offer.address())?))
    }

    /// Sends the file to the first peer that knows the secret, and returns the connection to it.
    pub(crate) async fn give(
        &self,
        listener: &UnixListener,
        file: &File,
    ) -> io::Result<UnixStream> {
        let stream = loop {
            let mut stream = listener.accept().await?.0;
            let mut secret = [0; 16];
            let read = timeout(MESSAGE_TIMEOUT, stream.read_exact(&mut secret)).await;
            // Hashes are compared in constant time.
            if matches!(read, Ok(Ok(_))) && blake3::hash(&secret) == blake3::hash(&self.secret.0) {
                break stream;
            }
        };

        stream
            .async_io(Interest::WRITABLE, || Self::send_descriptor(&stream, file))
            .await?;
        Ok(stream)
    }

    /// Sends the descriptor of a file, along with one byte of data.
    fn send_descriptor(stream: &UnixStream, file: &File) -> io::Result<()> {
        let descriptors = [file.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        rustix::net::sendmsg(stream, &[IoSlice::new(&[0])], &mut control, SEND_FLAGS)?;
        Ok(())
    }

    /// Receives the file.
    ///
    /// # Errors
    /// When the client is on another host or in another network namespace, or sends no regular file in time.
    pub async fn take(&self) -> io::Result<(File, FileProgress)> {
        let taken = async {
            let mut stream = UnixStream::connect(self.address()).await?;
            stream.write_all(&self.secret.0).await?;
            let file = stream
                .async_io(Interest::READABLE, || Self::receive_descriptor(&stream))
                .await?;

            // A pipe or a device could block its reader for ever. The file system may be slow to answer.
            let file = blixard_runtime::tasks::blocking(move || {
                file.filter(|file| file.metadata().is_ok_and(|meta| meta.is_file()))
            })
            .await?;
            let file =
                file.ok_or_else(|| io::Error::other("the client has sent no regular file"))?;
            Ok((
                file,
                FileProgress {
                    stream,
                    unreported_bytes: 0,
                },
            ))
        };
        timeout(MESSAGE_TIMEOUT, taken).await?
    }

    /// Receives one byte of data, and returns the first descriptor that came with it.
    fn receive_descriptor(stream: &UnixStream) -> io::Result<Option<File>> {
        let mut byte = [0];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        rustix::net::recvmsg(
            stream,
            &mut [IoSliceMut::new(&mut byte)],
            &mut control,
            RECEIVE_FLAGS,
        )?;
        Ok(control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut rights) => rights.next().map(File::from),
            _ => None,
        }))
    }
}

impl FileProgress {
    /// Tells the client that more bytes were read. Never waits: if the socket's buffer is full, the report is dropped.
    ///
    /// # Errors
    /// When the client has ended.
    pub fn add(&mut self, bytes: usize) -> io::Result<()> {
        self.unreported_bytes += bytes;
        let marks = vec![0; self.unreported_bytes / PROGRESS_BYTES];
        self.unreported_bytes %= PROGRESS_BYTES;
        match self.stream.try_write(&marks) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}

/// Calls `add` with the bytes that the node reports, until it closes the connection.
pub(crate) async fn follow_progress(mut stream: UnixStream, add: impl Fn(usize)) {
    let mut marks = [0; 256];
    while let Ok(count @ 1..) = stream.read(&mut marks).await {
        add(count * PROGRESS_BYTES);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Seek, Write};

    use super::*;

    #[tokio::test]
    async fn only_the_peer_with_the_secret_gets_the_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"disk")
            .and_then(|()| file.rewind())
            .unwrap();
        let (offer, listener) = FileOffer::listen().unwrap();
        let other_user = FileOffer {
            secret: offer.socket,
            ..offer
        };
        let take = async { (other_user.take().await.is_err(), offer.take().await) };
        let (given, (is_refused, taken)) = tokio::join!(offer.give(&listener, &file), take);
        assert!(is_refused);
        let (taken, mut progress) = taken.unwrap();
        assert_eq!(io::read_to_string(taken).unwrap(), "disk");

        [3 << 19, 1 << 19]
            .into_iter()
            .try_for_each(|bytes| progress.add(bytes))
            .unwrap();
        drop(progress);
        let reported = std::cell::Cell::new(0);
        follow_progress(given.unwrap(), |bytes| reported.update(|sum| sum + bytes)).await;
        assert_eq!(reported.get(), 2 << 20);
    }

    #[tokio::test]
    async fn a_device_is_refused() {
        let (offer, listener) = FileOffer::listen().unwrap();
        let device = File::open("/dev/zero").unwrap();
        let (_, taken) = tokio::join!(offer.give(&listener, &device), offer.take());
        assert_eq!(
            taken.unwrap_err().to_string(),
            "the client has sent no regular file"
        );
    }
}
