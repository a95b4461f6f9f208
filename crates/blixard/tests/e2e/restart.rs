//! Restarts of nodes: with the same arguments, with others, and after the cluster has removed them.

use std::fs;
use std::process::Command;

use blixard_lab::{Cut, Family, Link};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::guests::{Processes, is_alive};
use crate::nat::new_lab;
use crate::program::{Exit, as_text, eventually, free_address};

/// Starts a node that must end with this exit code, and returns its log.
#[track_caller]
fn fails_to_start(cluster: &mut Cluster, id: usize, arguments: &[&str], exit: Exit) -> String {
    let before = cluster.log(id).len();
    cluster.spawn_with(id, arguments, &[]);
    let ended = cluster.ends(id);
    let log = cluster.log(id)[before..].to_owned();
    assert_eq!(ended, Some(exit), "{arguments:?}: {log}");
    log
}

fn summary(cluster: &Cluster) -> Value {
    let status = eventually("the cluster's status", || cluster.status(1));
    let nodes = status["nodes"].as_array().unwrap().iter();
    let vms = cluster.ask(1, &["vm", "list"]).unwrap();
    let vms = vms
        .as_array()
        .unwrap()
        .iter()
        .map(|vm| json!([vm["name"], vm["node"], vm["epoch"]]));
    json!({
        "cluster": status["cluster_id"],
        "nodes": nodes.map(|node| json!([node["id"], node["endpoint_id"]])).collect::<Vec<_>>(),
        "vms": vms.collect::<Vec<_>>(),
    })
}

#[test]
fn changed_arguments_are_applied_or_rejected() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    cluster
        .run(
            1,
            &["vm", "create", "web", "--image", "disk", "--node", "3"],
        )
        .succeeds();
    let other = Cluster::start(Plan::fake(1));
    let foreign_ticket = other
        .run(1, &["cluster", "token", "create"])
        .succeeds()
        .stdout;
    let own_ticket = cluster
        .run(1, &["cluster", "token", "create"])
        .succeeds()
        .stdout;
    let before = summary(&cluster);

    // While a node runs, no second process can use its data directory.
    let log = fails_beside_running_node(&cluster, 3);
    assert!(log.contains("another node process"), "{log}");

    cluster.kill(&[3]);
    let log = fails_to_start(&mut cluster, 3, &["--id", "4"], Exit::ForeignData);
    assert!(
        log.contains("belongs to node 3") && log.contains("--id 3"),
        "{log}"
    );
    let log = fails_to_start(
        &mut cluster,
        3,
        &["--join", foreign_ticket.trim()],
        Exit::ForeignData,
    );
    assert!(
        log.contains("another --data-dir") || log.contains("empty --data-dir"),
        "{log}"
    );
    let log = fails_to_start(
        &mut cluster,
        3,
        &["--peers", other.address(1)],
        Exit::ForeignData,
    );
    assert!(log.contains("is configured to join cluster"), "{log}");
    let other_dir = cluster.env.path("elsewhere");
    let log = fails_to_start(
        &mut cluster,
        3,
        &["--data-dir", as_text(&other_dir)],
        Exit::JoinRefused,
    );
    assert!(log.contains("another --id"), "{log}");

    // Arguments that may change: another ticket of the same cluster, other peers of which one is down, another
    // address, and no sharing of images.
    let new_address = free_address();
    let peers = format!("127.0.0.1:9,{}", cluster.address(2));
    let arguments: [&[&str]; 4] = [
        &["--join", own_ticket.trim()],
        &["--peers", &peers],
        &["--bind", &new_address],
        &[],
    ];
    let no_sharing = [("BLIXARD_P2P_ENABLED", "false")];
    for (number, arguments) in arguments.into_iter().enumerate() {
        let environment: &[(&str, &str)] = if number == 3 { &no_sharing } else { &[] };
        cluster.spawn_with(3, arguments, environment);
        eventually("node 3 to be ready", || {
            let status = cluster.status(1)?;
            let node = &status["nodes"][2];
            let at = if arguments.contains(&"--bind") {
                &new_address
            } else {
                cluster.address(3)
            };
            (node["state"] == "ready" && node["addresses"] == json!([at])).then_some(())
        });
        assert_eq!(summary(&cluster), before, "{arguments:?}");
        cluster.kill(&[3]);
    }
    // With another hypervisor, the node must not touch the vm's disk, because the vm's records are of another driver.
    cluster.spawn_with(3, &["--hypervisor", "qemu"], &[]);
    cluster.wait_complete();
    assert_eq!(summary(&cluster), before);
    cluster.kill(&[3]);
    cluster.spawn(3);
    cluster.wait_complete();
    cluster.wait_for_vm(1, "web", "running again", |vm| vm["phase"] == "running");
    assert_eq!(summary(&cluster), before);
    cluster.agreed_digest();
}

/// Starts a second process on the data directory of a running node, at another address. Returns its error.
#[track_caller]
fn fails_beside_running_node(cluster: &Cluster, id: usize) -> String {
    let address = free_address();
    let number = id.to_string();
    let data_dir = cluster.data_dir(id);
    let arguments = [
        "node",
        "--id",
        &number,
        "--bind",
        &address,
        "--data-dir",
        as_text(&data_dir),
    ];
    cluster.env.run(&arguments).ends_with(Exit::Failure).stderr
}

#[test]
fn copied_data_directory_works_only_after_its_node_has_ended() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    cluster
        .run(
            1,
            &["vm", "create", "web", "--image", "disk", "--node", "3"],
        )
        .succeeds();
    let copy = cluster.env.path("copy");
    let copied = Command::new("cp")
        .arg("--archive")
        .arg(cluster.data_dir(3))
        .arg(&copy)
        .status()
        .unwrap();
    assert!(copied.success());
    let address = free_address();
    let arguments = [
        "node",
        "--id",
        "3",
        "--bind",
        &address,
        "--data-dir",
        as_text(&copy),
        "--hypervisor",
        "fake",
    ];
    let log = cluster.env.run(&arguments).ends_with(Exit::Failure).stderr;
    assert!(
        log.contains("another process with this node's key"),
        "{log}"
    );
    assert!(
        !log.contains("managing vms"),
        "the copy began to manage vms: {log}"
    );
    cluster.wait_complete();

    cluster.kill(&[3]);
    cluster.spawn_with(3, &["--data-dir", as_text(&copy)], &[]);
    cluster.wait_complete();
    cluster.wait_for_vm(1, "web", "running again", |vm| vm["phase"] == "running");
}

#[test]
fn partitioned_node_ends_with_its_guests_when_a_copy_has_replaced_it() {
    let (mut lab, lan) = new_lab(Family::V4);
    let hosts: Vec<_> = (0..4)
        .map(|_| lab.host(lan, Link::default()).unwrap())
        .collect();
    // The fourth host is for the copy.
    let mut cluster = Cluster::on_hosts(Plan::qemu(3), lab, &hosts).started();
    cluster.import_tiny(1);
    cluster
        .run(
            1,
            &[
                "vm", "create", "web", "--image", "tiny", "--memory", "128M", "--node", "3",
            ],
        )
        .succeeds();
    let vm = cluster.vm(1, "web").unwrap();
    let first = cluster.processes(3, &vm);
    let copy = cluster.env.path("copy");
    let copied = Command::new("cp")
        .arg("--archive")
        .arg(cluster.data_dir(3))
        .arg(&copy)
        .status()
        .unwrap();
    assert!(copied.success());

    let record = copy
        .join("vms")
        .join(vm["id"].as_str().unwrap())
        .join("guard.json");
    // Another boot id makes the record look like one from another host, where these processes never ran.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let copied = fs::read_to_string(&record)
        .unwrap()
        .replace(boot.trim(), "00000000-0000-0000-0000-000000000000");
    fs::write(&record, copied).unwrap();

    cluster.cut(3, Cut::BothWays);
    cluster.spawn_with(4, &["--id", "3", "--data-dir", as_text(&copy)], &[]);
    let second = eventually("a second process of the same guest", || {
        Processes::read(&record)
            .filter(|second| second.hypervisor != first.hypervisor && is_alive(second.hypervisor))
    });
    cluster.heal(3);
    assert_eq!(cluster.ends(3), Some(Exit::Failure));
    assert!(
        cluster
            .log(3)
            .contains("another process with this node's key"),
        "{}",
        cluster.log(3)
    );
    assert!(!is_alive(first.hypervisor), "both guests still run");
    assert!(is_alive(second.hypervisor), "neither guest runs");
}

#[test]
fn removed_node_is_rejected_and_causes_no_election() {
    let mut cluster = Cluster::with_disk(Plan::fake(4));
    // A voter other than the leader. It is down when it is removed, so it does not know of the removal.
    let status = cluster.status(1).unwrap();
    let voter = status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["role"] == "voter")
        .unwrap();
    let removed = voter["id"].as_u64().unwrap() as usize;
    let others: Vec<usize> = (1..=4).filter(|id| *id != removed).collect();
    let at = others[0];
    cluster.kill(&[removed]);
    let good = cluster.env.path("good");
    fs::rename(cluster.data_dir(removed), &good).unwrap();
    let removed_text = removed.to_string();
    cluster
        .run(at, &["cluster", "remove", &removed_text, "--force"])
        .succeeds();
    eventually("three voters without it", || {
        let status = cluster.status(at)?;
        let nodes = status["nodes"].as_array()?;
        (nodes.len() == 3 && nodes.iter().all(|node| node["role"] != "learner")).then_some(())
    });
    let term = cluster.status(at).unwrap()["term"].clone();

    fs::rename(&good, cluster.data_dir(removed)).unwrap();
    let peer = cluster.address(at).to_owned();
    for round in 0..4 {
        let log = fails_to_start(&mut cluster, removed, &["--peers", &peer], Exit::Removed);
        assert!(
            log.contains("removed from its cluster") || log.contains("no longer part"),
            "{log}"
        );
        assert!(log.contains("empty data directory"), "{log}");
        let mark = cluster.data_dir(removed).join("node.json");
        let recorded = fs::read_to_string(&mark).unwrap();
        assert!(recorded.contains("\"removed\": true"), "{recorded}");
        match round {
            // The mark of the removal is reverted...
            0 => fs::write(&mark, recorded.replace("true", "false")).unwrap(),
            // ...or the whole file is deleted, and with it all records of the refusal.
            1 => {
                fs::remove_file(&mark).unwrap();
                let log = fails_to_start(
                    &mut cluster,
                    removed,
                    &["--peers", &peer],
                    Exit::JoinRefused,
                );
                assert!(log.contains("removed"), "{log}");
                fs::write(&mark, recorded.replace("true", "false")).unwrap();
            }
            // The mark stays.
            _ => {}
        }
        cluster.run(at, &["cluster", "token", "create"]).succeeds();
    }
    // None of this caused an election.
    let status = cluster.status(at).unwrap();
    assert_eq!(
        (&status["term"], status["nodes"].as_array().unwrap().len()),
        (&term, 3),
        "{status}"
    );
}

#[test]
fn nodes_join_and_leave_while_another_is_down() {
    let mut cluster = Cluster::planned(Plan::fake(5));
    cluster.spawn(1);
    cluster.wait_ready(1);
    for id in 2..=4 {
        cluster.spawn(id);
        cluster.wait_ready(id);
    }
    let status = |cluster: &Cluster, what: &str, holds: &dyn Fn(&[Value]) -> bool| {
        eventually(what, || {
            let status = cluster.status(1)?;
            holds(status["nodes"].as_array()?).then_some(())
        });
    };
    let votes = |nodes: &[Value]| {
        nodes
            .iter()
            .filter(|node| node["role"] == "voter" || node["role"] == "leader")
            .count()
    };
    status(&cluster, "three voters", &|nodes| {
        votes(nodes) == 3 && nodes.iter().all(|node| node["state"] == "ready")
    });
    // A voter other than the leader is down while one node joins and another leaves.
    cluster.kill(&[2]);
    for expected in ["", "joined the cluster"] {
        // The new node dies while it joins, and continues after a restart.
        cluster.spawn(5);
        eventually("the new node to start joining", || {
            cluster.log(5).contains(expected).then_some(())
        });
        cluster.kill(&[5]);
    }
    cluster.spawn(5);
    cluster.wait_ready(5);
    // A ticket names several nodes. The command needs exactly one, so it fails.
    let ticket = cluster
        .run(1, &["cluster", "token", "create", "-o", "json"])
        .succeeds()
        .json();
    let ticket = ticket["ticket"].as_str().unwrap();
    let ambiguous = cluster
        .env
        .run(&["cluster", "leave", "--addr", ticket])
        .ends_with(Exit::Usage);
    assert!(
        ambiguous.stderr.contains("--addr HOST:PORT"),
        "{}",
        ambiguous.stderr
    );
    cluster.run(3, &["cluster", "leave"]).succeeds();
    assert_eq!(cluster.ends(3), Some(Exit::Removed));
    status(&cluster, "three voters without node 3", &|nodes| {
        nodes.len() == 4 && votes(nodes) == 3 && nodes.iter().all(|node| node["id"] != 3)
    });
    cluster.run(5, &["cluster", "token", "create"]).succeeds();
    // Node 2 returns after the members of the cluster have changed.
    cluster.spawn(2);
    status(&cluster, "node 2", &|nodes| {
        nodes
            .iter()
            .any(|node| node["id"] == 2 && node["state"] == "ready")
    });
    cluster.run(2, &["cluster", "token", "create"]).succeeds();
    let digests = || {
        let of = |id: usize| {
            let stale = cluster.ask(id, &["cluster", "status", "--stale"])?;
            Some((stale["applied"].clone(), stale["state_digest"].clone()))
        };
        [1, 2, 4, 5].into_iter().map(of).collect::<Option<Vec<_>>>()
    };
    eventually("the same state on all", || {
        digests()?
            .windows(2)
            .all(|pair| pair[0] == pair[1])
            .then_some(())
    });
}
