//! Voters with long round-trip times, packet loss and full links.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use blixard_lab::{Family, Lab, Link};
use nix::sys::socket::{setsockopt, sockopt::TcpCongestion};

use crate::cluster::{Cluster, Plan};
use crate::partition::term;
use crate::program::eventually;
use crate::random::number_in;
use crate::writer::{AckedWrites, Writer};

/// Duration of the sequential writes in seconds, unless `BLIXARD_E2E_SECONDS` is set. Each write takes several round
/// trips: to the leader, to a majority, and until this node has applied it.
const SECONDS: u64 = 30;
/// Round trip between two hosts. It passes four links.
const ROUND_TRIP: Duration = Duration::from_millis(300);

#[test]
fn latency_and_packet_loss_cause_no_election() {
    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(Family::V4).unwrap();
    // 5 % of the packets from host to host are lost.
    let link = Link {
        delay: ROUND_TRIP / 4,
        loss_per_mille: 25,
        rate_mbit: None,
        queue: None,
    };
    let hosts = [(); 3].map(|()| lab.host(internet, link).unwrap());
    let mut cluster = Cluster::on_hosts(Plan::fake(3), lab, &hosts).started();
    cluster.import_disk();
    let old = eventually("a leader", || cluster.leader_seen_by(1));
    let before = term(&cluster, old);
    let through = 1 + old % 3;
    let time = Duration::from_secs(number_in("BLIXARD_E2E_SECONDS").unwrap_or(SECONDS));
    let begun = Instant::now();
    let writer = Writer::start(&cluster, through, "far");
    while begun.elapsed() < time {
        writer.wait_for_writes(1);
    }
    let mut acked = AckedWrites::default();
    acked.add(writer.stop());
    let mut times: Vec<Duration> = acked
        .answers
        .iter()
        .map(|(began, answered)| *answered - *began)
        .collect();
    times.sort_unstable();
    let [p50, p99, max] =
        [50, 99, 100].map(|percent| times[(times.len() * percent).div_ceil(100) - 1]);
    let unknown = acked.unknown.len();
    println!(
        "{} writes in {:?}: p50 {p50:?}, p99 {p99:?}, max {max:?}",
        times.len(),
        begun.elapsed()
    );
    let elections = term(&cluster, through) - before;
    assert_eq!(
        (elections, unknown),
        (0, 0),
        "elections although the leader was reachable, and writes with an unknown outcome"
    );
    cluster.kill(&[old]);
    let killed = Instant::now();
    eventually("a new leader", || {
        cluster
            .leader_seen_by(through)
            .filter(|leader| *leader != old)
    });
    println!("a new leader after {:?}", killed.elapsed());
    let writer = Writer::start(&cluster, through, "after");
    writer.wait_for_writes(1);
    acked.add(writer.stop());
    acked.assert_kept_by(&cluster, through);
}

#[test]
fn another_program_that_fills_the_uplink_of_the_leader_causes_no_election() {
    const UPLINK_MBIT: u32 = 10;
    /// Data for ten seconds. The timeouts of Raft have grown with the queue before its end.
    const BYTES: usize = 12 << 20;

    let mut lab = Lab::new().unwrap();
    let internet = lab.segment(Family::V4).unwrap();
    let link = Link {
        delay: Duration::from_millis(1),
        ..Link::default()
    };
    let hosts = [(); 3].map(|()| lab.host(internet, link).unwrap());
    let outside = lab.host(internet, link).unwrap();
    let address = (lab.ipv4(outside).unwrap(), 5001);
    let listener = lab.on(outside, || TcpListener::bind(address).unwrap());
    let listener = listener.unwrap();
    let cluster = Cluster::on_hosts(Plan::fake(3), lab, &hosts).started();
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    cluster.limit_uplink(leader, UPLINK_MBIT);
    let before = term(&cluster, leader);

    // CUBIC fills the whole buffer.
    let mut upload = cluster.on_host(leader, || TcpStream::connect(address).unwrap());
    setsockopt(&upload, TcpCongestion, &"cubic".into()).unwrap();
    let sender = std::thread::spawn(move || upload.write_all(&vec![0; BYTES]));
    let (received, _) = listener.accept().unwrap();
    let copied = io::copy(&mut received.take(BYTES as u64), &mut io::sink());
    assert_eq!(copied.unwrap(), BYTES as u64);
    sender.join().unwrap().unwrap();

    assert_eq!([1, 2, 3].map(|id| term(&cluster, id)), [before; 3]);
}
