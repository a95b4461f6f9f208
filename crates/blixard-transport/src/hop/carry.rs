//! Transfer of frames along a route: at its two ends, and between them.
//!
//! The reader of a stream must never stop, because an unread stream ends its whole connection. So each direction has
//! a short queue, and frames that do not fit are dropped.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use blixard_core::EndpointId;
use bytes::BytesMut;
use futures::future::select_all;
use iroh::Endpoint;
use iroh::endpoint::{RecvStream, SendStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::super::{AccessList, Protocol};
use super::links::Link;
use super::open_routes::RouteGuard;
use super::wire::{self, Frame, Request};
use super::{Hops, QUEUE_FRAMES_MAX};

/// Maximum size of one read.
const READ_BYTES_MAX: usize = 64 << 10;
/// Time limit for the far end of a route to answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// A stream of frames, with the received part of the next one.
pub(super) struct Frames {
    stream: RecvStream,
    received: BytesMut,
}

impl Frames {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            received: BytesMut::new(),
        }
    }

    /// Returns the next frame. None at the end of the stream.
    async fn next(&mut self) -> anyhow::Result<Option<Frame>> {
        loop {
            if let Some(frame) = Frame::take(&mut self.received)? {
                return Ok(Some(frame));
            }
            let Some(bytes) = self.stream.read_chunk(READ_BYTES_MAX).await? else {
                return Ok(None);
            };
            self.received.extend_from_slice(&bytes);
        }
    }

    /// Passes each frame to `take`, until the stream ends.
    async fn drain(&mut self, mut take: impl FnMut(Frame)) -> anyhow::Result<()> {
        while let Some(frame) = self.next().await? {
            take(frame);
        }
        Ok(())
    }
}

/// Writes the queued frames, until all senders of the queue are dropped.
async fn write(stream: &mut SendStream, mut queue: mpsc::Receiver<Frame>) -> anyhow::Result<()> {
    while let Some(frame) = queue.recv().await {
        stream.write_chunk(frame.bytes().clone()).await?;
    }
    Ok(())
}

/// Waits until one of these nodes is no longer a member.
async fn member_removed(access: &AccessList, members: &[EndpointId]) {
    select_all(
        members
            .iter()
            .map(|member| Box::pin(access.revoked(member, Protocol::Hop.alpn()))),
    )
    .await;
}

/// One end of an open route.
pub(super) struct End {
    pub(super) open: Arc<RouteGuard>,
    /// The member at the other end.
    from: EndpointId,
    /// Frames that wait to be sent to the other end.
    going: mpsc::Receiver<Frame>,
    send: SendStream,
    frames: Frames,
    /// All members of the route except this node.
    others: Vec<EndpointId>,
    /// First link of the route, if this end has opened it. Holding it keeps the link open.
    _link: Option<Link>,
}

impl Hops {
    /// Opens a route that begins with this node.
    pub(super) async fn open(
        &self,
        endpoint: &Endpoint,
        route: Vec<EndpointId>,
    ) -> anyhow::Result<End> {
        let (Some(next), Some(last)) = (route.get(1), route.last()) else {
            bail!("a route without two ends");
        };
        let link = self.shared.links.get(endpoint, *next).await?;

        let opening = async {
            let (mut send, recv) = link.connection.open_bi().await?;
            wire::write(
                &mut send,
                &Request::Carry {
                    route: route.clone(),
                },
            )
            .await?;
            let mut frames = Frames::new(recv);
            frames
                .next()
                .await?
                .context("the route ended before it was open")?;
            anyhow::Ok((send, frames))
        };
        let (send, frames) = timeout(OPEN_TIMEOUT, opening)
            .await
            .context("wait for the other end of a route")??;

        let others = route[1..].to_vec();
        let (open, going) = self.shared.open_routes.open(*last, route.clone());
        Ok(End {
            open: Arc::new(open),
            from: *last,
            going,
            send,
            frames,
            others,
            _link: Some(link),
        })
    }

    /// Transfers packets at one end of a route until the route ends.
    pub(super) async fn run(&self, end: End) -> anyhow::Result<()> {
        let End {
            open: _open,
            from,
            going,
            mut send,
            mut frames,
            others,
            _link,
        } = end;
        let access = self.access()?;
        tokio::select! {
            written = write(&mut send, going) => written,
            read = frames.drain(|frame| self.shared.open_routes.arrive(from, &frame)) => read,
            () = member_removed(&access, &others) => bail!("a node on the route is no longer a member"),
        }
    }

    /// Handles the request of another member to take part in a route, as its far end or as a forwarder.
    pub(super) async fn carry(
        &self,
        endpoint: &Endpoint,
        caller: EndpointId,
        route: Vec<EndpointId>,
        mut send: SendStream,
        recv: RecvStream,
    ) -> anyhow::Result<()> {
        let access = self.access()?;
        let own = EndpointId(*endpoint.id().as_bytes());
        let place = route
            .iter()
            .position(|member| *member == own)
            .context("this node is not on the route")?;
        ensure!(
            place > 0 && route[place - 1] == caller,
            "the caller is not the previous node on the route"
        );
        let others: Vec<EndpointId> = route
            .iter()
            .filter(|member| **member != own)
            .copied()
            .collect();
        ensure!(
            others.iter().all(|member| access.is_member(member)),
            "the route contains a node that is not a member"
        );

        let mut frames = Frames::new(recv);
        let Some(next) = route.get(place + 1) else {
            // This node is the far end. An empty frame tells the opener that the route is open.
            send.write_chunk(Frame::empty().bytes().clone()).await?;
            let from = route[0];
            let (open, going) = self.shared.open_routes.open(from, route);
            return self
                .run(End {
                    open: Arc::new(open),
                    from,
                    going,
                    send,
                    frames,
                    others,
                    _link: None,
                })
                .await;
        };

        let _permit = self
            .shared
            .forward_permits
            .try_acquire()
            .context("this node already forwards packets for the maximum number of routes")?;
        let link = self.shared.links.get(endpoint, *next).await?;
        let (mut onward, back) = link.connection.open_bi().await?;
        wire::write(
            &mut onward,
            &Request::Carry {
                route: route.clone(),
            },
        )
        .await?;

        let mut returning = Frames::new(back);
        let (forward_queue, going) = mpsc::channel(QUEUE_FRAMES_MAX);
        let (return_queue, coming) = mpsc::channel(QUEUE_FRAMES_MAX);
        // Frames that do not fit into the queue are dropped.
        let pass = |queue: &mpsc::Sender<Frame>, frame: Frame| {
            self.shared
                .limiter
                .pass(frame.bytes().len(), || queue.try_send(frame).is_ok());
        };
        tokio::select! {
            written = write(&mut onward, going) => written,
            written = write(&mut send, coming) => written,
            read = frames.drain(|frame| pass(&forward_queue, frame)) => read,
            read = returning.drain(|frame| pass(&return_queue, frame)) => read,
            () = member_removed(&access, &others) => bail!("a node on the route is no longer a member"),
        }
    }
}
