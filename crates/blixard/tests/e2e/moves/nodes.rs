//! Drains and rebalancing.

use blixard_core::ErrorCode;

use super::*;
use crate::guests::kill_guests;
use crate::program::Exit;

#[test]
fn a_connection_lasts_while_all_hosts_are_drained_and_restarted() {
    let mut cluster = Cluster::in_lab(Plan::qemu(3));
    let [mut client, _] = Guest::start(&cluster, ["client --node 1", "web --node 2 --disk 8M"]);
    ["client", "web"].into_iter().for_each(|vm| {
        drop(
            cluster
                .line(&format!("vm set {vm} --unset node"))
                .succeeds(),
        )
    });
    eventually("a path", || {
        client
            .run("ping -c 1 -W 1 web.internal")
            .contains("1 packets received")
            .then_some(())
    });
    client.run("mkfifo /tmp/in; (exec 3<>/tmp/in; nc web 7 <&3 >/tmp/out; echo cut >>/tmp/out) </dev/null >/dev/null 2>&1 &\n:");

    for node in 1..=3 {
        assert!(
            cluster
                .line(&format!("cluster drain {node}"))
                .succeeds()
                .stdout
                .contains("is empty")
        );
        let router = cluster.router(node);
        cluster.kill(&[node]);
        kill_guests(&cluster.data_dir(node));
        router.inspect(|router| _ = kill(*router, Signal::SIGKILL));
        cluster.spawn(node);
        cluster.wait_complete();
        cluster.line(&format!("cluster uncordon {node}")).succeeds();
        // Without an echo, the output tells a lost path from a stuck connection.
        let echo = format!(
            "echo w{node} 1<>/tmp/in; end=$(($(date +%s) + 120)); until grep -xe w{node} -e cut /tmp/out; do sleep 0.1; \
             [ $(date +%s) -lt $end ] || {{ ping -c 3 web; cat /proc/net/tcp /proc/net/arp /proc/net/dev; break; }}; done"
        );
        assert_eq!(
            Guest::attach(&cluster, "client").run(&echo),
            format!("w{node}"),
            "{}{}",
            cluster.line("vm list").stdout,
            cluster.line("events").stdout
        );
    }
}

#[test]
fn a_drain_survives_its_leader_and_a_rebalancing_refills_the_node() {
    let environment = &[
        ("BLIXARD_CAPACITY_VCPUS", "100"),
        ("BLIXARD_CAPACITY_MEMORY_MIB", "8192"),
    ];
    let mut cluster = Cluster::with_disk(Plan {
        environment,
        ..Plan::fake(4)
    });
    for vm in ["a", "b", "c", "d", "e", "f", "pinned"] {
        cluster
            .line(&format!("vm create {vm} --image disk --memory 1G --node 4"))
            .succeeds();
        if vm != "pinned" {
            cluster
                .line(&format!("vm set {vm} --unset node"))
                .succeeds();
        }
    }
    let count_on = |cluster: &Cluster, node| {
        let vms = cluster.line("vm list -o json").succeeds().json();
        vms.as_array()
            .unwrap()
            .iter()
            .filter(|vm| vm["node"] == node && vm["phase"] == "running")
            .count()
    };
    let plan = cluster.line("cluster drain 4 --dry-run").succeeds().stdout;
    assert!(
        plan.matches("live").count() == 6 && plan.contains("vm set pinned --unset host"),
        "{plan}"
    );

    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    cluster.line("cluster drain 4 --no-wait").succeeds();
    cluster.kill(&[leader]);
    cluster.spawn(leader);
    cluster.wait_complete();
    eventually("the drain", || (count_on(&cluster, 4) == 1).then_some(()));
    assert!(
        cluster
            .line("cluster drain 4")
            .ends_with(Exit::WaitFailed)
            .stderr
            .contains("node 4 still has pinned")
    );
    assert!(
        cluster
            .line("cluster status")
            .succeeds()
            .stdout
            .contains("drain")
    );
    assert!(
        cluster
            .line("vm migrate a --to 4")
            .ends_with(Exit::Conflict)
            .stderr
            .contains("is cordoned")
    );

    cluster.line("vm delete pinned").succeeds();
    cluster.line("cluster uncordon 4").succeeds();
    assert!(
        cluster
            .line("cluster rebalance --pace 0s --yes")
            .succeeds()
            .stderr
            .contains("and node 4 0 %")
    );
    assert_eq!(count_on(&cluster, 4), 1);
    assert!(
        cluster
            .line("cluster rebalance --dry-run")
            .succeeds()
            .stdout
            .contains("no migration would improve")
    );

    cluster.run(4, &["cluster", "leave", "--drain"]).succeeds();
    assert_eq!([1, 2, 3].map(|node| count_on(&cluster, node)), [2, 2, 2]);
}

/// Returns a cluster whose node 3 has all three VMs.
fn unbalanced(arguments: &[&str]) -> Cluster {
    let environment = &[
        ("BLIXARD_CAPACITY_VCPUS", "100"),
        ("BLIXARD_CAPACITY_MEMORY_MIB", "4096"),
    ];
    let mut cluster = Cluster::planned(Plan {
        environment,
        ..Plan::fake(3)
    });
    for node in 1..=3 {
        cluster.spawn_with(node, arguments, &[]);
        cluster.wait_ready(node);
    }
    cluster.wait_complete();
    cluster.import_disk();
    for vm in ["a", "b", "c"] {
        let create = format!("vm create {vm} --image disk --memory 1G --node 3");
        cluster.line(&create).succeeds();
        let unpin = format!("vm set {vm} --unset node");
        cluster.line(&unpin).succeeds();
    }
    cluster
}

fn nodes_of_vms(cluster: &Cluster) -> Vec<u64> {
    let vms = cluster.line("vm list -o json").succeeds().json();
    let vms = vms.as_array().unwrap().iter();
    let mut nodes = Vec::from_iter(vms.map(|vm| vm["node"].as_u64().unwrap()));
    nodes.sort_unstable();
    nodes
}

#[test]
fn a_rebalancing_outlasts_its_client_and_its_leader() {
    let mut cluster = unbalanced(&[]);
    let begun = cluster.line("cluster rebalance --pace 3s --yes --no-wait -o name");
    let id = begun.succeeds().stdout.trim().to_owned();
    eventually("the first move", || {
        let shown = cluster.line(&format!("operation show {id}"));
        shown.stdout.contains("from node 3 to node").then_some(())
    });
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    cluster.kill(&[leader]);
    cluster.spawn(leader);
    cluster.wait_complete();

    let waited = cluster.line(&format!("operation wait {id}")).succeeds();
    assert_eq!(waited.stderr.matches("done: migration of VM").count(), 2);
    assert_eq!(nodes_of_vms(&cluster), [1, 2, 3]);
}

#[test]
fn released_commands_work_in_a_cluster_without_operations() {
    let cluster = unbalanced(&["--label", "feature-level=3"]);
    let refusal = cluster
        .line("operation list -o json")
        .ends_with(Exit::Refused);
    refusal.with_code(ErrorCode::NeedsUpgrade);

    let rebalance = "cluster rebalance --pace 0s --yes";
    cluster.line(rebalance).succeeds();
    assert_eq!(nodes_of_vms(&cluster), [1, 2, 3]);
    cluster.line("cluster drain 3").succeeds();
    assert!(!nodes_of_vms(&cluster).contains(&3));
}
