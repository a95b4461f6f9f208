//! Connection to a monitor or a guest agent: sends requests and receives messages. It blocks only if its socket does.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

use super::message::{Message, Request};

/// Bytes per read, many times the usual output of a hypervisor.
pub(super) const RECEIVE_BYTES: usize = 4096;

pub(super) struct Client {
    stream: UnixStream,
    /// Beginning of the next message.
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    message_bytes_max: usize,
    received_bytes: usize,
}

impl Client {
    pub(super) fn new(stream: UnixStream, message_bytes_max: usize) -> Self {
        Self {
            stream,
            inbox: vec![],
            outbox: vec![],
            message_bytes_max,
            received_bytes: 0,
        }
    }

    pub(super) fn stream(&self) -> &UnixStream {
        &self.stream
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.outbox.len()
    }

    pub(super) fn received_bytes(&self) -> usize {
        self.received_bytes
    }

    /// Queues a request and [flushes](Self::flush).
    pub(super) fn send(&mut self, request: &Request) -> io::Result<()> {
        self.outbox.extend_from_slice(request.line().as_bytes());
        self.flush()
    }

    /// Sends a request together with a descriptor. After an error, nothing of it is sent or queued.
    pub(super) fn send_with_fd(&mut self, request: &Request, fd: BorrowedFd<'_>) -> io::Result<()> {
        // The descriptor must not arrive before the end of an earlier request.
        self.flush()?;

        let line = request.line();
        let fds = [fd.as_raw_fd()];
        let parts = [IoSlice::new(line.as_bytes())];
        let with = [ControlMessage::ScmRights(&fds)];
        let sent = sendmsg::<()>(
            self.stream.as_raw_fd(),
            &parts,
            &with,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        self.outbox.extend_from_slice(&line.as_bytes()[sent..]);
        Ok(())
    }

    /// Writes the queued requests. They stay queued if the socket is full, and are dropped after any other error.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        while !self.outbox.is_empty() {
            match self.stream.write(&self.outbox) {
                Ok(written @ 1..) => drop(self.outbox.drain(..written)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
                ended => {
                    self.outbox.clear();
                    return Err(ended
                        .err()
                        .unwrap_or_else(|| io::ErrorKind::WriteZero.into()));
                }
            }
        }
        Ok(())
    }

    /// Reads once, and returns the messages that are complete then.
    pub(super) fn receive(&mut self) -> io::Result<Vec<Message>> {
        let mut buffer = [0; RECEIVE_BYTES];
        let got = self.stream.read(&mut buffer)?;
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.received_bytes = self.received_bytes.saturating_add(got);

        let mut messages = vec![];
        for piece in buffer[..got].split_inclusive(|&byte| byte == b'\n') {
            self.inbox.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                messages.extend(Message::decode(&std::mem::take(&mut self.inbox)));
            }
        }
        if self.inbox.len() > self.message_bytes_max {
            Err(too_long())
        } else {
            Ok(messages)
        }
    }
}

pub(super) fn too_long() -> io::Error {
    io::Error::other("the answer is too long")
}
