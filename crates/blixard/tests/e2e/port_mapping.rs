//! A node behind a router that maps ports on request. Each node has a host of a lab.

use std::process::Command;

use blixard_lab::{Family, Link, Nat};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::nat::{ANY_ADDRESS, new_lab, transfer_image};
use crate::program::{Exit, eventually};

/// Returns the kind of path from one node to another.
fn path(cluster: &Cluster, from: usize, to: usize) -> Option<String> {
    let peers = cluster.ask(from, &["peer", "list"])?;
    let peer = peers.as_array()?.iter().find(|peer| peer["node"] == to)?;
    Some(peer["path"].as_str()?.to_owned())
}

/// Returns the finding of `blixard net check` about port mapping.
fn mapping(cluster: &Cluster, id: usize) -> Option<String> {
    let checked = cluster.run(id, &["net", "check", "-o", "json"]).json();
    let findings = checked[0]["findings"].as_array()?.clone();
    let finding = findings
        .into_iter()
        .find(|finding: &Value| finding["about"] == "port mapping")?;
    Some(finding["says"].as_str()?.to_owned())
}

/// Changes the packet filter of a node's host.
fn nft(cluster: &Cluster, id: usize, rules: &str) {
    let status = cluster.on_host(id, || Command::new("nft").arg(rules).status().unwrap());
    assert!(status.success(), "{rules}");
}

#[test]
fn port_mapping_gives_a_direct_path_through_symmetric_nats() {
    let (mut lab, internet) = new_lab(Family::V4);
    let public = lab.host(internet, Link::default()).unwrap();
    let homes = [(); 2].map(|()| lab.home(internet, Nat::Symmetric).unwrap());
    let [two, three] = homes.map(|home| lab.host(home.inside, Link::default()).unwrap());
    let outside = lab.enable_port_mapping(homes[0]).unwrap().to_string();
    let mut cluster = Cluster::on_hosts(Plan::fake(3), lab, &[public, two, three]);
    for (id, is_enabled) in [(1, "true"), (2, "false"), (3, "false")] {
        cluster.spawn_with(
            id,
            &["--bind", ANY_ADDRESS],
            &[("BLIXARD_ENABLE_PORT_MAPPING", is_enabled)],
        );
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    transfer_image(&cluster, "before", 2, 3);
    assert_eq!(
        path(&cluster, 3, 2).as_deref(),
        Some("peer_relay"),
        "a direct path through both NATs exists without port mapping"
    );
    assert!(
        mapping(&cluster, 2)
            .unwrap()
            .contains("enable_port_mapping is off")
    );

    cluster.signal(2, Signal::SIGTERM);
    assert_eq!(cluster.ends(2), Some(Exit::Success));
    // The first request of the node is lost.
    let lossy = "table ip lossy { chain out { type filter hook output priority 0; udp dport { 5351, 1900 } drop; }; }";
    nft(&cluster, 2, lossy);
    cluster.spawn_with(
        2,
        &["--bind", ANY_ADDRESS],
        &[("BLIXARD_ENABLE_PORT_MAPPING", "true")],
    );
    cluster.wait_complete();
    eventually("the failure of the first request", || {
        mapping(&cluster, 2).filter(|says| says.contains("no router opens a port"))
    });
    nft(&cluster, 2, "delete table ip lossy");
    eventually(
        "the address of the open port in the cluster's state",
        || {
            let status = cluster.status(3)?;
            let addresses = status["nodes"][1]["addresses"].as_array()?;
            addresses
                .iter()
                .any(|address| address.as_str().is_some_and(|at| at.starts_with(&outside)))
                .then_some(())
        },
    );
    let mut attempt = 0;
    eventually("a direct path", || {
        // Nodes without traffic between them have no path, so each attempt writes a document.
        attempt += 1;
        let value = cluster.env.write("attempt", attempt.to_string());
        cluster
            .run(3, &["doc", "set", "config", "attempt", &value])
            .succeeds();
        (path(&cluster, 3, 2)? == "direct_v4").then_some(())
    });
    transfer_image(&cluster, "after", 2, 3);
    let finding = mapping(&cluster, 2).unwrap();
    assert!(
        finding.contains(&format!("the router has opened {outside}:"))
            && finding.ends_with("by PCP"),
        "{finding}"
    );
    assert!(mapping(&cluster, 1).unwrap().contains("behind no router"));
}
