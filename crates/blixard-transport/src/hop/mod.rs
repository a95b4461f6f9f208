//! Routes through other members, for two nodes that have no path to each other while other members reach both.
//!
//! For iroh, these routes are one more network ([`open_routes`]). A connection uses it while it has no direct path.
//! Members forward the packets of the connection, which stay encrypted end to end, so the protocols above do not
//! notice. This module searches for a route when a member does not answer directly ([`search`]). The request that opens
//! a route lists all its members. A route exists only while a connection needs it: a cluster in which all nodes reach
//! each other has none.
//!
//! A route is a chain of streams, one on the link between each two neighbouring members ([`links`]). The node that
//! opened it looks for a better route from time to time, and for another one at once when it ends.

mod carry;
mod links;
mod open_routes;
mod path_selector;
mod rate_limit;
mod search;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod wire;

use std::collections::HashMap;
use std::future::ready;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::EndpointId;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use iroh::address_lookup::{AddressLookup, EndpointData, EndpointInfo, Error, Item};
use iroh::endpoint::transports::CustomTransport;
use iroh::endpoint::{Connection, RecvStream, SendStream};
use iroh::{Endpoint, TransportAddr};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{AccessList, Handler, Inner, Transport, handler};
use blixard_runtime::{backoff, tasks};
use carry::End;
use links::{Links, direct_round_trip};
use open_routes::{OpenRoutes, address};
pub(super) use path_selector::DirectFirst;
use rate_limit::ForwardLimiter;
pub use wire::{Frame, ReachResponse, Request};
// Name of release 0.2.0.
use wire::FORWARDERS_MAX;
#[doc(hidden)]
pub use wire::ReachResponse as Answer;

/// Time without an answer after which other members are asked for a route. A successful dial takes less, except on
/// the longest paths.
const SEARCH_DELAY: Duration = Duration::from_millis(500);
/// Time limit for a dial to wait for a route. The search continues afterwards, for the next dial.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of frames that wait to be sent in one direction. It holds what QUIC sends at once on a fast link. A
/// longer queue would only delay later packets.
const QUEUE_FRAMES_MAX: usize = 64;
/// Maximum number of routes that a node forwards packets for. Each has its own queues.
const CARRIED_MAX: usize = 256;
/// Interval at which the opener of a route checks whether it is needed, and whether there is a better one.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// First wait before another search for a route.
const RETRY_MIN: Duration = Duration::from_millis(100);
/// Longest wait before another search, while connections need a route.
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Time for which no search starts after one in which no member was reached. The wanted member may be down, and all
/// nodes search for it.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Time limit for receiving a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Routes of an endpoint: those that it uses, and those that it forwards packets for. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Hops {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// The transport that owns this. A weak reference, so that both can be dropped.
    transport: OnceLock<Weak<Inner>>,
    open_routes: OpenRoutes,
    links: Links,
    /// Members for which this endpoint searches or maintains a route.
    searches: Mutex<HashMap<EndpointId, Search>>,
    /// Limits the routes of other nodes through this one.
    forward_permits: Semaphore,
    /// Limits the rate of their packets.
    limiter: ForwardLimiter,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            transport: OnceLock::new(),
            open_routes: OpenRoutes::default(),
            links: Links::default(),
            searches: Mutex::default(),
            forward_permits: Semaphore::new(CARRIED_MAX),
            limiter: ForwardLimiter::default(),
        }
    }
}

/// Traffic that a node forwards for others.
#[derive(Debug, Clone, Copy)]
pub struct Carried {
    /// Current number of routes.
    pub routes: u64,
    /// Bytes forwarded since the process started.
    pub bytes: u64,
    /// Bytes dropped because they arrived faster than they could be forwarded.
    pub lost_bytes: u64,
}

impl Transport {
    /// Returns the traffic that this node forwards for others.
    pub fn carried(&self) -> Carried {
        let shared = &self.inner.hops.shared;
        let (bytes, lost_bytes) = shared.limiter.counted();
        Carried {
            routes: (CARRIED_MAX - shared.forward_permits.available_permits()) as u64,
            bytes,
            lost_bytes,
        }
    }

    /// Sets how much this node forwards for others, in Mbit/s. 0 disables forwarding.
    pub fn carry_at_most(&self, mbit: u32) {
        self.inner.hops.shared.limiter.set(mbit);
    }

    /// Returns the members through which packets to another member go now, in order. Returns `None` if no route is
    /// open.
    pub fn between(&self, member: EndpointId) -> Option<Vec<EndpointId>> {
        self.inner.hops.shared.open_routes.through(member)
    }
}

/// State of the search for a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Search {
    /// The search is running, or has found a route.
    Running,
    /// No member reaches the wanted one. The next search starts after a wait.
    Failed,
}

impl Hops {
    /// Connects the routes to the transport that was opened with them.
    pub(super) fn attach(&self, transport: &Arc<Inner>) {
        // This cannot fail, because an endpoint is opened once.
        let _ = self.shared.transport.set(Arc::downgrade(transport));
    }

    fn transport(&self) -> Option<Arc<Inner>> {
        self.shared.transport.get()?.upgrade()
    }

    fn access(&self) -> anyhow::Result<AccessList> {
        Ok(self
            .transport()
            .context("the endpoint is closed")?
            .access
            .clone())
    }

    /// Returns the routes as a network for iroh.
    pub(super) fn network(&self) -> Arc<dyn CustomTransport> {
        Arc::new(self.shared.open_routes.clone())
    }

    /// Drops all links.
    pub(super) fn clear(&self) {
        self.shared.links.clear();
    }

    /// Returns the handler for requests of other members.
    pub(super) fn handler(&self, endpoint: &Endpoint) -> Handler {
        let hops = self.clone();
        let endpoint = endpoint.clone();
        handler(move |connection| hops.clone().serve(endpoint.clone(), connection))
    }

    async fn serve(self, endpoint: Endpoint, connection: Connection) {
        let caller = EndpointId(*connection.remote_id().as_bytes());
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                accepted = connection.accept_bi() => {
                    let Ok((send, recv)) = accepted else { return };
                    let hops = self.clone();
                    let endpoint = endpoint.clone();
                    tasks::spawn_in(&mut streams, async move {
                        if let Err(error) = hops.serve_stream(&endpoint, caller, send, recv).await {
                            let error = format!("{error:#}");
                            tracing::debug!(caller = %caller.short(), error, "a stream of another member failed");
                        }
                    });
                }
                Some(_) = streams.join_next() => {}
            }
        }
    }

    async fn serve_stream(
        &self,
        endpoint: &Endpoint,
        caller: EndpointId,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> anyhow::Result<()> {
        let request = timeout(REQUEST_TIMEOUT, wire::read(&mut recv))
            .await
            .context("wait for a request")??;
        match Request::decode(&request)? {
            Request::Reach {
                target,
                asked,
                further,
            } => {
                let answer = ReachResponse(self.answer(endpoint, target, &asked, further).await);
                wire::write(&mut send, &answer).await
            }
            Request::Carry { route } => self.carry(endpoint, caller, route, send, recv).await,
        }
    }

    /// Waits for a route to a member. Returns false when the member answers directly, or when no other member reaches
    /// it.
    async fn wait_for_route(self, member: EndpointId) -> bool {
        let has_route = || self.shared.open_routes.through(member).is_some();
        if has_route() {
            return true;
        }
        let begin = Instant::now();
        sleep(SEARCH_DELAY).await;
        // The connection may have served its purpose and ended by now, which also counts as an answer.
        if self
            .transport()
            .is_none_or(|transport| transport.monitor.answered(member, begin))
        {
            return has_route();
        }
        let mut changes = self.shared.open_routes.changes();
        self.start_search(member);
        while !has_route() {
            let search = self.shared.searches.lock().get(&member).copied();
            if search != Some(Search::Running) || changes.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Starts a task that maintains a route to a member, unless there is one.
    fn start_search(&self, member: EndpointId) {
        let Some(transport) = self.transport() else {
            return;
        };
        {
            let mut searches = self.shared.searches.lock();
            if searches.contains_key(&member) {
                return;
            }
            searches.insert(member, Search::Running);
        }
        let hops = self.clone();
        let endpoint = transport.endpoint.clone();
        tasks::spawn(async move {
            let was_open = hops.maintain_route(&endpoint, member).await;
            // The endpoint holds the port, so release it before the wait.
            drop(endpoint);
            if !was_open {
                hops.shared.searches.lock().insert(member, Search::Failed);
                hops.shared.open_routes.notify_changes();
                sleep(RETRY_AFTER).await;
            }
            hops.shared.searches.lock().remove(&member);
        });
    }

    /// Keeps a route open as long as connections need it. Returns true if there ever was one.
    async fn maintain_route(&self, endpoint: &Endpoint, member: EndpointId) -> bool {
        let mut was_open = false;
        let mut failures = 0;
        loop {
            match self.open_best(endpoint, member, None).await {
                Ok((end, cost_us)) => {
                    was_open = true;
                    failures = 0;
                    self.run_best_route(endpoint, member, end, cost_us).await;
                }
                Err(error) => {
                    failures += 1;
                    tracing::debug!(peer = %member.short(), error = format!("{error:#}"), "found no route to a member");
                }
            }
            // The other end may have opened a route at the same time, and maintains it.
            let is_open = self.shared.open_routes.through(member).is_some();
            if endpoint.is_closed() || is_open || !self.is_needed(member) {
                return was_open || is_open;
            }
            if failures > 0 {
                sleep(backoff::after(failures, RETRY_MIN, RETRY_MAX)).await;
            }
        }
    }

    /// Returns true when the connections to a member have no path other than a route.
    fn is_needed(&self, member: EndpointId) -> bool {
        let open = self
            .transport()
            .map(|transport| transport.monitor.with(member))
            .unwrap_or_default();
        !open.is_empty()
            && open
                .iter()
                .all(|connection| direct_round_trip(connection).is_none())
    }

    /// Opens the fastest route to a member and returns it with its cost, a round trip in microseconds. If `current`
    /// is given, only a clearly faster route is opened.
    async fn open_best(
        &self,
        endpoint: &Endpoint,
        member: EndpointId,
        current: Option<(&[EndpointId], u64)>,
    ) -> anyhow::Result<(End, u64)> {
        let further = u8::try_from(FORWARDERS_MAX - 1).expect("it is a small number");
        let found = self.find_routes(endpoint, member, &[], further).await;
        let best = found.first().context("no other member reaches the node")?;
        if let Some((through, cost_us)) = current {
            let current_us = match found.iter().find(|other| other.through == through) {
                Some(measured) => measured.round_trip_us,
                None => cost_us,
            };
            // Ignore small gains, or connections would change their route with each fluctuation.
            let is_worth_it =
                best.round_trip_us.saturating_add(5_000 + current_us / 5) < current_us;
            anyhow::ensure!(is_worth_it, "no other member reaches the node");
        }

        let own = EndpointId(*endpoint.id().as_bytes());
        let route = [&[own][..], &best.through, &[member]].concat();
        let end = self.open(endpoint, route).await?;
        let through = best
            .through
            .iter()
            .map(EndpointId::short)
            .collect::<Vec<_>>()
            .join(", ");
        tracing::info!(peer = %member.short(), through, "opened a route through other members");
        Ok((end, best.round_trip_us))
    }

    /// Runs this end of a route until the route ends or is no longer needed. Replaces it when there is a better one.
    async fn run_best_route(
        &self,
        endpoint: &Endpoint,
        member: EndpointId,
        end: End,
        mut cost_us: u64,
    ) {
        // Dropping the set ends the tasks in it.
        let mut running = JoinSet::new();
        let mut open = end.open.clone();
        self.spawn_end(&mut running, member, end);
        loop {
            tokio::select! {
                _ = running.join_next() => return,
                () = sleep(CHECK_EVERY) => {}
            }
            if !open.is_in_use() || !self.is_needed(member) {
                return;
            }
            let through = self.shared.open_routes.through(member).unwrap_or_default();
            if let Ok((better, better_cost_us)) = self
                .open_best(endpoint, member, Some((&through, cost_us)))
                .await
            {
                let mut next = JoinSet::new();
                open = better.open.clone();
                self.spawn_end(&mut next, member, better);
                running = next;
                cost_us = better_cost_us;
            }
        }
    }

    /// Runs this end of a route to a member in a task of a set.
    fn spawn_end(&self, running: &mut JoinSet<()>, member: EndpointId, end: End) {
        let hops = self.clone();
        running.spawn(async move {
            if let Err(error) = hops.run(end).await {
                tracing::debug!(peer = %member.short(), error = format!("{error:#}"), "a route failed");
            }
        });
    }
}

impl AddressLookup for Hops {
    /// iroh calls this when it dials a peer to which it has no path. While the lookup runs, iroh tries the known
    /// addresses.
    fn resolve(&self, id: iroh::EndpointId) -> Option<BoxStream<'static, Result<Item, Error>>> {
        let member = EndpointId(*id.as_bytes());
        if !self.transport()?.access.is_member(&member) || self.shared.links.is_dialling(member) {
            return None;
        }
        // The lookup has a time limit, because iroh starts no other one while it runs, and another one might find new
        // addresses.
        let searching = timeout(SEARCH_TIMEOUT, self.clone().wait_for_route(member));
        let items = stream::once(searching)
            .filter(|is_found| ready(matches!(is_found, Ok(true))))
            .map(move |_| {
                let data = EndpointData::from_iter([TransportAddr::Custom(address(member))]);
                let info = EndpointInfo::from_parts(id, data);
                Ok(Item::new(info, "members", None))
            });
        Some(items.boxed())
    }
}
