//! Nodes behind NATs, and nodes with IPv6 only. Each has a host of a lab.

use std::time::Instant;

use blixard_lab::{Family, Host, Lab, Link, Nat, Segment};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::program::eventually;

/// Address for nodes that do not know their own address in advance.
pub(crate) const ANY_ADDRESS: &str = "0.0.0.0:7000";

/// Starts a complete cluster whose nodes listen on this address.
pub(crate) fn start_cluster(plan: Plan, at: &str, lab: Lab, hosts: &[Host]) -> Cluster {
    let mut cluster = Cluster::on_hosts(plan, lab, hosts);
    for id in 1..=hosts.len() {
        cluster.spawn_with(id, &["--bind", at], &[]);
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    cluster
}

pub(crate) fn new_lab(family: Family) -> (Lab, Segment) {
    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(family).unwrap();
    (lab, internet)
}

/// Imports an image at one node, which keeps the only copy, and boots a vm of the same name from it on another node.
pub(crate) fn transfer_image(cluster: &Cluster, name: &str, from: usize, to: usize) {
    cluster
        .run(from, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let mut disk = vec![7; 1 << 20];
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    // The name makes the content of each image different.
    disk[..name.len()].copy_from_slice(name.as_bytes());
    let disk = cluster.env.write("disk.raw", disk);
    cluster
        .run(from, &["image", "import", "--name", name, &disk])
        .succeeds();
    let begun = Instant::now();
    let to = to.to_string();
    cluster
        .run(
            from,
            &["vm", "create", name, "--image", name, "--node", &to],
        )
        .succeeds();
    println!(
        "node {to} fetched the image from node {from} and started a vm within {:?}",
        begun.elapsed()
    );
}

/// Returns the addresses of a node that the cluster knows.
pub(crate) fn addresses(cluster: &Cluster, id: usize) -> Option<Vec<Value>> {
    cluster.status(1)?["nodes"][id - 1]["addresses"]
        .as_array()
        .cloned()
}

#[test]
fn nodes_behind_nats_connect_directly() {
    let (mut lab, internet) = new_lab(Family::V4);
    let mut hosts = vec![lab.host(internet, Link::default()).unwrap()];
    let mut public_addresses = vec![];
    for _ in 0..2 {
        let home = lab.home(internet, Nat::PortDependent).unwrap();
        public_addresses.push(json!(format!("{}:7000", lab.ipv4(home.router).unwrap())));
        hosts.push(lab.host(home.inside, Link::default()).unwrap());
    }
    let cluster = start_cluster(Plan::fake(3), ANY_ADDRESS, lab, &hosts);
    for (id, public_address) in [(2, &public_addresses[0]), (3, &public_addresses[1])] {
        eventually("the public address of a node behind a NAT", || {
            addresses(&cluster, id)?
                .contains(public_address)
                .then_some(())
        });
    }
    transfer_image(&cluster, "web", 2, 3);
    let peers = cluster.ask(3, &["peer", "list"]).unwrap();
    let other = peers
        .as_array()
        .unwrap()
        .iter()
        .find(|peer| peer["node"] == 2)
        .unwrap();
    assert_eq!(other["path"], "direct_v4", "{peers}");
    // Node 2 requests the log from the vm's node.
    let log = cluster.run(2, &["vm", "logs", "web"]).succeeds().stdout;
    assert!(log.contains("ready"), "{log}");
}

#[test]
fn cluster_works_without_ipv4() {
    let (mut lab, internet) = new_lab(Family::V6);
    let hosts = [(); 3].map(|()| lab.host(internet, Link::default()).unwrap());
    let cluster = start_cluster(Plan::fake(3), "[::]:7000", lab, &hosts);
    transfer_image(&cluster, "web", 1, 3);
}
