//! Counters and histograms of a node, for `/metrics`. Failures of background work are counted here, so that none goes
//! unnoticed.
//!
//! This module records events. `http/metrics.rs` of `blixard-node` reads current values at each request.
//! `docs/metrics.md` explains every family. All labels have a fixed set of values.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_core::EndpointId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};

/// Prefix of all names, except the names that Prometheus defines for processes.
pub const PREFIX: &str = "blixard";

/// Name of the loop that manages this host's vms.
pub const AGENT_LOOP: &str = "agent";
/// Name of the loop that does the leader's work while this node leads.
pub const LEADER_LOOP: &str = "leader";
/// Loops that do a node's work. If one hangs, the node runs but is useless.
pub const LOOPS: [&str; 2] = [AGENT_LOOP, LEADER_LOOP];

/// Labels of one sample.
pub type Labels<const N: usize> = [(&'static str, Cow<'static, str>); N];
/// Counters with labels.
pub type Counters<const N: usize> = Family<Labels<N>, Counter>;
/// Histograms with one label.
pub type Histograms = Family<Labels<1>, Histogram, fn() -> Histogram>;

/// Buckets from 0.1 ms to 3.3 s, for a disk flush and for a round trip that includes one.
fn short_times() -> Histogram {
    Histogram::new(exponential_buckets(0.0001, 2.0, 16))
}

/// Buckets from 0.5 ms to 16 s, for a user's request. A write waits at most 10 s for a leader.
fn request_times() -> Histogram {
    Histogram::new(exponential_buckets(0.0005, 2.0, 16))
}

/// Buckets from 10 ms to 82 s, for the time from a launch request to a running guest.
fn launch_times() -> Histogram {
    Histogram::new(exponential_buckets(0.01, 2.0, 14))
}

/// Buckets from 1 ms to 131 s, for a guest's read that waits for content. By default, it fails before the last bucket.
fn read_times() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 18))
}

/// Buckets from 1 to 1024 entries, the maximum size of a group.
fn group_sizes() -> Histogram {
    Histogram::new(exponential_buckets(1.0, 2.0, 11))
}

/// Records a time.
pub fn observe(histogram: &Histogram, time: Duration) {
    histogram.observe(time.as_secs_f64());
}

/// Returns the label for the outcome of an operation.
pub fn outcome(is_done: bool) -> Labels<1> {
    [("outcome", if is_done { "done" } else { "failed" }.into())]
}

/// Bytes by peer. They are not a metric family, because the number of peers has no limit. `/metrics` shows only
/// members.
#[derive(Debug, Default)]
pub struct PeerBytes(Mutex<BTreeMap<EndpointId, Arc<AtomicU64>>>);

impl PeerBytes {
    /// Returns the counter of a peer.
    pub fn of(&self, peer: EndpointId) -> Arc<AtomicU64> {
        self.0.lock().entry(peer).or_default().clone()
    }

    /// Returns the current values.
    pub fn read(&self) -> BTreeMap<EndpointId, u64> {
        let counted = self.0.lock();
        counted
            .iter()
            .map(|(peer, bytes)| (*peer, bytes.load(Ordering::Relaxed)))
            .collect()
    }
}

/// Label values of `reused_bytes`: a fetch found the content in another image on this node, or the content is zeros.
pub const REUSED: [&str; 2] = ["image", "zeros"];

/// Metrics of one node.
#[derive(Debug)]
pub struct Metrics {
    /// Registry that contains all of them.
    pub registry: Registry,
    /// Elections since this node started, won by any voter. Each begins a new term.
    pub elections: Counter,
    /// Leader changes that this node has noticed.
    pub leader_changes: Counter,
    /// Proposals of this node by outcome.
    pub proposals: Counters<1>,
    /// Durations of proposals.
    pub proposal_times: Histogram,
    /// Times to write one group of log operations to disk.
    pub log_flush_times: Histogram,
    /// Entries in such a group.
    pub log_group_sizes: Histogram,
    /// Rounds of the leader loop while this node leads.
    pub leader_rounds: Counter,
    /// Rounds of the leader loop in which a decision could not be carried out.
    pub leader_failures: Counter,
    /// Iterations of the node's loops, by loop. See [`LOOPS`].
    loop_turns: Counters<1>,
    /// Agent reconciliations.
    pub agent_rounds: Counter,
    /// Failed agent reconciliations.
    pub agent_failures: Counter,
    /// Failed operations of the agent, such as a launch, by operation.
    pub order_failures: Counters<1>,
    /// Launches by outcome.
    pub launches: Counters<1>,
    /// Durations of successful launches.
    pub launch_times: Histogram,
    /// Guests that already ran when this node's process started, and that it took over.
    pub adopted: Counter,
    /// Restarts of background tasks after a panic, by task.
    pub task_restarts: Counters<1>,
    /// Transfers on this node by priority and state.
    pub transfers: Family<Labels<2>, Gauge>,
    /// Failed transfer attempts by class.
    pub transfer_failures: Counters<1>,
    /// Attempts to fetch an image, by outcome.
    pub fetches: Counters<1>,
    /// Bytes of content that fetches received, by priority.
    pub fetched_bytes: Counters<1>,
    /// Panics in the transfer queue, which continues after them.
    pub transfer_panics: Counter,
    /// Uploads by outcome.
    pub imports: Counters<1>,
    /// Bytes of images that a fetch found on this node, by source. See [`REUSED`].
    pub reused_bytes: Counters<1>,
    /// Bytes of uploaded content.
    pub imported_bytes: Counter,
    /// Complete images on this node.
    pub images_held: Gauge,
    /// Launches, by whether the image was on the node or had to be fetched.
    pub image_uses: Counters<1>,
    /// Verifications of images by result.
    pub image_verifications: Counters<1>,
    /// Disk space that images use.
    pub cache_used_bytes: Gauge,
    /// Disk space that images may use.
    pub cache_max_bytes: Gauge,
    /// Images evicted to free space.
    pub cache_evictions: Counter,
    /// Disk space freed by evictions.
    pub cache_evicted_bytes: Counter,
    /// Reads of guests whose image is in transfer, by whether the content was on the node.
    pub lazy_reads: Counters<1>,
    /// Waiting times of the reads whose content was not on the node.
    pub lazy_waits: Histogram,
    /// Synchronizations of a document with another member that this node started, by outcome.
    pub document_syncs: Counters<1>,
    /// Values that documents refer to and that have not reached this node yet.
    pub document_values_missing: Gauge,
    /// Requests to the control API by route, method and status.
    pub api_requests: Counters<3>,
    /// Times from a request to the head of its answer, by route.
    pub api_times: Histograms,
    /// Refused join requests.
    pub joins_refused: Counter,
    /// Requests with an invalid document ticket.
    pub document_tickets_refused: Counter,
    /// Bytes of content sent to clients that fetch this node's shares.
    pub shared_bytes: Counter,
    /// Requests for a share that does not exist, or no longer.
    pub shares_refused: Counter,
    /// Routers of guests that this node has started.
    pub router_starts: Counter,
    /// Connections of clients to the private network.
    pub client_connections: Counter,
    /// Bytes of guests' packets for other nodes.
    pub guest_sent_bytes: Counter,
    /// Bytes of guests' packets from other nodes.
    pub guest_received_bytes: Counter,
    /// Packets of guests that were dropped between nodes, by reason.
    pub guest_packets_dropped: Counters<1>,
}

/// Builder that registers metrics and returns them.
struct Builder(Registry);

impl Builder {
    fn register_metric<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M {
        self.0.register(name, help, metric.clone());
        metric
    }

    fn register_in<M: Metric + Clone>(
        &mut self,
        name: &str,
        unit: Unit,
        help: &str,
        metric: M,
    ) -> M {
        self.0.register_with_unit(name, help, unit, metric.clone());
        metric
    }

    fn counter(&mut self, name: &str, help: &str) -> Counter {
        self.register_metric(name, help, Counter::default())
    }

    /// Registers counters by outcome. Both exist from the start, because a rate of failures needs an initial zero.
    fn outcomes(&mut self, name: &str, help: &str) -> Counters<1> {
        let outcomes = self.register_metric(name, help, Counters::default());
        for is_done in [true, false] {
            drop(outcomes.get_or_create(&outcome(is_done)));
        }
        outcomes
    }

    /// Registers a family with one label. All values of the label exist from the start.
    fn states<M: Metric + Clone + Default>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: &[&'static str],
    ) -> Family<Labels<1>, M>
    where
        Family<Labels<1>, M>: Metric,
    {
        let states = self.register_metric(name, help, Family::default());
        for value in values {
            drop(states.get_or_create(&[(label, (*value).into())]));
        }
        states
    }

    fn times(&mut self, name: &str, help: &str, histogram: Histogram) -> Histogram {
        self.register_in(name, Unit::Seconds, help, histogram)
    }
}

impl Metrics {
    /// Returns the counter of one of the [`LOOPS`].
    pub fn turns_of(&self, name: &'static str) -> Counter {
        self.loop_turns
            .get_or_create(&[("loop", name.into())])
            .clone()
    }
}

impl Default for Metrics {
    fn default() -> Self {
        let mut builder = Builder(Registry::with_prefix(PREFIX));
        Self {
            elections: builder.counter("raft_elections", "Elections since this node started, won by any voter"),
            leader_changes: builder.counter("raft_leader_changes", "Leader changes that this node noticed"),
            proposals: builder
                .outcomes("raft_proposals", "Commands that this node proposed, by outcome"),
            proposal_times: builder.times(
                "raft_proposal_duration",
                "Time from a proposal of this node to its result, including forwarding to the leader",
                short_times(),
            ),
            log_flush_times: builder.times(
                "raft_log_flush_duration",
                "Time to write one group of log entries to disk, including the flush",
                short_times(),
            ),
            log_group_sizes: builder.register_metric(
                "raft_log_group_entries",
                "Log entries written with one disk flush",
                group_sizes(),
            ),
            leader_rounds: builder.counter("leader_rounds", "Rounds of the leader loop while this node led"),
            leader_failures: builder.counter("leader_failures", "Rounds of the leader loop in which a decision could not be carried out"),
            loop_turns: builder.states(
                "loop_turns",
                "Iterations of the node's main loops; systemd restarts the node when one of them hangs",
                "loop",
                &LOOPS,
            ),
            agent_rounds: builder.counter("agent_rounds", "Agent reconciliations"),
            agent_failures: builder.counter("agent_failures", "Failed agent reconciliations"),
            router_starts: builder.counter("router_starts", "Routers of guests that this node has started"),
            client_connections: builder.counter("net_connections", "Connections of clients to the private network"),
            guest_sent_bytes: builder.counter("guest_sent_bytes", "Bytes of guests' packets for other nodes"),
            guest_received_bytes: builder.counter("guest_received_bytes", "Bytes of guests' packets from other nodes"),
            guest_packets_dropped: builder.states(
                "guest_packets_dropped",
                "Packets of guests that were dropped between nodes, by reason",
                "reason",
                &["no_route", "unreachable", "queue_full", "refused", "late", "no_router"],
            ),
            order_failures: builder.states(
                "order_failures",
                "Failed operations of the agent, by operation",
                "order",
                &["launch", "stop", "kill", "remove"],
            ),
            launches: builder.outcomes("vm_launches", "Guest launches on this node, by outcome"),
            launch_times: builder.times(
                "vm_launch_duration",
                "Time from the launch order until the guest runs",
                launch_times(),
            ),
            adopted: builder.counter("vm_adopted", "Guests that were already running when this node's process started"),
            task_restarts: builder.register_metric(
                "task_restarts",
                "Restarts of background tasks after a panic",
                Family::default(),
            ),
            transfers: builder.register_metric(
                "transfers",
                "Image transfers to this node, by priority and state",
                Family::default(),
            ),
            transfer_failures: builder.register_metric(
                "transfer_failures",
                "Failed attempts to fetch an image, by class of failure",
                Family::default(),
            ),
            fetches: builder.outcomes("image_fetches", "Attempts of this node to fetch an image, by outcome"),
            fetched_bytes: builder.register_in(
                "image_fetched",
                Unit::Bytes,
                "Image content received from other nodes, by the priority of its transfer",
                Counters::default(),
            ),
            transfer_panics: builder.counter("transfer_panics", "Panics in the transfer queue"),
            imports: builder.outcomes("image_imports", "Uploads of image content to this node, by outcome"),
            reused_bytes: builder.register_in(
                "image_reused",
                Unit::Bytes,
                "Image content that a fetch found on this node, in other images or as zeros, and did not download",
                Counters::default(),
            ),
            imported_bytes: builder.register_in(
                "image_imported",
                Unit::Bytes,
                "Image content uploaded to this node",
                Counter::default(),
            ),
            images_held: builder.register_metric("images_held", "Complete images on this node", Gauge::default()),
            image_uses: builder.states(
                "image_uses",
                "Guest launches, by whether the image was on this node or had to be fetched first",
                "image",
                &["here", "fetched"],
            ),
            image_verifications: builder.states(
                "image_verifications",
                "Verifications of image copies, by result",
                "outcome",
                &["sound", "damaged", "failed"],
            ),
            cache_used_bytes: builder.register_in(
                "cache_used",
                Unit::Bytes,
                "Disk space used by images",
                Gauge::default(),
            ),
            cache_max_bytes: builder.register_in(
                "cache_max",
                Unit::Bytes,
                "Maximum disk space for images; -1 without a limit",
                Gauge::default(),
            ),
            cache_evictions: builder.counter("cache_evictions", "Images evicted to free disk space, complete or not"),
            cache_evicted_bytes: builder.register_in(
                "cache_evicted",
                Unit::Bytes,
                "Disk space freed by evictions",
                Counter::default(),
            ),
            lazy_reads: builder.states(
                "lazy_reads",
                "Guest reads from images in transfer, by whether the data was on this node, arrived in time, or did not",
                "content",
                &["here", "waited", "failed"],
            ),
            lazy_waits: builder.times(
                "lazy_read_wait",
                "Time that guest reads waited for data that was not on this node and arrived",
                read_times(),
            ),
            document_syncs: builder.outcomes(
                "document_syncs",
                "Document synchronizations that this node started with other members, by outcome",
            ),
            document_values_missing: builder.register_metric(
                "document_values_missing",
                "Document values that have not reached this node yet",
                Gauge::default(),
            ),
            api_requests: builder.register_metric("api_requests", "Requests to the control API", Family::default()),
            api_times: builder.register_in(
                "api_request_duration",
                Unit::Seconds,
                "Time from a request to the control API to the head of its response",
                Histograms::new_with_constructor(request_times),
            ),
            joins_refused: builder.counter("joins_refused", "Refused join requests"),
            document_tickets_refused: builder.counter(
                "document_tickets_refused",
                "Requests with an invalid or revoked document ticket",
            ),
            shared_bytes: builder.register_in(
                "share_sent",
                Unit::Bytes,
                "Content of shares sent to ticket holders",
                Counter::default(),
            ),
            shares_refused: builder.counter("shares_refused", "Requests for a share that does not exist, or no longer exists"),
            registry: builder.0,
        }
    }
}
