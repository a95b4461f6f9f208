//! Nodes without a direct path, which reach each other through other nodes. Each has a host of a lab.

use std::time::Instant;

use blixard_lab::{Family, Lab, Link};

use crate::cluster::{Cluster, Plan};
use crate::nat::transfer_image;
use crate::program::eventually;

/// Returns the node that forwards packets from one node to another.
fn forwarder(cluster: &Cluster, from: usize, to: usize) -> Option<usize> {
    let peers = cluster.ask(from, &["peer", "list"])?;
    let peer = peers.as_array()?.iter().find(|peer| peer["node"] == to)?;
    Some(peer["via"].as_array()?.first()?.as_u64()? as usize)
}

#[test]
fn packets_take_another_forwarder_when_the_first_one_dies() {
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(Family::V4).unwrap();
    let hosts = [(); 4].map(|()| lab.host(lan, Link::default()).unwrap());
    lab.block_between(hosts[1], hosts[2]).unwrap();
    let mut cluster = Cluster::on_hosts(Plan::fake(4), lab, &hosts).started();
    transfer_image(&cluster, "web", 2, 3);
    // Node 2 requests the log from the vm's node.
    let log = |cluster: &Cluster| {
        let ran = cluster.run(2, &["vm", "logs", "web"]);
        (ran.is_success() && ran.stdout.contains("ready")).then_some(())
    };
    eventually("the log of a vm through a forwarder", || log(&cluster));
    let first = eventually("the forwarding node", || forwarder(&cluster, 2, 3));
    assert!(first == 1 || first == 4, "node {first} forwards");
    let list = cluster.run(2, &["peer", "list"]).succeeds().stdout;
    assert!(list.contains(&format!("via node {first}")), "{list}");
    let paths = cluster.run(2, &["peer", "path", "3"]).succeeds().stdout;
    assert!(
        paths.contains(&format!("node {first}")) && !paths.contains("other nodes"),
        "{paths}"
    );
    let traced = cluster.run(2, &["peer", "trace", "3"]).succeeds().stdout;
    assert!(
        traced.contains("node 1") || traced.contains("node 4"),
        "{traced}"
    );

    cluster.kill(&[first]);
    let died = Instant::now();
    eventually("the log through another forwarder", || log(&cluster));
    println!(
        "the log arrived {:?} after forwarder {first} was killed",
        died.elapsed()
    );
    let second = eventually("the other forwarder", || {
        forwarder(&cluster, 2, 3).filter(|node| *node != first)
    });
    assert_eq!(second, 5 - first);
}
