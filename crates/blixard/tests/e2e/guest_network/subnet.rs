//! The subnet of the guests, on a host that has routes into 10.0.0.0/8.

use std::net::SocketAddr;

use blixard_core::ErrorCode;
use blixard_lab::{Family, Link};

use super::bench::{Guest, connect, serve_outside};
use super::on_host;
use crate::cluster::{Cluster, Plan};
use crate::nat::new_lab;
use crate::program::{Exit, eventually};

#[test]
fn the_subnet_avoids_the_routes_of_a_host_and_an_admin_changes_it() {
    let (mut lab, internet) = new_lab(Family::V4);
    let [host, server] = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let server_address = lab.ipv4(server).unwrap();
    lab.on(server, serve_outside).unwrap();
    let cluster = Cluster::on_hosts(Plan::qemu(1), lab, &[host]);
    let add_route = |cluster: &Cluster, network: &str| {
        let script = format!("ip route add {network} via {server_address}");
        on_host(cluster, 1, &script);
    };
    add_route(&cluster, "10.128.0.0/9 table 52");
    let cluster = cluster.started();
    let number_of = |address: &str| address.split('.').nth(1).unwrap().parse::<u8>().unwrap();
    eventually("the report of the host's routes", || {
        let view = cluster.ask(1, &["net", "subnet"])?;
        (number_of(view["free"].as_str()?) < 128).then_some(())
    });

    let [mut web] = Guest::start(&cluster, ["web --publish 8007:7"]);
    let number = number_of(&web.address);
    assert!(number < 128, "{}", web.address);
    assert!(
        !cluster
            .line("doctor --node 1")
            .stdout
            .contains("net subnet")
    );

    // A VPN comes later, with a server in the guests' subnet.
    let hidden = format!("10.{number}.7.7");
    add_route(&cluster, &format!("10.{number}.7.0/24"));
    cluster.on_lab_host(server, || {
        let script = format!("ip address add {hidden}/32 dev lo");
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", &script]).status().unwrap().success());
    });
    let report = cluster.line("doctor --node 1").stdout;
    let route = format!("the route 10.{number}.7.0/24 on eth0");
    assert!(
        report.contains(&route) && report.contains("blixard net subnet"),
        "{report}"
    );
    let request = format!("echo | nc -w 1 {hidden} 9000");
    assert!(!web.run(&request).contains("bytes"));

    cluster
        .line("net subnet 10.0.0.0/16")
        .ends_with(Exit::Usage);
    let refusal = cluster
        .line("net subnet 10.20.0.0/16 -o json")
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::InUse)
        .stderr;
    assert!(refusal.contains("`blixard vm stop` for web"), "{refusal}");
    cluster.line("vm stop web --force").succeeds();
    cluster.line("net subnet 10.20.0.0/16").succeeds();
    cluster.line("vm start web").succeeds();

    let mut web = Guest::open(&cluster, "web", 2);
    web.says("ip -o address show eth0", "10.20.0.2/16");
    web.says("nslookup -type=a web.internal", "10.20.0.2");
    web.says(&format!("echo | nc {hidden} 9000"), "1 bytes");
    assert!(!cluster.log(1).contains("router has failed"));
    let published = SocketAddr::new(cluster.ip(1), 8007);
    cluster.on_host(1, || connect(published)).unwrap();
    assert!(
        !cluster
            .line("doctor --node 1")
            .stdout
            .contains("net subnet")
    );
    assert!(
        cluster
            .line("cluster log")
            .stdout
            .contains("subnet 10.20.0.0/16")
    );
}
