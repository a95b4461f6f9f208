//! Recovery of a cluster that has lost its majority, or whose majority was only disconnected.

use blixard_lab::Cut;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::guests::is_alive;
use crate::program::{Exit, eventually};

/// Gives up nodes 2 and 3 at node 1, as soon as node 1 has noticed the missing leader.
fn recover(cluster: &Cluster) {
    let recover = ["cluster", "recover", "--lost", "2,3"];
    let plan = eventually("a plan", || {
        cluster.ask(1, &[&recover[..], &["--dry-run"]].concat())
    });
    assert_eq!(
        (&plan["node"], &plan["may_lose_changes"]),
        (&Value::from(1), &Value::from(true)),
        "{plan}"
    );
    let unconfirmed = cluster.run(1, &recover).ends_with(Exit::Usage);
    assert!(
        unconfirmed.stderr.contains("--lost 2,3 --yes"),
        "{unconfirmed:?}"
    );
    let done = cluster
        .run(1, &[&recover[..], &["--yes"]].concat())
        .succeeds();
    assert!(
        done.stdout.contains("node 1 is the leader")
            && done
                .stderr
                .contains("node 1, which has the most recent log"),
        "{done:?}"
    );
}

#[test]
fn recovery_continues_the_cluster_on_one_of_three_nodes() {
    let mut cluster = Cluster::start(Plan::qemu(3));
    cluster.import_disk();
    cluster.import_tiny(1);
    let create = [
        "vm", "create", "here", "--image", "tiny", "--memory", "128M", "--node", "1",
    ];
    cluster.run(1, &create).succeeds();
    let vm = cluster.vm(1, "here").unwrap();
    let processes = cluster.processes(1, &vm);
    let refused = cluster
        .run(1, &["cluster", "recover", "--dry-run"])
        .ends_with(Exit::Conflict);
    assert!(
        refused.stderr.contains("nothing needs to be recovered"),
        "{refused:?}"
    );

    cluster.kill(&[2, 3]);
    let status = eventually("a status without a leader", || {
        let status = cluster.run(1, &["cluster", "status", "--stale"]);
        status.stdout.contains("no leader").then_some(status)
    });
    assert!(
        status
            .stdout
            .contains("`blixard cluster recover --dry-run`"),
        "{status:?}"
    );
    recover(&cluster);
    assert_eq!(cluster.processes(1, &vm), processes);
    assert!(
        is_alive(processes.guard) && is_alive(processes.hypervisor),
        "the guest ended"
    );
    cluster
        .run(
            1,
            &["vm", "create", "after", "--image", "disk", "--no-start"],
        )
        .succeeds();

    // A lost node restarts and is refused. A new node then joins under its number.
    cluster.spawn(2);
    assert_eq!(cluster.ends(2), Some(Exit::Removed));
    std::fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    cluster.spawn(2);
    cluster.wait_ready(2);
    eventually("two nodes", || {
        cluster
            .status(1)
            .filter(|status| status["nodes"].as_array().unwrap().len() == 2)
    });
    cluster.run(1, &["vm", "delete", "here"]).succeeds();
}

#[test]
fn abandoned_majority_stops_when_it_is_reachable_again() {
    let mut cluster = Cluster::in_lab(Plan::fake(3));
    cluster.import_disk();
    let id = |status: Value| status["cluster_id"].clone();
    let before = id(cluster.status(1).unwrap());
    cluster.cut(1, Cut::BothWays);
    // The other two nodes continue, and write changes that the recovered cluster does not have.
    eventually("another leader", || {
        cluster.leader_seen_by(2).filter(|leader| *leader != 1)
    });
    eventually("a write there", || {
        cluster
            .run(2, &["cluster", "token", "create"])
            .is_success()
            .then_some(())
    });
    recover(&cluster);
    cluster
        .run(
            1,
            &["vm", "create", "kept", "--image", "disk", "--no-start"],
        )
        .succeeds();
    assert!(
        cluster.leader_seen_by(2).is_some(),
        "the other nodes have no leader"
    );

    cluster.heal(1);
    assert_eq!(
        (cluster.ends(2), cluster.ends(3)),
        (Some(Exit::Removed), Some(Exit::Removed))
    );
    let log = cluster.log(2) + &cluster.log(3);
    assert!(
        log.contains("the cluster was recovered without this node"),
        "{log}"
    );
    let status = cluster.status(1).unwrap();
    assert_eq!(
        (status["nodes"].as_array().unwrap().len(), &status["leader"]),
        (1, &Value::from(1))
    );
    assert_eq!(id(status), before);
    assert!(cluster.vm(1, "kept").is_some());
}
