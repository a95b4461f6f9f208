//! A guest resolves what its host does, and its peers see one port for each of its sockets.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use blixard_lab::{Family, Link};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::bench::Guest;
use super::on_host;
use crate::cluster::{Cluster, Plan};
use crate::nat::new_lab;
use crate::program::TIMEOUT;

const NO_SUCH_NAME: u8 = 3;
const REFUSED: u8 = 5;

/// Answers queries with the last byte of an address, or with the code of a failure.
fn serve(socket: UdpSocket, lookup: fn(&str) -> Result<u8, u8>) {
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let (head, question) = buffer[..length].split_at(12);
            let labels = question[1..question.len() - 5].iter();
            let name =
                String::from_iter(labels.map(|byte| if *byte < 32 { '.' } else { *byte as char }));
            let found = lookup(&name);

            let counts = [0, 1, 0, found.is_ok().into(), 0, 0, 0, 0];
            let flags = [0x81, 0x80 | found.err().unwrap_or(0)];
            let mut answer = [&head[..2], &flags, &counts, question].concat();
            if let Ok(last) = found {
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 203, 0, 113, last]);
            }
            socket.send_to(&answer, client).unwrap();
        }
    });
}

/// Gives this thread, and the nodes that it starts, other files in `/etc`.
fn replace_files(cluster: &Cluster, files: [(&str, &str); 2]) {
    const NONE: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).unwrap();
    for (name, content) in files {
        let own = cluster.env.write(name, content);
        let path = format!("/etc/{name}");
        mount(
            Some(own.as_str()),
            path.as_str(),
            NONE,
            MsFlags::MS_BIND,
            NONE,
        )
        .unwrap();
    }
}

#[test]
fn a_guest_resolves_what_its_host_does_and_keeps_its_port() {
    let (mut lab, internet) = new_lab(Family::Both);
    let [host, server] = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let server_address = lab.ipv4(server).unwrap();
    let bind = |port: u16| {
        lab.on(server, || UdpSocket::bind(("::", port)))
            .unwrap()
            .unwrap()
    };
    let public_resolver = bind(53);
    let peers = [9000, 9001, 9002].map(bind);
    let mut cluster = Cluster::on_hosts(Plan::qemu(1), lab, &[host]);

    on_host(&cluster, 1, "ip address add fe80::53/64 dev eth0 nodad");
    let own_resolver = cluster.on_host(1, || UdpSocket::bind("[::]:53")).unwrap();
    serve(own_resolver, |name| match name {
        "git.corp.internal" => Ok(1),
        "printer.lan" => Ok(2),
        "example.org" => Err(REFUSED),
        "slow.example.org" => {
            // The other resolver denies this name long before.
            std::thread::sleep(Duration::from_millis(2500));
            Ok(3)
        }
        _ => Err(NO_SUCH_NAME),
    });
    serve(public_resolver, |name| match name {
        "example.org" => Ok(4),
        _ => Err(NO_SUCH_NAME),
    });
    let resolvers = format!("search lan\nnameserver fe80::53%eth0\nnameserver {server_address}\n");
    let hosts = "127.0.0.1 localhost attic\n203.0.113.5 NAS\n10.1.2.3 lab\n";
    replace_files(&cluster, [("resolv.conf", &resolvers), ("hosts", hosts)]);
    cluster.spawn(1);
    cluster.wait_ready(1);
    let [mut web] = Guest::start(&cluster, ["web --outbound internet"]);

    for (name, answer) in [
        ("git.corp.internal", "203.0.113.1"),
        ("printer.internal", "203.0.113.2"),
        ("printer.", "203.0.113.2"),
        ("slow.example.org", "203.0.113.3"),
        ("example.org", "203.0.113.4"),
        ("nas.internal", "203.0.113.5"),
        ("nothing.internal", "NXDOMAIN"),
        // The guest may reach neither of these.
        ("attic.internal", "NXDOMAIN"),
        ("lab.internal", "NXDOMAIN"),
    ] {
        web.says(&format!("nslookup -type=a -timeout=10 {name}"), answer);
    }

    cluster.line("vm set web --outbound all").succeeds();
    web.says("nslookup -type=a lab.internal", "10.1.2.3");
    web.run(&format!("probe flood {server_address} 9000 3 3"));
    let source_of = |peer: &UdpSocket| {
        peer.set_read_timeout(Some(TIMEOUT)).unwrap();
        peer.recv_from(&mut [0; 64]).unwrap().1
    };
    let sources = BTreeSet::from_iter(peers.iter().map(source_of));
    assert_eq!(sources.len(), 1, "{sources:?}");
}
