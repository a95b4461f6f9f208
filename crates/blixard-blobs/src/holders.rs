//! One source of a fetch: its connection, and the ranges that it claims to have. The claim only decides what the source
//! is asked for. The content that it sends is checked against the hash.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use std::{fmt, io};

use blixard_core::{BlobHash, EndpointId};
use iroh_blobs::Hash;
use iroh_blobs::protocol::{ChunkRanges, ObserveItem, ObserveRequest, Request};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::watch;
use tokio::time::timeout;

use super::plan::Tier;
use blixard_transport::{ConnectError, Connection, Protocol, Transport, refusal};

/// Longest round trip at which a source counts as near, if this node or the source has no `site` label. A busy link
/// alone adds 100 ms and more, and must not make nearby nodes look far. So this limit only distinguishes continents.
/// Sites are distinguished by their labels.
const NEAR_ROUND_TRIP_MAX: Duration = Duration::from_millis(150);

/// Maximum length of a source's answer about its ranges, in bytes.
const ANSWER_BYTES_MAX: u32 = 1 << 20;
/// Maximum length of the prefix that gives the length of an answer: a 32-bit varint with 7 bits per byte.
const LENGTH_BYTES_MAX: usize = 5;

/// Kind of a source's failure. The order matters: a later variant lasts longer or is rarer, so it explains better why
/// an image does not arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceFault {
    /// The source is fetching the image itself, and has none of the missing content.
    NoContent,
    /// The source cannot be reached, or its connection delivers nothing.
    Unreachable,
    /// The source answers, but does not deliver what it is asked for.
    Refused,
    /// The source sent content that does not match the hash.
    WrongContent,
}

/// Reason why a source does not deliver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceFailure {
    pub fault: SourceFault,
    /// Description for people.
    pub reason: String,
}

impl SourceFailure {
    pub(super) fn unreachable(reason: impl fmt::Display) -> Self {
        Self {
            fault: SourceFault::Unreachable,
            reason: format!("{reason:#}"),
        }
    }

    /// Creates the failure for an error on a connection. If the connection is still open, the source refused the
    /// request.
    pub(super) fn on(connection: &Connection, error: impl fmt::Display) -> Self {
        let refused = refusal(connection);
        let fault = if refused.is_some() || connection.close_reason().is_none() {
            SourceFault::Refused
        } else {
            SourceFault::Unreachable
        };
        Self {
            fault,
            reason: refused.unwrap_or_else(|| format!("{error:#}")),
        }
    }
}

impl From<ConnectError> for SourceFailure {
    fn from(error: ConnectError) -> Self {
        let fault = if matches!(error, ConnectError::Refused { .. }) {
            SourceFault::Refused
        } else {
            SourceFault::Unreachable
        };
        Self {
            fault,
            reason: error.to_string(),
        }
    }
}

/// Node that may serve an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// Key of the node.
    pub endpoint: EndpointId,
    /// True if the node holds the complete image. Otherwise the node is fetching it, and may have a part.
    pub is_whole: bool,
    /// True if the node is at this node's site; `None` if either of them names no site.
    pub same_site: Option<bool>,
    /// Secret that opens the node's published images, if it belongs to another cluster.
    pub catalog_secret: Option<CatalogSecret>,
}

/// Secret of a ticket. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CatalogSecret(pub [u8; 32]);

impl fmt::Debug for CatalogSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CatalogSecret(..)")
    }
}

impl Holder {
    /// Opens a connection for requests of the image. Presents the secret of the ticket if there is one.
    pub(super) async fn connect(&self, transport: &Transport) -> Result<Connection, SourceFailure> {
        let Some(CatalogSecret(secret)) = self.catalog_secret else {
            return Ok(transport.connect(self.endpoint, Protocol::Blobs).await?);
        };
        let connection = transport
            .dial_known(self.endpoint, Protocol::Published)
            .await?;
        let opened = timeout(OPEN_TIMEOUT, async {
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            send.write_all(&secret).await.ok()?;
            send.finish().ok()?;
            // The node answers with one byte if it accepts the secret.
            let answer = recv.read_to_end(1).await.ok()?;
            Some(!answer.is_empty())
        });
        match opened.await {
            Ok(Some(true)) => Ok(connection),
            Ok(Some(false) | None) => Err(SourceFailure::on(
                &connection,
                "it refused access to its published images",
            )),
            Err(_) => Err(SourceFailure::unreachable(format!(
                "it did not check the ticket within {} s",
                OPEN_TIMEOUT.as_secs()
            ))),
        }
    }
}

/// Time limit for a node to check a ticket.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Connected holder, with the state that its workers share.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) holder: Holder,
    pub(super) connection: Connection,
    /// All connections to the source. They take requests in turn.
    connections: Mutex<VecDeque<Connection>>,
    /// Shortest round trip so far. Delays of a busy link say nothing about the distance.
    round_trip: Mutex<Option<Duration>>,
    failed: AtomicBool,
    /// True once the source has reported its ranges.
    has_reported: AtomicBool,
    /// Number of consecutive assignments that delivered nothing.
    silent: AtomicU32,
    /// Notifies when the source is known to have more than before.
    pub(super) learned: watch::Sender<()>,
}

impl Source {
    pub(super) fn new(holder: Holder, connection: Connection) -> Self {
        let round_trip = Mutex::new(None);
        let (failed, has_reported, silent, learned) = Default::default();
        let connections = Mutex::new([connection.clone()].into());
        Self {
            holder,
            connection,
            connections,
            round_trip,
            failed,
            has_reported,
            silent,
            learned,
        }
    }

    fn connections(&self) -> MutexGuard<'_, VecDeque<Connection>> {
        self.connections.lock()
    }

    /// Returns the connection for the next request.
    pub(super) fn next_connection(&self) -> Connection {
        let mut connections = self.connections();
        connections.rotate_left(1);
        connections[0].clone()
    }

    /// Opens one more connection to a member. It closes when this source is dropped.
    pub(super) async fn add_connection(&self, transport: &Transport) {
        match transport
            .dial_known(self.holder.endpoint, Protocol::Blobs)
            .await
        {
            Ok(connection) => self.connections().push_back(connection),
            Err(error) => tracing::debug!(%error, "failed to open another connection to a source"),
        }
    }

    /// Returns true if the source takes no more requests on this connection.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    pub(super) fn fail(&self) {
        self.failed.store(true, Ordering::Relaxed);
    }

    /// Records whether an assignment delivered nothing. Returns the number of such assignments in a row.
    pub(super) fn record_delivery(&self, is_silent: bool) -> u32 {
        if is_silent {
            return self.silent.fetch_add(1, Ordering::Relaxed) + 1;
        }
        self.silent.store(0, Ordering::Relaxed);
        0
    }

    /// Records that the source has reported its ranges.
    pub(super) fn record_report(&self) {
        self.has_reported.store(true, Ordering::Relaxed);
    }

    /// Failure of a source that has had none of the missing content for this long.
    pub(super) fn starvation_failure(&self, time_limit: Duration) -> SourceFailure {
        if !self.has_reported.load(Ordering::Relaxed) {
            return SourceFailure::unreachable(format!(
                "it did not report its ranges within {} s",
                time_limit.as_secs()
            ));
        }
        // A source that holds the complete image should have had it.
        let fault = if self.holder.is_whole {
            SourceFault::Refused
        } else {
            SourceFault::NoContent
        };
        SourceFailure {
            fault,
            reason: "it has none of the missing content".to_owned(),
        }
    }

    /// Failure of a request, with the source's own reason if it refused.
    pub(super) fn failure(&self, error: impl fmt::Display) -> SourceFailure {
        let closed = self
            .connections()
            .iter()
            .find(|connection| connection.close_reason().is_some())
            .cloned();
        SourceFailure::on(closed.as_ref().unwrap_or(&self.connection), error)
    }

    /// Returns the shortest round trip so far, once the connection has selected a path.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        let now = self
            .connection
            .paths()
            .iter()
            .find(|path| path.is_selected())
            .map(|path| path.rtt());
        let mut shortest = self.round_trip.lock();
        *shortest = now.into_iter().chain(*shortest).min();
        *shortest
    }

    /// Classifies the source as near or far: by its site if known, otherwise by its shortest round trip so far.
    pub(super) fn tier(&self) -> Tier {
        let is_near = self
            .round_trip()
            .is_some_and(|shortest| shortest <= NEAR_ROUND_TRIP_MAX);
        if self.holder.same_site.unwrap_or(is_near) {
            Tier::Near
        } else {
            Tier::Far
        }
    }

    /// Asks the source which ranges of a blob it has now.
    ///
    /// The protocol could also push each change. With many receivers, each of them would then send a message to all
    /// others for every 16 KiB. Polling gives the same information with a fraction of the messages.
    pub(super) async fn query_ranges(&self, hash: BlobHash) -> Result<ChunkRanges, SourceFailure> {
        let record_report = observe(&self.connection, hash).await;
        record_report
            .map(|held| held.ranges)
            .map_err(|error| self.failure(format!("it does not report its ranges: {error}")))
    }
}

async fn observe(connection: &Connection, hash: BlobHash) -> io::Result<ObserveItem> {
    let (mut send, recv) = connection.open_bi().await?;
    let request = Request::Observe(ObserveRequest::new(Hash::from_bytes(hash.0)));
    send.write_all(&postcard::to_vec(&request).map_err(io::Error::other)?)
        .await?;
    send.finish().map_err(io::Error::other)?;
    read_answer(recv).await
}

async fn read_answer(mut from: impl AsyncRead + Unpin) -> io::Result<ObserveItem> {
    // The length comes first, with 7 bits per byte.
    let mut length = Vec::new();
    while length.last().is_none_or(|byte| byte & 0x80 != 0) {
        if length.len() == LENGTH_BYTES_MAX {
            return Err(io::Error::other("the answer begins with no length"));
        }
        length.push(from.read_u8().await?);
    }
    let length: u32 = postcard::from_bytes(&length).map_err(io::Error::other)?;
    if length > ANSWER_BYTES_MAX {
        return Err(io::Error::other(format!("the answer has {length} bytes")));
    }
    let mut answer = vec![0; length as usize];
    from.read_exact(&mut answer).await?;
    postcard::from_bytes(&answer).map_err(io::Error::other)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bao_tree::ChunkNum;

    use super::*;
    use crate::testing::{members, whole};

    #[tokio::test(flavor = "multi_thread")]
    async fn requests_take_turns_on_the_connections_of_a_source() {
        let [holder, target] = members().await;
        let hash = holder.import_disk(&[7; 5000]).await.parts()[0].hash;
        let holder = whole(holder.id());
        let source = Source::new(holder, holder.connect(&target.transport).await.unwrap());
        source.add_connection(&target.transport).await;
        let [first, second, third] = [(); 3].map(|()| source.next_connection());
        assert!(first.stable_id() != second.stable_id() && first.stable_id() == third.stable_id());
        for connection in [first, second] {
            assert_eq!(observe(&connection, hash).await.unwrap().size, 5000);
        }
    }

    #[tokio::test]
    async fn answers_with_an_invalid_length_are_refused() {
        let ranges = (0..100).fold(ChunkRanges::empty(), |all, at| {
            all | ChunkRanges::from(ChunkNum(4 * at)..ChunkNum(4 * at + 2))
        });
        let record_report = ObserveItem {
            size: 1 << 30,
            ranges,
        };
        let answer = postcard::to_vec(&record_report).unwrap();
        assert!(
            answer.len() > 127,
            "the length must take more than one byte"
        );
        let with_length =
            |length: u64| [postcard::to_vec(&length).unwrap(), answer.clone()].concat();
        let good = read_answer(with_length(answer.len() as u64).as_slice())
            .await
            .unwrap();
        assert_eq!(
            (good.size, good.ranges),
            (record_report.size, record_report.ranges.clone())
        );

        let refusal = async |bytes: &[u8]| read_answer(bytes).await.unwrap_err().to_string();
        let too_long = u64::from(ANSWER_BYTES_MAX) + 1;
        assert_eq!(
            refusal(&with_length(too_long)).await,
            format!("the answer has {too_long} bytes")
        );
        assert_eq!(
            refusal(&[0xff; 64]).await,
            "the answer begins with no length"
        );
        assert!(refusal(&with_length(u64::MAX)).await.contains("no length"));
        // Truncated answers, and bytes that are no answer.
        for bytes in [
            with_length(answer.len() as u64 + 1),
            with_length(3),
            vec![0x80],
            vec![],
        ] {
            read_answer(bytes.as_slice()).await.unwrap_err();
        }
    }
}
