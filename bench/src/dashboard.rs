//! Measures the dashboard of a cluster with 50 nodes and 1,000 vms: how soon a browser shows it, and what an open page
//! costs the node that serves it.

use super::Request;
use super::samples::{Goal, Results, Samples};
use super::usage::Usage;
use anyhow::{Context, Result, ensure};
use blixard_lab::browser::Chromium;
use serde_json::json;
use std::time::Duration;
use xtask::cluster::{Cluster, JoinMode};
use xtask::{guest, setup};

const NODES: u64 = 50;
const VMS: usize = 1000;
/// Vms of one command.
const BATCH: usize = 100;
/// Node that serves the dashboard. It does not vote, so its own load hides little.
const SERVING: u64 = NODES;
/// Time for which the processor time is watched, and the wait before that.
const WATCH: Duration = Duration::from_secs(20);
const SETTLE: Duration = Duration::from_secs(3);
/// Script that records when the first row of a table appears.
pub(super) const FIRST_ROW: &str = "new MutationObserver(() => document.querySelector('tbody tr') && (window.firstRow ??= \
                         performance.now())).observe(document, { childList: true, subtree: true })";

/// Opens the link of `blixard ui`, and waits until the browser has its session.
pub(super) fn sign_in(cluster: &mut Cluster, browser: &Chromium, link: &str) -> Result<()> {
    browser.open(link.trim())?;
    cluster.wait_for("the first page", |_| {
        let has_search = browser.evaluate("document.querySelector('button.find') !== null")?;
        ensure!(has_search == true, "the page has no search");
        Ok(())
    })
}

/// Loads a page. Returns the milliseconds until its first paint, and until its first row.
pub(super) fn load(cluster: &mut Cluster, browser: &Chromium, url: &str) -> Result<(f64, f64)> {
    browser.open("about:blank")?;
    browser.open(url)?;
    cluster.wait_for("the first row", |_| {
        let times = browser.evaluate(
            "[performance.getEntriesByName('first-contentful-paint')[0].startTime, firstRow]",
        )?;
        times[0]
            .as_f64()
            .zip(times[1].as_f64())
            .context("the page is not drawn")
    })
}

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(&[setup::Tool::Chromium, setup::Tool::Chromedriver])?;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    cluster.set("BLIXARD_CAPACITY_VCPUS", "256");
    cluster.set("BLIXARD_CAPACITY_MEMORY_MIB", "131072");
    cluster.set("BLIXARD_UI_LISTEN", "127.0.0.1:0");
    // The other nodes join later. On one machine, it takes minutes for all of them to follow each new vm.
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.import_guest(1, "tiny", guest::INITRD)?;
    for batch in 0..VMS / BATCH {
        let name = format!("vm{batch}");
        let count = BATCH.to_string();
        cluster.ask(
            1,
            &[
                "vm",
                "create",
                &name,
                "--image",
                "tiny",
                "--memory",
                "64M",
                "--count",
                &count,
                "--no-wait",
            ],
        )?;
    }
    cluster.wait_for("all vms", |cluster| {
        request.interrupt.wait(SETTLE)?;
        let running = cluster
            .ask(1, &["vm", "list", "-o", "json"])?
            .matches("\"running\"")
            .count();
        ensure!(running >= VMS, "{running} run");
        Ok(())
    })?;
    for node in 2..=NODES {
        cluster.start(node, &JoinMode::Peer(1))?;
        cluster.wait_for("a new node", |cluster| {
            cluster.ask(node, &["image", "list"])
        })?;
    }
    let link = cluster.ask(SERVING, &["ui", "--node", &SERVING.to_string()])?;
    let url = link.split('#').next().unwrap_or_default();
    let browser = Chromium::start(cluster.free_port()?)?;
    browser.devtools(
        "Page.addScriptToEvaluateOnNewDocument",
        &json!({ "source": FIRST_ROW }),
    )?;
    sign_in(&mut cluster, &browser, &link)?;
    let [mut paint, mut rows] =
        ["first paint", "first rows of the list of vms"].map(|what| Samples::of(what, "ms"));
    for _ in 0..request.runs {
        let (paint_ms, rows_ms) = load(&mut cluster, &browser, &format!("{url}#/vms"))?;
        paint.add(paint_ms);
        rows.add(rows_ms);
    }

    let pid = cluster.pid(SERVING)?;
    let percent = |url: &str| {
        browser.open(url)?;
        request.interrupt.wait(SETTLE)?;
        let before = Usage::of(pid)?;
        request.interrupt.wait(WATCH)?;
        anyhow::Ok(Usage::of(pid)?.cpu_percent_since(&before))
    };
    let mut closed = Samples::of("processor of the node, no page", "%");
    let pages = ["vms", "transfers", "network"];
    let mut open = pages.map(|page| Samples::of(&format!("more with the page {page}"), "%"));
    for run in 1..=request.runs {
        let without = percent("about:blank")?;
        closed.add(without);
        for (samples, page) in open.iter_mut().zip(pages) {
            samples.add(percent(&format!("{url}#/{page}"))? - without);
        }
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&open.iter().chain([&closed]).collect::<Vec<_>>())
        );
    }
    drop(browser);
    cluster.shut_down()?;
    let dearest = open.iter().filter_map(Samples::median).reduce(f64::max);
    let goals = [
        Goal::at_most("first paint, median", paint.median(), 1000.0),
        Goal::at_most("% of a core for the most expensive page", dearest, 1.0),
    ];
    let all = [paint, rows, closed].into_iter().chain(open).collect();
    Ok(Results {
        all,
        goals: goals.into_iter().flatten().collect(),
    })
}
