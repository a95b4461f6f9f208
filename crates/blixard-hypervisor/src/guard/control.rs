//! Guard's end of `control.sock`: one JSON request per line, one JSON answer per line. The main loop drives it.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use serde::{Deserialize, Serialize};

use crate::permit::LeaseTerms;

/// Maximum number of connections. One node sends its requests one at a time, so more connections are an error.
const CLIENTS_MAX: usize = 16;
/// Maximum length of a request. The longest valid one has some 150 bytes.
const REQUEST_BYTES_MAX: usize = 4096;

/// Request to a guard. Guards and nodes of all releases name its kind in the field `order`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "order", deny_unknown_fields)]
pub(super) enum GuardRequest {
    Stop { timeout_ms: u64 },
    Kill,
    Settle,
    Enforce { epoch: u64, terms: LeaseTerms },
    Release { number: u64 },
    Hold { is_held: bool },
    Suspend,
}

/// Answer of a guard to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum GuardResponse {
    Accepted,
    Refused(String),
}

/// Listener and clients of `control.sock`.
pub(super) struct Control {
    listener: UnixListener,
    clients: Vec<Client>,
}

struct Client {
    stream: UnixStream,
    inbox: Vec<u8>,
    is_gone: bool,
}

impl Client {
    fn send(&mut self, answer: &GuardResponse) -> io::Result<()> {
        let mut line = serde_json::to_vec(answer)?;
        line.push(b'\n');
        self.stream.write_all(&line)
    }
}

impl Control {
    pub(super) fn bind(path: &str) -> io::Result<Control> {
        let listener = UnixListener::bind(path)?;
        listener.set_nonblocking(true)?;
        Ok(Control {
            listener,
            clients: vec![],
        })
    }

    pub(super) fn listener(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.clients.iter().map(|client| client.stream.as_fd())
    }

    pub(super) fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() < CLIENTS_MAX && stream.set_nonblocking(true).is_ok() {
                self.clients.push(Client {
                    stream,
                    inbox: vec![],
                    is_gone: false,
                });
            }
        }
    }

    /// Reads from one client. Passes each complete request to `execute` and sends back its answer.
    pub(super) fn serve(
        &mut self,
        index: usize,
        mut execute: impl FnMut(GuardRequest) -> GuardResponse,
    ) {
        let Some(client) = self.clients.get_mut(index) else {
            return;
        };

        let mut buffer = [0; 1024];
        match client.stream.read(&mut buffer) {
            Ok(count) if count > 0 => client.inbox.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            _ => {
                client.is_gone = true;
                return;
            }
        }

        while let Some(end) = client.inbox.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = client.inbox.drain(..=end).collect();
            let answer = match serde_json::from_slice(&line) {
                Ok(request) => execute(request),
                Err(error) => GuardResponse::Refused(format!("not an order: {error}")),
            };
            // The guard does not wait for a client that does not read its answers.
            client.is_gone |= client.send(&answer).is_err();
        }
        client.is_gone |= client.inbox.len() > REQUEST_BYTES_MAX;
    }

    /// Removes the clients that have disconnected. Indexes change only here.
    pub(super) fn sweep(&mut self) {
        self.clients.retain(|client| !client.is_gone);
    }
}
