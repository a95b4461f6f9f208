//! A cluster found by its DNS name. A real name server serves the records.

use std::net::UdpSocket;
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::cluster::{Cluster, Plan};
use crate::program::{Exit, eventually, free_port};

/// Name server on loopback, killed when this value is dropped.
struct NameServer {
    address: String,
    child: Child,
}

impl NameServer {
    /// Serves TXT records for one name.
    fn start(name: &str, values: &[&str]) -> Self {
        let port = free_port("127.0.0.1");
        let options = [
            "--conf-file=/dev/null",
            "--keep-in-foreground",
            "--user=root",
            "--pid-file=",
            "--no-resolv",
            "--no-hosts",
        ];
        let child = Command::new("dnsmasq")
            .args(options)
            .args([
                "--listen-address=127.0.0.1",
                "--bind-interfaces",
                &format!("--port={port}"),
            ])
            .args(
                values
                    .iter()
                    .map(|value| format!("--txt-record={name},{value}")),
            )
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("dnsmasq is installed by `cargo xtask setup`");
        let address = format!("127.0.0.1:{port}");
        eventually("a name server", || {
            UdpSocket::bind(&address).is_err().then_some(())
        });
        Self { address, child }
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
    }
}

#[test]
fn cluster_is_found_by_its_dns_name() {
    let mut cluster = Cluster::planned(Plan::fake(2));
    cluster.spawn(1);
    cluster.wait_ready(1);
    let records = cluster
        .ask(1, &["cluster", "dns-record", "cluster.test"])
        .unwrap();
    assert_eq!(records[0]["name"], "_blixard.cluster.test.");
    let value = cluster
        .run(1, &["cluster", "dns-record", "cluster.test", "-o", "name"])
        .succeeds()
        .stdout;
    assert_eq!(records[0]["value"], json!(value.trim()));
    let zone = cluster
        .run(1, &["cluster", "dns-record", "cluster.test"])
        .succeeds()
        .stdout;
    assert_eq!(
        zone,
        format!(
            "_blixard.cluster.test. 300 IN TXT \"{}\" ; node 1\n",
            value.trim()
        )
    );

    // Unrelated records under the same name do no harm.
    let server = NameServer::start("_blixard.cluster.test", &["v=spf1 -all", value.trim()]);
    let name = format!("dns:cluster.test@{}", server.address);
    let status = cluster
        .run_without_node(1, &["cluster", "status", "--addr", &name, "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(status["nodes"][0]["id"], 1);

    let data_dir = cluster.data_dir(2);
    let here = [
        "--id",
        "2",
        "--bind",
        cluster.address(2),
        "--data-dir",
        data_dir.to_str().unwrap(),
    ];
    let explain = [
        &["cluster", "join", "--explain", "--peers", &name][..],
        &here,
    ]
    .concat();
    let output = cluster.run_without_node(2, &explain).succeeds().stdout;
    assert!(
        output.contains(&name) && output.contains("would let this node in"),
        "{output}"
    );
    let unknown = format!("dns:unknown.test@{}", server.address);
    let explain = [
        &["cluster", "join", "--explain", "--peers", &unknown][..],
        &here,
    ]
    .concat();
    let output = cluster
        .run_without_node(2, &explain)
        .ends_with(Exit::Unreachable);
    assert!(
        output.stdout.contains("_blixard.unknown.test."),
        "{output:?}"
    );

    cluster.spawn_with(2, &["--peers", &name], &[]);
    cluster.wait_complete();
}
