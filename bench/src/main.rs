//! `cargo xtask bench NAME`: measures the product on this machine, as its users experience it.
//!
//! Each benchmark runs real nodes through [`xtask::cluster`], prints a table, and writes the samples to
//! `target/bench/NAME.json`. Results of different machines or build profiles are not comparable.

// The benchmarks run in a terminal and print their results there.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod access;
mod attach;
mod away;
mod backup;
mod boot;
mod comparators;
mod container;
mod counts;
mod dashboard;
mod dashboard_vms;
mod etcd;
mod failover;
mod failover_vm;
mod fleet;
mod formation;
mod guest_disk;
mod guest_net;
mod guest_writes;
mod hop;
mod https;
mod idle;
mod idle_guests;
mod internet;
mod latency;
mod lazy;
mod limit;
mod load;
mod login;
mod logs;
mod lossless;
mod memory;
mod migrate;
mod plan;
mod pools;
mod processors;
mod projects;
mod proxy;
mod reach;
mod replicate;
mod s3;
mod samples;
mod scale;
mod site;
mod swarm;
mod transfer;
mod update;
mod uplink;
mod usage;
mod wan;
mod writes;

use anyhow::{Context, Result, bail};
use clap::Parser;
use counts::{CountOptions, Workload};
use fleet::FleetSize;
use load::Driver;
use samples::Results;
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use uplink::UplinkCases;
#[cfg(test)]
use workspace_hack as _; // Cargo would otherwise report this dependency as unused.
use xtask::cluster::{self, Profile};
use xtask::interrupt::Interrupt;
use xtask::{guest, setup, workspace_root};

/// Name of the load driver, an example program of `blixard-node`.
const DRIVER: &str = "load";

/// Input of a benchmark.
struct Request<'a> {
    binary: &'a Path,
    interrupt: &'a Interrupt,
    driver: &'a Driver,
    runs: u32,
    /// Duration of each measurement of latency at a fixed rate.
    paced_time: Duration,
    swarm: SwarmSize,
    fleet: FleetSize,
    uplink: &'a UplinkCases,
    /// Number of nodes in the `idle` benchmark.
    idle_nodes: u64,
    /// Numbers of guests in the `idle-guests` benchmark.
    idle_guests: &'a [usize],
}

/// Run a benchmark and print its results as a table. The same results go to target/bench as JSON.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask bench", bin_name = "cargo xtask bench")]
struct Options {
    /// Name of the benchmark; without it, the names are listed.
    name: Option<String>,
    /// Number of repetitions, for benchmarks that repeat.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Measure a development build. It takes seconds to build, and is several times slower than a release.
    #[arg(long)]
    dev: bool,
    /// Duration in seconds of each measurement of latency at a fixed rate, and of each case of `uplink`.
    #[arg(long, value_name = "N", default_value_t = 120, value_parser = clap::value_parser!(u32).range(20..=600))]
    seconds: u32,
    /// Number of nodes in the cluster, only for `idle`.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=100))]
    nodes: u64,
    /// Numbers of guests, only for `idle-guests`.
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [10, 40, 200])]
    guests: Vec<usize>,
    #[command(flatten)]
    counts: CountOptions,
    #[command(flatten)]
    swarm: SwarmSize,
    #[command(flatten)]
    fleet: FleetSize,
    #[command(flatten)]
    uplink: UplinkCases,
}

/// Size of the `swarm` benchmark.
#[derive(Debug, Clone, Copy, clap::Args)]
struct SwarmSize {
    /// Number of nodes that receive the image, only for `swarm`.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=16))]
    receivers: u32,
    /// Speed of each host's link in Mbit/s, only for `swarm`.
    #[arg(long, value_name = "MBIT", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    link_mbit: u32,
    /// Delay of a packet between two hosts in ms, only for `swarm`. With a delay, a thread of the benchmark carries
    /// each frame, which takes processor time.
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1000))]
    delay_ms: u32,
    /// Size of the image in MiB, only for `swarm`.
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    image_mib: u32,
}

/// A benchmark with its name.
struct Bench {
    name: &'static str,
    about: &'static str,
    run: fn(&Request) -> Result<Results>,
}

const BENCHES: &[Bench] = &[
    Bench {
        name: "formation",
        about: "from the start of three nodes to three voters and a write, compared with etcd",
        run: formation::run,
    },
    Bench {
        name: "writes",
        about: "committed writes and linearizable reads per second, compared with etcd",
        run: writes::run,
    },
    Bench {
        name: "wan",
        about: "writes in a cluster whose hosts are 0 to 300 ms apart, compared with a tuned etcd; needs root",
        run: wan::run,
    },
    Bench {
        name: "failover",
        about: "from kill -9 of the leader to the next write, compared with etcd",
        run: failover::run,
    },
    Bench {
        name: "failover-vm",
        about: "from kill -9 of a host to the restart of its protected VMs; needs root",
        run: failover_vm::run,
    },
    Bench {
        name: "boot",
        about: "from `vm create` to the guest's ready line, compared with bare QEMU",
        run: boot::run,
    },
    Bench {
        name: "access",
        about: "keystrokes and `vm cp` through two nodes, compared with ssh and scp to a published port; `vm list`; needs root",
        run: access::run,
    },
    Bench {
        name: "login",
        about: "from `blixard run` to the answer of a command in the guest, compared with bare QEMU and virt-install",
        run: login::run,
    },
    Bench {
        name: "container",
        about: "import, first answer and update of nginx from a registry, compared with skopeo, umoci and bare QEMU; needs root",
        run: container::run,
    },
    Bench {
        name: "dashboard",
        about: "first paint of the dashboard with 50 nodes and 1,000 vms, and the processor time of an open page",
        run: dashboard::run,
    },
    Bench {
        name: "dashboard-vms",
        about: "time for the dashboard to load, sort, filter, search and update a list of 10,000 VMs",
        run: dashboard_vms::run,
    },
    Bench {
        name: "backup",
        about: "a first and a second backup of 4 GiB, and a restore, compared with restic and borg",
        run: backup::run,
    },
    Bench {
        name: "attach",
        about: "the bytes that a node fetches for one file of 1 MiB from a backup of 10 GiB; needs 25 GiB of disk",
        run: attach::run,
    },
    Bench {
        name: "pools",
        about: "a change of pool of 2 GiB under a writing guest, compared with cp and sync",
        run: pools::run,
    },
    Bench {
        name: "replicate",
        about: "a guest's writes with and without a replica; its traffic and age",
        run: replicate::run,
    },
    Bench {
        name: "lossless",
        about: "a guest's writes with --rpo 0, the loss of its replica, and the time until it is in sync again",
        run: lossless::run,
    },
    Bench {
        name: "logs",
        about: "the last hour of ten logs of 1 GiB each, compared with grep",
        run: logs::run,
    },
    Bench {
        name: "transfer",
        about: "an image of 1 GiB to a node from one, two and three sources, compared with nginx and curl, a bare stream and rsync",
        run: transfer::run,
    },
    Bench {
        name: "internet",
        about: "an image over 50 ms with and without packet loss, compared with TCP; needs root",
        run: internet::run,
    },
    Bench {
        name: "uplink",
        about: "writes, elections and leases while each kind of bulk traffic fills uplinks of 10 Mbit/s; needs root",
        run: uplink::run,
    },
    Bench {
        name: "swarm",
        about: "an image from one node to many over limited links, compared with rsync, HTTP and BitTorrent; needs root",
        run: swarm::run,
    },
    Bench {
        name: "update",
        about: "data sent for an upgraded Debian of 1 GiB to a node that has the old version, compared with rsync and zsync; needs root",
        run: update::run,
    },
    Bench {
        name: "limit",
        about: "accuracy and cost of transfer limits of 10, 50 and 200 MiB/s",
        run: limit::run,
    },
    Bench {
        name: "lazy",
        about: "time to a guest's first line on nodes without its image, at 100 Mbit/s: lazy, and after the whole transfer; needs root",
        run: lazy::run,
    },
    Bench {
        name: "reach",
        about: "paths between nodes behind each kind of NAT and firewall, and the time until they connect; needs root",
        run: reach::run,
    },
    Bench {
        name: "guest-net",
        about: "traffic of guests to the outside and between hosts, compared with QEMU, passt, NAT and wireguard-go; needs root",
        run: guest_net::run,
    },
    Bench {
        name: "proxy",
        about: "requests, handshakes, downloads and WebSockets through the proxy of domains, compared with Caddy and nginx; needs root",
        run: proxy::run,
    },
    Bench {
        name: "guest-disk",
        about: "fio in a guest, and the same block options without one, compared with those of libvirt and Proxmox",
        run: guest_disk::run,
    },
    Bench {
        name: "memory",
        about: "memory of ten guests after each has used and freed 1 GiB, compared with one without a balloon",
        run: memory::run,
    },
    Bench {
        name: "migrate",
        about: "duration and pause of a live move, compared with QEMU's migration and mirror over TCP; needs root",
        run: migrate::run,
    },
    Bench {
        name: "hop",
        about: "one stream through another node, compared with a direct one",
        run: hop::run,
    },
    Bench {
        name: "scale",
        about: "memory, processor time and delays of 5, 10, 20 and 50 nodes, with the fake driver",
        run: scale::run,
    },
    Bench {
        name: "fleet",
        about: "three voters with 1,000 light members and 100,000 VMs: placements, load at rest, snapshots, a new node",
        run: fleet::run,
    },
    Bench {
        name: "projects",
        about: "the list of one project among 1,000 with 10,000 VMs, compared with a cluster that has only that project",
        run: projects::run,
    },
    Bench {
        name: "plan",
        about: "`tofu plan` for 100 VMs, compared with OpenTofu's built-in resource and `blixard apply --dry-run`",
        run: plan::run,
    },
    Bench {
        name: "away",
        about: "processor time of the busiest node while other nodes are unavailable",
        run: away::run,
    },
    Bench {
        name: "idle",
        about: "memory, processor time and traffic of an idle node, compared with etcd",
        run: idle::run,
    },
    Bench {
        name: "idle-guests",
        about: "processor time of a node with 10, 40 and 200 guests that do nothing, also with replicas",
        run: idle_guests::run,
    },
];

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one benchmark.
fn run(options: &Options) -> Result<()> {
    let name = options.name.as_deref();
    let runs = options.runs;
    let list = || {
        BENCHES
            .iter()
            .map(|bench| format!("\n  {:<11} {}", bench.name, bench.about))
            .collect::<String>()
    };
    let Some(bench) = BENCHES.iter().find(|bench| Some(bench.name) == name) else {
        match name {
            None => bail!("choose a benchmark:{}", list()),
            Some(name) => bail!("there is no benchmark {name}; choose one of:{}", list()),
        }
    };
    let workload = if options.counts.is_on {
        Some(Workload::of(bench.name)?)
    } else {
        None
    };
    setup::install_missing(setup::BOOT)?;
    let profile = if options.dev {
        Profile::Dev
    } else {
        Profile::Release
    };
    let binaries =
        cluster::build(profile, &[DRIVER]).context("build blixard and the load driver")?;
    let driver = Driver::new(binaries.example(DRIVER)?);
    guest::run(false, false)?;
    let interrupt = Interrupt::listen()?;
    let etcd = etcd::version();
    println!(
        "bench: {}: {} (profile {}, {runs} runs)",
        bench.name,
        bench.about,
        profile.name()
    );
    match &etcd {
        _ if workload.is_some() => {}
        Some(version) => println!("bench: comparing with {version}"),
        None => {
            println!("bench: etcd and etcdctl are not on the PATH: measured without a comparison")
        }
    }
    let request = Request {
        binary: binaries.blixard(),
        interrupt: &interrupt,
        driver: &driver,
        runs,
        paced_time: Duration::from_secs(options.seconds.into()),
        swarm: options.swarm,
        fleet: options.fleet,
        uplink: &options.uplink,
        idle_nodes: options.nodes,
        idle_guests: &options.guests,
    };
    let (results, file_stem) = match workload {
        Some(workload) => (
            counts::run(&request, workload, options.counts)?,
            format!("{}-counts", bench.name),
        ),
        None => ((bench.run)(&request)?, bench.name.to_owned()),
    };
    println!("\n{}", results.table());
    let path = write(bench, &file_stem, profile, etcd.as_deref(), &results)?;
    println!("bench: the samples are in {}", path.display());
    Ok(())
}

fn write(
    bench: &Bench,
    file_stem: &str,
    profile: Profile,
    etcd: Option<&str>,
    results: &Results,
) -> Result<PathBuf> {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let report = json!({
        "bench": bench.name,
        "about": bench.about,
        "profile": profile.name(),
        "cpus": std::thread::available_parallelism().map_or(0, usize::from),
        // Average of the last minute. It includes the load of the benchmark itself.
        "load": load.split_whitespace().next().and_then(|load| load.parse::<f64>().ok()),
        "comparator": etcd,
        "results": results.samples_to_json(),
        "goals": results.goals_to_json(),
    });
    let folder = workspace_root().join("target/bench");
    let path = folder.join(format!("{file_stem}.json"));
    fs::create_dir_all(&folder)
        .and_then(|()| fs::write(&path, format!("{report:#}\n")))
        .with_context(|| format!("write {}", path.display()))?;
    Ok(path)
}
