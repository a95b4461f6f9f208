//! Counts the requests to a real guest that fail while its certificate, its host and its proxy change.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blixard_lab::{KillOnDrop, Link};
use nix::sys::signal::Signal;
use xtask::{cluster, guest};

use super::PAGES;
use super::clients::{Clients, Totals};
use super::servers::{CONTROL_SOCKET, HTTPS_PORT, upload_new_certificate};
use crate::Request;
use crate::samples::{Goal, Results};
use crate::site::Site;

const VM: &str = "web";
/// The guest's server forks for each request, and has a short backlog.
const CONNECTIONS: u32 = 4;
/// Time of the load before a change, and after it.
const MARGIN: Duration = Duration::from_secs(2);

pub(super) fn measure(request: &Request, results: &mut Results) -> Result<()> {
    // The nodes run a copy of the program, which the upgrade replaces.
    let folder = tempfile::tempdir().context("make a temporary folder")?;
    let program = folder.path().join("blixard");
    install(request.binary, &program)?;
    let with_copy = Request {
        binary: &program,
        ..*request
    };
    let mut site = Site::new(&with_copy, 2, Link::default())?;
    let clients = Clients::new(&site)?;

    upload_new_certificate(&site)?;
    site.cluster.import_guest(1, "tiny", guest::LOGIN_INITRD)?;
    let domain = format!("--domain={PAGES}@1");
    let create = ["vm", "create", VM, "--image=tiny", "--memory=256M", &domain];
    site.cluster.ask(1, &create)?;
    let cluster = &mut site.cluster;
    cluster.wait_for("the guest's answer", |_| clients.visit(HTTPS_PORT))?;

    let mut failures = 0.0;
    let mut record = |what: &str, totals: Totals| {
        results.add(&format!("{what}: requests"), "", totals.requests);
        results.add(&format!("{what}: failed requests"), "", totals.failures);
        failures += totals.failures;
    };
    for _ in 0..request.runs {
        let totals = under_load(request, &clients, || upload_new_certificate(&site))?;
        record("new certificate", totals);

        let totals = under_load(request, &clients, || {
            let moved = site.cluster.ask_json(1, &["vm", "migrate", VM])?;
            ensure!(moved.to_string().contains("\"live\""), "not live: {moved}");
            Ok(())
        })?;
        record("live migration", totals);

        let totals = under_load(request, &clients, || {
            let old = site.listener_of(1, CONTROL_SOCKET)?;
            install(request.binary, &program)?;
            site.await_listener(1, CONTROL_SOCKET, Some(old)).map(drop)
        })?;
        record("new program", totals);
    }
    let goal = Goal::at_most("failed requests in all changes", Some(failures), 0.0);
    results.goals.extend(goal);
    site.shut_down()
}

/// Replaces a program with a new file, as a package does.
fn install(source: &Path, program: &Path) -> Result<()> {
    let new = program.with_extension("new");
    fs::copy(source, &new).context("copy the program")?;
    fs::rename(new, program).context("replace the program")
}

fn under_load(
    request: &Request,
    clients: &Clients,
    change: impl FnOnce() -> Result<()>,
) -> Result<Totals> {
    let mut command = clients.wrk(HTTPS_PORT, "/", CONNECTIONS, cluster::TIMEOUT);
    let child = command.stdout(Stdio::piped()).spawn();
    let mut wrk = KillOnDrop(child.context("start wrk")?);
    request.interrupt.wait(MARGIN)?;
    change()?;
    request.interrupt.wait(MARGIN)?;

    blixard_lab::child::signal(&wrk.0, Signal::SIGINT)?;
    let mut report = String::new();
    let mut output = wrk.0.stdout.take().expect("the output is piped");
    output.read_to_string(&mut report)?;
    let totals = Totals::from_report(&report)?;
    ensure!(totals.requests > 0.0, "no request was answered");
    Ok(totals)
}
