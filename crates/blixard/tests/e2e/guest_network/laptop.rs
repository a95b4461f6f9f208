//! A laptop in the private network. `cargo xtask service` tests the real `sudo` and `resolvectl`.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;

use blixard_lab::{Family, Link, Nat};
use nix::sys::signal::{Signal, kill};

use super::bench::{Guest, connect, echoes, serve_outside};
use crate::cluster::{Cluster, Plan};
use crate::nat::new_lab;
use crate::program::session::Session;
use crate::program::{Exit, TestEnv, as_text, eventually};

#[test]
fn a_laptop_reaches_guests_through_any_node_until_it_loses_its_role() {
    let (mut lab, internet) = new_lab(Family::V4);
    let hosts = [(); 3].map(|()| lab.host(internet, Link::default()).unwrap());
    let home = lab.home(internet, Nat::Symmetric).unwrap();
    let laptop = lab.host(home.inside, Link::default()).unwrap();
    let served = lab.on(laptop, serve_outside).unwrap();
    let mut cluster = Cluster::on_hosts(Plan::qemu(3), lab, &hosts).started();
    let [mut web] = Guest::start(&cluster, ["web --node 1"]);
    let server = SocketAddr::new(web.address.parse().unwrap(), 7);

    // The real program would change the resolver of the machine that runs the test.
    let alice = TestEnv::new();
    let resolvectl = alice.write("resolvectl", "#!/bin/sh\necho \"$@\" >>resolvectl.log\n");
    std::fs::set_permissions(resolvectl, PermissionsExt::from_mode(0o755)).unwrap();
    let key = alice.run(&["client", "id", "-o", "name"]).succeeds().stdout;
    cluster
        .line(&format!("cluster grant {key} --role operator --name alice"))
        .succeeds();
    let join = |cluster: &Cluster, host, node| {
        let mut command = alice.command(&["net", "connect", "--addr", &cluster.registry(node)]);
        command.env("PATH", as_text(&alice.path("")));
        let mut session = cluster.on_lab_host(host, || Session::start_command(command));
        session.sees("in the private network, through node");
        session
    };
    let session = join(&cluster, laptop, 3);
    let to_web = |cluster: &Cluster, host| cluster.on_lab_host(host, || connect(server)).ok();
    let (stream, address) = eventually("a connection to the guest", || to_web(&cluster, laptop));
    let gateway = format!("10.{}.0.1", address.split('.').nth(1).unwrap());
    let calls = std::fs::read_to_string(alice.path("resolvectl.log")).unwrap();
    assert!(
        calls.contains(" ~internal\n") && calls.contains(&gateway),
        "{calls}"
    );
    let answer = cluster.on_lab_host(laptop, || {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        let mut answer = vec![0; 512];
        socket
            .set_read_timeout(Some(crate::program::TIMEOUT))
            .unwrap();
        socket
            .send_to(
                b"id\x01\0\0\x01\0\0\0\0\0\0\x03web\x08internal\0\0\x01\0\x01",
                (&*gateway, 53),
            )
            .unwrap();
        let length = socket.recv(&mut answer).unwrap();
        <[u8; 4]>::try_from(&answer[length - 4..length]).unwrap()
    });
    assert_eq!(std::net::IpAddr::from(answer), server.ip());

    // Guests are hostile, so they cannot connect to the laptop.
    web.run(&format!(
        "probe flood {address} 9000 3 1; echo | nc -w 2 {address} 9000"
    ));
    assert_eq!(served.load(std::sync::atomic::Ordering::SeqCst), 0);

    cluster
        .line("vm set web --isolate --allow client=alice:7")
        .succeeds();
    assert!(echoes(&stream));
    assert!(
        cluster
            .on_lab_host(laptop, || connect(SocketAddr::new(server.ip(), 80)))
            .is_err()
    );
    kill(cluster.router(3).unwrap(), Signal::SIGKILL).unwrap();
    assert!(echoes(&stream));
    cluster.kill(&[3]);
    assert!(echoes(&stream));

    // A second session of the same key ends the first, and has the same address.
    let second = join(&cluster, hosts[2], 2);
    session.ends_with(Exit::Conflict);
    assert_eq!(
        eventually("a connection from the second host", || to_web(
            &cluster, hosts[2]
        ))
        .1,
        address
    );
    cluster
        .line(&format!("cluster grant {key} --role viewer --name alice"))
        .succeeds();
    second.ends_with(Exit::Refused);
    for host in [laptop, hosts[2]] {
        let devices = cluster
            .on_lab_host(host, || {
                std::fs::read_to_string("/proc/thread-self/net/dev")
            })
            .unwrap();
        assert!(!devices.contains("blixard"), "{devices}");
    }
}
