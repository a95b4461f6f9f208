//! Measures the proxy of domains beside Caddy and nginx.
//!
//! Each proxy has the first processor, and the clients and the backend share the second one. The backend is nginx in
//! a network namespace, because an emulated guest would be the limit. Only [`changes`] has a real guest.

mod changes;
mod clients;
mod paced;
mod servers;
mod tls;
mod websockets;

use std::time::Duration;

use anyhow::{Result, ensure};
use xtask::setup::{self, Tool};

use super::Request;
use super::latency::LatencyRows;
use super::samples::{Goal, Results};
use super::usage::Usage;
use clients::Clients;
use servers::{Kind, Proxy, Servers};

const PROXY_CPU: usize = 0;
const OTHERS_CPU: usize = 1;
/// Domain of the pages, and that of the WebSockets. One certificate has both.
const PAGES: &str = "pages.bench.test";
const SOCKETS: &str = "sockets.bench.test";
const LOAD_TIME: Duration = Duration::from_secs(5);
const IDLE_MEMORY: &str = "memory when idle";

/// A load that is as fast as the proxy and the clients allow.
struct Load {
    name: &'static str,
    unit: &'static str,
    /// Runs for the given time, and returns the work that was done, in the unit.
    run: fn(&Clients, u16, Duration) -> Result<f64>,
}

const LOADS: [Load; 4] = [
    Load {
        name: "1 KiB with HTTP/1.1",
        unit: "/s",
        run: Clients::small_requests,
    },
    Load {
        name: "1 KiB with HTTP/2",
        unit: "/s",
        run: Clients::small_streams,
    },
    Load {
        name: "handshakes",
        unit: "/s",
        run: Clients::handshakes,
    },
    Load {
        name: "downloads",
        unit: "MiB/s",
        run: Clients::downloads,
    },
];

pub(super) fn run(request: &Request) -> Result<Results> {
    let processors = std::thread::available_parallelism()?.get();
    ensure!(processors >= 2, "this benchmark needs two processors");
    setup::install_missing(&[Tool::Wrk, Tool::H2load, Tool::Openssl])?;
    let websocket_count = websockets::count_within_file_limit()?;
    let busy_memory = format!("memory with {websocket_count} WebSockets");

    let mut results = Results::default();
    let mut servers = Servers::start(request)?;
    let clients = Clients::new(&servers.site)?;
    for run in 1..=request.runs {
        for kind in Kind::ALL {
            request.interrupt.check()?;
            println!("bench: run {run}: {kind}");
            // Memory comes first, because a process keeps much of what an earlier load has needed.
            let proxy = servers.start_proxy(kind, &clients)?;
            let idle = Usage::of(proxy.pid)?;
            results.add(&row(IDLE_MEMORY, kind), "MiB", idle.memory_mib);
            let open = websockets::open(&servers, proxy.port, websocket_count)?;
            let busy = Usage::of(proxy.pid)?;
            results.add(&row(&busy_memory, kind), "MiB", busy.memory_mib);
            drop(open);

            for load in &LOADS {
                measure_load(load, &clients, &proxy, &mut results)?;
            }
        }
    }

    for load in &LOADS {
        for (peer, bound) in [(Kind::Caddy, 1.0), (Kind::Nginx, 0.7)] {
            let what = format!("{}, as a multiple of {peer}", load.name);
            let goal = Goal::at_least(&what, worse_ratio(&results, load, peer), bound);
            results.goals.extend(goal);
        }
    }
    let idle = results.median_of(&row(IDLE_MEMORY, Kind::Blixard));
    let busy = ratio(&results, &busy_memory, Kind::Caddy);
    let goals = [
        Goal::at_most("memory when idle, in MiB", idle, 20.0),
        Goal::at_most(&format!("{busy_memory}, over that of Caddy"), busy, 1.0),
    ];
    results.goals.extend(goals.into_iter().flatten());

    measure_latency(request, &mut servers, &clients, &mut results)?;
    servers.shut_down()?;
    changes::measure(request, &mut results)?;
    Ok(results)
}

fn row(what: &str, kind: Kind) -> String {
    format!("{what}: {kind}")
}

fn per_cpu_time(load: &Load) -> String {
    format!("{}, by the proxy's CPU time", load.name)
}

fn measure_load(
    load: &Load,
    clients: &Clients,
    proxy: &Proxy,
    results: &mut Results,
) -> Result<()> {
    let before = Usage::of(proxy.pid)?;
    let work = (load.run)(clients, proxy.port, LOAD_TIME)?;
    let after = Usage::of(proxy.pid)?;

    let per_cpu_second = work / after.cpu_seconds_since(&before);
    let per_second = per_cpu_second * after.cpu_percent_since(&before) / 100.0;
    let cpu_row = row(&per_cpu_time(load), proxy.kind);
    results.add(&row(load.name, proxy.kind), load.unit, per_second);
    results.add(&cpu_row, load.unit, per_cpu_second);
    Ok(())
}

/// Returns Blixard's median as a multiple of a peer's.
fn ratio(results: &Results, what: &str, peer: Kind) -> Option<f64> {
    Some(results.median_of(&row(what, Kind::Blixard))? / results.median_of(&row(what, peer))?)
}

/// Where the clients are the limit, all proxies have the same rate, and only their CPU time tells them apart.
fn worse_ratio(results: &Results, load: &Load, peer: Kind) -> Option<f64> {
    let by_time = ratio(results, load.name, peer)?;
    let by_cpu_time = ratio(results, &per_cpu_time(load), peer)?;
    Some(by_time.min(by_cpu_time))
}

fn measure_latency(
    request: &Request,
    servers: &mut Servers,
    clients: &Clients,
    results: &mut Results,
) -> Result<()> {
    let what = format!("{} requests a second", paced::REQUESTS_PER_S);
    for kind in Kind::ALL {
        request.interrupt.check()?;
        let proxy = servers.start_proxy(kind, clients)?;
        let mut rows = LatencyRows::of(&row(&what, kind));
        rows.add(paced::measure(
            &servers.site,
            proxy.port,
            request.paced_time,
        )?)?;
        results.all.extend(rows.into_rows());
    }

    let p99_of = |kind| results.median_of(&format!("{}, p99", row(&what, kind)));
    if let (Some(own), Some(peer)) = (p99_of(Kind::Blixard), p99_of(Kind::Nginx)) {
        let goal = Goal::at_most("p99 less that of nginx, in ms", Some(own - peer), 1.0);
        results.goals.extend(goal);
    }
    Ok(())
}
