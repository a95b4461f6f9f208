//! Which VMs fail over, what users are told, and the watchdog. The guests are fake.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;

use nix::fcntl::OFlag;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::program::session::Session;
use crate::program::{CommandResult, Exit, as_text, eventually};

fn run(cluster: &Cluster, node: usize, line: &str) -> CommandResult {
    cluster.run(node, &line.split(' ').collect::<Vec<_>>())
}

/// Waits until each VM meets a condition.
#[track_caller]
fn await_vms(cluster: &Cluster, node: usize, what: &str, is: impl Fn(&Value) -> bool) {
    eventually(what, || {
        cluster
            .ask(node, &["vm", "list"])?
            .as_array()?
            .iter()
            .all(&is)
            .then_some(())
    });
}

#[test]
fn two_hosts_and_a_witness_restart_by_priority_what_fits() {
    let mut cluster = Cluster::planned(Plan::fake(3));
    cluster.spawn_with(
        1,
        &["--label", "zone=a"],
        &[
            ("BLIXARD_CAPACITY_MEMORY_MIB", "1280"),
            ("BLIXARD_CAPACITY_VCPUS", "8"),
        ],
    );
    cluster.wait_ready(1);
    cluster.import_disk();
    for priority in 1..=10 {
        let create = format!(
            "vm create vm{priority} --image disk --memory 128M --disk 2M --ha --priority {priority}"
        );
        let said = run(&cluster, 1, &create).succeeds().stdout;
        assert!(
            said.contains("HA is at risk: the cluster has fewer than 3 voters; add hosts"),
            "{said}"
        );
    }
    cluster.spawn_with(
        2,
        &[],
        &[
            ("BLIXARD_CAPACITY_MEMORY_MIB", "1024"),
            ("BLIXARD_CAPACITY_VCPUS", "8"),
        ],
    );
    cluster.spawn_with(3, &["--witness"], &[]);
    cluster.wait_complete();

    let fits = |vm: &Value| vm["name"] != "vm1" && vm["name"] != "vm2";
    await_vms(
        &cluster,
        2,
        "the protection",
        |vm| match vm["options"]["protection"]["gap"]["reason"].as_str() {
            Some(reason) => !fits(vm) && reason.contains("no other host could take it (node 2: "),
            None => fits(vm),
        },
    );
    assert!(
        run(&cluster, 1, "doctor")
            .stdout
            .contains("HA of VM vm2 is at risk")
    );
    assert_eq!(
        run(&cluster, 2, "cluster what-if --lose a -o name")
            .succeeds()
            .stdout,
        "vm2\nvm1\n"
    );
    assert_eq!(
        run(&cluster, 2, "cluster what-if --lose a --lose 3 -o json").json()["has_majority"],
        json!(false)
    );
    assert!(
        run(&cluster, 2, "cluster what-if --lose b")
            .ends_with(Exit::NotFound)
            .stderr
            .contains("no host or zone \"b\"")
    );

    cluster.kill(&[1]);
    await_vms(&cluster, 2, "the failover", |vm| match fits(vm) {
        true => vm["node"] == 2 && vm["phase"] == "running",
        false => {
            vm["node"] == 1
                && vm["reason"]
                    .as_str()
                    .is_some_and(|it| it.contains("no failover: node 2: "))
        }
    });
    assert!(
        run(&cluster, 2, "vm explain vm1")
            .stdout
            .contains("cannot fail over: node 2: ")
    );

    cluster.spawn(1);
    await_vms(&cluster, 2, "the return", |vm| {
        vm["node"] == if fits(vm) { 2 } else { 1 }
            && vm["phase"] == "running"
            && vm["reason"].is_null()
    });
}

#[test]
fn a_forced_removal_waits_for_the_failover_and_frees_no_number() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    run(
        &cluster,
        1,
        "vm create db --image disk --disk 2M --node 3 --ha",
    )
    .succeeds();
    assert!(
        run(&cluster, 1, "vm status db")
            .stdout
            .contains("it is pinned to node 3")
    );
    run(&cluster, 1, "vm set db --unset node").succeeds();
    await_vms(&cluster, 1, "the protection", |vm| {
        vm["options"]["protection"]["is_protected"] == true
    });

    cluster.kill(&[3]);
    run(&cluster, 1, "cluster remove 3 --force").succeeds();
    cluster.wait_for_vm(1, "db", "running elsewhere", |vm| {
        vm["phase"] == "running" && vm["epoch"] == 2
    });

    // Events and logs would take a new node 3 for the old one.
    let data = cluster.env.path("new");
    let mut node = cluster.env.command(&["node", "--hypervisor", "fake"]);
    node.args(["--bind", cluster.address(3), "--peers", cluster.address(1)]);
    node.args(["--data-dir", as_text(&data)]);
    node.env("BLIXARD_ENABLE_PORT_MAPPING", "false");
    Session::start_command(node).sees("Node 4 is ready");
}

#[test]
fn the_watchdog_is_fed_only_while_guests_may_execute() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    let path = cluster.env.path("watchdog");
    nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
    let mut pipe = File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlag::O_NONBLOCK.bits())
        .open(&path)
        .unwrap();
    let mut read = || {
        let mut text = Vec::new();
        // The error says that the pipe is empty.
        let _ = pipe.read_to_end(&mut text);
        String::from_utf8(text).unwrap()
    };
    cluster.kill(&[3]);
    cluster.spawn_with(3, &[], &[("BLIXARD_WATCHDOG", as_text(&path))]);
    cluster.wait_complete();
    run(
        &cluster,
        1,
        "vm create db --image disk --disk 2M --node 3 --ha",
    )
    .succeeds();
    assert_eq!(read(), "", "a host without protected VMs needs no watchdog");
    run(&cluster, 1, "vm set db --unset node").succeeds();
    await_vms(&cluster, 1, "the protection", |vm| {
        vm["options"]["protection"]["is_protected"] == true
    });
    eventually("a feed", || read().contains('.').then_some(()));

    // A fake guest never pauses.
    [1, 2]
        .into_iter()
        .for_each(|node| cluster.signal(node, Signal::SIGSTOP));
    let mut fed_at = std::time::Instant::now();
    eventually("the end of the feeds", || {
        fed_at = if read().is_empty() {
            fed_at
        } else {
            std::time::Instant::now()
        };
        (fed_at.elapsed().as_secs() >= 3).then_some(())
    });
    [1, 2]
        .into_iter()
        .for_each(|node| cluster.signal(node, Signal::SIGCONT));
    eventually("a feed", || read().contains('.').then_some(()));

    cluster.signal(3, Signal::SIGTERM);
    assert_eq!(cluster.ends(3), Some(Exit::Success));
    assert!(
        read().ends_with('V'),
        "a node that stops must stop its watchdog"
    );
}
