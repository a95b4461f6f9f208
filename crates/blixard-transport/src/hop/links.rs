//! Links: connections to helpers, the members that forward packets for this node or are asked for routes. A link is
//! opened when it is needed, and closed when it has been unused for a while. It never uses a route itself, or it
//! would carry its own packets.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use blixard_core::EndpointId;
use blixard_runtime::tasks;
use futures::StreamExt;
use iroh::endpoint::{ConnectOptions, Connection, PathEvent};
use iroh::{Endpoint, EndpointAddr};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::super::Protocol;
use super::super::quic_settings::{self, RECEIVE_BYTES_MAX};
use super::open_routes::is_forwarded;

/// Time limit for dialling a helper. A slower one would be of little help.
const DIAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time for which a helper that did not answer is not dialled again.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// Time after which a dead helper is detected. Connections through it can then continue through another one, before
/// they time out.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of keep-alive packets on an idle link.
const KEEP_ALIVE: Duration = Duration::from_millis(500);
/// Time after which an unused link is closed.
const UNUSED: Duration = Duration::from_secs(30);

/// A connection to a helper. It stays open while there are clones of this.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) connection: Connection,
    /// Counts the clones.
    users: Arc<()>,
}

impl Link {
    /// Returns the round trip to the helper.
    pub(super) fn round_trip(&self) -> Duration {
        direct_round_trip(&self.connection).unwrap_or(IDLE_TIMEOUT)
    }
}

/// Returns the round trip of a connection. None when its packets go through other members.
pub(super) fn direct_round_trip(connection: &Connection) -> Option<Duration> {
    let paths = connection.paths();
    let path = paths.iter().find(|path| path.is_selected())?;
    if is_forwarded(path.remote_addr()) {
        return None;
    }
    Some(path.rtt())
}

/// State of one helper.
#[derive(Debug, Default)]
struct Slot {
    link: Option<Link>,
    not_before: Option<Instant>,
}

/// Each helper has its own lock.
type SharedSlot = Arc<tokio::sync::Mutex<Slot>>;

/// The links of an endpoint.
#[derive(Debug, Default)]
pub(super) struct Links {
    slots: Mutex<HashMap<EndpointId, SharedSlot>>,
    /// Helpers that are being dialled. The lock on the slot prevents a second dial at the same time.
    dialling: Mutex<HashSet<EndpointId>>,
}

impl Links {
    /// Returns the link to a helper, and opens it when there is none.
    ///
    /// # Errors
    /// When the helper cannot be reached in time, or only through other members.
    pub(super) async fn get(
        &self,
        endpoint: &Endpoint,
        helper: EndpointId,
    ) -> anyhow::Result<Link> {
        let slot = self.slots.lock().entry(helper).or_default().clone();
        let mut slot = slot.lock().await;
        if let Some(link) = &slot.link
            && link.connection.close_reason().is_none()
        {
            return Ok(link.clone());
        }
        slot.link = None;
        if slot.not_before.is_some_and(|time| time > Instant::now()) {
            bail!("{} did not answer a moment ago", helper.short());
        }

        let dialling = DialGuard::begin(&self.dialling, helper);
        let dialled = timeout(DIAL_TIMEOUT, dial(endpoint, helper)).await;
        drop(dialling);
        let dialled =
            dialled.unwrap_or_else(|_| Err(anyhow::anyhow!("no answer within {DIAL_TIMEOUT:?}")));
        match dialled.with_context(|| format!("dial {} to forward packets", helper.short())) {
            Ok(connection) => {
                let link = Link {
                    connection,
                    users: Arc::default(),
                };
                tasks::spawn(close_when_unused(link.clone()));
                slot.link = Some(link.clone());
                Ok(link)
            }
            Err(error) => {
                slot.not_before = Some(Instant::now() + RETRY_AFTER);
                Err(error)
            }
        }
    }

    /// Returns true while a helper is being dialled. This dial must not use a route.
    pub(super) fn is_dialling(&self, helper: EndpointId) -> bool {
        self.dialling.lock().contains(&helper)
    }

    /// Drops all links, because they hold the endpoint.
    pub(super) fn clear(&self) {
        self.slots.lock().clear();
    }
}

async fn dial(endpoint: &Endpoint, helper: EndpointId) -> anyhow::Result<Connection> {
    let id = iroh::EndpointId::from_bytes(&helper.0)?;
    let options = ConnectOptions::new()
        .with_transport_config(quic_settings::common(IDLE_TIMEOUT, KEEP_ALIVE).build());
    let connecting = endpoint
        .connect_with_opts(EndpointAddr::new(id), Protocol::Hop.alpn(), options)
        .await?;
    let connection = connecting.await?;
    ensure!(
        direct_round_trip(&connection).is_some(),
        "it is reachable only through other members"
    );
    connection.set_receive_window(RECEIVE_BYTES_MAX.into());
    Ok(connection)
}

/// Closes a link when it is unused, or when its own packets start to go through other members.
async fn close_when_unused(link: Link) {
    let Link { connection, users } = link;
    let mut events = connection.path_events();
    loop {
        match timeout(UNUSED, events.next()).await {
            Ok(Some(PathEvent::Selected { remote_addr, .. })) if is_forwarded(&remote_addr) => {
                connection.close(0u32.into(), b"a link must not go through other members");
                return;
            }
            Ok(Some(_)) => {}
            // The connection has ended.
            Ok(None) => return,
            // Only this task and the slot hold the link.
            Err(_) if Arc::strong_count(&users) <= 2 => {
                connection.close(0u32.into(), b"the link is unused");
                return;
            }
            Err(_) => {}
        }
    }
}

/// Marks a helper as being dialled until this is dropped.
struct DialGuard<'a> {
    all: &'a Mutex<HashSet<EndpointId>>,
    helper: EndpointId,
}

impl<'a> DialGuard<'a> {
    fn begin(all: &'a Mutex<HashSet<EndpointId>>, helper: EndpointId) -> Self {
        all.lock().insert(helper);
        Self { all, helper }
    }
}

impl Drop for DialGuard<'_> {
    fn drop(&mut self) {
        self.all.lock().remove(&self.helper);
    }
}
