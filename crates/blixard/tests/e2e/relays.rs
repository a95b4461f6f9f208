//! Nodes that reach each other only through relays: those of members, and `blixard relay`.

use std::time::Instant;

use blixard_lab::{Family, Firewall, Host, Lab, Link, Nat, Segment};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

use crate::cluster::{Cluster, Plan};
use crate::nat::{ANY_ADDRESS, new_lab, transfer_image};
use crate::openmetrics;
use crate::program::eventually;
use crate::reconnect::{FollowedLog, write_to_console};

/// Adds a host behind a symmetric NAT, which drops packets from senders that the host has not contacted.
fn host_behind_nat(lab: &mut Lab, internet: Segment) -> Host {
    let home = lab.home(internet, Nat::Symmetric).unwrap();
    lab.host(home.inside, Link::default()).unwrap()
}

/// Returns the URL of the relay on a host.
pub(crate) fn relay_on(lab: &Lab, host: Host) -> String {
    format!("http://{}:3340/", lab.ipv4(host).unwrap())
}

/// Returns the relay of a node, as another node knows it.
pub(crate) fn relay_of(cluster: &Cluster, by: usize, id: usize) -> Option<String> {
    cluster.ask(by, &["cluster", "status", "--stale"])?["nodes"][id - 1]["relay_url"]
        .as_str()
        .map(str::to_owned)
}

/// Returns the kind of path from one node to another.
fn path(cluster: &Cluster, from: usize, to: usize) -> Option<String> {
    let peers = cluster.ask(from, &["peer", "list"])?;
    let peer = peers.as_array()?.iter().find(|peer| peer["node"] == to)?;
    peer["path"].as_str().map(str::to_owned)
}

#[test]
fn nodes_behind_nats_change_relays_when_one_dies() {
    let (mut lab, internet) = new_lab(Family::V4);
    let mut hosts: Vec<Host> = (0..2)
        .map(|_| lab.host(internet, Link::default()).unwrap())
        .collect();
    let relays: Vec<String> = hosts.iter().map(|host| relay_on(&lab, *host)).collect();
    hosts.extend([(); 2].map(|()| host_behind_nat(&mut lab, internet)));
    // Members must not forward packets here: such a path could be faster than the relay.
    let plan = Plan {
        environment: &[("BLIXARD_CARRY_MBIT", "0")],
        ..Plan::fake(hosts.len())
    };
    let mut cluster = Cluster::on_hosts(plan, lab, &hosts);
    for id in 1..=hosts.len() {
        let serve: Vec<_> = relays
            .get(id - 1)
            .map(|relay| ("BLIXARD_RELAY_SERVE", relay.as_str()))
            .into_iter()
            .collect();
        cluster.spawn_with(id, &["--bind", ANY_ADDRESS], &serve);
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    for id in [3, 4] {
        eventually("a relay for a node behind a NAT", || {
            relay_of(&cluster, 2, id)
        });
    }
    transfer_image(&cluster, "there", 3, 4);
    assert_eq!(path(&cluster, 3, 4).as_deref(), Some("relay"));
    let dead = relay_of(&cluster, 2, 3).unwrap();
    let dead = 1 + relays.iter().position(|relay| *relay == dead).unwrap();
    cluster.kill(&[dead]);
    for id in [3, 4] {
        eventually("the other relay", || {
            relay_of(&cluster, 3 - dead, id).filter(|relay| *relay == relays[2 - dead])
        });
    }
    eventually("a leader that node 4 knows", || cluster.leader_seen_by(4));
    transfer_image(&cluster, "back", 4, 3);
    assert_eq!(path(&cluster, 3, 4).as_deref(), Some("relay"));
}

#[test]
fn host_without_udp_joins_through_a_relay() {
    let (mut lab, internet) = new_lab(Family::V4);
    let hosts = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let relay = relay_on(&lab, hosts[0]);
    lab.set_firewall(hosts[1], Firewall::NoUdp).unwrap();
    let mut cluster = Cluster::on_hosts(Plan::fake(2), lab, &hosts);
    cluster.spawn_with(
        1,
        &["--bind", ANY_ADDRESS],
        &[("BLIXARD_RELAY_SERVE", &relay)],
    );
    cluster.wait_ready(1);
    eventually("the relay of node 1", || relay_of(&cluster, 1, 1));
    cluster.spawn_with(2, &["--bind", ANY_ADDRESS], &[]);
    cluster.wait_complete();
    transfer_image(&cluster, "there", 1, 2);
    assert_eq!(path(&cluster, 2, 1).as_deref(), Some("relay"));
}

#[test]
fn nodes_behind_nats_form_a_cluster_through_a_standalone_relay() {
    let (mut lab, internet) = new_lab(Family::V4);
    let public = lab.host(internet, Link::default()).unwrap();
    let relay = relay_on(&lab, public);
    let hosts = [
        host_behind_nat(&mut lab, internet),
        host_behind_nat(&mut lab, internet),
        public,
    ];
    let mut cluster = Cluster::on_hosts(Plan::fake(2), lab, &hosts);
    cluster.spawn_with(1, &["--bind", ANY_ADDRESS, "--relay", &relay], &[]);
    cluster.wait_ready(1);
    let ticket = |cluster: &Cluster| {
        let created = cluster.run(1, &["cluster", "token", "create"]).succeeds();
        created.stdout.trim().to_owned()
    };
    // The relay asks the cluster which keys to serve. It finds the node when the node connects to it.
    let relay_ticket = ticket(&cluster);
    cluster.spawn_relay(3, &["--addr", &relay_ticket]);
    eventually("the relay of node 1", || relay_of(&cluster, 1, 1));
    let join_ticket = ticket(&cluster);
    cluster.spawn_with(2, &["--bind", ANY_ADDRESS, "--join", &join_ticket], &[]);
    cluster.wait_complete();
    transfer_image(&cluster, "there", 1, 2);
    assert_eq!(path(&cluster, 1, 2).as_deref(), Some("relay"));
}

/// Returns how often a path of a node changed to this kind, from its metrics.
fn changes(cluster: &Cluster, id: usize, path: &str) -> Option<f64> {
    let families = openmetrics::parse(&cluster.http(id, "/metrics")?.body).unwrap();
    families["blixard_transport_path_changes"].value(&[("path", path)])
}

#[test]
fn connections_switch_between_relay_and_direct_path_without_a_break() {
    let (mut lab, internet) = new_lab(Family::V4);
    let hosts = [(); 3].map(|()| lab.host(internet, Link::default()).unwrap());
    let relay = relay_on(&lab, hosts[0]);
    lab.set_firewall(hosts[2], Firewall::NoUdp).unwrap();
    // Members must not forward packets here: such a path could be faster than the relay.
    let plan = Plan {
        environment: &[("BLIXARD_CARRY_MBIT", "0")],
        ..Plan::fake(3)
    };
    let mut cluster = Cluster::on_hosts(plan, lab, &hosts);
    cluster.spawn_with(
        1,
        &["--bind", ANY_ADDRESS],
        &[("BLIXARD_RELAY_SERVE", &relay)],
    );
    cluster.wait_ready(1);
    eventually("the relay of node 1", || relay_of(&cluster, 1, 1));
    for id in [2, 3] {
        cluster.spawn_with(id, &["--bind", ANY_ADDRESS], &[]);
    }
    cluster.wait_complete();
    cluster.import_disk();
    cluster
        .run(
            1,
            &["vm", "create", "web", "--image", "disk", "--node", "3"],
        )
        .succeeds();
    // Node 2 reaches node 3 only after node 3 has published its relay. Earlier requests fail.
    eventually("a path from node 2 to node 3", || {
        cluster
            .run(2, &["vm", "logs", "web"])
            .is_success()
            .then_some(())
    });
    // The log is one answer over one connection from node 3 to node 2. The command would report a break.
    let followed = cluster.on_host(2, || FollowedLog::start(&cluster, 2, &[]));
    followed.wait_for("ready");
    eventually("a path through the relay", || {
        path(&cluster, 2, 3).filter(|path| path == "relay")
    });
    for (number, (is_udp_allowed, to)) in
        [(true, "direct_v4"), (false, "relay"), (true, "direct_v4")]
            .into_iter()
            .enumerate()
    {
        let before = changes(&cluster, 2, to).unwrap();
        if is_udp_allowed {
            cluster.remove_firewall(3)
        } else {
            cluster.set_firewall(3, Firewall::NoUdp)
        }
        let begun = Instant::now();
        eventually(&format!("the path {to}"), || {
            path(&cluster, 2, 3).filter(|path| path == to)
        });
        println!(
            "the path was {to} {:?} after the firewall changed",
            begun.elapsed()
        );
        eventually("the change in metrics", || {
            changes(&cluster, 2, to).filter(|now| *now > before)
        });
        let text = format!("written {number} times\n");
        write_to_console(&cluster, 3, &text);
        followed.wait_for(&text);
    }
    followed.assert_no_errors();
    cluster.set_firewall(3, Firewall::NoUdp);
    for end in [
        "and 3 reach each other through a relay or other hosts only",
        "and 3 reach each other directly",
    ] {
        eventually(end, || {
            cluster
                .run(1, &["events"])
                .stdout
                .contains(end)
                .then_some(())
        });
        cluster.remove_firewall(3);
    }
}

#[test]
fn hosts_use_only_relays_with_a_trusted_certificate() {
    let (mut lab, internet) = new_lab(Family::V4);
    let public = lab.host(internet, Link::default()).unwrap();
    let address = lab.ipv4(public).unwrap().to_string();
    let hosts = [
        host_behind_nat(&mut lab, internet),
        host_behind_nat(&mut lab, internet),
        public,
    ];
    let mut cluster = Cluster::on_hosts(Plan::fake(2), lab, &hosts);
    let mut authority = CertificateParams::new([]).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let trusted = cluster
        .env
        .write("authority.pem", authority.self_signed(&key).unwrap().pem());
    let issuer = Issuer::new(authority, key);
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new([address.clone()])
        .unwrap()
        .signed_by(&key, &issuer)
        .unwrap();
    let certificate = cluster.env.write("relay.pem", certificate.pem());
    let key = cluster.env.write("relay.key", key.serialize_pem());

    let relay = format!("https://{address}:3340/");
    cluster.spawn_with(
        1,
        &["--bind", ANY_ADDRESS, "--relay", &relay],
        &[("SSL_CERT_FILE", &trusted)],
    );
    cluster.wait_ready(1);
    let ticket = |cluster: &Cluster| {
        let created = cluster.run(1, &["cluster", "token", "create"]).succeeds();
        created.stdout.trim().to_owned()
    };
    cluster.spawn_relay(
        3,
        &[
            "--addr",
            &ticket(&cluster),
            "--certificate",
            &certificate,
            "--key",
            &key,
        ],
    );
    eventually("the relay of node 1", || {
        relay_of(&cluster, 1, 1).filter(|found| *found == relay)
    });
    let join_ticket = ticket(&cluster);
    cluster.spawn_with(2, &["--bind", ANY_ADDRESS, "--join", &join_ticket], &[]);
    // The node does not trust the relay's certificate, and has no other path.
    eventually("the node to report that no peer is reachable", || {
        cluster.log(2).contains("cannot be reached").then_some(())
    });
    cluster.kill(&[2]);
    cluster.spawn_with(
        2,
        &["--bind", ANY_ADDRESS, "--join", &join_ticket],
        &[("SSL_CERT_FILE", &trusted)],
    );
    cluster.wait_complete();
    transfer_image(&cluster, "there", 1, 2);
    assert_eq!(path(&cluster, 1, 2).as_deref(), Some("relay"));
}
