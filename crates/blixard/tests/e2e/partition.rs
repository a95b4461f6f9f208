//! Nodes in their own network namespaces, disconnected from each other and reconnected.

use std::time::Instant;

use blixard_lab::Cut;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::crash::FAILOVER_MAX;
use crate::guests::is_alive;
use crate::program::{Exit, eventually};
use crate::writer::{AckedWrites, Writer};

/// Number of writes to wait for while a node is disconnected.
const WRITES: usize = 20;

pub(crate) fn term(cluster: &Cluster, id: usize) -> u64 {
    let status = eventually("the cluster's status", || {
        cluster.ask(id, &["cluster", "status", "--stale"])
    });
    status["term"].as_u64().unwrap()
}

/// Waits until a node reports in all of its interfaces that it has no leader.
#[track_caller]
fn assert_reports_no_leader(cluster: &Cluster, id: usize) {
    eventually("a node that is not ready", || {
        cluster
            .http(id, "/readyz")
            .filter(|answer| answer.status == 503)
    });
    eventually("a status without a leader", || {
        let stale = cluster.ask(id, &["cluster", "status", "--stale"])?;
        (stale["leader"] == Value::Null).then_some(())
    });
    let status = cluster.ask(id, &["cluster", "status"]).unwrap();
    assert!(
        status["margin"].as_str().unwrap().starts_with("no leader"),
        "{status}"
    );
    let begun = Instant::now();
    let write = cluster
        .run(id, &["cluster", "token", "create"])
        .ends_with(Exit::NoLeader);
    assert!(
        write.stderr.contains("no leader could be reached"),
        "{write:?}"
    );
    println!(
        "a client of the partitioned node got an error after {:?}",
        begun.elapsed()
    );
}

#[test]
fn partitioned_follower_does_not_disturb_writes_and_rejoins() {
    let mut cluster = Cluster::in_lab(Plan::qemu(3));
    cluster.import_disk();
    cluster.import_tiny(1);
    let create = [
        "vm", "create", "there", "--image", "tiny", "--memory", "128M", "--node", "3",
    ];
    cluster.run(1, &create).succeeds();
    let vm = cluster.vm(1, "there").unwrap();
    let processes = cluster.processes(3, &vm);
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    if leader == 3 {
        // The other nodes elect a leader as soon as this one is disconnected.
        cluster.cut(3, Cut::BothWays);
        eventually("another leader", || {
            cluster.leader_seen_by(1).filter(|leader| *leader != 3)
        });
        cluster.heal(3);
        cluster.wait_complete();
    }
    let before = term(&cluster, 1);
    let mut acked = AckedWrites::default();
    for (round, direction) in [Cut::BothWays, Cut::Outgoing, Cut::Incoming]
        .into_iter()
        .enumerate()
    {
        let writer = Writer::start(&cluster, 2, &format!("{round}"));
        writer.wait_for_writes(3);
        cluster.cut(3, direction);
        let cut = Instant::now();
        if direction == Cut::BothWays {
            assert_reports_no_leader(&cluster, 3);
        }
        eventually("the cluster to notice the missing node 3", || {
            let status = cluster.status(1)?;
            (status["nodes"][2]["state"] != "ready").then_some(())
        });
        writer.wait_for_writes(WRITES);
        let writes = writer.stop();
        let slowest = writes
            .answers
            .iter()
            .map(|(began, answered)| *answered - *began)
            .max()
            .unwrap();
        println!(
            "{direction:?}: partitioned for {:?}; the slowest of {} writes took {slowest:?}",
            cut.elapsed(),
            writes.answers.len()
        );
        assert!(
            slowest < FAILOVER_MAX,
            "the loss of a follower delayed a write by {slowest:?}"
        );
        acked.add(writes);
        assert!(
            is_alive(processes.guard) && is_alive(processes.hypervisor),
            "the guest on the node ended"
        );
        cluster.heal(3);
        let healed = Instant::now();
        cluster.wait_complete();
        println!(
            "{direction:?}: complete {:?} after the partition was healed",
            healed.elapsed()
        );
        acked.assert_kept_by(&cluster, 3);
        assert_eq!(
            term(&cluster, 1),
            before,
            "the partitioned follower caused an election"
        );
    }
    cluster.agreed_digest();
    assert_eq!(cluster.processes(3, &vm), processes);
    cluster.run(1, &["vm", "delete", "there"]).succeeds();
}

#[test]
fn partitioned_leader_steps_down_and_no_write_is_lost() {
    let mut cluster = Cluster::in_lab(Plan::fake(3));
    cluster.import_disk();
    let mut acked = AckedWrites::default();
    for (round, direction) in [Cut::BothWays, Cut::Incoming].into_iter().enumerate() {
        let old = eventually("a leader", || cluster.leader_seen_by(1));
        let before = term(&cluster, old);
        let others: Vec<usize> = (1..=3).filter(|id| *id != old).collect();
        let old_side = Writer::start(&cluster, old, &format!("inside-{round}"));
        let new_side = Writer::start(&cluster, others[0], &format!("outside-{round}"));
        old_side.wait_for_writes(5);
        new_side.wait_for_writes(5);
        cluster.cut(old, direction);
        let cut = Instant::now();
        eventually("a new leader", || {
            cluster
                .leader_seen_by(others[1])
                .filter(|leader| *leader != old)
        });
        let election = cut.elapsed();
        if direction == Cut::BothWays {
            assert_reports_no_leader(&cluster, old);
        }
        new_side.wait_for_writes(WRITES);
        cluster.heal(old);
        let healed = Instant::now();
        cluster.wait_complete();
        old_side.wait_for_writes(5);
        let old_side = old_side.stop();
        let new_side = new_side.stop();
        let next_write = new_side
            .answers
            .iter()
            .filter(|(began, _)| *began > cut)
            .map(|(_, answered)| *answered)
            .min();
        let next_write = next_write.unwrap() - cut;
        println!(
            "{direction:?}: new leader after {election:?}, next write after {next_write:?}, complete {:?} after the partition was \
             healed; {} writes through the old leader have an unknown outcome",
            healed.elapsed(),
            old_side.unknown.len()
        );
        assert!(next_write < FAILOVER_MAX, "no write for {next_write:?}");
        acked.add(old_side);
        acked.add(new_side);
        for id in 1..=3 {
            acked.assert_kept_by(&cluster, id);
        }
        let after = term(&cluster, others[0]);
        assert!(
            after > before && after <= before + 3,
            "the term changed from {before} to {after}"
        );
        cluster.agreed_digest();
    }
}
