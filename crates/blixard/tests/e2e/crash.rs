//! Nodes are killed with SIGKILL, and the cluster must keep all acknowledged writes.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::cluster::{Cluster, Plan};
use crate::guests::{self, run_in_guest};
use crate::program::{Exit, eventually};
use crate::random::{Random, number_in};
use crate::writer::{AckedWrites, Writer};

/// Time limit for a failover. The cluster needs two seconds on a quiet host, but tests also run on busy ones.
pub(crate) const FAILOVER_MAX: Duration = Duration::from_secs(10);
/// Rounds of the random test, unless `BLIXARD_E2E_ROUNDS` is set. Each wait in a round has its own time limit.
const ROUNDS: u64 = 4;
/// Seed whose first rounds have each kind of fault: kills of one node and of all, pauses, a second kill during a start,
/// a join and a removal.
const SEED: u64 = 10;
/// Maximum number of vms in a long test. More would make later rounds slower than early ones.
const KEPT_MAX: usize = 300;

#[test]
fn acknowledged_writes_survive_leader_crashes() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    let mut acked = AckedWrites::default();
    for round in 0..3 {
        let leader = eventually("a leader", || cluster.leader_seen_by(1));
        let (through, other) = match leader {
            1 => (2, 3),
            2 => (3, 1),
            _ => (1, 2),
        };
        let writer = Writer::start(&cluster, through, &format!("w{round}"));
        writer.wait_for_writes(30);
        let killed = Instant::now();
        cluster.kill(&[leader]);
        let election = eventually("a new leader", || {
            let leads = |id| {
                Some(
                    cluster
                        .http(id, "/metrics")?
                        .body
                        .contains("blixard_raft_role{role=\"leader\"} 1\n"),
                )
            };
            [through, other]
                .into_iter()
                .any(|id| leads(id) == Some(true))
                .then(|| killed.elapsed())
        });
        writer.wait_for_writes(30);
        let writes = writer.stop();
        let first_write_after = writes
            .answers
            .iter()
            .filter(|(began, _)| *began > killed)
            .map(|(_, answered)| *answered)
            .min();
        let first_write_after = first_write_after.unwrap() - killed;
        println!(
            "killed the leader, node {leader}: new leader after {election:?}, next write after {first_write_after:?}"
        );
        assert!(
            first_write_after < FAILOVER_MAX,
            "no write for {first_write_after:?}"
        );
        acked.add(writes);
        acked.assert_kept_by(&cluster, through);
        acked.assert_kept_by(&cluster, other);
        cluster.spawn(leader);
        cluster.wait_complete();
        acked.assert_kept_by(&cluster, leader);
        cluster.agreed_digest();
    }
}

#[test]
fn nodes_die_at_random() {
    let rounds = number_in("BLIXARD_E2E_ROUNDS").unwrap_or(ROUNDS);
    let mut random = Random::seeded(SEED);
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    let mut acked = AckedWrites::default();
    for round in 0..rounds {
        let begun = Instant::now();
        let through = 1 + random.below(3) as usize;
        let writer = Writer::start(&cluster, through, &format!("r{round}"));
        writer.wait_for_writes(1 + random.below(15) as usize);
        // A fourth node joins in one round and leaves in a later one. Meanwhile, other nodes
        // or the fourth itself are killed.
        let membership_changes = random.below(2) == 0;
        let leaving = (membership_changes && cluster.size() == 4).then_some(4);
        let joining = (membership_changes && leaving.is_none()).then(|| cluster.add_node());
        if let Some(joining) = joining {
            cluster.spawn(joining);
        }
        let mut victims: Vec<usize> = (1..=cluster.size())
            .filter(|_| random.below(2) == 0)
            .collect();
        if victims.is_empty() {
            victims.push(1 + random.below(3) as usize);
        }
        let is_paused = random.below(3) == 0;
        if is_paused {
            // A paused host, which later continues as if no time had passed.
            victims
                .iter()
                .for_each(|victim| cluster.signal(*victim, Signal::SIGSTOP));
        } else {
            cluster.kill(&victims);
        }
        if victims.len() == 1 && !victims.contains(&through) {
            writer.wait_for_writes(1 + random.below(15) as usize);
        }
        if is_paused {
            victims
                .iter()
                .for_each(|victim| cluster.signal(*victim, Signal::SIGCONT));
            if random.below(2) == 0 {
                victims.clear();
            } else {
                cluster.kill(&victims);
            }
        }
        if random.below(2) == 0 {
            victims.reverse();
        }
        for &victim in &victims {
            cluster.spawn(victim);
            if random.below(3) == 0 {
                // This node is killed again right after its start.
                cluster.kill(&[victim]);
                cluster.spawn(victim);
            }
        }
        if let Some(leaving) = leaving {
            remove(&mut cluster, leaving, through);
        }
        cluster.wait_complete();
        // The client continues to work through a node that was killed.
        writer.wait_for_writes(3);
        acked.add(writer.stop());
        for id in 1..=cluster.size() {
            acked.assert_kept_by(&cluster, id);
        }
        let paused = if is_paused { "paused nodes, then " } else { "" };
        let change = match (joining, leaving) {
            (Some(joining), _) => format!(", node {joining} joined"),
            (_, Some(leaving)) => format!(", node {leaving} left"),
            _ => String::new(),
        };
        println!(
            "round {round}: {paused}killed {victims:?}, wrote through node {through}{change}, took {:?}",
            begun.elapsed()
        );
        if acked.created.len() > KEPT_MAX {
            acked.delete_all(&cluster, through);
        }
    }
    cluster.agreed_digest();
}

/// Removes the last node, running or not, and waits until the node has learned of it.
fn remove(cluster: &mut Cluster, id: usize, through: usize) {
    let number = id.to_string();
    eventually("the removal", || {
        let ran = cluster.run(through, &["cluster", "remove", &number, "--force"]);
        // If the answer to an earlier attempt was lost, the node is already removed.
        (ran.is_success() || ran.has_exit(Exit::NotFound)).then_some(())
    });
    assert_eq!(cluster.ends(id), Some(Exit::Removed));
    cluster.remove_last();
}

/// Returns the seconds since the guest booted.
fn uptime(cluster: &Cluster, name: &str, marker: &str) -> f64 {
    let mut console = cluster.console(2, name);
    let text = run_in_guest(&mut console, marker, "cut -d' ' -f1 /proc/uptime");
    console.press(b"\x1d");
    console.ends_with(Exit::Success);
    text.parse()
        .unwrap_or_else(|_| panic!("{text:?} is not an uptime"))
}

fn endpoints(cluster: &Cluster) -> Vec<String> {
    let status = eventually("the cluster's status", || cluster.status(2));
    let nodes = status["nodes"].as_array().unwrap();
    nodes
        .iter()
        .map(|node| format!("{} {}", node["id"], node["endpoint_id"]))
        .collect()
}

#[test]
fn guests_survive_a_crash_of_all_nodes() {
    let mut cluster = Cluster::start(Plan::qemu(3));
    cluster.import_tiny(1);
    let vms = [("one", 1), ("three", 3)];
    for (name, node) in vms {
        let create = [
            "vm",
            "create",
            name,
            "--image",
            "tiny",
            "--memory",
            "128M",
            "--node",
            &node.to_string(),
        ];
        cluster.run(2, &create).succeeds();
    }
    for (name, _) in vms {
        cluster.wait_for_boots(2, name, 1);
    }
    let before: Vec<_> = vms
        .iter()
        .map(|(name, _)| cluster.vm(2, name).unwrap())
        .collect();
    let processes: Vec<_> = vms
        .iter()
        .zip(&before)
        .map(|((_, node), vm)| cluster.processes(*node, vm))
        .collect();
    let uptimes: Vec<_> = vms
        .iter()
        .map(|(name, _)| uptime(&cluster, name, "before"))
        .collect();
    let identities = endpoints(&cluster);
    let digest = cluster.agreed_digest();

    cluster.kill(&[1, 2, 3]);
    for one in &processes {
        assert!(
            guests::is_alive(one.guard) && guests::is_alive(one.hypervisor),
            "a guest died with its node"
        );
    }
    let started = Instant::now();
    for id in 1..=3 {
        cluster.spawn(id);
    }
    cluster.wait_complete();
    println!(
        "the cluster was complete {:?} after a restart of all three nodes",
        started.elapsed()
    );
    assert_eq!(endpoints(&cluster), identities);
    for ((name, node), before) in vms.iter().zip(&before) {
        let after = cluster.wait_for_vm(2, name, "adopted", |vm| {
            vm["live"]["pid"] == before["live"]["pid"]
        });
        for key in [
            "phase",
            "observed_run",
            "restarts",
            "since",
            "epoch",
            "node",
        ] {
            assert_eq!(after[key], before[key], "{key} of {name}");
        }
        assert_eq!(after["node"], *node);
    }
    let processes_after: Vec<_> = vms
        .iter()
        .zip(&before)
        .map(|((_, node), vm)| cluster.processes(*node, vm))
        .collect();
    assert_eq!(processes_after, processes);
    assert_eq!(
        cluster.agreed_digest(),
        digest,
        "the restart changed the state"
    );
    for ((name, _), before) in vms.iter().zip(uptimes) {
        let after = uptime(&cluster, name, "after");
        assert!(
            after > before,
            "the uptime of {name} fell from {before} s to {after} s"
        );
    }

    // An orderly stop also leaves the guests running.
    cluster.signal(3, Signal::SIGTERM);
    assert_eq!(cluster.ends(3), Some(Exit::Success));
    assert!(
        guests::is_alive(processes[1].hypervisor),
        "the guest stopped with its node"
    );
    cluster.spawn(3);
    cluster.wait_complete();
    assert_eq!(cluster.processes(3, &before[1]), processes[1]);
    assert_eq!(
        cluster.agreed_digest(),
        digest,
        "the restart changed the state"
    );
    let stopped = cluster
        .run(1, &["vm", "stop", "three", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(stopped["reason"], "stopped on request");
}
