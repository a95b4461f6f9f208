//! Client side of a vm's serial console. It continues after the loss of a connection. The server side is
//! `api/handlers/vm/console.rs`, which counts the same bytes.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use anyhow::anyhow;
use blixard_core::{RequestId, UnixMs, VmId, VmName, VmPhase};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{sleep, timeout};

use super::{Client, ClientError, unreachable, upgrade_request};
use crate::console::{ConsolePosition, ConsoleQuery, bytes_after};
use crate::fault::FaultKind;
use crate::headers::CONSOLE_UPGRADE;
use crate::views::VmView;

/// Most bytes of input that are kept for sending them again. This is more than can be in flight.
const KEPT_INPUT_BYTES_MAX: usize = 1 << 20;
/// Most bytes of input that wait to be sent. They collect while there is no connection.
const WAITING_INPUT_BYTES_MAX: usize = 64 << 10;
/// Longest time for reconnecting. A host that changes its network is back within seconds, and so is a new leader.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one try to reconnect. A node that is cut off needs seconds to report that, and the other
/// nodes have to be tried within `RECONNECT_TIMEOUT` as well.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Wait between two tries.
const RETRY_WAIT: Duration = Duration::from_millis(200);

type Stream = TokioIo<Upgraded>;

/// Serial console of a VM, in both directions. When its connection is lost, the console continues over another
/// connection or another node, without missing or repeated bytes. It follows the guest through a live migration, but
/// input during the migration's pause is lost. It ends when the guest ends, or after 30 s of failed reconnects.
///
/// The caller must keep reading, because reads drive the reconnection. A reader that falls far behind misses output
/// that the node no longer keeps.
pub struct Console {
    client: Client,
    name: VmName,
    id: RequestId,
    boot: Option<Boot>,
    connection: Connection,
    /// Position in the output up to which it was read.
    output_position: u64,
    /// Last part of the input, which may have to be sent again.
    input: VecDeque<u8>,
    /// Position at which that part begins.
    input_begin: u64,
    /// Position in the input up to which it was sent over this connection.
    sent: u64,
    /// Task that waits for space in the input buffer.
    writer: Option<Waker>,
}

/// One boot of a guest, and its placement. A live move changes only the latter.
#[derive(Clone, Copy, PartialEq)]
struct Boot {
    vm: VmId,
    since: UnixMs,
    epoch: u64,
}

impl Boot {
    fn of(view: &VmView) -> Option<Self> {
        Some(Self {
            vm: view.id,
            since: view
                .since
                .filter(|_| view.phase == VmPhase::Running.word())?,
            epoch: view.epoch,
        })
    }
}

/// Result of a reconnect. The `Boot` is `Some` if the guest has migrated: the stream then belongs to a new console on
/// the new node, with positions of its own.
type Reconnected = (ConsolePosition, Stream, Option<Boot>);

enum Connection {
    Open(Stream),
    Reconnecting(BoxFuture<'static, Option<Reconnected>>),
    Ended,
}

impl Client {
    /// Opens the serial console of a vm.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vm_console(&self, name: &VmName) -> Result<Console, ClientError> {
        let mut id = RequestId([0; 16]);
        getrandom::fill(&mut id.0)
            .map_err(|error| unreachable(anyhow!("generate a console id: {error}")))?;
        // If the queried node is lost, the console needs to know another one.
        let (members, view, opened) = tokio::join!(
            self.with_members(),
            self.vm(name),
            self.console(name, id, None)
        );
        let (position, stream) = opened?;
        Ok(Console {
            client: members.unwrap_or_else(|_| self.clone()),
            name: name.clone(),
            id,
            boot: view.ok().as_ref().and_then(Boot::of),
            connection: Connection::Open(stream),
            output_position: position.output,
            input: VecDeque::new(),
            input_begin: 0,
            sent: 0,
            writer: None,
        })
    }

    async fn console(
        &self,
        name: &VmName,
        id: RequestId,
        shown: Option<u64>,
    ) -> Result<(ConsolePosition, Stream), ClientError> {
        let query = ConsoleQuery {
            console: Some(id),
            shown,
        };
        let request = upgrade_request(
            &query.path(&format!("/v1/vms/{name}/console")),
            CONSOLE_UPGRADE,
        )?;
        let answer = self.once(request).await?;
        let position = ConsolePosition::of(answer.headers());
        let position = position.ok_or_else(|| {
            ClientError::Unreadable(anyhow!("the response has no position in the console"))
        })?;
        let stream = hyper::upgrade::on(answer)
            .await
            .map_err(|error| ClientError::Lost(error.into()))?;
        Ok((position, TokioIo::new(stream)))
    }
}

impl ClientError {
    /// Returns true if the error is transient, so that a retry may succeed. This assumes that an earlier request for
    /// the same object has succeeded.
    pub fn is_passing(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Lost(_) => true,
            Self::Refused(..) | Self::Unreadable(_) | Self::Ambiguous(_) => false,
            Self::Fault(fault) => {
                matches!(
                    fault.kind,
                    FaultKind::Unavailable | FaultKind::NoLeader | FaultKind::Unknown
                )
            }
        }
    }
}

/// Reconnects to a console, trying all members in turn. Returns `None` when the console has ended, or after
/// `RECONNECT_TIMEOUT`.
async fn reconnect(
    mut client: Client,
    name: VmName,
    id: RequestId,
    shown: u64,
    boot: Option<Boot>,
) -> Option<Reconnected> {
    let attempts = async {
        loop {
            match timeout(TRY_TIMEOUT, client.console(&name, id, Some(shown))).await {
                Ok(Ok((position, stream))) => return Some((position, stream, None)),
                Ok(Err(error)) if !error.is_passing() => {
                    // The console is gone. If the same boot now has a later placement, the guest has migrated, and its
                    // new node has a new console.
                    let before = boot?;
                    let view = client.vm(&name).await.ok()?;
                    let now = Boot::of(&view).filter(|now| {
                        (now.vm, now.since) == (before.vm, before.since) && now.epoch > before.epoch
                    })?;
                    match client.console(&name, id, None).await {
                        Ok((position, stream)) => return Some((position, stream, Some(now))),
                        // The new node may not have taken the guest over yet.
                        Err(error) if error.is_passing() || view.options.moving_to.is_some() => {}
                        Err(_) => return None,
                    }
                }
                // Another node may reach the vm's node when this one does not.
                Ok(Err(ClientError::Fault(_))) | Err(_) => client.switch_node().await,
                Ok(Err(_)) => {}
            }
            sleep(RETRY_WAIT).await;
        }
    };
    timeout(RECONNECT_TIMEOUT, attempts).await.ok()?
}

impl Console {
    /// Returns a client of the same cluster that also knows the other members, if they could be listed.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sends waiting input, as much as the connection accepts.
    fn send(&mut self, cx: &mut Context<'_>) {
        let Connection::Open(stream) = &mut self.connection else {
            return;
        };
        loop {
            let waiting = bytes_after(&self.input, (self.sent - self.input_begin) as usize);
            if waiting.is_empty() {
                return;
            }
            match Pin::new(&mut *stream).poll_write(cx, waiting) {
                Poll::Ready(Ok(count @ 1..)) => {
                    self.sent += count as u64;
                    self.writer.take().into_iter().for_each(Waker::wake);
                }
                // The next read finds that the connection is lost.
                Poll::Ready(_) | Poll::Pending => return,
            }
        }
    }

    /// Returns whether all input after this position is still kept.
    fn keeps_input_after(&self, position: u64) -> bool {
        (self.input_begin..=self.input_begin + self.input.len() as u64).contains(&position)
    }

    fn waiting_input_bytes(&self) -> usize {
        self.input.len() - (self.sent - self.input_begin) as usize
    }
}

impl AsyncRead for Console {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            this.send(cx);
            let before = buffer.filled().len();
            this.connection = match &mut this.connection {
                Connection::Open(stream) => match ready!(Pin::new(stream).poll_read(cx, buffer)) {
                    Ok(()) if buffer.filled().len() > before || buffer.remaining() == 0 => {
                        this.output_position += (buffer.filled().len() - before) as u64;
                        return Poll::Ready(Ok(()));
                    }
                    // Reconnects after an orderly end as well: a node in between may have lost its own connection.
                    _ => Connection::Reconnecting(
                        reconnect(
                            this.client.clone(),
                            this.name.clone(),
                            this.id,
                            this.output_position,
                            this.boot,
                        )
                        .boxed(),
                    ),
                },
                Connection::Reconnecting(reconnecting) => {
                    match ready!(reconnecting.as_mut().poll(cx)) {
                        Some((position, stream, Some(boot))) => {
                            // The old node has taken the input that was sent.
                            this.input.drain(..(this.sent - this.input_begin) as usize);
                            this.output_position = position.output;
                            this.input_begin = position.input;
                            this.sent = position.input;
                            this.boot = Some(boot);
                            Connection::Open(stream)
                        }
                        Some((position, stream, None))
                            if this.keeps_input_after(position.input) =>
                        {
                            this.output_position = position.output;
                            this.sent = position.input;
                            Connection::Open(stream)
                        }
                        _ => Connection::Ended,
                    }
                }
                Connection::Ended => return Poll::Ready(Ok(())),
            };
            this.writer.take().into_iter().for_each(Waker::wake);
        }
    }
}

impl AsyncWrite for Console {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.send(cx);
        let space = WAITING_INPUT_BYTES_MAX.saturating_sub(self.waiting_input_bytes());
        if let Connection::Ended = self.connection {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if space == 0 {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = space.min(bytes.len());
        self.input.extend(&bytes[..count]);
        let excess = self.input.len().saturating_sub(KEPT_INPUT_BYTES_MAX);
        self.input.drain(..excess);
        self.input_begin += excess as u64;
        self.send(cx);
        Poll::Ready(Ok(count))
    }

    /// Waits until all input is sent. Without a connection it does not wait, and the input is sent after reconnecting.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(cx);
        if self.waiting_input_bytes() > 0 && matches!(self.connection, Connection::Open(_)) {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        match &mut self.connection {
            // The next read finds that the connection is lost.
            Connection::Open(stream) => Pin::new(stream).poll_flush(cx).map(|_| Ok(())),
            Connection::Reconnecting(_) | Connection::Ended => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}
