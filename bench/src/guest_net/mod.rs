//! Measures the private network of guests. Most rows have a network namespace in place of a guest, because an emulated
//! guest would be the limit.

mod peers;
mod traffic;

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::{Context, Result};
use blixard_lab::Link;

use super::Request;
use super::latency::LatencyRows;
use super::samples::{Goal, Results, Samples};
use super::site::{End, Site};
use super::usage::Usage;
use traffic::PORT;
use xtask::{cluster, guest, setup};

/// Round trip between two distant hosts. Each of the four links on the way adds a quarter.
const ROUND_TRIP: Duration = Duration::from_millis(50);
/// Duration of one transfer, on a fast path and on a distant one.
const SHORT: Duration = Duration::from_secs(3);
const LONG: Duration = Duration::from_secs(8);
const STREAM_MIB: u32 = 512;
const SMALL_PACKETS_PER_S: u32 = 50_000;
const IDLE_GUESTS: u32 = 40;
const IDLE_TIME: Duration = Duration::from_secs(15);

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(setup::NETWORK_COMPARATORS)?;
    peers::print_versions();
    let mut results = Results::default();
    for part in [
        outbound,
        between_near_hosts,
        under_loss,
        beside_a_transfer,
        idle,
    ] {
        part(request, &mut results)?;
    }
    Ok(results)
}

/// Takes one value of each series in each run.
fn measure<const N: usize>(
    request: &Request,
    mut all: [Samples; N],
    mut run: impl FnMut() -> Result<[f64; N]>,
) -> Result<[Samples; N]> {
    for number in 1..=request.runs {
        request.interrupt.check()?;
        all.iter_mut()
            .zip(run()?)
            .for_each(|(samples, value)| samples.add(value));
        println!(
            "bench: run {number}: {}",
            Samples::newest_values(&Vec::from_iter(&all))
        );
    }
    Ok(all)
}

fn rates<const N: usize>(path: &str, names: [&str; N]) -> [Samples; N] {
    names.map(|name| Samples::of(&format!("{path}: {name}"), "Mbit/s"))
}

fn outbound(request: &Request, results: &mut Results) -> Result<()> {
    let mut site = Site::new(request, 1, Link::default())?;
    let server = site.host(1)?;
    site.cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    for network in ["private", "user"] {
        site.cluster.ask(
            1,
            &[
                "run", "tiny", "--name", network, "--net", network, "--", "true",
            ],
        )?;
    }
    let names = [
        "guest sends",
        "guest sends, user-mode",
        "guest receives",
        "guest receives, user-mode",
    ];
    let all = measure(request, rates("outside", names), || {
        let of = |vm, is_sent| in_guest(&site, vm, server, is_sent);
        Ok([
            of("private", true)?,
            of("user", true)?,
            of("private", false)?,
            of("user", false)?,
        ])
    })?;
    results.goals.extend(Goal::at_least(
        "a guest sends, as a multiple of user-mode",
        all[0].ratio(&all[1]),
        4.0,
    ));
    results.goals.extend(Goal::at_least(
        "a guest receives, as a multiple of user-mode",
        all[2].ratio(&all[3]),
        4.0,
    ));
    results.all.extend(all);
    for vm in ["private", "user"] {
        site.cluster.ask(1, &["vm", "delete", vm])?;
    }

    let ours = site.namespace_guest(1)?;
    let nat = peers::kernel_nat(&site)?;
    let (pasta, _process) = peers::pasta(&site)?;
    let all = measure(
        request,
        rates("outside", ["namespace", "kernel NAT", "pasta"]),
        || {
            let of = |from| traffic::tcp(&site.lab, from, server, "cubic", SHORT);
            Ok([of(ours)?, of(nat)?, of(pasta)?])
        },
    )?;
    results.goals.extend(Goal::at_least(
        "a namespace sends, as a fraction of kernel NAT",
        all[0].ratio(&all[1]),
        0.7,
    ));
    results.all.extend(all);
    site.shut_down()
}

/// Measures one connection between a real guest and a server, in Mbit/s.
fn in_guest(site: &Site, vm: &str, server: End, is_sent: bool) -> Result<f64> {
    let listener = site.lab.on(server.host, || {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))
    })??;
    let serving = std::thread::spawn(move || {
        let (stream, _) = listener.accept()?;
        if is_sent {
            traffic::receive(stream, SHORT)
        } else {
            traffic::send_to_the_end(stream, SHORT)
        }
    });
    // `nc` itself would copy in small pieces.
    let file = if is_sent {
        "if=/dev/zero"
    } else {
        "of=/dev/null"
    };
    let script = format!(
        "nc {} {PORT} -e dd {file} bs=64k 2>/dev/null; true",
        server.address
    );
    site.cluster
        .ask(1, &["vm", "exec", vm, "--", "sh", "-c", &script])?;
    serving
        .join()
        .expect("the server does not panic")
        .context("serve the guest")
}

fn between_near_hosts(request: &Request, results: &mut Results) -> Result<()> {
    let mut site = Site::new(request, 2, Link::default())?;
    let ours = [site.namespace_guest(1)?, site.namespace_guest(2)?];
    let wireguard = peers::WireGuard::start(&site)?;
    let all = measure(
        request,
        rates("LAN", ["between hosts", "wireguard-go", "bare stream"]),
        || {
            let of = |[from, to]: [End; 2]| traffic::tcp(&site.lab, from, to, "cubic", SHORT);
            let bare = request.driver.stream(STREAM_MIB, false)? * f64::from(8 << 20) / 1e6;
            Ok([of(ours)?, of(wireguard.ends)?, bare])
        },
    )?;
    results.goals.extend(Goal::at_least(
        "LAN: as a multiple of wireguard-go",
        all[0].ratio(&all[1]),
        2.0,
    ));
    results.goals.extend(Goal::at_least(
        "LAN: as a fraction of a bare stream",
        all[0].ratio(&all[2]),
        0.5,
    ));
    results.all.extend(all);
    site.shut_down()
}

fn under_loss(request: &Request, results: &mut Results) -> Result<()> {
    let link = Link {
        delay: ROUND_TRIP / 4,
        loss_per_mille: 5,
        rate_mbit: Some(50),
        queue: None,
    };
    let mut site = Site::new(request, 2, link)?;
    let ours = [site.namespace_guest(1)?, site.namespace_guest(2)?];
    let wireguard = peers::WireGuard::start(&site)?;
    let hosts = [site.host(0)?, site.host(1)?];
    let all = measure(
        request,
        rates(
            "50 ms, 1 % loss",
            ["between hosts", "wireguard-go", "TCP with BBR"],
        ),
        || {
            let of = |[from, to]: [End; 2], algorithm| {
                traffic::tcp(&site.lab, from, to, algorithm, LONG)
            };
            Ok([
                of(ours, "cubic")?,
                of(wireguard.ends, "cubic")?,
                of(hosts, "bbr")?,
            ])
        },
    )?;
    results.goals.extend(Goal::at_least(
        "loss: as a multiple of wireguard-go",
        all[0].ratio(&all[1]),
        10.0,
    ));
    results.goals.extend(Goal::at_least(
        "loss: as a fraction of TCP with BBR",
        all[0].ratio(&all[2]),
        0.8,
    ));
    results.all.extend(all);

    let term = || cluster::unsigned(&site.cluster.ask_json(1, &["cluster", "status"])?, "/term");
    let series = [
        ("small packets that arrive", "%"),
        ("broken streams", ""),
        ("elections", ""),
    ];
    let all = measure(
        request,
        series.map(|(what, unit)| Samples::of(&format!("50,000 packets a second: {what}"), unit)),
        || {
            let before = (site.broken_streams(1)?, term()?);
            let arrived = traffic::small_packets(&site.lab, ours, SMALL_PACKETS_PER_S, LONG)?;
            Ok([
                arrived,
                site.broken_streams(1)? - before.0,
                (term()? - before.1) as f64,
            ])
        },
    )?;
    results.goals.extend(Goal::at_most(
        "streams that small packets break",
        all[1].max(),
        0.0,
    ));
    results.goals.extend(Goal::at_most(
        "elections during small packets",
        all[2].max(),
        0.0,
    ));
    results.all.extend(all);
    site.shut_down()
}

fn beside_a_transfer(request: &Request, results: &mut Results) -> Result<()> {
    let mut site = Site::new(
        request,
        2,
        Link {
            delay: ROUND_TRIP / 4,
            rate_mbit: Some(10),
            ..Link::default()
        },
    )?;
    let ours = [site.namespace_guest(1)?, site.namespace_guest(2)?];
    let hosts = [site.host(0)?, site.host(1)?];
    let ping = |path: &str, ends| {
        request.interrupt.check()?;
        let what = format!("ping beside a transfer: {path}");
        let pings = traffic::busy_pings(&site.lab, ends, request.paced_time)?;
        let mut times = LatencyRows::of(&what);
        times.add(pings.answered)?;
        let mut lost = Samples::of(&format!("{what}, lost"), "%");
        lost.add(pings.lost_percent);
        anyhow::Ok((times, lost))
    };
    let own = ping("between hosts", ours)?;
    let bare = ping("bare link", hosts)?;
    results.goals.extend(Goal::at_most(
        "ping beside a transfer, p50 as a multiple of the bare link",
        own.0.p50.ratio(&bare.0.p50),
        1.5,
    ));
    for (times, lost) in [own, bare] {
        results.all.extend(times.into_rows());
        results.all.push(lost);
    }
    site.shut_down()
}

fn idle(request: &Request, results: &mut Results) -> Result<()> {
    let mut site = Site::new(request, 1, Link::default())?;
    (0..IDLE_GUESTS).try_for_each(|number| site.halted_guest(1, &format!("idle{number}")))?;
    let router = site.router(1)?;
    let series = [("processor", "%"), ("memory", "MiB")]
        .map(|(what, unit)| Samples::of(&format!("idle router: {what}"), unit));
    let all = measure(request, series, || {
        let before = Usage::of(router)?;
        request.interrupt.wait(IDLE_TIME)?;
        let after = Usage::of(router)?;
        Ok([after.cpu_percent_since(&before), after.memory_mib])
    })?;
    results.goals.extend(Goal::at_most(
        "idle router with 40 guests, % of a core",
        all[0].median(),
        0.2,
    ));
    results.goals.extend(Goal::at_most(
        "idle router with 40 guests, MiB",
        all[1].median(),
        20.0,
    ));
    results.all.extend(all);
    site.shut_down()
}
