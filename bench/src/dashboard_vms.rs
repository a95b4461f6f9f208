//! Measures how long a user waits for the dashboard of a cluster with 10,000 VMs.

use super::dashboard::{self, FIRST_ROW};
use super::samples::{Goal, Results, Samples};
use super::{Request, fleet};
use anyhow::{Context, Result};
use blixard_lab::browser::Chromium;
use serde_json::json;
use std::time::Instant;
use xtask::cluster::Cluster;
use xtask::setup;

const VMS: u32 = 10_000;
/// Longest wait for the page's reaction that users take as prompt.
const GOAL_MS: f64 = 200.0;
/// Script with two functions: one types into a field, and one returns the time from an action until the browser has
/// drawn a frame in which the page has a text.
const SCRIPT: &str = "window.type = (selector, value) => Object.assign(document.querySelector(selector), { value })\
                      .dispatchEvent(new Event('input'));\
                      window.timed = async (act, text) => { const begun = performance.now(); act(); \
                      do await new Promise((drawn) => requestAnimationFrame(() => setTimeout(drawn))); \
                      while (!document.body.textContent.includes(text)); return performance.now() - begun; };";
/// What the user does, its script, and the text that shows its result.
const ACTIONS: &[(&str, &str, &str)] = &[
    (
        "reverse the order",
        "document.querySelector('th[aria-sort] button').click()",
        "vm-9999",
    ),
    (
        "the first key of a filter",
        "type('input.filter', 'v')",
        "of 10000",
    ),
    ("a further key", "type('input.filter', 'vm-12')", "of 111"),
    (
        "select all that match",
        "document.querySelector('th.select input').click()",
        "111 selected",
    ),
    (
        "open the search",
        "document.querySelector('button.find').click()",
        "Overviewpage",
    ),
    ("a key of the search", "type('dialog input', 'v')", "vm-3"),
    (
        "open the overview",
        "{ document.querySelector('dialog').close(); location.hash = '#/nodes' }",
        "of 10000 running",
    ),
];

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(&[setup::Tool::Chromium, setup::Tool::Chromedriver])?;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_UI_LISTEN", "127.0.0.1:0");
    fleet::start_voters(&mut cluster)?;
    fleet::create_vms(request, &mut cluster, 0..VMS)?;

    let link = cluster.ask(1, &["ui", "--node", "1"])?;
    let list = format!("{}#/vms", link.split('#').next().unwrap_or_default());
    let browser = Chromium::start(cluster.free_port()?)?;
    for source in [FIRST_ROW, SCRIPT] {
        browser.devtools(
            "Page.addScriptToEvaluateOnNewDocument",
            &json!({ "source": source }),
        )?;
    }
    dashboard::sign_in(&mut cluster, &browser, &link)?;
    let timed = |act: &str, text: &str| {
        let time = browser.evaluate(&format!("timed(() => {act}, '{text}')"));
        time.with_context(|| format!("wait for {text:?}"))?
            .as_f64()
            .context("read the time")
    };

    let [mut rows, mut change] = ["first rows", "from `vm stop` until the list shows it"]
        .map(|name| Samples::of(name, "ms"));
    let mut actions = Vec::from_iter(ACTIONS.iter().map(|(what, ..)| Samples::of(what, "ms")));
    for run in 0..request.runs {
        rows.add(dashboard::load(&mut cluster, &browser, &list)?.1);
        let vm = format!("vm-{}", run % 50);
        let started = Instant::now();
        cluster.ask(1, &["vm", "stop", &vm, "--no-wait"])?;
        timed("{}", "stopp")?;
        change.add(started.elapsed().as_secs_f64() * 1000.0);
        cluster.ask(1, &["vm", "start", &vm])?;

        for (samples, (_, act, text)) in actions.iter_mut().zip(ACTIONS) {
            samples.add(timed(act, text)?);
        }
    }
    drop(browser);
    cluster.shut_down()?;

    let slowest = actions.iter().filter_map(Samples::median).reduce(f64::max);
    let goals = Goal::at_most("ms for the slowest action", slowest, GOAL_MS)
        .into_iter()
        .collect();
    Ok(Results {
        all: [rows, change].into_iter().chain(actions).collect(),
        goals,
    })
}
