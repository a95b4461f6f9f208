//! Serial consoles of vms. They stay open when a client loses its connection.
//!
//! The vm's node opens a console for one client and keeps it open independently of the client's connection. It counts
//! the bytes of input and output. A client may lose its connection because a host in between changed its network, slept
//! or died. It then resumes at the next byte in both directions, through any node that responds. The client side is
//! `client/console.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{EndpointId, RequestId, VmId};
use blixard_runtime::tasks;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use blixard_api::console::{ConsolePosition, bytes_after};

/// Most bytes of recent output that are kept for a client that reconnects: several screens of text.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// Most bytes of input that wait for the guest. When there are more, the oldest are dropped.
const INPUT_BYTES_MAX: usize = 256 << 10;
/// Longest time that a console stays open without a client. Laptops sleep for longer than networks fail.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Most consoles of one vm that stay open without a client. The vm's guard process accepts 16 connections to the
/// console.
const DETACHED_CONSOLES_MAX: usize = 4;
const CHUNK_BYTES: usize = 16 << 10;

pub(crate) type ClientStream = TokioIo<hyper::upgrade::Upgraded>;
/// Vm, client, and id of the client's console.
pub(crate) type Key = (VmId, EndpointId, RequestId);

/// New connection of a client to its open console. It replaces the previous one.
struct AttachRequest<V> {
    output_position: u64,
    /// Receives the positions and the channel for the client's stream. Dropped without an answer if the console has
    /// ended.
    answer: oneshot::Sender<(ConsolePosition, oneshot::Sender<V>)>,
}

struct Open {
    attach_requests: mpsc::Sender<AttachRequest<ClientStream>>,
    /// Time at which the client disconnected; `None` while one is connected.
    detached_at: Option<Instant>,
}

/// Consoles that are open on this node. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Consoles {
    open: Arc<Mutex<BTreeMap<Key, Open>>>,
}

impl Consoles {
    fn open(&self) -> MutexGuard<'_, BTreeMap<Key, Open>> {
        self.open.lock()
    }

    /// Keeps a console open until the guest has ended, or until no client has returned for [`DETACHED_TIMEOUT`].
    pub(crate) fn keep_open(&self, key: Key, guest: UnixStream) {
        let (send, attach_requests) = mpsc::channel(1);
        {
            let mut open = self.open();
            let of_vm = open.iter().filter(|((vm, ..), _)| *vm == key.0);
            let mut detached: Vec<(Instant, Key)> = of_vm
                .filter_map(|(key, open)| Some((open.detached_at?, *key)))
                .collect();
            detached.sort_unstable();
            if detached.len() >= DETACHED_CONSOLES_MAX {
                // The task of that console ends when its channel is closed.
                open.remove(&detached[0].1);
            }
            open.insert(
                key,
                Open {
                    attach_requests: send,
                    detached_at: None,
                },
            );
        }
        let consoles = self.clone();
        tasks::spawn(async move {
            let set_detached_at = |detached_at| {
                if let Some(open) = consoles.open().get_mut(&key) {
                    open.detached_at = detached_at;
                }
            };
            run_console(guest, attach_requests, set_detached_at).await;
            consoles
                .open()
                .retain(|_, open| !open.attach_requests.is_closed());
        });
    }

    /// Connects a client to an open console. Returns `None` if the console has ended or was never opened.
    pub(crate) async fn attach(
        &self,
        key: Key,
        output_position: u64,
    ) -> Option<(ConsolePosition, oneshot::Sender<ClientStream>)> {
        let attach_requests = self.open().get(&key)?.attach_requests.clone();
        let (answer, answered) = oneshot::channel();
        attach_requests
            .send(AttachRequest {
                output_position,
                answer,
            })
            .await
            .ok()?;
        answered.await.ok()
    }
}

/// Recent output of the guest.
#[derive(Default)]
struct RecentOutput {
    kept: VecDeque<u8>,
    /// Position after the last byte.
    end: u64,
}

impl RecentOutput {
    fn begin(&self) -> u64 {
        self.end - self.kept.len() as u64
    }

    fn add(&mut self, bytes: &[u8]) {
        push_bounded(&mut self.kept, bytes, OUTPUT_BYTES_MAX);
        self.end += bytes.len() as u64;
    }

    /// Returns some of the output after the position `at`. The slice is empty only at the end.
    fn after(&self, at: u64) -> &[u8] {
        bytes_after(&self.kept, (at - self.begin()) as usize)
    }
}

/// Appends bytes to a queue, and drops the oldest ones beyond `bytes_max`.
fn push_bounded(queue: &mut VecDeque<u8>, bytes: &[u8], bytes_max: usize) {
    queue.extend(bytes);
    queue.drain(..queue.len().saturating_sub(bytes_max));
}

/// Copies output and input between the guest and the client. Returns when the guest has ended and a client has received
/// all output, or when no client returns in time.
async fn run_console<V: AsyncRead + AsyncWrite>(
    guest: impl AsyncRead + AsyncWrite,
    mut attach_requests: mpsc::Receiver<AttachRequest<V>>,
    set_detached_at: impl Fn(Option<Instant>),
) {
    let (mut from_guest, mut to_guest) = tokio::io::split(guest);
    let mut output = RecentOutput::default();
    let mut input = VecDeque::new();
    let mut input_position = 0;
    let mut is_running = true;
    // The connected client, the position up to which it has received the output, and a client that is about to connect.
    let mut client = None;
    let mut at = 0;
    let mut attaching = None::<oneshot::Receiver<V>>;
    let mut detached_at = None;
    let mut output_chunk = vec![0; CHUNK_BYTES];
    let mut input_chunk = vec![0; CHUNK_BYTES];
    loop {
        let is_behind = at < output.begin();
        if is_behind || (!is_running && at == output.end) {
            // The client has missed output that is no longer kept, or has all output of a guest that has ended. Its
            // connection is closed, so it reconnects. It then gets the output that is left, or learns that there is no
            // more.
            client = None;
            at = at.max(output.begin());
        }
        let is_detached = client.is_none() && attaching.is_none();
        if is_detached != detached_at.is_some() {
            detached_at = is_detached.then(Instant::now);
            set_detached_at(detached_at);
        }
        let (reader, writer) = match &mut client {
            Some((reader, writer)) => (Some(reader), Some(writer)),
            None => (None, None),
        };
        tokio::select! {
            request = attach_requests.recv() => {
                let Some(AttachRequest { output_position, answer }) = request else { return };
                // Input that is still in flight on the previous connection does not count. The client sends it again.
                client = None;
                at = output_position.clamp(output.begin(), output.end);
                if !is_running && at == output.end {
                    return;
                }
                let (stream_sender, stream_receiver) = oneshot::channel();
                // Fails if the client has disconnected again. The channel is closed then.
                let _ = answer.send((ConsolePosition { output: at, input: input_position }, stream_sender));
                attaching = Some(stream_receiver);
            }
            attached = attached(&mut attaching) => {
                client = attached.map(tokio::io::split);
                attaching = None;
            }
            count = read(reader, &mut input_chunk) => match count {
                Ok(0) | Err(_) => client = None,
                Ok(count) => {
                    input_position += count as u64;
                    push_bounded(&mut input, &input_chunk[..count], INPUT_BYTES_MAX);
                }
            },
            count = write(writer, output.after(at)) => match count {
                Ok(0) | Err(_) => client = None,
                Ok(count) => at += count as u64,
            },
            count = read(is_running.then_some(&mut from_guest), &mut output_chunk) => match count {
                Ok(0) | Err(_) => is_running = false,
                Ok(count) => output.add(&output_chunk[..count]),
            },
            count = write(Some(&mut to_guest), input.as_slices().0) => match count {
                Ok(0) | Err(_) => input.clear(),
                Ok(count) => drop(input.drain(..count)),
            },
            () = detach_timeout(detached_at) => return,
        }
    }
}

async fn attached<V>(attaching: &mut Option<oneshot::Receiver<V>>) -> Option<V> {
    match attaching {
        Some(attaching) => attaching.await.ok(),
        None => pending().await,
    }
}

async fn read(from: Option<&mut (impl AsyncRead + Unpin)>, chunk: &mut [u8]) -> io::Result<usize> {
    match from {
        Some(from) => from.read(chunk).await,
        None => pending().await,
    }
}

async fn write(to: Option<&mut (impl AsyncWrite + Unpin)>, bytes: &[u8]) -> io::Result<usize> {
    match to {
        Some(to) if !bytes.is_empty() => to.write(bytes).await,
        _ => pending().await,
    }
}

async fn detach_timeout(detached_at: Option<Instant>) {
    match detached_at {
        Some(detached_at) => sleep_until(detached_at + DETACHED_TIMEOUT).await,
        None => pending().await,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn a_console_resumes_at_the_next_byte_in_both_directions() {
        let (mut guest, line) = duplex(64);
        let (attach_requests, attaching) = mpsc::channel(1);
        let running = tokio::spawn(run_console(line, attaching, |_| {}));
        let attach = async |output_position| {
            let (answer, answered) = oneshot::channel();
            attach_requests
                .send(AttachRequest {
                    output_position,
                    answer,
                })
                .await
                .ok()?;
            let (position, stream_sender) = answered.await.ok()?;
            let (client, far) = duplex(64);
            stream_sender.send(far).ok()?;
            Some((position, client))
        };
        let (position, mut first) = attach(0).await.unwrap();
        assert_eq!(
            position,
            ConsolePosition {
                output: 0,
                input: 0
            }
        );
        first.write_all(b"ls").await.unwrap();
        let mut typed = [0; 2];
        guest.read_exact(&mut typed).await.unwrap();
        guest.write_all(b"one two").await.unwrap();
        let mut seen = [0; 3];
        first.read_exact(&mut seen).await.unwrap();
        assert_eq!((&typed, &seen), (b"ls", b"one"));

        // The rest of the output was in flight when the connection was lost. The node has not noticed the loss yet.
        let (position, mut second) = attach(3).await.unwrap();
        assert_eq!(
            position,
            ConsolePosition {
                output: 3,
                input: 2
            }
        );
        drop(guest);
        let mut rest = String::new();
        second.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, " two");
        assert!(
            attach(7).await.is_none(),
            "the client has all output of a console that has ended"
        );
        running.await.unwrap();
    }
}
