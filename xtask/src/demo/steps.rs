//! The steps of the demo. Each is checked before it is printed.

use super::guest_vm::Vm;
use super::progress::{Progress, seconds};
use crate::cluster::{self, Cluster, JoinMode};
use crate::guest;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::time::Instant;

pub(super) const FIRST_NODE: u64 = 1;
pub(super) const IMAGE: &str = "tiny";
/// Names of the main vm, and of the vm that is created while a node is down.
const WEB: &str = "web";
pub(super) const SPARE: &str = "spare";
pub(super) const MEMORY: &str = "256M";
/// Default number of copies of an image: soon after the import a second node fetches one.
const COPIES: usize = 2;
/// Smallest ratio of the guest's time to the real time. The guest's clock may be slow on a busy machine, but a
/// restarted guest would show only a few seconds.
const CLOCK_SHARE_MIN: f64 = 0.7;

/// Creates the cluster, and starts a vm that serves a page.
pub(super) fn create_cluster_and_vm(cluster: &mut Cluster, progress: &mut Progress) -> Result<Vm> {
    form(cluster, progress)?;
    let target = import(cluster, progress)?;
    create(cluster, progress, target)?;
    boot(cluster, progress, target)
}

fn form(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    cluster.start(FIRST_NODE, &JoinMode::NewCluster)?;
    cluster
        .wait_for_voters(FIRST_NODE, 1, 1)
        .context("node 1 creates a cluster")?;
    cluster.start(2, &JoinMode::Peer(FIRST_NODE))?;
    let token = cluster.ask_json(FIRST_NODE, &["cluster", "token", "create"])?;
    cluster.start(
        3,
        &JoinMode::Ticket(cluster::text(&token, "/ticket")?.to_owned()),
    )?;
    cluster.wait_for_voters(FIRST_NODE, 3, 3)?;
    progress.step_done("node 1 created a cluster, node 2 joined it by address and node 3 with a ticket: three voters");
    progress.show_output(&cluster.ask(FIRST_NODE, &["cluster", "status"])?);
    Ok(())
}

/// Imports the image, and returns a node that neither holds it nor is expected to fetch it.
fn import(cluster: &mut Cluster, progress: &mut Progress) -> Result<u64> {
    let image = cluster.import_guest_with(
        FIRST_NODE,
        IMAGE,
        guest::LOGIN_INITRD,
        blixard_lab::QUICK_BOOT,
    )?;
    let size = mebibytes(cluster::unsigned(&image, "/bytes")?);
    let (holders, wanted) =
        cluster.wait_for("a second copy of the image being planned", |cluster| {
            let image = cluster.ask_json(FIRST_NODE, &["image", "show", IMAGE])?;
            let holders = nodes(&image, "/holders")?;
            let wanted = nodes(&image, "/wanted")?;
            ensure!(
                holders.len() + wanted.len() >= COPIES,
                "the nodes {holders:?} have it, and {wanted:?} will fetch it"
            );
            Ok((holders, wanted))
        })?;
    let mut others = cluster
        .ids()
        .into_iter()
        .filter(|id| !holders.contains(id) && !wanted.contains(id));
    let Some(target) = others.next() else {
        bail!("every node has the image or will fetch it, although {COPIES} copies are enough");
    };
    progress.step_done(&format!(
        "imported image {IMAGE} ({size}) on node {FIRST_NODE}; another node fetches a second copy"
    ));
    Ok(target)
}

fn create(cluster: &mut Cluster, progress: &mut Progress, target: u64) -> Result<()> {
    let images = cluster.data_dir(target).join("images");
    let before = bytes_below(&images)?;
    let port = cluster.free_port()?;
    let node = target.to_string();
    let publish = format!("127.0.0.1:{port}:80/tcp");
    let started = Instant::now();
    cluster.ask(
        FIRST_NODE,
        &[
            "vm",
            "create",
            WEB,
            "--image",
            IMAGE,
            "--memory",
            MEMORY,
            "--node",
            &node,
            "--publish",
            &publish,
            "--no-wait",
        ],
    )?;
    let bytes = cluster.wait_for("the image on the vm's node", |cluster| {
        let image = cluster.ask_json(FIRST_NODE, &["image", "show", IMAGE])?;
        let holders = nodes(&image, "/holders")?;
        ensure!(
            holders.contains(&target),
            "only the nodes {holders:?} have it"
        );
        cluster::unsigned(&image, "/bytes")
    })?;
    let took = started.elapsed();
    let fetched = bytes_below(&images)? - before;
    ensure!(
        fetched >= bytes,
        "node {target} reports {bytes} bytes of the image, but only {fetched} were written to its disk"
    );
    progress.step_done(&format!(
        "created vm {WEB} on node {target}, which did not have the image: it fetched {} from its peers in {}",
        mebibytes(bytes),
        seconds(took)
    ));
    Ok(())
}

fn boot(cluster: &mut Cluster, progress: &mut Progress, target: u64) -> Result<Vm> {
    let vm = cluster.wait_for("the vm running", |cluster| {
        Vm::read(cluster, FIRST_NODE, WEB)
    })?;
    ensure!(
        vm.node == target,
        "vm {WEB} should be on node {target}, but is on node {}",
        vm.node
    );
    cluster.wait_for("the guest's boot", |cluster| {
        vm.console_line(cluster, FIRST_NODE, guest::READY)
    })?;
    let log = cluster.ask(FIRST_NODE, &["vm", "logs", WEB])?;
    let ours: Vec<&str> = log
        .lines()
        .filter(|line| line.starts_with("blixard-guest:"))
        .collect();
    progress.step_done("the guest has booted; `vm logs` through node 1 shows its console output");
    progress.show_output(&ours.join("\n"));

    let seen = vm.type_commands(cluster, FIRST_NODE, "uname -a\nhostname\nuptime\n")?;
    let says = |start: &str| seen.lines().any(|line| line.trim_end().starts_with(start));
    ensure!(
        says(&format!("Linux {WEB} ")) && says(WEB) && seen.contains("load average"),
        "unexpected console output:\n{seen}"
    );
    progress.step_done("typed commands into `vm console` through node 1");
    progress.show_output(&seen);

    cluster.wait_for("the guest's page", |_| vm.check_page())?;
    let port = vm.port.context("no port is published")?;
    progress.step_done(&format!(
        "the guest's web server answers at http://127.0.0.1:{port}/: hello from {WEB}"
    ));
    Ok(vm)
}

/// Runs a command in a new vm, and copies files to the first vm and back.
pub(super) fn use_guests(cluster: &mut Cluster, progress: &mut Progress, vm: &Vm) -> Result<()> {
    let started = Instant::now();
    let name = cluster.ask(
        FIRST_NODE,
        &[
            "run", IMAGE, "--name", "new", "--memory", MEMORY, "--", "hostname",
        ],
    )?;
    ensure!(name == "new\n", "`hostname` in the new vm printed {name:?}");
    let took = seconds(started.elapsed());
    progress.step_done(&format!(
        "`blixard run {IMAGE} -- hostname` created a vm and logged in to it in {took}"
    ));
    cluster.ask(FIRST_NODE, &["vm", "delete", "new"])?;

    let site = cluster.dir().join("site");
    let page = "copied with vm cp\n";
    fs::create_dir(&site)
        .and_then(|()| fs::write(site.join("page"), page))
        .context("write a folder to copy")?;
    cluster.ask(
        FIRST_NODE,
        &["vm", "cp", "site", &format!("{}:/www", vm.name)],
    )?;
    let command = [
        "vm",
        "exec",
        vm.name,
        "--",
        "sh",
        "-c",
        "cat - /www/site/page | tee /tmp/both",
    ];
    let printed = cluster.ask_with_input(FIRST_NODE, &command, "typed into vm exec\n")?;
    cluster.ask(
        FIRST_NODE,
        &["vm", "cp", &format!("{}:/tmp/both", vm.name), "both"],
    )?;
    let copied = fs::read_to_string(cluster.dir().join("both")).context("read the copy")?;
    let expected = format!("typed into vm exec\n{page}");
    ensure!(
        printed == expected && copied == expected,
        "the guest printed {printed:?}, and its file has {copied:?}"
    );
    progress.step_done(&format!(
        "`vm cp` and `vm exec` reached vm {} through node 1, with no port for ssh",
        vm.name
    ));
    progress.show_output(&printed);
    Ok(())
}

/// Kills a node that does not run the vm, then the vm's own node.
pub(super) fn crashes(cluster: &mut Cluster, progress: &mut Progress, vm: &Vm) -> Result<()> {
    let view = cluster.wait_for_voters(FIRST_NODE, 3, 3)?;
    let leader = cluster::unsigned(&view, "/leader")?;
    // The leader is the harder loss, so it is killed unless the vm runs on it.
    let victim = if leader == vm.node {
        FIRST_NODE
    } else {
        leader
    };
    kill_node(
        cluster,
        progress,
        vm,
        victim,
        if victim == leader { ", the leader" } else { "" },
    )?;
    write(cluster, progress, vm, victim)?;
    restart_node(cluster, progress, victim)?;
    cluster
        .ask(victim, &["vm", "status", SPARE])
        .with_context(|| {
            format!("read from node {victim} a vm that was created while the node was down")
        })?;

    let uptime_s = vm.uptime_s(cluster, FIRST_NODE)?;
    let asked_at = Instant::now();
    progress.step_done(&format!(
        "vm {} has been up for {uptime_s:.0} s; its hypervisor is process {}",
        vm.name, vm.pid
    ));
    kill_node(cluster, progress, vm, vm.node, ", which runs the vm")?;
    restart_node(cluster, progress, vm.node)?;
    check_adoption(cluster, progress, vm, uptime_s, asked_at)
}

/// Kills a node, and checks that the others and the vm continue.
fn kill_node(
    cluster: &mut Cluster,
    progress: &mut Progress,
    vm: &Vm,
    victim: u64,
    which: &str,
) -> Result<()> {
    cluster.kill(victim)?;
    let other_node = other_node(cluster, victim)?;
    let view = cluster.wait_for_voters(other_node, 2, 3)?;
    let margin = cluster::text(&view, "/margin")?;
    ensure!(
        margin == "2 of 3 voters reachable: one more loss stops writes",
        "the quorum margin is {margin:?}"
    );
    let leader = cluster::unsigned(&view, "/leader")?;
    ensure!(
        leader != victim,
        "node {victim} was killed, but is still reported as the leader"
    );
    let dead = array_item(&view, "/nodes", |node| node["id"] == victim)?;
    ensure!(
        dead["state"] == "unreachable",
        "node {victim} was killed, but is reported as {}",
        dead["state"]
    );
    vm.check_page().context("after a node was killed")?;
    ensure!(
        vm.is_alive(),
        "the hypervisor {} of vm {} has ended",
        vm.pid,
        vm.name
    );
    let outcome = format!(
        "node {leader} leads, and vm {} still serves its page",
        vm.name
    );
    progress.step_done(&format!("killed node {victim}{which}: {outcome}"));
    progress.show_output(&format!("quorum    {margin}"));
    Ok(())
}

/// Creates a vm while a node is down.
fn write(cluster: &mut Cluster, progress: &mut Progress, vm: &Vm, down: u64) -> Result<()> {
    let via = other_node(cluster, down)?;
    cluster.ask(
        via,
        &["vm", "create", SPARE, "--image", IMAGE, "--memory", MEMORY],
    )?;
    let spare = Vm::read(cluster, via, SPARE)?;
    ensure!(
        spare.node != down,
        "vm {SPARE} was placed on node {down}, which is down"
    );
    cluster.wait_for("the second guest's boot", |cluster| {
        spare.console_line(cluster, via, guest::READY)
    })?;
    progress.step_done(&format!(
        "the cluster still accepts writes: created vm {SPARE}, which booted on node {}",
        spare.node
    ));
    progress.show_output(&cluster.ask(via, &["vm", "list"])?);
    Vm::read(cluster, via, vm.name)?;
    Ok(())
}

/// Restarts a killed node with the arguments of its first start.
fn restart_node(cluster: &mut Cluster, progress: &mut Progress, id: u64) -> Result<()> {
    cluster.restart(id)?;
    cluster.wait_for_voters(id, 3, 3)?;
    let digest = same_state(cluster)?;
    progress.step_done(&format!(
        "restarted node {id}: 3 of 3 voters, all with the same state ({digest})"
    ));
    Ok(())
}

/// Waits until all nodes have applied the same index and have the same state. Returns the beginning of the state's
/// hash.
fn same_state(cluster: &mut Cluster) -> Result<String> {
    let ids = cluster.ids();
    cluster.wait_for("the same state on all nodes", |cluster| {
        let mut seen = Vec::new();
        for &id in &ids {
            let view = cluster.ask_json(id, &["cluster", "status", "--stale"])?;
            // Index and hash come from the asked node's own replica, even when the leader provides the other fields.
            let digest = cluster::text(&view, "/state_digest")?;
            seen.push((
                cluster::unsigned(&view, "/applied")?,
                digest.get(..10).unwrap_or(digest).to_owned(),
            ));
        }
        ensure!(
            seen.windows(2).all(|pair| pair[0] == pair[1]),
            "index and hash of the state differ: {seen:?}"
        );
        Ok(seen.swap_remove(0).1)
    })
}

/// Checks that the vm still runs in the same process as before its node was killed.
fn check_adoption(
    cluster: &mut Cluster,
    progress: &mut Progress,
    vm: &Vm,
    uptime_before_s: f64,
    asked_at: Instant,
) -> Result<()> {
    let now = cluster.wait_for("the vm adopted by its node", |cluster| {
        Vm::read(cluster, FIRST_NODE, vm.name)
    })?;
    ensure!(
        now.pid == vm.pid,
        "the hypervisor was restarted: it was process {} and is now process {}",
        vm.pid,
        now.pid
    );
    let uptime_s = vm.uptime_s(cluster, FIRST_NODE)?;
    let least_s = uptime_before_s + asked_at.elapsed().as_secs_f64() * CLOCK_SHARE_MIN;
    ensure!(
        uptime_s > least_s,
        "the guest was restarted: its uptime is {uptime_s} s and should be at least {least_s:.1} s"
    );
    progress.step_done(&format!(
        "node {} manages its vm {} again: still process {}, up for {uptime_s:.0} s",
        vm.node, vm.name, vm.pid
    ));
    Ok(())
}

/// Stops a vm by its power button.
pub(super) fn stop_vm(cluster: &mut Cluster, progress: &mut Progress, vm: &Vm) -> Result<()> {
    let stopped = cluster.ask_json(FIRST_NODE, &["vm", "stop", vm.name])?;
    let phase = cluster::text(&stopped, "/phase")?;
    let reason = cluster::text(&stopped, "/reason")?;
    // The reason is different when the guest had to be killed.
    ensure!(
        (phase, reason) == ("stopped", "stopped on request"),
        "vm {} is {phase}: {reason}",
        vm.name
    );
    vm.console_line(cluster, FIRST_NODE, "power button pressed")?;
    ensure!(
        !vm.is_alive(),
        "vm {} is stopped, but its hypervisor {} still runs",
        vm.name,
        vm.pid
    );
    progress.step_done(&format!(
        "stopped vm {}: its guest shut down after the power button was pressed",
        vm.name
    ));
    Ok(())
}

/// Deletes the vms, which must be all vms of the cluster.
pub(super) fn delete_vms(
    cluster: &mut Cluster,
    progress: &mut Progress,
    vms: &[&Vm],
) -> Result<()> {
    for gone in vms {
        cluster.ask(FIRST_NODE, &["vm", "delete", gone.name])?;
        ensure!(
            !gone.is_alive(),
            "vm {} is deleted, but its hypervisor {} still runs",
            gone.name,
            gone.pid
        );
        for id in cluster.ids() {
            let folder = cluster.data_dir(id).join("vms").join(&gone.id);
            ensure!(
                !folder.exists(),
                "vm {} is deleted, but {} is left",
                gone.name,
                folder.display()
            );
        }
    }
    let left = cluster.ask_json(FIRST_NODE, &["vm", "list"])?;
    ensure!(
        left == Value::Array(vec![]),
        "all vms were deleted, but `vm list` shows {left}"
    );
    progress.step_done("deleted all vms; none of their processes and folders is left");
    Ok(())
}

/// Ends the nodes, and removes their files.
pub(super) fn shut_down(cluster: &mut Cluster, progress: &mut Progress) -> Result<()> {
    let dir = cluster.dir().to_owned();
    cluster.shut_down()?;
    ensure!(!dir.exists(), "{} is still there", dir.display());
    progress
        .step_done("all nodes ended on SIGTERM with exit code 0; no process and no file is left");
    Ok(())
}

/// Prints commands to try with the running cluster, and the command that ends it.
pub(super) fn print_commands_to_try(cluster: &Cluster, binary: &Path, vm: &Vm) -> Result<()> {
    let name = vm.name;
    let node = vm.node;
    println!("demo: the cluster keeps running. Commands to try:\n");
    println!(
        "  export BLIXARD_STATE_DIR={}",
        cluster.state_dir().display()
    );
    println!(
        "  export BLIXARD_NODE_ADDR={}",
        cluster.registry(FIRST_NODE).display()
    );
    println!("  alias blixard={}", binary.display());
    println!("  blixard cluster status");
    println!(
        "  blixard vm console {name}                           # Enter for a prompt, Ctrl-] leaves"
    );
    println!(
        "  blixard run {IMAGE} --name mine --memory {MEMORY}              # a shell in a new vm"
    );
    println!("  blixard vm explain mine");
    println!(
        "  kill -9 {}                                   # node {node}; vm {name} continues",
        cluster.pid(node)?
    );
    if let Some(port) = vm.port {
        println!("  curl http://127.0.0.1:{port}/");
    }
    println!(
        "\nTo end it and delete all its vms and files:\n\n  cargo xtask demo --end {}",
        cluster.dir().display()
    );
    Ok(())
}

fn other_node(cluster: &Cluster, victim: u64) -> Result<u64> {
    cluster
        .ids()
        .into_iter()
        .find(|&id| id != victim)
        .context("there is no other node")
}

pub(super) fn nodes(view: &Value, pointer: &str) -> Result<Vec<u64>> {
    cluster::array(view, pointer)?
        .iter()
        .map(|id| {
            id.as_u64()
                .with_context(|| format!("{id} is not a node id"))
        })
        .collect()
}

fn array_item<'a>(
    view: &'a Value,
    pointer: &str,
    is_it: impl Fn(&Value) -> bool,
) -> Result<&'a Value> {
    let found = cluster::array(view, pointer)?
        .iter()
        .find(|item| is_it(item));
    found.with_context(|| format!("not found among {pointer} of {view}"))
}

pub(super) fn mebibytes(bytes: u64) -> String {
    // The value is only printed, with one decimal place.
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Returns the total size of all files below a folder.
fn bytes_below(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let entry = entry?;
        let meta = entry.metadata()?;
        bytes += if meta.is_dir() {
            bytes_below(&entry.path())?
        } else {
            meta.len()
        };
    }
    Ok(bytes)
}
