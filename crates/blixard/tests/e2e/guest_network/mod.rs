//! Real guests in the private network, on hosts of a lab.

pub(crate) mod bench;
mod lan;
mod laptop;
mod names;
mod projects;
mod subnet;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_lab::{Family, Firewall, Link, Nat};
use nix::sys::signal::{Signal, kill};

use crate::cluster::{Cluster, Plan};
use crate::guests::{is_alive, kill_guests, wait_for_process_end};
use crate::nat::{ANY_ADDRESS, new_lab, start_cluster};
use crate::partition::term;
use crate::program::{Exit, GUEST_TIMEOUT, as_text, eventually, eventually_within};
use crate::random::number_in;
use crate::relays::{relay_of, relay_on};
use bench::{Guest, RESOLVED, connect, echoes, serve_outside};

fn on_host(cluster: &Cluster, node: usize, script: &str) {
    assert!(
        cluster.on_host(node, || Command::new("sh")
            .args(["-ec", script])
            .status()
            .unwrap()
            .success()),
        "{script}"
    );
}

fn metric(cluster: &Cluster, node: usize, name: &str) -> u64 {
    let text = cluster.http(node, "/metrics").unwrap().body;
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .unwrap_or_else(|| panic!("no {name}"))
}

#[test]
fn a_guest_reaches_the_outside_but_not_its_host() {
    let (mut lab, internet) = new_lab(Family::Both);
    let [host, server] = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let v4 = lab.ipv4(server).unwrap();
    let v6 = lab.ipv6(server).unwrap();
    let own_v6 = lab.ipv6(host).unwrap();
    let outside = lab.on(server, serve_outside).unwrap();
    let on_own_host = lab.on(host, serve_outside).unwrap();
    let environment = vec![
        ("BLIXARD_ROUTER_RESOLVERS", &*v4.to_string().leak()),
        ("BLIXARD_METRICS_VM_USAGE", "true"),
    ]
    .leak();
    let mut cluster = Cluster::on_hosts(
        Plan {
            environment,
            ..Plan::qemu(1)
        },
        lab,
        &[host],
    )
    .started();
    let own = cluster.ip(1);
    // Docker sets such a policy.
    on_host(
        &cluster,
        1,
        "nft add table inet host; nft 'add chain inet host f { type filter hook forward priority 0; policy drop; }'",
    );
    on_host(
        &cluster,
        1,
        "echo 0 0 >/proc/sys/net/ipv4/ping_group_range; ip address add 192.0.2.8/24 dev lo; ip address add 192.0.2.9/24 dev lo",
    );
    let [mut web] = Guest::start(&cluster, ["web --publish 8007:7"]);

    web.says("ip -o address show eth0", &format!("{}/16", web.address));
    web.says("nslookup -type=a WEB.internal", &web.address.clone());
    web.says(&format!("nslookup {}", web.address), "web.internal");
    web.says("nslookup -type=a example.org", RESOLVED);

    // The server answers only after the guest has ended its direction.
    web.says(
        &format!("head -c 8000000 /dev/zero | nc {v4} 9000"),
        &format!("8000000 bytes from {own}"),
    );
    let counter = |direction| format!("blixard_vm_network_{direction}_bytes_total{{vm=\"web\"}}");
    let sent_bytes = metric(&cluster, 1, &counter("sent"));
    assert!(
        (8_000_000..12_000_000).contains(&sent_bytes),
        "{sent_bytes}"
    );
    let received_bytes = metric(&cluster, 1, &counter("received"));
    assert!((1..2_000_000).contains(&received_bytes), "{received_bytes}");
    web.says(&format!("nc {v4} 9001"), "refused");
    web.says(&format!("probe udp {v4} 9000 5000"), "5000 bytes");
    for bytes in [1472, 1473, 60_000] {
        web.says(&format!("ping -c 1 -s {bytes} {v4}"), "1 packets received");
    }
    eventually("an IPv6 address", || {
        web.run("ip -6 address | grep global | grep -v tent")
            .contains("fd62")
            .then_some(())
    });
    web.says(
        &format!("echo | nc {v6} 9000"),
        &format!("1 bytes from {own_v6}"),
    );
    web.says(&format!("nc {v6} 9001"), "refused");
    web.says(&format!("probe udp {v6} 9000 3000"), "3000 bytes");
    for bytes in [56, 60_000] {
        web.says(&format!("ping6 -c 1 -s {bytes} {v6}"), "1 packets received");
    }

    for address in [
        &own.to_string(),
        &own_v6.to_string(),
        "10.0.2.2",
        "192.0.2.9",
    ] {
        web.says(
            &format!("probe flood {address} 9000 3 1; echo | nc {address} 9000"),
            "refused",
        );
    }
    web.says(&format!("echo | nc {own} 8007"), &own.to_string());
    assert_eq!(on_own_host.load(Ordering::SeqCst), 0);

    // A false source, and each rule, let nothing out.
    let before = outside.load(Ordering::SeqCst);
    let false_source = format!("{}.9.9", web.address.rsplitn(3, '.').last().unwrap());
    web.run(&format!("ip address add {false_source}/32 dev eth0; ip route add {v4} via $(ip route | awk '/^def/ {{ print $3 }}') src {false_source}"));
    web.says(
        &format!("probe udp {v4} 9000 5; ip route del {v4}"),
        "silence",
    );
    cluster.line("vm set web --outbound none").succeeds();
    web.says("nslookup -type=a example.org", "REFUSED");
    web.says("nslookup -type=a nothing.internal", "NXDOMAIN");
    web.says(
        &format!("probe flood {v4} 9000 3 1; echo | nc {v4} 9000"),
        "refused",
    );
    web.says("nslookup -type=a web.internal", &web.address.clone());
    assert_eq!(outside.load(Ordering::SeqCst), before);
    cluster.line("vm set web --outbound all").succeeds();

    // The host's own rules apply to a published port.
    let published = SocketAddr::new(own, 8007);
    on_host(
        &cluster,
        1,
        "nft 'add chain inet host i { type filter hook input priority 0; }'; nft add rule inet host i tcp dport 8007 reject",
    );
    assert!(cluster.on_host(1, || connect(published)).is_err());
    on_host(&cluster, 1, "nft flush ruleset");
    let (local, seen) = cluster
        .on_host(1, || connect((Ipv4Addr::LOCALHOST, 8007).into()))
        .unwrap();
    assert_eq!(seen, "198.19.0.1", "only tunnels may come from 10.0.2.2");
    let taken = cluster
        .on_host(1, || TcpListener::bind("0.0.0.0:8008"))
        .unwrap();
    assert!(
        cluster
            .line("vm set web --publish 8008:7")
            .stdout
            .contains(":8008 of this host cannot be published: it is in use")
    );
    assert!(
        cluster
            .line("doctor --node 1")
            .stdout
            .contains("cannot be published")
    );
    drop(taken);
    eventually("the freed port", || {
        cluster
            .on_host(1, || connect(SocketAddr::new(own, 8008)))
            .ok()
    });

    // The guest needs no node.
    cluster.kill(&[1]);
    assert!(echoes(&local) && cluster.on_host(1, || connect(published)).is_ok());
    cluster.spawn(1);
    cluster.wait_ready(1);
    let mut web = Guest::open(&cluster, "web", 1);
    let first = cluster.router(1).unwrap();
    assert!(echoes(&local));

    kill(first, Signal::SIGKILL).unwrap();
    eventually("the next router", || {
        cluster.on_host(1, || connect(published)).ok()
    });
    assert!(!echoes(&local));
    cluster.line("net restart").succeeds();
    web.says(&format!("echo | nc {v4} 9000"), "1 bytes");
    assert_eq!(metric(&cluster, 1, "blixard_router_starts_total"), 2);

    // A router without guests ends with its node.
    let last = cluster.router(1).unwrap();
    cluster.line("vm delete web").succeeds();
    eventually("a closed port", || {
        cluster.on_host(1, || connect(published)).err()
    });
    cluster.kill(&[1]);
    wait_for_process_end(last);
}

fn sends_large_packets_to_db(web: &mut Guest) {
    web.says("ping -c 1 -s 1500 db.internal", "1 packets received");
    // Each command has a time limit, so the data is sent in parts.
    for _ in 0..number_in("BLIXARD_E2E_ROUNDS").unwrap_or(4).div_ceil(4) {
        web.says(
            "head -c 4194304 /dev/zero | nc db 7 | tr -d '0-9.\\n' | wc -c",
            "4194304",
        );
    }
}

#[test]
fn guests_talk_through_a_relay() {
    let (mut lab, internet) = new_lab(Family::V4);
    let hosts = [(); 2].map(|()| lab.host(internet, Link::default()).unwrap());
    let relay = relay_on(&lab, hosts[0]);
    lab.set_firewall(hosts[1], Firewall::NoUdp).unwrap();
    let mut cluster = Cluster::on_hosts(Plan::qemu(2), lab, &hosts);
    (1..=2).for_each(|node| on_host(&cluster, node, "ip link set eth0 mtu 1280"));
    cluster.spawn_with(
        1,
        &["--bind", ANY_ADDRESS],
        &[("BLIXARD_RELAY_SERVE", &relay)],
    );
    cluster.wait_ready(1);
    eventually("the relay of node 1", || relay_of(&cluster, 1, 1));
    cluster.spawn_with(2, &["--bind", ANY_ADDRESS], &[]);
    cluster.wait_complete();

    let [mut web, _db] = Guest::start(&cluster, ["web --node 1", "db --node 2"]);
    eventually("a path", || {
        web.run("ping -c 1 -W 1 db.internal")
            .contains("1 packets received")
            .then_some(())
    });
    sends_large_packets_to_db(&mut web);
    assert!(
        cluster
            .line("net explain web db:7")
            .succeeds()
            .stdout
            .contains("relay")
    );
}

#[test]
fn guests_behind_nats_talk_by_name_within_their_rules() {
    let (mut lab, internet) = new_lab(Family::V4);
    let mut hosts = vec![lab.host(internet, Link::default()).unwrap()];
    for _ in 0..2 {
        let home = lab.home(internet, Nat::Symmetric).unwrap();
        hosts.push(lab.host(home.inside, Link::default()).unwrap());
    }
    let client = lab.host(internet, Link::default()).unwrap();
    let udp = lab
        .on(client, || UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    let client_address = lab.ipv4(client).unwrap().to_string();
    let mut cluster = start_cluster(Plan::qemu(3), ANY_ADDRESS, lab, &hosts);
    on_host(
        &cluster,
        2,
        "ip link set $(ip route | awk '/^default/ { print $5 }') mtu 1280",
    );
    let [mut web, mut db] = Guest::start(
        &cluster,
        [
            "web --node 2 --label tier=app",
            "db --node 3 --publish 7007:7@1 --publish 7007:7/udp@1",
        ],
    );
    // Both are behind symmetric NATs, so the first node carries their packets.
    eventually("a path", || {
        web.run("ping -c 1 -W 1 db.internal")
            .contains("1 packets received")
            .then_some(())
    });
    web.says("wget -qO- db", "hello from db");
    sends_large_packets_to_db(&mut web);

    // A client of the public host reaches the guest at home.
    let published = SocketAddr::new(cluster.ip(1), 7007);
    udp.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let ask_by_udp = || {
        let mut answer = [0; 64];
        udp.send_to(&[0; 3000], published).unwrap();
        udp.recv(&mut answer)
            .ok()
            .map(|length| String::from_utf8_lossy(&answer[..length]).into_owned())
    };
    assert_eq!(eventually("an answer by UDP", ask_by_udp), client_address);
    let (outside, seen) = cluster.on_lab_host(client, || connect(published)).unwrap();
    assert_eq!(seen, client_address);
    let refused = cluster
        .line("vm set web --publish 7007:80")
        .ends_with(Exit::Conflict);
    assert!(
        refused.stderr.contains("may meet 7007:7/tcp@1 of VM db"),
        "{refused:?}"
    );

    // One connection between the guests lasts through all that follows, until its rule is removed.
    web.run(
        "mkfifo /tmp/in; (exec 3<>/tmp/in; nc db 7 <&3 >/tmp/out; echo cut >>/tmp/out) </dev/null >/dev/null 2>&1 &\n:",
    );
    let mut words = 0;
    let mut still_echoes = |web: &mut Guest| {
        words += 1;
        let ended = format!("grep -xe w{words} -e cut /tmp/out");
        web.run(&format!(
            "echo w{words} 1<>/tmp/in; until {ended}; do sleep 0.1; done"
        )) == format!("w{words}")
    };
    assert!(still_echoes(&mut web));
    let router = cluster.router(3).unwrap();
    db.run(
        "(while sleep 0.3; do nslookup -type=a web.internal; echo $? >>/tmp/dns; done) </dev/null >/dev/null 2>&1 &\n:",
    );
    for _ in 0..number_in("BLIXARD_E2E_ROUNDS").unwrap_or(1) {
        cluster.kill(&[3]);
        cluster.spawn_with(3, &["--bind", ANY_ADDRESS], &[]);
        cluster.wait_ready(3);
        assert!(still_echoes(&mut web) && echoes(&outside) && is_alive(router));
    }
    db = Guest::open(&cluster, "db", 1);
    assert_eq!(
        db.run("until [ -s /tmp/dns ]; do sleep 0.1; done; sort -u /tmp/dns"),
        "0"
    );
    kill(router, Signal::SIGKILL).unwrap();
    assert!(still_echoes(&mut web) && echoes(&outside));

    cluster
        .line("vm set db --isolate --allow tier=app:7 --allow web:7/udp")
        .succeeds();
    web.says("wget -qO- db", "refused");
    assert!(still_echoes(&mut web) && echoes(&outside));
    web.run(&format!(
        "until probe udp {} 7 9 | grep bytes; do :; done",
        db.address
    ));
    db.says(
        &format!("wget -qO- web; probe udp {} 7 9", web.address),
        "hello from web",
    );
    let allowed = cluster.line("net explain web db:7").succeeds().stdout;
    assert!(
        allowed.starts_with("yes: db has the rule tier=app:7/tcp") && allowed.contains("path"),
        "{allowed}"
    );
    let denied = cluster
        .line("net explain web db:80")
        .ends_with(Exit::Failure)
        .stdout;
    assert!(
        denied.contains("no rule allows it") && denied.contains("vm set db --allow web:80/tcp"),
        "{denied}"
    );

    cluster
        .line("vm set db --disallow tier=app:7 --disallow web:7/udp")
        .succeeds();
    assert!(!still_echoes(&mut web));
    web.says(&format!("probe udp {} 7 9", db.address), "silence");
    assert!(echoes(&outside) && eventually("an answer by UDP", ask_by_udp) == client_address);
}

#[test]
fn address_name_and_ports_follow_a_vm_through_a_failover() {
    let (mut lab, lan) = new_lab(Family::V4);
    let hosts = [(); 3].map(|()| lab.host(lan, Link::default()).unwrap());
    let mut cluster = Cluster::on_hosts(Plan::qemu(3), lab, &hosts).started();
    let [first] = Guest::start(&cluster, ["web --node 3 --disk 4M --publish 7007:7@all"]);
    cluster
        .line("vm set web --unset node --ha --rpo 1s")
        .succeeds();
    cluster.wait_for_vm(1, "web", "its protection", |vm| {
        vm["options"]["protection"]["is_protected"] == true
    });
    let answers = |cluster: &Cluster, node| {
        // After the failover, the guest boots first.
        let seen = eventually_within(GUEST_TIMEOUT, "an answer", || {
            cluster
                .on_host(1, || connect(SocketAddr::new(cluster.ip(node), 7007)))
                .ok()
        });
        assert!(seen.1 == cluster.ip(1).to_string() && echoes(&seen.0));
    };
    (1..=3).for_each(|node| answers(&cluster, node));

    // A node without guests keeps the connections of its ports through a restart.
    let (stream, _) = cluster
        .on_host(1, || connect(SocketAddr::new(cluster.ip(2), 7007)))
        .unwrap();
    cluster.kill(&[2]);
    eventually("the loss of node 2", || {
        cluster
            .status(1)
            .filter(|status| status["nodes"][1]["state"] != "ready")
    });
    cluster.spawn(2);
    cluster.wait_complete();
    assert!(echoes(&stream));
    cluster.wait_for_vm(1, "web", "its protection", |vm| {
        vm["options"]["protection"]["is_protected"] == true
    });

    // A quota never refuses a failover.
    cluster
        .line("project set default --vms 0 --memory 1M")
        .succeeds();
    cluster.kill(&[3]);
    kill_guests(&cluster.data_dir(3));
    eventually_within(Duration::from_secs(150), "the failover", || {
        cluster.vm(1, "web").filter(|vm| vm["node"] != 3)
    });
    (1..=2).for_each(|node| answers(&cluster, node));
    let mut web = Guest::open(&cluster, "web", 1);
    assert_eq!(web.address, first.address);
    web.says("nslookup -type=a web.internal", &first.address);
}

#[test]
fn floods_of_one_guest_harm_neither_others_nor_the_cluster() {
    let (mut lab, internet) = new_lab(Family::V4);
    let lossy = Link {
        delay: Duration::from_millis(12),
        loss_per_mille: 5,
        ..Link::default()
    };
    let hosts = [(); 2].map(|()| lab.host(internet, lossy).unwrap());
    let server = lab.host(internet, Link::default()).unwrap();
    let outside = lab.ipv4(server).unwrap();
    lab.on(server, serve_outside).unwrap();
    on_lab_host_without_icmp(&lab, server);
    let cluster = Cluster::on_hosts(Plan::qemu(2), lab, &hosts).started();
    let [mut loud, mut quiet] = Guest::start(
        &cluster,
        ["loud --node 1", "quiet --node 2 --publish 7007:7@1"],
    );
    let before = term(&cluster, 1);
    let packets = number_in("BLIXARD_E2E_ROUNDS").unwrap_or(20) * 1000;
    let (mut stream, seen) = eventually("a connection", || {
        cluster
            .on_host(1, || connect((Ipv4Addr::LOCALHOST, 7007).into()))
            .ok()
    });
    assert_eq!(seen, "198.19.0.1");

    loud.run(&format!("probe flood {} 9 {packets} 1", quiet.address));
    loud.run(&format!("probe flood {outside} 10000 {packets} 50000"));
    let files = std::fs::read_dir(format!("/proc/{}/fd", cluster.router(1).unwrap()))
        .unwrap()
        .count();
    assert!(
        (1000..2 * 16_384 + 100).contains(&files),
        "the router has {files} descriptors"
    );

    let mut answer = vec![0; 20_000];
    stream
        .write_all(&[7; 20_000])
        .and_then(|()| stream.read_exact(&mut answer))
        .unwrap();
    assert_eq!(answer, [7; 20_000]);
    quiet.says("wget -qO- loud", "hello from loud");
    assert!(metric(&cluster, 2, "blixard_guest_received_bytes_total") > packets * 30);
    assert_eq!(
        metric(
            &cluster,
            1,
            "blixard_guest_packets_dropped_total{reason=\"unreachable\"}"
        ),
        0
    );
    assert_eq!(term(&cluster, 1), before);
}

/// Keeps a host from refusing datagrams, which would end their flows.
fn on_lab_host_without_icmp(lab: &blixard_lab::Lab, host: blixard_lab::Host) {
    let rules = "table ip quiet { chain out { type filter hook output priority 0; meta l4proto icmp drop; }; }";
    assert!(
        lab.command(host, "nft".as_ref())
            .arg(rules)
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn a_host_without_a_router_falls_back_and_refuses_rules() {
    let programs = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/bin/false", programs.path().join("nft")).unwrap();
    let path = format!(
        "{}:{}",
        as_text(programs.path()),
        std::env::var("PATH").unwrap()
    );
    let cluster = Cluster::in_lab(Plan {
        environment: vec![("PATH", &*path.leak())].leak(),
        ..Plan::qemu(1)
    });
    let [mut web] = Guest::start(&cluster, ["web --publish 8007:7"]);
    web.says("ip -o address show eth0", "10.0.2.15/24");
    assert_eq!(
        web.address, "",
        "the status shows an address that the guest lacks"
    );
    for result in ["vm start web", "vm list", "vm status web"].map(|line| cluster.line(line)) {
        let printed = result.stdout + &result.stderr;
        assert!(printed.contains("without its private network"), "{printed}");
    }
    assert!(
        cluster
            .on_host(1, || connect((Ipv4Addr::LOCALHOST, 8007).into()))
            .is_ok()
    );

    let doctor = cluster.line("doctor --node 1").stdout;
    assert!(
        doctor.contains("cannot run the router") && doctor.contains("nftables"),
        "{doctor}"
    );
    assert!(
        cluster
            .line("net explain web web:7")
            .ends_with(Exit::Failure)
            .stdout
            .contains("node 1 has no router")
    );
    let waiting = cluster.line("vm create db --image probe --memory 160M --isolate --timeout 3s");
    assert!(
        waiting
            .stderr
            .contains("has no router for the rules and ports"),
        "{waiting:?}"
    );
    cluster.line("vm delete db").succeeds();

    // The host is repaired, but the guest keeps its network until its restart.
    std::fs::remove_file(programs.path().join("nft")).unwrap();
    cluster.line("net restart").succeeds();
    assert!(
        cluster
            .line("vm set web --outbound none")
            .stdout
            .contains("started without a router, so it has no rules")
    );
    assert!(
        cluster
            .line("doctor --node 1")
            .stdout
            .contains("`blixard vm restart web`")
    );
    cluster.line("vm restart web").succeeds();
    let mut web = Guest::open(&cluster, "web", 2);
    web.says("ip -o address show eth0", &web.address.clone());
    assert!(
        cluster
            .on_host(1, || connect((Ipv4Addr::LOCALHOST, 8007).into()))
            .is_ok()
    );
}
