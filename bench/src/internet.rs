//! Measures the transfer of an image between two hosts over the internet, compared with plain TCP with BBR and with
//! CUBIC on the same hosts.

use super::Request;
use super::samples::{Goal, Results, Samples};
use super::transfer::{IMAGE, copies, import_random};
use anyhow::{Context, Result, ensure};
use blixard_lab::{Family, Host, Lab, Link};
use nix::sys::socket::{setsockopt, sockopt::TcpCongestion};
use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xtask::cluster::{Cluster, JoinMode};

/// Round trip time between two hosts. Each of the four links on the way adds a quarter.
const ROUND_TRIP: Duration = Duration::from_millis(50);
const RATE_MBIT: u32 = 200;
/// Name of a path, lost frames per thousand on each of the two links in one direction, and the depth of each link's
/// buffer in milliseconds.
const PATHS: [(&str, u16, u64); 3] = [
    ("no loss", 0, 50),
    ("1 % loss", 5, 50),
    ("shallow buffer", 0, 2),
];
/// Size of a small cloud image.
const IMAGE_MIB: u32 = 256;
/// Time after which TCP stops sending. With packet loss, CUBIC would need a quarter of an hour for the image.
const TCP_TIME_MAX: Duration = Duration::from_secs(15);
/// Lowest allowed speed, as a fraction of the speed of TCP with BBR.
const GOAL_FRACTION: f64 = 0.9;
const NODE_PORT: u16 = 7001;
const TCP_PORT: u16 = 5001;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut results = Results::default();
    for (path, loss_per_mille, queue_ms) in PATHS {
        let of = |what: &str| Samples::of(&format!("{path}: {what}"), "MiB/s");
        let [mut ours, mut bbr, mut cubic] =
            ["image transfer", "TCP with BBR", "TCP with CUBIC"].map(of);
        for run in 1..=request.runs {
            let queue = Some(Duration::from_millis(queue_ms));
            let link = Link {
                delay: ROUND_TRIP / 4,
                loss_per_mille,
                rate_mbit: Some(RATE_MBIT),
                queue,
            };
            let (lab, hosts, mut cluster) = far_apart(request, link, "fake")?;
            for (name, samples) in [("bbr", &mut bbr), ("cubic", &mut cubic)] {
                samples.add(measure_tcp(&lab, hosts[0], hosts[1], name)?);
            }
            import_random(&cluster, run, IMAGE_MIB)?;
            let begun = copies(&mut cluster, IMAGE, 2)?;
            ours.add(f64::from(IMAGE_MIB) / begun.elapsed().as_secs_f64());
            cluster.shut_down()?;
            println!(
                "bench: run {run}: {}",
                Samples::newest_values(&[&ours, &bbr, &cubic])
            );
        }
        let what = format!("{path}: image transfer, as a fraction of TCP with BBR");
        results
            .goals
            .extend(Goal::at_least(&what, ours.ratio(&bbr), GOAL_FRACTION));
        results.all.extend([ours, bbr, cubic]);
    }
    Ok(results)
}

/// Starts two nodes on simulated hosts of their own, each behind the given link. An image gets only one copy.
pub(super) fn far_apart(
    request: &Request,
    link: Link,
    hypervisor: &str,
) -> Result<(Arc<Lab>, Vec<Host>, Cluster)> {
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    let hosts: Vec<Host> = (0..2)
        .map(|_| lab.host(internet, link))
        .collect::<Result<_>>()?;
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", hypervisor);
    cluster.set("BLIXARD_CLUSTER_COPIES", "1");
    for (node, host) in (1..).zip(&hosts) {
        cluster.assign_host(node, &lab, *host, NODE_PORT)?;
        cluster.start(
            node,
            &if node == 1 {
                JoinMode::NewCluster
            } else {
                JoinMode::Peer(1)
            },
        )?;
    }
    Ok((lab, hosts, cluster))
}

/// Measures the speed of one TCP connection between two hosts, in MiB per second.
fn measure_tcp(lab: &Lab, from: Host, to: Host, algorithm: &str) -> Result<f64> {
    let place = SocketAddr::new(lab.ipv4(to)?.into(), TCP_PORT);
    let listener = lab.on(to, || TcpListener::bind(place))?.context("listen")?;
    let receiving = std::thread::spawn(move || -> std::io::Result<u64> {
        let (mut stream, _) = listener.accept()?;
        let mut buffer = vec![0; 1 << 18];
        let mut received = 0;
        loop {
            match stream.read(&mut buffer)? {
                0 => return Ok(received),
                bytes => received += bytes as u64,
            }
        }
    });
    let mut sending = lab
        .on(from, || TcpStream::connect(place))?
        .context("connect")?;
    let name = OsString::from(algorithm);
    setsockopt(&sending, TcpCongestion, &name)
        .with_context(|| format!("use {algorithm}, which the kernel must support"))?;
    let begun = Instant::now();
    let mut sent_mib = 0;
    while sent_mib < IMAGE_MIB && begun.elapsed() < TCP_TIME_MAX {
        sending.write_all(&[7; 1 << 20])?;
        sent_mib += 1;
    }
    drop(sending);
    let received = receiving
        .join()
        .expect("the receiver does not panic")
        .context("receive")?;
    ensure!(
        received == u64::from(sent_mib) << 20,
        "only {received} bytes were received"
    );
    Ok(f64::from(sent_mib) / begun.elapsed().as_secs_f64())
}
