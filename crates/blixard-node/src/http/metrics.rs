//! Text of `/metrics` in the OpenMetrics format: recorded metrics, and values read at the time of the request.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use blixard_core::stamp::DiskUse;
use blixard_core::{DiskId, NodeId, Role, State, VmPhase, elections};
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use super::process::Process;
use super::{Sources, domains, usage};
use crate::api::state::NodeContacts;
use blixard_consensus::GroupView;
use blixard_runtime::metrics::{Labels, PREFIX};
use blixard_telemetry::history::Readings;
use blixard_transport::{PathKind, Traffic};

/// Value of the label `phase` for the VMs of nodes that do not answer.
const UNKNOWN_PHASE: &str = "unknown";

/// Gauges with fractions and labels.
type Fractions<const N: usize> = Family<Labels<N>, Gauge<f64, AtomicU64>>;

/// Returns the text of all metrics.
pub(super) fn text(sources: &Sources, readings: Option<&Readings>) -> String {
    let mut now = Registry::with_prefix(PREFIX);
    let view = sources.raft.view();
    group(&mut now, &view);
    feed(&mut now, sources, &view);
    let nodes = sources.raft.read(|state| {
        cluster_contents(
            &mut now,
            state,
            view.node,
            &sources.liveness.nodes(state, view.node),
        );
        if sources.names_vms {
            backups(&mut now, state, view.node);
            domains::add_certificates(&mut now, state);
        }
        state
            .nodes
            .values()
            .map(|node| (node.endpoint, node.id))
            .collect::<BTreeMap<_, _>>()
    });
    if sources.names_vms {
        domains::add_requests(&mut now, sources.proxy.report());
    }
    traffic(&mut now, sources, &nodes);
    content(&mut now, sources, view.node, &nodes);
    if let Some(readings) = readings {
        usage::add_host(&mut now, &readings.host);
        if sources.names_vms && sources.has_vm_usage {
            usage::add_vms(&mut now, &readings.vms);
        }
    }
    let mut process = Registry::default();
    process_metrics(&mut process);
    let mut text = String::new();
    for registry in [&sources.metrics.registry, &now, &process] {
        encode_registry(&mut text, registry).expect("writing to a string does not fail");
    }
    encode_eof(&mut text).expect("writing to a string does not fail");
    text
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(
        name,
        help,
        ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)),
    );
}

/// Adds the ways on which the log reaches the members.
fn feed(now: &mut Registry, sources: &Sources, view: &GroupView) {
    gauge(
        now,
        "raft_direct_learners",
        "Number of learners to which the leader sends the log itself",
        sources.raft.direct_learners() as u64,
    );
    let source = Family::<Labels<1>, Gauge>::default();
    let leader = view.leader.filter(|leader| *leader != view.node);
    if let Some(node) = sources.raft.log_source().or(leader) {
        source
            .get_or_create(&[("node", node.to_string().into())])
            .set(1);
    }
    now.register(
        "raft_log_source",
        "Member from which this node gets the log",
        source,
    );
}

/// Adds this node's identity, and its view of the Raft group.
fn group(now: &mut Registry, view: &GroupView) {
    let build = [
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("node", view.node.to_string()),
    ];
    now.register(
        "build",
        "Version of Blixard, and number of this node",
        Info::new(build),
    );
    gauge(now, "raft_term", "Raft term", elections(view.term));
    let role = Family::<Labels<1>, Gauge>::default();
    for (word, part) in [
        ("leader", Role::Leader),
        ("voter", Role::Voter),
        ("learner", Role::Learner),
    ] {
        let is_part = view.role(view.node) == Some(part);
        role.get_or_create(&[("role", word.into())])
            .set(i64::from(is_part));
    }
    now.register(
        "raft_role",
        "Role of this node in the Raft group: 1 for the current role",
        role,
    );
    gauge(
        now,
        "raft_has_leader",
        "1 if a leader is known",
        u64::from(view.leader.is_some()),
    );
    let leader = Family::<Labels<1>, Gauge>::default();
    if let Some(node) = view.leader {
        leader
            .get_or_create(&[("node", node.to_string().into())])
            .set(1);
    }
    now.register("raft_leader", "Leader, as this node knows it", leader);
    gauge(
        now,
        "raft_voters",
        "Number of voters",
        view.voters.len() as u64,
    );
    gauge(
        now,
        "raft_learners",
        "Number of learners, which hold a replica and do not vote",
        view.learners.len() as u64,
    );
    gauge(
        now,
        "raft_log_index",
        "Last index of the log",
        view.last_log,
    );
    gauge(
        now,
        "raft_committed_index",
        "Last index that is known to be committed",
        view.committed,
    );
    gauge(
        now,
        "raft_applied_index",
        "Last index that was applied",
        view.applied,
    );
    gauge(
        now,
        "raft_snapshot_index",
        "Last index in a snapshot",
        view.snapshot,
    );
    let lag = Family::<Labels<1>, Gauge>::default();
    let silence = Fractions::<1>::default();
    for (node, matched) in view.matched.iter().filter(|(node, _)| **node != view.node) {
        let entries = i64::try_from(view.last_log.saturating_sub(*matched)).unwrap_or(i64::MAX);
        lag.get_or_create(&[("node", node.to_string().into())])
            .set(entries);
    }
    for (node, silent_ms) in &view.silent_ms {
        if let Some(silent_ms) = silent_ms {
            silence
                .get_or_create(&[("node", node.to_string().into())])
                .set(*silent_ms as f64 / 1000.0);
        }
    }
    now.register(
        "raft_lag_entries",
        "Log entries that a node is behind the leader; only the leader has samples",
        lag,
    );
    let help = "Time since a node last answered the leader; only the leader has samples";
    now.register_with_unit("raft_silence", help, Unit::Seconds, silence);
}

/// Adds the contents of the cluster, and the part that is on this node.
fn cluster_contents(now: &mut Registry, state: &State, me: NodeId, contacts: &NodeContacts) {
    gauge(
        now,
        "nodes",
        "Members of the cluster",
        state.nodes.len() as u64,
    );
    gauge(
        now,
        "images",
        "Images in the catalog",
        state.images.len() as u64,
    );
    let bytes = state.images.values().fold(0u64, |sum, image| {
        sum.saturating_add(image.manifest.bytes())
    });
    let bytes = ConstGauge::new(i64::try_from(bytes).unwrap_or(i64::MAX));
    now.register_with_unit(
        "image",
        "Size of all images in the catalog, counting one copy of each",
        Unit::Bytes,
        bytes,
    );
    let vms = Family::<Labels<1>, Gauge>::default();
    // Each phase has a sample, even if its value is 0.
    let phases = VmPhase::ALL
        .map(VmPhase::word)
        .into_iter()
        .chain([UNKNOWN_PHASE]);
    let mut counts: BTreeMap<_, i64> = phases.map(|phase| (phase, 0)).collect();
    for vm in state.vms.values() {
        let phase = if contacts.unknown_since(vm).is_some() {
            UNKNOWN_PHASE
        } else {
            contacts.phase(vm).word()
        };
        *counts.entry(phase).or_default() += 1;
    }
    for (phase, count) in counts {
        vms.get_or_create(&[("phase", phase.into())]).set(count);
    }
    now.register(
        "vms",
        "VMs of the cluster by phase; those of nodes that do not answer are unknown",
        vms,
    );
    gauge(
        now,
        "vms_placed",
        "VMs placed on this node",
        state.count_vms_on(me) as u64,
    );
    let degraded = state.vms_on(me).filter(|vm| {
        let runs = state.use_of(DiskId::of_vm(vm.id)) == DiskUse::Open;
        runs && state.is_lossless(vm) && state.sync_of(vm.id).is_none()
    });
    gauge(
        now,
        "vms_degraded",
        "Running VMs of this node that have an RPO of 0 and no replica in sync",
        degraded.count() as u64,
    );
    replicas(now, state, me);
}

/// Adds the replicas of the VMs and volumes on this node.
fn replicas(now: &mut Registry, state: &State, me: NodeId) {
    let replicas = Family::<Labels<1>, Gauge>::default();
    let add = |name: String, count: usize| {
        replicas
            .get_or_create(&[("state", name.into())])
            .inc_by(count as i64)
    };
    for name in ["missing", "copying", "stalled", "whole", "lagging"] {
        add(name.to_owned(), 0);
    }
    for group in state.groups_on(me) {
        let existing = state.replicas_of(&group);
        add(
            "missing".to_owned(),
            usize::from(group.replicas).saturating_sub(existing.len()),
        );
        for replica in existing.values() {
            add(replica.to_string(), 1);
        }
    }
    now.register(
        "replicas",
        "Replicas of this node's VMs and volumes by state; missing ones have no node",
        replicas,
    );
}

/// Adds the backups of the VMs on this node that have a schedule or a backup.
fn backups(now: &mut Registry, state: &State, me: NodeId) {
    let times = Family::<Labels<1>, Gauge>::default();
    let failing = Family::<Labels<1>, Gauge>::default();
    for vm in state.vms_on(me) {
        let points = state.points_of(vm.id);
        if state.backup_policy(vm).is_some()
            || points.last_backup.is_some()
            || points.backup_failure.is_some()
        {
            let label = [("vm", vm.name.to_string().into())];
            let seconds = points
                .last_backup
                .as_ref()
                .map_or(0, |last| last.point.created_at.0 / 1000);
            times
                .get_or_create(&label)
                .set(i64::try_from(seconds).unwrap_or(i64::MAX));
            failing
                .get_or_create(&label)
                .set(i64::from(points.backup_failure.is_some()));
        }
    }
    now.register_with_unit(
        "vm_backup_timestamp",
        "Time of the newest backup of a VM; 0 without one",
        Unit::Seconds,
        times,
    );
    now.register(
        "vm_backup_failing",
        "1 if the last backup of a VM has failed",
        failing,
    );
}

fn by_carrier(bytes: &BTreeMap<&'static str, u64>) -> Family<Labels<1>, Counter> {
    let family = Family::<Labels<1>, Counter>::default();
    for (carrier, bytes) in bytes {
        family
            .get_or_create(&[("over", (*carrier).into())])
            .inc_by(*bytes);
    }
    family
}

/// Adds the traffic of the network endpoint.
fn traffic(
    now: &mut Registry,
    sources: &Sources,
    nodes: &BTreeMap<blixard_core::EndpointId, NodeId>,
) {
    let traffic = sources.transport.traffic();
    let connections = Family::<Labels<2>, Gauge>::default();
    for ((protocol, path), count) in &traffic.connections {
        let labels = [
            ("protocol", protocol.word().into()),
            ("path", path.word().into()),
        ];
        connections
            .get_or_create(&labels)
            .set(i64::try_from(*count).unwrap_or(i64::MAX));
    }
    now.register(
        "transport_connections",
        "Open connections by protocol and kind of path",
        connections,
    );

    let sent = by_carrier(&traffic.sent_bytes);
    let received = by_carrier(&traffic.received_bytes);
    now.register_with_unit(
        "transport_sent",
        "Bytes sent over IPv4, IPv6 and relays",
        Unit::Bytes,
        sent,
    );
    now.register_with_unit(
        "transport_received",
        "Bytes received over IPv4, IPv6 and relays",
        Unit::Bytes,
        received,
    );
    let changes = Family::<Labels<1>, Counter>::default();
    for path in PathKind::ALL {
        let count = traffic.path_changes.get(&path).copied().unwrap_or(0);
        changes
            .get_or_create(&[("path", path.word().into())])
            .inc_by(count);
    }
    now.register(
        "transport_path_changes",
        "Changes of the path to a member, by the new kind of path",
        changes,
    );
    let refused = ConstCounter::new(traffic.refused);
    now.register(
        "transport_refused",
        "Connections refused at the handshake",
        refused,
    );
    let carried = sources.transport.carried();
    gauge(
        now,
        "hop_routes",
        "Routes between other nodes for which this node forwards packets",
        carried.routes,
    );
    let help = "Packets that this node forwarded between other nodes";
    now.register_with_unit(
        "hop_carried",
        help,
        Unit::Bytes,
        ConstCounter::new(carried.bytes),
    );
    let help = "Packets between other nodes that were dropped because this node could not forward them in time";
    now.register_with_unit(
        "hop_lost",
        help,
        Unit::Bytes,
        ConstCounter::new(carried.lost_bytes),
    );
    paths(now, &traffic, nodes);
}

/// Adds the path to each other node. Only members are included, because the number of clients and unknown peers has no
/// limit.
fn paths(
    now: &mut Registry,
    traffic: &Traffic,
    nodes: &BTreeMap<blixard_core::EndpointId, NodeId>,
) {
    let kinds = Family::<Labels<2>, Gauge>::default();
    let round_trips = Fractions::<1>::default();
    let losses = Fractions::<1>::default();
    for (endpoint, with) in &traffic.peers {
        let Some(node) = nodes.get(endpoint).map(NodeId::to_string) else {
            continue;
        };
        kinds
            .get_or_create(&[
                ("node", node.clone().into()),
                ("path", with.path.word().into()),
            ])
            .set(1);
        if let Some(time) = with.round_trip {
            round_trips
                .get_or_create(&[("node", node.clone().into())])
                .set(time.as_secs_f64());
        }
        if let Some(permille) = with.recent.lost_permille {
            losses
                .get_or_create(&[("node", node.into())])
                .set(f64::from(permille) / 1000.0);
        }
    }
    now.register(
        "transport_path",
        "Kind of the path to a node: 1 for the current kind",
        kinds,
    );
    let help = "Shortest round trip to a node over an open connection";
    now.register_with_unit("transport_round_trip", help, Unit::Seconds, round_trips);
    let help = "Share of lost packets among those sent to a node in the last one to two minutes";
    now.register("transport_loss_ratio", help, losses);
}

/// Adds the image content transferred between this node and each other one.
fn content(
    now: &mut Registry,
    sources: &Sources,
    me: NodeId,
    nodes: &BTreeMap<blixard_core::EndpointId, NodeId>,
) {
    let family = Family::<Labels<2>, Counter>::default();
    for (direction, counted) in [
        ("sent", &sources.sent_bytes),
        ("received", &sources.received_bytes),
    ] {
        let counted = counted.read();
        for (endpoint, node) in nodes.iter().filter(|(_, node)| **node != me) {
            let labels = [
                ("direction", direction.into()),
                ("node", node.to_string().into()),
            ];
            family
                .get_or_create(&labels)
                .inc_by(counted.get(endpoint).copied().unwrap_or(0));
        }
    }
    let help = "Image content exchanged with each other node; sent bytes include the hashes that prove the content";
    now.register_with_unit("image_moved", help, Unit::Bytes, family);
    let help = "Image content received, by the reason for fetching it";
    now.register_with_unit(
        "image_received",
        help,
        Unit::Bytes,
        sources.received_by_reason.clone(),
    );
}

fn process_metrics(registry: &mut Registry) {
    let process = Process::read();
    if let Some(seconds) = process.cpu_seconds {
        let help = "CPU time in user and kernel mode";
        registry.register_with_unit(
            "process_cpu",
            help,
            Unit::Seconds,
            ConstCounter::new(seconds),
        );
    }
    if let Some(bytes) = process.resident_bytes {
        let help = "Resident memory";
        registry.register_with_unit(
            "process_resident_memory",
            help,
            Unit::Bytes,
            ConstGauge::new(bytes),
        );
    }
    if let Some(fds) = process.open_fds {
        registry.register(
            "process_open_fds",
            "Open files, including sockets",
            ConstGauge::new(fds),
        );
    }
    if let Some(seconds) = process.start_seconds {
        let help = "Start time of the process, in seconds since 1970";
        registry.register_with_unit(
            "process_start_time",
            help,
            Unit::Seconds,
            ConstGauge::new(seconds),
        );
    }
}
