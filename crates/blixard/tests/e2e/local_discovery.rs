//! Nodes on one local network that do not know the current addresses of the others.

use blixard_lab::{Family, Lab, Link};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::program::eventually;

/// Address for nodes that do not know their own address in advance.
const ANY_ADDRESS: &str = "0.0.0.0:7000";

fn cluster_on(family: Family, nodes: usize) -> Cluster {
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(family).unwrap();
    let hosts: Vec<_> = (0..nodes)
        .map(|_| lab.host(lan, Link::default()).unwrap())
        .collect();
    Cluster::on_hosts(Plan::fake(nodes), lab, &hosts)
}

/// Checks that a ticket stays valid when its node changes its address before the join.
fn ticket_works_after_address_change(family: Family) {
    let mut cluster = cluster_on(family, 2);
    cluster.spawn_with(1, &["--bind", ANY_ADDRESS], &[]);
    cluster.wait_ready(1);
    let ticket = cluster
        .run(1, &["cluster", "token", "create"])
        .succeeds()
        .stdout;
    let before = cluster.address(1).to_owned();
    cluster.renumber(1);
    let seen: Value = eventually("node 1 at its new address", || {
        let found = cluster
            .run_without_node(2, &["cluster", "discover", "-o", "json"])
            .succeeds()
            .json();
        let addresses = found[0]["addresses"].as_array()?;
        (addresses.contains(&json!(cluster.address(1))) && !addresses.contains(&json!(before)))
            .then_some(found)
    });
    assert_eq!(
        (seen.as_array().unwrap().len(), &seen[0]["node_id"]),
        (1, &json!(1)),
        "{seen}"
    );
    assert_eq!(
        seen[0]["cluster_id"],
        cluster.status(1).unwrap()["cluster_id"]
    );
    cluster.spawn_with(2, &["--bind", ANY_ADDRESS, "--join", ticket.trim()], &[]);
    cluster.wait_complete();
}

#[test]
fn tickets_with_outdated_addresses_still_work() {
    ticket_works_after_address_change(Family::V4);
}

#[test]
fn local_discovery_works_without_ipv4() {
    ticket_works_after_address_change(Family::V6);
}

#[test]
fn members_find_each_other_after_all_addresses_changed() {
    let mut cluster = cluster_on(Family::V4, 3);
    for id in 1..=3 {
        cluster.spawn_with(id, &["--bind", ANY_ADDRESS], &[]);
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    let old_address = cluster.address(1).to_owned();
    cluster.kill(&[1, 2, 3]);
    for id in 1..=3 {
        cluster.renumber(id);
    }
    for id in 1..=3 {
        cluster.spawn_with(id, &["--bind", ANY_ADDRESS, "--peers", &old_address], &[]);
    }
    cluster.wait_complete();
}
