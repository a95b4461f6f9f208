//! A guest on a bridge of its host. `cargo xtask service` tests VLANs, which need an option of the kernel.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use blixard_lab::{Family, Link};

use super::bench::{Guest, connect, echoes};
use super::on_host;
use crate::cluster::{Cluster, Plan};
use crate::nat::new_lab;
use crate::program::eventually;

/// Script for `udhcpc` that also takes the routes of a lease.
const ROUTES: &str = r#"[ $1 = bound ] || exit; ip address add $ip/$mask dev $interface; echo "router=$router."; set -- $staticroutes; while [ $# != 0 ]; do ip route add $1 via $2; shift 2; done"#;

struct DhcpServer(Child);

impl Drop for DhcpServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_guest_joins_the_lan_of_its_host_and_keeps_its_private_card() {
    let (mut lab, lan) = new_lab(Family::V4);
    let [first, second, printer] = [(); 3].map(|()| lab.host(lan, Link::default()).unwrap());
    let own = lab.ipv4(second).unwrap();
    let server = lab.ipv4(printer).unwrap();
    let leased = std::net::Ipv4Addr::from_bits(server.to_bits() & !0xff | 222);
    let bridge = format!(
        "ip link add br0 type bridge; ip address flush eth0; ip link set eth0 master br0
         ip address add {own}/24 dev br0; ip link set br0 up"
    );
    assert!(
        lab.command(second, "sh".as_ref())
            .args(["-ec", &bridge])
            .status()
            .unwrap()
            .success()
    );
    let serve = || {
        let mut dnsmasq = Command::new("dnsmasq");
        dnsmasq.args([
            "--no-daemon",
            "--conf-file=/dev/null",
            "--port=0",
            "--leasefile-ro",
            "--no-ping",
        ]);
        DhcpServer(
            dnsmasq
                .arg(format!("--dhcp-range={leased},{leased}"))
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        )
    };
    let _server = lab.on(printer, serve).unwrap();
    let cluster = Cluster::on_hosts(Plan::qemu(2), lab, &[first, second]).started();

    let refused = cluster
        .line("net create dmz --bridge br0 --vlan 20")
        .succeeds()
        .stderr;
    assert!(
        refused.contains("node 1: this host has no bridge br0")
            && refused.contains("vlan_filtering 1"),
        "{refused}"
    );
    cluster.line("net delete dmz").succeeds();
    let file = cluster.env.write(
        "lan.yaml",
        "networks:\n- {name: lan, bridge: br0}\nvms: []\n",
    );
    assert!(
        cluster
            .line(&format!("apply -f {file}"))
            .succeeds()
            .stdout
            .contains("network lan: created (bridge br0)")
    );
    assert_eq!(
        cluster.ask(1, &["net", "list"]).unwrap()[0]["nodes"],
        serde_json::json!([2])
    );

    let mac = "ip -o link show br0 | grep -o 'ether [^ ]*'";
    on_host(&cluster, 2, &format!("{mac} >{file}"));
    let [mut nas] = Guest::start(&cluster, ["nas --net lan --publish 7007:7@1"]);
    on_host(&cluster, 2, &format!("{mac} | cmp - {file}"));
    let from_lan = || {
        cluster
            .on_lab_host(printer, || connect(SocketAddr::new(leased.into(), 7)))
            .ok()
    };
    let (stream, seen) = eventually("an answer in the LAN", from_lan);
    assert_eq!(seen, server.to_string());
    assert!(
        cluster
            .line("vm explain nas")
            .stdout
            .contains("no usable bridge for network lan")
    );
    assert!(cluster.line("net delete lan").stderr.contains("for nas"));
    assert!(cluster.line("export").stdout.contains("bridge: br0"));

    // The default route leads to the LAN, so the private card has routes for published ports.
    nas.run(&format!("printf '#!/bin/sh\\n%s\\n' '{ROUTES}' >/tmp/routes; chmod +x /tmp/routes; ip link set eth1 up"));
    nas.says("udhcpc -i eth1 -nq -s /tmp/routes", "router=.");
    let published = SocketAddr::new(cluster.ip(1), 7007);
    assert_eq!(
        eventually("the port", || cluster
            .on_lab_host(printer, || connect(published))
            .ok())
        .1,
        "198.19.0.1"
    );

    // A reload of the host's network settings does this.
    on_host(&cluster, 2, &format!("ip link delete br0; {bridge}"));
    assert!(echoes(&stream));

    // The host had no address for a moment. That can end its connections to the other node some seconds later.
    let doctor = || {
        eventually("a report of node 2", || {
            let report = cluster.line("doctor --node 2").stdout;
            report.contains("network lan").then_some(report)
        })
    };
    assert!(doctor().contains("network lan: bridge br0"));

    // Docker does this.
    let policy =
        "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }";
    on_host(
        &cluster,
        2,
        &format!("ip link set br0 type bridge nf_call_iptables 1; nft '{policy}'"),
    );
    assert!(doctor().contains("iptables -I FORWARD -i br0 -o br0 -j ACCEPT"));
    eventually("the port", || {
        cluster.on_lab_host(printer, || connect(published)).ok()
    });
    on_host(
        &cluster,
        2,
        "nft add rule ip filter FORWARD iifname br0 oifname br0 accept",
    );
    assert!(doctor().contains("network lan: bridge br0"));
    assert!(from_lan().is_some());
}
