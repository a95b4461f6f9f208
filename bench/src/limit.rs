//! Measures how accurately a node keeps its send limit, and the processor time that this costs.
//!
//! One node has the image and a send limit, and another fetches it. The sent bytes and the processor time of both nodes
//! are read twice, ten seconds apart. The rest of the image is sent without a limit, to compare the cost.

use super::Request;
use super::idle::usages;
use super::samples::{Goal, Results, Samples};
use super::transfer::{IMAGE, IMAGE_FILE, write_disk};
use super::usage::Usage;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode};

/// Size of the image. It is enough for all limits below and for a part without a limit.
const IMAGE_MIB: u32 = 4096;
/// Send limits, in MiB per second.
const LIMITS: [u32; 3] = [10, 50, 200];
/// Wait between the start of a transfer and its measurement. The transfer first fetches the index of the disk's chunks,
/// and stores and reads it before it requests anything else.
const SETTLE: Duration = Duration::from_secs(5);
/// Duration of each measurement, over which the limit must be kept.
const WATCH: Duration = Duration::from_secs(10);
/// Largest allowed deviation from the limit, as a fraction of it.
const GOAL_DEVIATION: f64 = 0.05;
const MIB: f64 = (1 << 20) as f64;

/// Bytes sent by node 1 and resources used by both nodes, at one moment.
struct Snapshot {
    at: Instant,
    sent_mib: f64,
    usages: Vec<Usage>,
}

impl Snapshot {
    fn now(cluster: &Cluster, pids: &[u32]) -> Result<Self> {
        let before = Instant::now();
        let sent_mib = sent_mib(cluster)?;
        // The node took this value at an unknown moment during the request, so the middle is used.
        let at = before + before.elapsed() / 2;
        Ok(Self {
            at,
            sent_mib,
            usages: usages(pids)?,
        })
    }

    /// Returns the rate since an earlier reading in MiB per second, and the processor seconds per GiB.
    fn since(&self, earlier: &Self) -> (f64, f64) {
        let mib = self.sent_mib - earlier.sent_mib;
        let seconds = (self.at - earlier.at).as_secs_f64();
        let used = self
            .usages
            .iter()
            .zip(&earlier.usages)
            .map(|(now, then)| now.cpu_percent_since(then) / 100.0);
        (mib / seconds, used.sum::<f64>() * seconds / (mib / 1024.0))
    }
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut rates =
        LIMITS.map(|limit| Samples::of(&format!("sent with a limit of {limit} MiB/s"), "MiB/s"));
    let mut costs = LIMITS.map(|limit| {
        Samples::of(
            &format!("processor time with a limit of {limit} MiB/s"),
            "s/GiB",
        )
    });
    let mut free = [
        Samples::of("sent without a limit", "MiB/s"),
        Samples::of("processor time without a limit", "s/GiB"),
    ];
    for run in 1..=request.runs {
        let mut cluster = Cluster::new(request.binary, request.interrupt)?;
        cluster.set("BLIXARD_CLUSTER_COPIES", "1");
        cluster.set("BLIXARD_HYPERVISOR", "fake");
        cluster.start(1, &JoinMode::NewCluster)?;
        cluster.start(2, &JoinMode::Peer(1))?;
        let pids = [cluster.pid(1)?, cluster.pid(2)?];
        let file = cluster.dir().join(IMAGE_FILE);
        write_disk(&file, run, IMAGE_MIB).with_context(|| format!("write {}", file.display()))?;
        cluster.ask(
            1,
            &[
                "image",
                "import",
                "--name",
                IMAGE,
                &file.display().to_string(),
            ],
        )?;
        for (limit, (rate, cost)) in LIMITS.into_iter().zip(rates.iter_mut().zip(&mut costs)) {
            cluster.ask(
                1,
                &[
                    "transfer",
                    "limit",
                    "--up",
                    &format!("{limit}MiB/s"),
                    "--node",
                    "1",
                ],
            )?;
            start_fetch(&mut cluster)?;
            request.interrupt.wait(SETTLE)?;
            let before = Snapshot::now(&cluster, &pids)?;
            request.interrupt.wait(WATCH)?;
            let (sent, used) = Snapshot::now(&cluster, &pids)?.since(&before);
            rate.add(sent);
            cost.add(used);
            cluster.ask(1, &["transfer", "cancel", IMAGE, "--node", "2"])?;
        }
        cluster.ask(1, &["transfer", "limit", "--up", "none", "--node", "1"])?;
        start_fetch(&mut cluster)?;
        let before = Snapshot::now(&cluster, &pids)?;
        cluster.wait_for("the rest of the image", |cluster| {
            let image = cluster.ask_json(1, &["image", "show", IMAGE])?;
            ensure!(
                cluster::array(&image, "/holders")?.len() == 2,
                "node 2 does not have it"
            );
            Ok(())
        })?;
        let (sent, used) = Snapshot::now(&cluster, &pids)?.since(&before);
        free[0].add(sent);
        free[1].add(used);
        cluster.shut_down()?;
        let all: Vec<&Samples> = rates.iter().chain(&costs).chain(&free).collect();
        println!("bench: run {run}: {}", Samples::newest_values(&all));
    }
    let deviation = |(limit, rate): (u32, &Samples)| {
        let relative = rate
            .median()
            .map(|sent| (sent / f64::from(limit) - 1.0).abs());
        Goal::at_most(
            &format!("deviation from the limit of {limit} MiB/s, as a fraction"),
            relative,
            GOAL_DEVIATION,
        )
    };
    let goals = LIMITS
        .into_iter()
        .zip(&rates)
        .filter_map(deviation)
        .collect();
    Ok(Results {
        all: rates.into_iter().chain(costs).chain(free).collect(),
        goals,
    })
}

/// Makes node 2 fetch the image, and waits until more of it is sent.
fn start_fetch(cluster: &mut Cluster) -> Result<()> {
    let before = sent_mib(cluster)?;
    cluster.ask(1, &["image", "fetch", IMAGE, "--node", "2"])?;
    cluster.wait_for("the transfer to start", |cluster| {
        ensure!(sent_mib(cluster)? > before, "nothing was sent");
        Ok(())
    })
}

/// Returns the image data that node 1 has sent since its start, in MiB, including the hashes that verify it.
pub(super) fn sent_mib(cluster: &Cluster) -> Result<f64> {
    let nodes = cluster.ask_json(1, &["transfer", "stats"])?;
    let first = nodes
        .as_array()
        .and_then(|nodes| nodes.iter().find(|node| node["node"] == 1))
        .context("no node 1")?;
    let peers = cluster::array(first, "/stats/peers")?;
    Ok(peers
        .iter()
        .filter_map(|peer: &Value| peer["sent_bytes"].as_f64())
        .sum::<f64>()
        / MIB)
}
