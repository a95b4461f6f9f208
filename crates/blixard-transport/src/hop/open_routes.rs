//! Open routes as seen from their ends: queues of packets to each member at the other end, and packets that arrived
//! from there. iroh uses this as one more network, whose addresses are the keys of members.
//!
//! Packets that do not fit into a queue are dropped, as on any network. QUIC sends them again and slows down.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use blixard_core::EndpointId;
use bytes::{Buf, Bytes};
use iroh::TransportAddr;
use iroh::endpoint::transports::{
    CustomEndpoint, CustomSender, CustomTransport, RecvInfo, Transmit,
};
use iroh_base::CustomAddr;
use n0_watcher::{Direct, Watchable};
use noq_udp::RecvMeta;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::QUEUE_FRAMES_MAX;
use super::wire::Frame;

/// Id of this network in iroh. The value has no meaning.
const NETWORK: u64 = 0x626c_6978;

/// Returns the address of a member on this network.
pub(super) fn address(member: EndpointId) -> CustomAddr {
    CustomAddr::from_parts(NETWORK, &member.0)
}

/// Returns the member with this address.
fn member(address: &CustomAddr) -> Option<EndpointId> {
    if address.id() != NETWORK {
        return None;
    }
    address.data().try_into().ok().map(EndpointId)
}

/// Returns true when packets to this address go through other members.
pub(super) fn is_forwarded(address: &TransportAddr) -> bool {
    matches!(address, TransportAddr::Custom(_))
}

/// An open route.
#[derive(Debug)]
struct OpenRoute {
    number: u64,
    /// All members of the route. The first one has opened it.
    route: Vec<EndpointId>,
    frames: mpsc::Sender<Frame>,
}

/// All open routes. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct OpenRoutes(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    open: Mutex<HashMap<EndpointId, Vec<OpenRoute>>>,
    numbers: AtomicU64,
    changes: watch::Sender<()>,
    arrived: mpsc::Sender<Arrival>,
    arriving: Mutex<Option<mpsc::Receiver<Arrival>>>,
}

/// Packets from a member. All have the same length, except the last one.
#[derive(Debug)]
struct Arrival {
    from: EndpointId,
    packets: Bytes,
    packet_bytes: usize,
}

impl Default for OpenRoutes {
    fn default() -> Self {
        let (arrived, arriving) = mpsc::channel(QUEUE_FRAMES_MAX);
        Self(Arc::new(Shared {
            open: Mutex::default(),
            numbers: AtomicU64::new(0),
            changes: watch::Sender::new(()),
            arrived,
            arriving: Mutex::new(Some(arriving)),
        }))
    }
}

impl OpenRoutes {
    /// Registers an open route to a member. It counts as open until the returned [`RouteGuard`] is dropped. The
    /// receiver returns the frames to send.
    pub(super) fn open(
        &self,
        to: EndpointId,
        route: Vec<EndpointId>,
    ) -> (RouteGuard, mpsc::Receiver<Frame>) {
        let (frames, going) = mpsc::channel(QUEUE_FRAMES_MAX);
        let number = self.0.numbers.fetch_add(1, Ordering::Relaxed);
        {
            let mut open = self.0.open.lock();
            let open_routes = open.entry(to).or_default();
            open_routes.push(OpenRoute {
                number,
                route,
                frames,
            });
            // Both ends may open a route at the same time. Both then use the routes of the end with the lower key,
            // and the latest of them.
            open_routes.sort_by_key(|route_entry| {
                (
                    route_entry.route.first().copied(),
                    Reverse(route_entry.number),
                )
            });
        }
        self.0.changes.send_replace(());
        (
            RouteGuard {
                open_routes: self.clone(),
                to,
                number,
            },
            going,
        )
    }

    /// Returns the members through which packets to another member go now, in order.
    pub(super) fn through(&self, to: EndpointId) -> Option<Vec<EndpointId>> {
        let open = self.0.open.lock();
        let route = &open.get(&to)?.first()?.route;
        let mut between: Vec<EndpointId> = route[1..route.len() - 1].to_vec();
        if route[0] == to {
            between.reverse();
        }
        Some(between)
    }

    /// Notifies when a route was opened or has ended.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Wakes the receivers of [`Self::changes`].
    pub(super) fn notify_changes(&self) {
        self.0.changes.send_replace(());
    }

    /// Takes a frame that arrived from the other end of a route.
    pub(super) fn arrive(&self, from: EndpointId, frame: &Frame) {
        let arrival = Arrival {
            from,
            packets: frame.packets(),
            packet_bytes: frame.packet_bytes(),
        };
        if !arrival.packets.is_empty() {
            // Dropped when the queue is full.
            let _ = self.0.arrived.try_send(arrival);
        }
    }
}

/// Registration of an open route.
#[derive(Debug)]
pub(super) struct RouteGuard {
    open_routes: OpenRoutes,
    to: EndpointId,
    number: u64,
}

impl RouteGuard {
    /// Returns true when packets use this route.
    pub(super) fn is_in_use(&self) -> bool {
        let open = self.open_routes.0.open.lock();
        open.get(&self.to)
            .and_then(|open_routes| open_routes.first())
            .is_some_and(|route_entry| route_entry.number == self.number)
    }
}

impl Drop for RouteGuard {
    fn drop(&mut self) {
        {
            let mut open = self.open_routes.0.open.lock();
            if let Some(open_routes) = open.get_mut(&self.to) {
                open_routes.retain(|route_entry| route_entry.number != self.number);
                if open_routes.is_empty() {
                    open.remove(&self.to);
                }
            }
        }
        self.open_routes.notify_changes();
    }
}

impl CustomTransport for OpenRoutes {
    fn bind(&self) -> io::Result<Box<dyn CustomEndpoint>> {
        let arriving = self.0.arriving.lock().take();
        let arriving = arriving
            .ok_or_else(|| io::Error::other("another endpoint already uses these routes"))?;
        Ok(Box::new(RouteReceiver {
            open_routes: self.clone(),
            arriving,
            rest: None,
            addresses: Watchable::new(vec![]),
        }))
    }
}

impl CustomSender for OpenRoutes {
    fn is_valid_send_addr(&self, address: &CustomAddr) -> bool {
        member(address).is_some()
    }

    fn poll_send(
        &self,
        _: &mut Context<'_>,
        to: &CustomAddr,
        _: Option<&CustomAddr>,
        transmit: &Transmit<'_>,
    ) -> Poll<io::Result<()>> {
        let open = self.0.open.lock();
        if let Some(route_entry) = member(to).and_then(|to| open.get(&to)?.first()) {
            let packet_bytes = transmit.segment_size.unwrap_or(transmit.contents.len());
            for frame in Frame::of(transmit.contents, packet_bytes) {
                // Dropped when the queue is full.
                let _ = route_entry.frames.try_send(frame);
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Receiving side of this network for iroh.
#[derive(Debug)]
struct RouteReceiver {
    open_routes: OpenRoutes,
    arriving: mpsc::Receiver<Arrival>,
    /// Packets that did not fit into the last buffer.
    rest: Option<Arrival>,
    /// Always empty: this network announces no address. An address here works only while a route is open, and
    /// `Hops::resolve` gives it to iroh then.
    addresses: Watchable<Vec<CustomAddr>>,
}

impl CustomEndpoint for RouteReceiver {
    fn watch_local_addrs(&self) -> Direct<Vec<CustomAddr>> {
        self.addresses.watch()
    }

    fn create_sender(&self) -> Arc<dyn CustomSender> {
        Arc::new(self.open_routes.clone())
    }

    fn poll_recv(
        &mut self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
        from: &mut [RecvInfo],
    ) -> Poll<io::Result<usize>> {
        let mut filled = 0;
        while filled < buffers.len() {
            let arrival = match self.rest.take() {
                Some(rest) => Some(rest),
                None => match self.arriving.poll_recv(context) {
                    Poll::Ready(arrival) => arrival,
                    Poll::Pending => None,
                },
            };
            let Some(mut arrival) = arrival else { break };
            let room = buffers[filled].len() / arrival.packet_bytes * arrival.packet_bytes;
            // A packet that fits into no buffer is longer than this endpoint has announced to accept. Drop it.
            if room == 0 {
                continue;
            }
            let length = room.min(arrival.packets.len());
            buffers[filled][..length].copy_from_slice(&arrival.packets[..length]);
            metas[filled] = RecvMeta::default();
            metas[filled].len = length;
            metas[filled].stride = arrival.packet_bytes.min(length);
            from[filled] = RecvInfo::new(address(arrival.from), None);
            filled += 1;
            arrival.packets.advance(length);
            if !arrival.packets.is_empty() {
                self.rest = Some(arrival);
            }
        }
        if filled == 0 {
            Poll::Pending
        } else {
            Poll::Ready(Ok(filled))
        }
    }

    fn max_transmit_segments(&self) -> NonZeroUsize {
        // iroh uses the smallest limit of all networks. This one needs none, because a frame holds as much as the
        // kernel accepts.
        NonZeroUsize::MAX
    }
}
