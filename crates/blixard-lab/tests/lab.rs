//! Tests of the lab: checks each kind of NAT, firewall and link by sending packets through it. Needs root.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test fails by panicking, and says what it measured"
)]

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_lab::{Cut, Family, Firewall, Host, Lab, Link, Nat};

/// Time limit for packets that must arrive, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a packet is sent again, or a missing one counts as lost.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

fn v4(lab: &Lab, host: Host) -> IpAddr {
    lab.ipv4(host).unwrap().into()
}

/// Opens a UDP socket on a host.
fn socket(lab: &Lab, host: Host, port: u16) -> UdpSocket {
    lab.on(host, || {
        let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
        socket.set_read_timeout(Some(RETRY_INTERVAL)).unwrap();
        socket
    })
    .unwrap()
}

/// Sends a message repeatedly until the other socket receives it. Returns the sender's address as the receiver sees it.
#[track_caller]
fn send_until_received(
    from: &UdpSocket,
    to: &UdpSocket,
    at: SocketAddr,
    message: &str,
) -> SocketAddr {
    let deadline = Instant::now() + TIMEOUT;
    let mut received = [0; 64];
    loop {
        from.send_to(message.as_bytes(), at).unwrap();
        while let Ok((length, sender)) = to.recv_from(&mut received) {
            if &received[..length] == message.as_bytes() {
                return sender;
            }
        }
        assert!(Instant::now() < deadline, "{message} was not received");
    }
}

/// Sends a message three times and returns true if it arrives. The wait ends when three marker packets from the `known`
/// socket have arrived, which is allowed to send.
fn is_received(
    message: &str,
    from: &UdpSocket,
    to: &UdpSocket,
    at: SocketAddr,
    known: &UdpSocket,
) -> bool {
    for _ in 0..3 {
        from.send_to(message.as_bytes(), at).unwrap();
    }
    let mut found = false;
    let mut received = [0; 64];
    for round in 0..3 {
        let marker = format!("after {message} {round}");
        let deadline = Instant::now() + TIMEOUT;
        known.send_to(marker.as_bytes(), at).unwrap();
        loop {
            match to.recv_from(&mut received) {
                Ok((length, _)) if &received[..length] == message.as_bytes() => found = true,
                Ok((length, _)) if &received[..length] == marker.as_bytes() => break,
                Ok(_) => {}
                Err(_) => drop(known.send_to(marker.as_bytes(), at).unwrap()),
            }
            assert!(Instant::now() < deadline, "{marker} was not received");
        }
    }
    found
}

/// Tests a kind of NAT. The results are true if all destinations see the same port, if packets from another port of a
/// contacted address are accepted, and if those from another address are accepted.
fn probe(nat: Nat) -> (bool, bool, bool) {
    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(Family::Both).unwrap();
    let [one, other] = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let home = lab.home(internet, nat).unwrap();
    let guest = lab.host(home.inside, Link::default()).unwrap();
    let addresses = [(one, 1000), (one, 2000), (other, 1000)];
    let servers = addresses.map(|(host, port)| {
        (
            socket(&lab, host, port),
            SocketAddr::new(v4(&lab, host), port),
        )
    });

    // Before the first outgoing packet, the NAT accepts none. The attempt must not block the port for later.
    let client = socket(&lab, guest, 7001);
    let early = SocketAddr::new(v4(&lab, home.router), 7001);
    servers[2].0.send_to(b"too early", early).unwrap();
    let seen = send_until_received(&client, &servers[0].0, servers[0].1, "hello");
    assert_eq!(
        seen.ip(),
        v4(&lab, home.router),
        "the NAT did not replace the private address"
    );
    let another_port = is_received(
        "from another port",
        &servers[1].0,
        &client,
        seen,
        &servers[0].0,
    );
    let another_address = is_received(
        "from another address",
        &servers[2].0,
        &client,
        seen,
        &servers[0].0,
    );
    let seen_by_others = [1, 2].map(|server: usize| {
        let (socket, address) = &servers[server];
        let seen = send_until_received(&client, socket, *address, "hello");
        send_until_received(socket, &client, seen, "and back");
        seen
    });
    (seen_by_others == [seen; 2], another_port, another_address)
}

#[test]
fn endpoint_independent_nat_accepts_packets_from_every_address() {
    assert_eq!(probe(Nat::EndpointIndependent), (true, true, true));
}

#[test]
fn address_dependent_nat_accepts_packets_from_contacted_addresses() {
    assert_eq!(probe(Nat::AddressDependent), (true, true, false));
}

#[test]
fn port_dependent_nat_accepts_packets_from_contacted_ports_only() {
    assert_eq!(probe(Nat::PortDependent), (true, false, false));
}

#[test]
fn symmetric_nat_uses_a_different_port_for_each_destination() {
    assert_eq!(probe(Nat::Symmetric), (false, false, false));
}

/// Opens a TCP connection from one host to another.
fn tcp(lab: &Lab, from: Host, to: Host, port: u16) -> std::io::Result<TcpStream> {
    let _listener = lab
        .on(to, || TcpListener::bind(("0.0.0.0", port)).unwrap())
        .unwrap();
    let at = SocketAddr::new(v4(lab, to), port);
    lab.on(from, || {
        TcpStream::connect_timeout(&at, Duration::from_secs(2))
    })
    .unwrap()
}

#[test]
fn firewalls_drop_only_the_configured_packets() {
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(Family::V4).unwrap();
    let [one, other] = [(); 2].map(|()| lab.host(lan, Link::default()).unwrap());
    let here = socket(&lab, one, 1000);
    let there = socket(&lab, other, 1000);
    let address_of = |host| SocketAddr::new(v4(&lab, host), 1000);
    send_until_received(&there, &here, address_of(one), "before");

    lab.set_firewall(one, Firewall::NoUdp).unwrap();
    tcp(&lab, one, other, 4000).unwrap();
    tcp(&lab, other, one, 4001).unwrap();
    for (from, to, at) in [
        (&here, &there, address_of(other)),
        (&there, &here, address_of(one)),
    ] {
        // The firewall may report an error to its own host.
        let _ = from.send_to(b"lost", at);
        assert!(
            to.recv(&mut [0; 64]).is_err(),
            "the firewall did not drop UDP"
        );
    }

    lab.set_firewall(one, Firewall::OutgoingOnly).unwrap();
    tcp(&lab, one, other, 4002).unwrap();
    assert!(
        tcp(&lab, other, one, 4003).is_err(),
        "the firewall accepted an incoming connection"
    );
    let client = socket(&lab, one, 1001);
    let server = socket(&lab, other, 1001);
    let client_address = send_until_received(
        &client,
        &server,
        SocketAddr::new(v4(&lab, other), 1001),
        "request",
    );
    send_until_received(&server, &client, client_address, "answer");
    assert!(!is_received(
        "unsolicited",
        &there,
        &client,
        client_address,
        &server
    ));
}

#[test]
fn blocked_hosts_reach_a_third_host_but_not_each_other() {
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(Family::V4).unwrap();
    let hosts = [(); 3].map(|()| lab.host(lan, Link::default()).unwrap());
    let sockets = hosts.map(|host| {
        (
            socket(&lab, host, 1000),
            SocketAddr::new(v4(&lab, host), 1000),
        )
    });
    let [(one, at_one), (other, at_other), (third, at_third)] = &sockets;
    // Each host must know the others' hardware addresses before the block.
    send_until_received(one, other, *at_other, "here");
    send_until_received(other, one, *at_one, "there");
    lab.block_between(hosts[0], hosts[1]).unwrap();
    send_until_received(one, third, *at_third, "from one");
    send_until_received(other, third, *at_third, "from the other");
    assert!(!is_received("lost", one, other, *at_other, third));
    assert!(!is_received("lost, too", other, one, *at_one, third));
}

#[test]
fn cuts_block_one_or_both_directions_until_healed() {
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(Family::V4).unwrap();
    let [one, other] = [(); 2].map(|()| lab.host(lan, Link::default()).unwrap());
    let here = socket(&lab, one, 1000);
    let there = socket(&lab, other, 1000);
    let at_one = SocketAddr::new(v4(&lab, one), 1000);
    let at_other = SocketAddr::new(v4(&lab, other), 1000);
    // Both hosts must know the other's hardware address before the cut.
    send_until_received(&there, &here, at_one, "there");
    send_until_received(&here, &there, at_other, "here");
    for (way, is_outgoing_allowed, is_incoming_allowed) in [
        (Cut::Outgoing, false, true),
        (Cut::Incoming, true, false),
        (Cut::BothWays, false, false),
    ] {
        lab.cut(one, way).unwrap();
        for (from, to, at, passes) in [
            (&here, &there, at_other, is_outgoing_allowed),
            (&there, &here, at_one, is_incoming_allowed),
        ] {
            if passes {
                send_until_received(from, to, at, "passes");
            } else {
                from.send_to(b"lost", at).unwrap();
                let mut received = [0; 64];
                while let Ok(length) = to.recv(&mut received) {
                    assert_ne!(&received[..length], b"lost", "{way:?}");
                }
            }
        }
        lab.heal(one).unwrap();
        send_until_received(&there, &here, at_one, "healed");
        send_until_received(&here, &there, at_other, "healed");
    }
    let mut read_carrier = lab.command(one, Path::new("cat"));
    read_carrier.arg("/sys/class/net/eth0/carrier");
    for (is_up, carrier) in [(false, "0\n"), (true, "1\n")] {
        lab.set_link_up(one, is_up).unwrap();
        assert_eq!(
            String::from_utf8(read_carrier.output().unwrap().stdout).unwrap(),
            carrier,
            "the host does not detect the state of its cable"
        );
    }
    send_until_received(&there, &here, at_one, "plugged in again");
}

#[test]
fn emulated_links_delay_packets_and_lose_the_configured_share() {
    const SENT: usize = 1500;
    const LOSS_PER_MILLE: u16 = 200;
    let delay = Duration::from_millis(60);
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(Family::V4).unwrap();
    let far = lab
        .host(
            lan,
            Link {
                delay,
                ..Link::default()
            },
        )
        .unwrap();
    let poor = lab
        .host(
            lan,
            Link {
                loss_per_mille: LOSS_PER_MILLE,
                ..Link::default()
            },
        )
        .unwrap();
    let near = lab.host(lan, Link::default()).unwrap();
    let at = SocketAddr::new(v4(&lab, near), 1000);
    let server = socket(&lab, near, 1000);

    let client = socket(&lab, far, 1000);
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    let trips: Vec<Duration> = (0..20)
        .map(|trip| {
            let message = format!("trip {trip}");
            let begun = Instant::now();
            let back = send_until_received(&client, &server, at, &message);
            server.send_to(message.as_bytes(), back).unwrap();
            client.recv(&mut [0; 64]).unwrap();
            begun.elapsed()
        })
        .collect();
    let shortest = *trips.iter().min().unwrap();
    println!(
        "a link of {delay:?}: the shortest round trip of {} took {shortest:?}",
        trips.len()
    );
    assert!(shortest >= delay * 2, "{shortest:?}");
    assert!(
        shortest < delay * 4,
        "a round trip of {shortest:?} is not that of the link"
    );

    // Each batch is small enough for all queues, and has arrived before the next one starts.
    let client = socket(&lab, poor, 1001);
    let mut received_count = 0;
    let mut received = [0; 64];
    for batch in 0..SENT / 50 {
        for _ in 0..50 {
            client.send_to(b"counted", at).unwrap();
        }
        let end = format!("end {batch}");
        let deadline = Instant::now() + TIMEOUT;
        client.send_to(end.as_bytes(), at).unwrap();
        loop {
            match server.recv(&mut received) {
                Ok(length) if &received[..length] == end.as_bytes() => break,
                Ok(length) => received_count += usize::from(&received[..length] == b"counted"),
                Err(_) => drop(client.send_to(end.as_bytes(), at).unwrap()),
            }
            assert!(Instant::now() < deadline, "{end} was not received");
        }
    }
    let lost_per_mille = (SENT - received_count) * 1000 / SENT;
    println!("a link that loses {LOSS_PER_MILLE} of 1000: {lost_per_mille} of {SENT} packets");
    // The range is five standard deviations wide on each side.
    assert!(
        (150..=250).contains(&lost_per_mille),
        "{lost_per_mille} of 1000 were lost"
    );
}

#[test]
fn links_keep_their_rate_limit() {
    const BYTES: usize = 4_000_000;
    for delay in [Duration::ZERO, Duration::from_millis(5)] {
        let mut lab = Lab::new().unwrap();
        let lan = lab.segment(Family::V4).unwrap();
        let slow = lab
            .host(
                lan,
                Link {
                    delay,
                    rate_mbit: Some(20),
                    ..Link::default()
                },
            )
            .unwrap();
        let near = lab.host(lan, Link::default()).unwrap();
        let listener = lab
            .on(near, || TcpListener::bind(("0.0.0.0", 1000)).unwrap())
            .unwrap();
        let before = lab.sent_bytes(slow).unwrap();
        let at = SocketAddr::new(v4(&lab, near), 1000);
        let begun = Instant::now();
        let mut client = lab.on(slow, || TcpStream::connect(at).unwrap()).unwrap();
        let receive = std::thread::spawn(move || {
            let mut received = Vec::new();
            listener
                .accept()
                .unwrap()
                .0
                .read_to_end(&mut received)
                .unwrap();
            received.len()
        });
        client.write_all(&vec![7; BYTES]).unwrap();
        drop(client);
        assert_eq!(receive.join().unwrap(), BYTES);
        let took = begun.elapsed();
        let mbit = BYTES as f64 * 8.0 / took.as_secs_f64() / 1e6;
        println!("a link of 20 Mbit/s and {delay:?}: {mbit:.1} Mbit/s");
        assert!(mbit < 22.0, "{mbit:.1} Mbit/s");
        let sent = lab.sent_bytes(slow).unwrap() - before;
        assert!(sent > BYTES as u64, "{sent} bytes were counted");
    }
}

#[test]
fn hosts_have_addresses_of_their_family_only_and_can_be_renumbered() {
    let mut lab = Lab::new().unwrap();
    let new = lab.segment(Family::V6).unwrap();
    let [one, other] = [(); 2].map(|()| lab.host(new, Link::default()).unwrap());
    assert!(lab.ipv4(one).is_err());
    let socket = |host: Host| {
        lab.on(host, || {
            let socket = UdpSocket::bind("[::]:1000").unwrap();
            socket.set_read_timeout(Some(RETRY_INTERVAL)).unwrap();
            socket
        })
        .unwrap()
    };
    let here = socket(one);
    let there = socket(other);
    let address_of = |lab: &Lab, host| SocketAddr::new(lab.ipv6(host).unwrap().into(), 1000);
    assert_eq!(
        send_until_received(&here, &there, address_of(&lab, other), "over IPv6"),
        address_of(&lab, one)
    );
    let before = address_of(&lab, one);
    lab.renumber(one).unwrap();
    assert_ne!(address_of(&lab, one), before);
    assert_eq!(
        send_until_received(&here, &there, address_of(&lab, other), "from elsewhere"),
        address_of(&lab, one)
    );

    let internet = lab.segment(Family::V4).unwrap();
    let server = lab.host(internet, Link::default()).unwrap();
    let home = lab.home(internet, Nat::PortDependent).unwrap();
    let guest = lab.host(home.inside, Link::default()).unwrap();
    let listening = lab
        .on(server, || UdpSocket::bind("0.0.0.0:1000").unwrap())
        .unwrap();
    listening.set_read_timeout(Some(RETRY_INTERVAL)).unwrap();
    let client = lab
        .on(guest, || UdpSocket::bind("0.0.0.0:1000").unwrap())
        .unwrap();
    let at = SocketAddr::new(v4(&lab, server), 1000);
    assert_eq!(
        send_until_received(&client, &listening, at, "at home").ip(),
        v4(&lab, home.router)
    );
    lab.renumber(guest).unwrap();
    lab.renumber(home.router).unwrap();
    assert_eq!(
        send_until_received(&client, &listening, at, "elsewhere").ip(),
        v4(&lab, home.router)
    );
}

fn namespaces() -> String {
    String::from_utf8(
        Command::new("ip")
            .args(["netns", "list"])
            .output()
            .unwrap()
            .stdout,
    )
    .unwrap()
}

#[test]
fn namespaces_are_removed_even_after_a_kill() {
    let mut lab = Lab::new().unwrap();
    let lan = lab.segment(Family::Both).unwrap();
    let host = lab.host(lan, Link::default()).unwrap();
    let mut process = lab
        .command(host, Path::new("sleep"))
        .arg("600")
        .spawn()
        .unwrap();
    let own = format!("blixard-lab-{}-", std::process::id());
    let names: Vec<String> = namespaces()
        .split_whitespace()
        .filter(|name| name.starts_with(&own))
        .map(str::to_owned)
        .collect();
    assert!(names.len() >= 2, "{names:?}");
    drop(lab);
    process.wait().unwrap();

    // Simulates a killed process: a namespace with its process id, and a process that still runs there.
    let mut owner = Command::new("sleep").arg("600").spawn().unwrap();
    let name = format!("blixard-lab-{}-0-0", owner.id());
    assert!(
        Command::new("ip")
            .args(["netns", "add", &name])
            .status()
            .unwrap()
            .success()
    );
    let mut process = Command::new("ip")
        .args(["netns", "exec", &name, "sleep", "600"])
        .spawn()
        .unwrap();
    // The process must be inside before the owner ends, because each new lab then removes the namespace.
    let namespace = |process: u32| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let outside = namespace(std::process::id());
    let deadline = Instant::now() + TIMEOUT;
    while namespace(process.id()) == outside {
        assert!(
            Instant::now() < deadline,
            "the process did not enter {name}"
        );
        std::thread::yield_now();
    }
    owner.kill().unwrap();
    owner.wait().unwrap();
    drop(Lab::new().unwrap());
    assert!(!namespaces().contains(&name), "{name} is still there");
    assert!(!process.wait().unwrap().success());
}

#[test]
fn routers_open_ports_requested_by_hosts_inside() {
    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(Family::V4).unwrap();
    let outside_host = lab.host(internet, Link::default()).unwrap();
    let home = lab.home(internet, Nat::Symmetric).unwrap();
    let guest = lab.host(home.inside, Link::default()).unwrap();
    let outside = lab.enable_port_mapping(home).unwrap();
    let listening = socket(&lab, guest, 7000);
    let client = socket(&lab, guest, 0);
    let [a, b, c, _] = lab.ipv4(guest).unwrap().octets();
    // NAT-PMP request for a UDP port, 7000 inside and outside, for a minute.
    let request = [0, 1, 0, 0, 0x1b, 0x58, 0x1b, 0x58, 0, 0, 0, 60];
    let deadline = Instant::now() + TIMEOUT;
    let mut answer = [0; 16];
    loop {
        client
            .send_to(&request, SocketAddr::from(([a, b, c, 1], 5351)))
            .unwrap();
        match client.recv(&mut answer) {
            Ok(16) => break,
            _ => assert!(Instant::now() < deadline, "the router does not answer"),
        }
    }
    assert_eq!(
        answer[..4],
        [0, 129, 0, 0],
        "the router opens no port: {answer:?}"
    );
    let port = u16::from_be_bytes([answer[10], answer[11]]);
    let from = send_until_received(
        &socket(&lab, outside_host, 7000),
        &listening,
        (outside, port).into(),
        "hello",
    );
    assert_eq!(from.ip(), v4(&lab, outside_host));
}
