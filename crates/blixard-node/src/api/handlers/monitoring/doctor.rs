//! Requests for health checks of a node. This module collects the facts, and `doctor/` evaluates them.

use std::net::SocketAddr;

use axum::extract::State;
use blixard_core::DiskStep;
use blixard_core::steps::NodeStep;
use blixard_core::{EndpointId, EventKind, Network, NodeId, Role};
use futures::StreamExt;

use crate::api::handlers::monitoring::reach;
use crate::api::handlers::transfer::queue;
use crate::api::join::last_key_conflict;
use crate::api::messages::response::Json;
use crate::api::services::domain_views::domain_views;
use crate::api::services::view::margin;
use crate::api::state::{HostChecks, Server};
use crate::doctor::{
    self, Checkup, Disks, Facts, Group, Host, Lan, Net, Peer, Protection, Router, SubnetConflict,
    Transfer, backup_findings,
};
use blixard_api::{Fault, PingView, QueuedState, bootstrap};
use blixard_runtime::clock;
use blixard_runtime::tasks;
use blixard_transport::{PathKind, Protocol};

/// Most nodes that are probed at once.
const CONCURRENT_PROBES_MAX: usize = 128;
/// Most addresses of an unresponsive node whose TCP ports are probed.
const TCP_PROBES_MAX: usize = 4;
/// Period over which elections are counted.
const HOUR_MS: u64 = 3_600_000;

/// Runs all health checks of this node.
pub(crate) async fn doctor(State(server): State<Server>) -> Result<Json<Checkup>, Fault> {
    let HostChecks { data_dir, probe } = server.inner.host_checks.clone();
    let host = tasks::blocking(move || Host::probe(&data_dir, probe.hypervisor(), true));
    let (host, net, group) = tokio::join!(host, probe_network(&server), group(&server));
    let transfers = stuck_transfers(&server);
    let key_conflict = last_key_conflict(server.inner.transport.id());
    let mut host = host.map_err(anyhow::Error::from)?;
    host.emulated = emulated_vms(&server);
    let mut router = router(&server).await;
    // A node starts its router only for its first guest, so the lack of a recorded failure proves nothing.
    if let (None, Ok(hypervisor)) = (&router.failure, &host.hypervisor) {
        router.failure = doctor::router_failure(hypervisor);
    }
    let earlier_logins = server.inner.raft.read(|state| {
        let here = state
            .vms_with_earlier_login()
            .filter(|vm| vm.placement.is_some_and(|at| at.node == server.inner.me));
        here.map(|vm| vm.name.clone()).collect()
    });
    let facts = Facts {
        host,
        disks: disks(&server).await,
        equipment: equipment(&server).await,
        protection: protection(&server),
        router,
        domains: domains(&server),
        earlier_logins,
        net,
        group,
        key_conflict,
        transfers,
    };
    Ok(Json(Checkup {
        node: Some(server.inner.me),
        findings: doctor::evaluate(&facts),
    }))
}

/// Returns the transfers to this node that have failed or are paused.
fn stuck_transfers(server: &Server) -> Vec<Transfer> {
    let mut stuck = Vec::new();
    for queued in queue::local_view(server).transfers {
        let failure = match queued.state {
            QueuedState::Failed => Some(queued.failure.unwrap_or_else(|| "it failed".to_owned())),
            QueuedState::Paused => None,
            QueuedState::Queued | QueuedState::Running => continue,
        };
        let image = queued.image.to_string();
        stuck.push(Transfer { image, failure });
    }
    stuck
}

async fn equipment(server: &Server) -> Vec<doctor::Finding> {
    let me = server.inner.me;
    let obstacles =
        tasks::blocking(|| blixard_hypervisor::passthrough::HostDevices::default().obstacles());
    let obstacles = obstacles.await.unwrap_or_default();
    server.inner.raft.read(|state| {
        let mut findings = doctor::pool_findings(state, me);
        findings.extend(doctor::device_findings(state, me, &obstacles));
        findings
    })
}

fn emulated_vms(server: &Server) -> Vec<blixard_core::VmName> {
    server.inner.raft.read(|state| {
        state
            .vms_on(server.inner.me)
            .filter(|vm| vm.should_run())
            .filter(|vm| {
                state
                    .runs
                    .reports
                    .get(&vm.id)
                    .is_some_and(|run| run.is_emulated)
            })
            .map(|vm| vm.name.clone())
            .collect()
    })
}

fn protection(server: &Server) -> Protection {
    let vms = server.inner.raft.read(|state| {
        let me = server.inner.me;
        let gaps = state
            .protection_gaps(|vm| vm.should_run() && vm.placement.is_some_and(|at| at.node == me));
        gaps.into_iter()
            .filter_map(|(vm, gap)| Some((state.vms.get(&vm)?.name.clone(), gap)))
            .collect()
    });
    Protection {
        vms,
        failures: server.inner.availability.failures(),
    }
}

fn domains(server: &Server) -> doctor::Domains {
    let report = server.inner.proxy.report();
    server.inner.raft.read(|state| {
        let mut unhealthy = Vec::new();
        for (vm, route) in state.domain_routes() {
            let Some(statistics) = report.statistics.get(route.name.as_str()) else {
                continue;
            };
            let address = state.network.address(vm.id);
            let mut backends = statistics.backends.iter();
            if backends.any(|(backend, is_healthy)| Some(*backend.ip()) == address && !is_healthy) {
                unhealthy.push((route.name, vm.name.clone()));
            }
        }
        doctor::Domains {
            all: domain_views(state),
            proxy_failure: report.status.failure.clone(),
            bad_certificates: report.status.bad_certificates.clone(),
            unhealthy,
        }
    })
}

async fn router(server: &Server) -> Router {
    let user_mode = server.inner.raft.read(|state| {
        let running = state.vms_on(server.inner.me).filter(|vm| vm.should_run());
        running
            .filter(|vm| !state.definition(vm).card().is_private())
            .map(|vm| vm.name.clone())
            .collect()
    });
    let status = server.inner.network.status();
    let ports = status.ports.into_iter().map(|(_, reason)| reason).collect();
    let fallbacks = server.inner.network.fallbacks().await;
    let mut lans = Vec::new();
    for status in server.inner.network.lans().await.unwrap_or_default() {
        let me = server.inner.me;
        let name = status.lan.name.clone();
        lans.push(server.inner.raft.read(|state| {
            Lan {
                is_used_here: state
                    .vms_in_lan(&name)
                    .any(|vm| vm.placement.is_some_and(|at| at.node == me)),
                is_offered: state
                    .nodes
                    .keys()
                    .any(|node| state.lans.is_offered(*node, &Network::Lan(name.clone()))),
                is_present: status.is_present,
                usable: status.usable,
                definition: status.lan,
            }
        }));
    }
    let (subnet, free) = server
        .inner
        .raft
        .read(|state| (state.network.subnet(), state.free_subnet()));
    let subnet_conflict = tasks::blocking(move || SubnetConflict::find(subnet?, free)).await;
    Router {
        subnet_conflict: subnet_conflict.ok().flatten(),
        lans,
        fallbacks,
        failure: status.failure,
        ports,
        guests: status.guests,
        user_mode,
    }
}

async fn disks(server: &Server) -> Disks {
    let me = server.inner.me;
    // The task of the trash logs why it cannot read the entries.
    let mut kept_in_trash = server
        .inner
        .storage
        .queries
        .trash_at(me)
        .await
        .unwrap_or_default();
    // An entry without an expiry may be the last copy of a disk, and stays until a user deletes it.
    kept_in_trash.retain(|entry| entry.expires_at.is_none());
    let seen = server.group_status().await;
    let mut failed_steps = Vec::new();
    for (step, reason) in server.inner.runner.failures() {
        // The status of a replica shows why it is not updated.
        if let NodeStep::Disk(step) = step
            && !matches!(step, DiskStep::Replicate(_))
        {
            failed_steps.push(reason);
        }
    }
    server.inner.raft.read(|state| {
        let missing = state
            .vms_with_missing_disk(me)
            .map(|vm| (vm.name.clone(), vm.id))
            .collect();
        // Every node reports on the backups of a VM that has no placement.
        let vms = state.vms.values();
        let vms = vms.filter(|vm| vm.placement.is_none_or(|placement| placement.node == me));
        let mut disks = Disks {
            missing,
            kept_in_trash,
            failed_steps,
            backups: vms.flat_map(|vm| backup_findings(state, vm)).collect(),
            ..Disks::default()
        };

        if seen.by_leader {
            disks.stranded = state.ways_to_recover(&seen.reachable);
            // A missing disk has a finding of its own.
            for (name, _) in &disks.missing {
                disks.stranded.retain(|(group, _)| group.vm() != Some(name));
            }
        }
        for group in state.groups_on(me) {
            let replicas = state.replicas_of(&group);
            let has_backup = group
                .vm()
                .is_some_and(|vm| state.points_of(vm).last_backup.is_some());
            if !has_backup && !replicas.values().any(|replica| replica.is_whole()) {
                disks.single_copies.push(group.name.clone());
            }
            if replicas.len() < usize::from(group.replicas) {
                disks.few_replicas.push(group.name.clone());
            }
            for (node, replica) in replicas {
                if replica.is_behind() {
                    disks.behind.push((group.name.clone(), node));
                }
            }
        }
        disks
    })
}

/// Checks the network of this host.
pub(crate) async fn net(State(server): State<Server>) -> Json<Checkup> {
    Json(Checkup {
        node: Some(server.inner.me),
        findings: probe_network(&server).await.findings(),
    })
}

/// Result of probing another node.
struct Probe {
    node: NodeId,
    endpoint: EndpointId,
    ping: Result<PingView, Fault>,
    answers_tcp: bool,
}

async fn probe_node(
    server: &Server,
    node: NodeId,
    endpoint: EndpointId,
    addresses: Vec<SocketAddr>,
) -> Probe {
    let ping = reach::ping_node(server, node).await;
    // TCP is tried only to explain why a node does not answer over UDP.
    let tcp_probes = if ping.is_ok() { 0 } else { TCP_PROBES_MAX };
    let tcp_addresses = addresses.into_iter().take(tcp_probes);
    let answers =
        futures::future::join_all(tcp_addresses.map(|address| answers_tcp(address, endpoint)))
            .await;
    Probe {
        node,
        endpoint,
        ping,
        answers_tcp: answers.contains(&true),
    }
}

/// Returns whether a node responds over TCP. If it does, the node runs, and it is UDP that does not reach it.
async fn answers_tcp(address: SocketAddr, endpoint: EndpointId) -> bool {
    bootstrap::fetch(&address.to_string())
        .await
        .is_ok_and(|facts| facts.p2p_node_id == endpoint)
}

async fn probe_network(server: &Server) -> Net {
    let others = server.inner.raft.read(|state| {
        let others = state
            .nodes
            .values()
            .filter(|node| node.id != server.inner.me);
        others
            .map(|node| (node.id, node.endpoint, node.addresses.clone()))
            .collect::<Vec<_>>()
    });
    let probes = futures::stream::iter(others);
    let probes =
        probes.map(|(node, endpoint, addresses)| probe_node(server, node, endpoint, addresses));
    let probes: Vec<Probe> = probes
        .buffer_unordered(CONCURRENT_PROBES_MAX)
        .collect()
        .await;
    let transport = &server.inner.transport;
    let view = server.inner.raft.view();
    let traffic = transport.traffic();
    let mut peers = Vec::new();
    let mut mtus = Vec::new();
    for Probe {
        node,
        endpoint,
        ping,
        answers_tcp,
    } in probes
    {
        let with = traffic.peers.get(&endpoint);
        let path = with.map_or(PathKind::None, |with| with.path);
        let reason = transport.why_no_better(endpoint, path);
        if ping.is_ok()
            && let Ok(connection) = transport.connect(endpoint, Protocol::Peer).await
        {
            let used = transport
                .candidates(&connection)
                .await
                .into_iter()
                .find(|path| path.is_used);
            mtus.extend(used.and_then(|used| used.found_mtu()));
        }
        let (silent, clock_ahead_ms) = match ping {
            // The other node has read its clock at an unknown moment of the round trip. So the second value is the
            // uncertainty: half the round trip in milliseconds, rounded up.
            Ok(ping) => (
                None,
                Some((ping.clock_ahead_ms, ping.round_trip_us / 2000 + 1)),
            ),
            Err(fault) => (Some(reason.clone().unwrap_or(fault.message)), None),
        };
        peers.push(Peer {
            node,
            votes: matches!(view.role(node), Some(Role::Leader | Role::Voter)),
            path,
            silent,
            reason,
            round_trip: with.and_then(|with| with.round_trip),
            lost_permille: with.and_then(|with| with.recent.lost_permille),
            answers_tcp,
            clock_ahead_ms,
        });
    }
    peers.sort_by_key(|peer| peer.node);
    Net {
        survey: transport.survey(),
        mtus,
        peers,
    }
}

async fn group(server: &Server) -> Group {
    let seen = server.group_status().await;
    let group = &seen.group;
    let reachable = seen.reachable_voters();
    let since = clock::now().0.saturating_sub(HOUR_MS);
    let elections = server.inner.raft.read(|state| {
        let late = state
            .history
            .events
            .iter()
            .rev()
            .take_while(|event| event.at.0 >= since);
        late.filter(|event| matches!(event.what, EventKind::LeaderChanged { .. }))
            .count()
    });
    let mut lag = Vec::new();
    for (node, matched) in &group.matched {
        if *node != group.node {
            lag.push((*node, group.last_log.saturating_sub(*matched)));
        }
    }
    Group {
        margin: margin(group.voters.len(), reachable, group.changing),
        voters: group.voters.len(),
        reachable,
        elections,
        lag,
    }
}
