//! Measures how hosts reach each other behind all kinds of NATs and firewalls. For each pair of kinds there are two
//! nodes, and a public node that both use for joining and as a relay.
//!
//! The time starts with the second of the two nodes. It is taken when the first node has an answer from the second, and
//! again when packets between them travel directly.

use super::Request;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result};
use blixard_lab::{Family, Firewall, Host, Lab, Link, Nat, Segment};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xtask::cluster::{Cluster, JoinMode, array, text, unsigned};

const PORT: u16 = 7001;
const RELAY_PORT: u16 = 3340;
/// Longest wait for the first answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for a direct path after that.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(12);

/// Kind of network that a host is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Network {
    Public,
    Home(Nat),
    NoUdp,
}

const NETWORKS: [(&str, Network); 6] = [
    ("public", Network::Public),
    (
        "endpoint-independent",
        Network::Home(Nat::EndpointIndependent),
    ),
    ("address-dependent", Network::Home(Nat::AddressDependent)),
    ("port-dependent", Network::Home(Nat::PortDependent)),
    ("symmetric", Network::Home(Nat::Symmetric)),
    ("no UDP", Network::NoUdp),
];

/// Returns true when packets can travel directly between the hosts. A symmetric NAT uses unpredictable ports. A NAT
/// that only accepts known ports rejects packets from them (RFC 5128, section 3.3).
fn can_be_direct(one: Network, other: Network) -> bool {
    let symmetric = Network::Home(Nat::Symmetric);
    let is_impossible = |one, other| {
        one == Network::NoUdp
            || one == symmetric
                && matches!(other, Network::Home(Nat::PortDependent | Nat::Symmetric))
    };
    !is_impossible(one, other) && !is_impossible(other, one)
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    let mut answered = (0, 0);
    let mut direct = (0, 0);
    for (number, (name, network)) in NETWORKS.into_iter().enumerate() {
        for (other_name, other) in NETWORKS.into_iter().skip(number) {
            let [mut answer, mut path] = ["first answer", "direct path"]
                .map(|what| Samples::of(&format!("{name} and {other_name}: {what}"), "ms"));
            for _ in 0..request.runs {
                let (first, second) = measure(request, [network, other])
                    .with_context(|| format!("connect {name} and {other_name}"))?;
                let ms = |time: Duration| time.as_secs_f64() * 1000.0;
                first.into_iter().for_each(|time| answer.add(ms(time)));
                second.into_iter().for_each(|time| path.add(ms(time)));
                answered = (answered.0 + u32::from(first.is_some()), answered.1 + 1);
                if can_be_direct(network, other) {
                    direct = (direct.0 + u32::from(second.is_some()), direct.1 + 1);
                }
            }
            println!("bench: {}", Samples::newest_values(&[&answer, &path]));
            results.all.extend([answer, path]);
        }
    }
    let share = |(found, all): (u32, u32)| Some(f64::from(found) / f64::from(all) * 100.0);
    results.goals.extend(Goal::at_least(
        "connected pairs, in percent",
        share(answered),
        100.0,
    ));
    results.goals.extend(Goal::at_least(
        "direct paths among pairs that allow them, in percent",
        share(direct),
        100.0,
    ));
    Ok(results)
}

fn host(lab: &mut Lab, internet: Segment, network: Network) -> Result<Host> {
    let segment = match network {
        Network::Home(nat) => lab.home(internet, nat)?.inside,
        Network::Public | Network::NoUdp => internet,
    };
    let host = lab.host(segment, Link::default())?;
    if network == Network::NoUdp {
        lab.set_firewall(host, Firewall::NoUdp)?;
    }
    Ok(host)
}

/// Measures the time until the first answer and until a direct path. Each is `None` when the wait timed out.
fn measure(
    request: &Request,
    networks: [Network; 2],
) -> Result<(Option<Duration>, Option<Duration>)> {
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    let public = lab.host(internet, Link::default())?;
    let hosts = [
        public,
        host(&mut lab, internet, networks[0])?,
        host(&mut lab, internet, networks[1])?,
    ];
    let relay = format!("http://{}:{RELAY_PORT}/", lab.ipv4(public)?);
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    for (node, host) in (1..).zip(hosts) {
        cluster.assign_host(node, &lab, host, PORT)?;
    }
    cluster.set("BLIXARD_RELAY_SERVE", &relay);
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.unset("BLIXARD_RELAY_SERVE");
    cluster.wait_for("the relay", |cluster| {
        let view = cluster.ask_json(1, &["cluster", "status"])?;
        text(&view, "/nodes/0/relay_url").map(drop)
    })?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.wait_for("the first node of the pair", |cluster| {
        cluster.ask_json(2, &["cluster", "status"])
    })?;

    let begun = Instant::now();
    cluster.start(3, &JoinMode::Peer(1))?;
    let ask = |cluster: &Cluster| cluster.ask_json(2, &["peer", "ping", "3", "--count", "1"]);
    let answered = cluster
        .wait_at_most(ANSWER_TIMEOUT, "an answer", ask)
        .ok()
        .map(|_| begun.elapsed());
    request.interrupt.check()?;
    let look = |cluster: &Cluster| {
        let peers = cluster.ask_json(2, &["peer", "list"])?;
        let peer = array(&peers, "")?
            .iter()
            .find(|peer| unsigned(peer, "/node").is_ok_and(|node| node == 3));
        let path = text(peer.context("node 3 is not a peer")?, "/path")?;
        anyhow::ensure!(
            path.starts_with("direct") || path == "lan",
            "the path is {path}"
        );
        Ok(())
    };
    let direct = cluster
        .wait_at_most(DIRECT_TIMEOUT, "a direct path", look)
        .ok()
        .map(|()| begun.elapsed());
    request.interrupt.check()?;
    cluster.shut_down()?;
    Ok((answered, direct))
}
