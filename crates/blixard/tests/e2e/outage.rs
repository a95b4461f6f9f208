//! Answers of the remaining nodes while other nodes, or a majority of the voters, are dead.

use std::time::{SystemTime, UNIX_EPOCH};

use blixard_node::api::{ClientError, FaultKind};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use crate::access::{Listening, free_tcp_port};
use crate::cluster::{Cluster, Plan};
use crate::guests::{READY, run_in_guest};
use crate::http_client;
use crate::program::{Exit, TestEnv, eventually};

fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis()
        .try_into()
        .unwrap()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Starts a cluster in which the first three nodes vote.
fn with_learner(plan: Plan) -> Cluster {
    let mut cluster = Cluster::start(plan);
    let learner = cluster.add_node();
    cluster.spawn(learner);
    cluster.wait_complete();
    cluster
}

/// Waits until all interfaces of a node count exactly these VMs as unknown. Each of four nodes has one, `on-N`.
#[track_caller]
fn wait_for_unknown(cluster: &Cluster, asked: usize, unknown: &[&str]) {
    let listed = || {
        let list = cluster.run(asked, &["vm", "list"]).stdout;
        let in_state = |state| {
            let rows = list
                .lines()
                .map(|row| row.split_whitespace().collect::<Vec<_>>());
            rows.filter(|cells| cells[1] == state)
                .map(|cells| cells[0])
                .collect::<Vec<_>>()
        };
        (in_state("unknown") == unknown && in_state("running").len() == 4 - unknown.len())
            .then_some(())
    };
    eventually(
        &format!("{unknown:?} to be unknown in the list of node {asked}"),
        listed,
    );

    eventually("the count in the status", || {
        cluster
            .status(asked)
            .filter(|status| status["vms_unknown"] == unknown.len())
    });

    let samples = [("unknown", unknown.len()), ("running", 4 - unknown.len())]
        .map(|(phase, count)| format!("blixard_vms{{phase=\"{phase}\"}} {count}\n"));
    let has_samples = |text: &str| samples.iter().all(|sample| text.contains(sample));
    eventually("the counts in the metrics", || {
        cluster
            .http(asked, "/metrics")
            .filter(|response| has_samples(&response.body))
    });
}

/// Waits until a node has logged the loss of another, and lists it as a peer that does not answer.
#[track_caller]
fn wait_for_warning(cluster: &Cluster, asked: usize, lost: usize) {
    let is_warning = |line: &str| {
        line.contains("WARN") && line.contains(&format!("node {lost} does not answer"))
    };
    eventually("a warning", || {
        cluster.log(asked).lines().any(is_warning).then_some(())
    });

    let peer = eventually("the end of the connection", || {
        let peers = cluster.ask(asked, &["peer", "list"])?;
        peers
            .as_array()?
            .iter()
            .find(|peer| peer["node"] == lost && peer["path"] == "none")
            .cloned()
    });
    assert!(
        peer["path_reason"]
            .as_str()
            .unwrap()
            .starts_with("it is lost: "),
        "{peer}"
    );
}

#[test]
fn vms_of_dead_nodes_are_unknown_with_and_without_a_majority() {
    let mut cluster = with_learner(Plan::fake(3));
    cluster.import_disk();
    let begin_ms = now_ms();
    for node in 1..=4 {
        cluster
            .run(
                1,
                &words(&format!("vm create on-{node} --image disk --node {node}")),
            )
            .succeeds();
    }

    cluster.kill(&[4]);
    wait_for_unknown(&cluster, 2, &["on-4"]);
    wait_for_warning(&cluster, 2, 4);
    let vm = cluster.vm(2, "on-4").unwrap();
    assert_eq!(vm["phase"], "running");
    assert!(
        (begin_ms..now_ms()).contains(&vm["unknown_since"].as_u64().unwrap()),
        "{vm}"
    );
    let status = cluster.run(2, &["vm", "status", "on-4"]).succeeds();
    assert!(
        status.stdout.contains("unknown on node 4: running ") && status.stderr.is_empty(),
        "{status:?}"
    );

    // A voter and the learner remain. They still reach each other.
    cluster.spawn(4);
    wait_for_unknown(&cluster, 2, &[]);
    cluster.kill(&[1, 3]);
    for asked in [2, 4] {
        wait_for_unknown(&cluster, asked, &["on-1", "on-3"]);
        wait_for_warning(&cluster, asked, 3);
    }
    let list = cluster.run(2, &["vm", "list", "-o", "json"]).succeeds();
    assert_eq!(
        list.stderr,
        "node 2 reaches no leader: using its last known state and roles\n"
    );
    assert_eq!(
        (&list.json()[0]["phase"], &list.json()[1]["unknown_since"]),
        (&"running".into(), &Value::Null)
    );
    let status = cluster.run(2, &["cluster", "status"]).succeeds().stdout;
    assert!(
        status.contains("4 VMs (2 unknown)") && status.contains("2 unreachable (node 1, node 3)"),
        "{status}"
    );
    assert!(
        cluster
            .run(2, &["vm", "status", "newer"])
            .ends_with(Exit::NoLeader)
            .stderr
            .contains("last known state has no VM")
    );

    // A program that has not asked for stale data gets none.
    let (runtime, client) = cluster.client(2);
    let strict = runtime.block_on(client.vms(false));
    assert!(
        matches!(&strict, Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NoLeader),
        "{strict:?}"
    );
    runtime.block_on(client.close());

    cluster.spawn(1);
    wait_for_unknown(&cluster, 2, &["on-3"]);
    eventually("a current list", || {
        cluster
            .run(2, &["vm", "list"])
            .stderr
            .is_empty()
            .then_some(())
    });
    eventually("a line about the return", || {
        cluster
            .log(2)
            .contains("node 1 answers again")
            .then_some(())
    });
    let log = cluster.log(1) + &cluster.log(2);
    assert!(!log.contains("NodeId(") && !log.contains("Some("), "{log}");
}

#[test]
fn a_guest_is_reached_without_a_majority_also_after_a_restart() {
    let mut cluster = with_learner(Plan::qemu(3));
    cluster.import_tiny(4);
    cluster
        .run(
            1,
            &words("vm create web --image tiny --memory 128M --node 4 --restart never"),
        )
        .succeeds();
    cluster.wait_for_boots(1, "web", 1);
    let processes = cluster.processes(4, &cluster.vm(1, "web").unwrap());

    // The last write before the outage lowers a role.
    let friend = TestEnv::new();
    let key = friend
        .run(&["client", "id", "-o", "name"])
        .succeeds()
        .stdout;
    for role in ["operator", "viewer"] {
        cluster
            .run(4, &["cluster", "grant", key.trim(), "--role", role])
            .succeeds();
    }

    // Node 1 founded the cluster, so it usually leads, and continues to send heartbeats to node 4.
    cluster.kill(&[2, 3]);
    let reaches_guest = |cluster: &Cluster, asked: usize, marker: &str| {
        let note =
            format!("node {asked} reaches no leader: using its last known state and roles\n");
        let logs = || {
            Some(cluster.run(asked, &["vm", "logs", "web"]))
                .filter(|logs| logs.stdout.contains(READY))
        };
        assert_eq!(eventually("the log", logs).stderr, note);
        assert_eq!(
            run_in_guest(&mut cluster.console(asked, "web"), marker, "hostname"),
            "web"
        );
        assert_eq!(
            cluster
                .run(asked, &["vm", "ssh-login", "web"])
                .succeeds()
                .stderr,
            note
        );

        let as_viewer = |verb| friend.run(&["vm", verb, "web", "--addr", &cluster.registry(asked)]);
        assert!(
            as_viewer("console")
                .stderr
                .contains("needs the role operator")
        );
        as_viewer("logs").succeeds();
    };
    reaches_guest(&cluster, 4, "own");
    reaches_guest(&cluster, 1, "other");
    let port = free_tcp_port();
    let forward = Listening::start(&cluster, &format!("vm forward web {port}:80"));
    assert_eq!(
        http_client::get(&format!("127.0.0.1:{port}"), "/")
            .unwrap()
            .body,
        "hello from web\n"
    );
    drop(forward);

    cluster.kill(&[1, 4]);
    cluster.spawn(4);
    reaches_guest(&cluster, 4, "restarted");

    // The state cannot record the end of the guest.
    kill(processes.hypervisor, Signal::SIGKILL).unwrap();
    cluster.wait_for_vm(4, "web", "stopped", |vm| vm["phase"] == "stopped");
    eventually("the end in the list", || {
        cluster
            .ask(4, &["vm", "list"])
            .filter(|vms| vms[0]["phase"] == "stopped")
    });
}
