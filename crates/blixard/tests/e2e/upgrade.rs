//! A rolling upgrade of three nodes, with a running guest and clients that write.
//!
//! `cargo xtask upgrade` sets `BLIXARD_E2E_RELEASE` to the program of each earlier release. Without it, the old nodes
//! run today's program with a label that holds them at the first feature level.

use blixard_core::FeatureLevel;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::guests::{is_alive, run_in_guest};
use crate::program::{CommandResult, Exit, PROGRAM, eventually};
use crate::writer::{AckedWrites, Writer};

/// Short logs, so that a node that was down needs a snapshot of the leader.
const SHORT_LOGS: &[(&str, &str)] = &[
    ("BLIXARD_RAFT_SNAPSHOT_ENTRIES", "25"),
    ("BLIXARD_RAFT_KEEP_ENTRIES", "5"),
];
/// Number of writes after which such a log no longer has the earlier entries.
const WRITES_PER_SNAPSHOT: usize = 40;

/// A program, and the arguments for its nodes.
#[derive(Clone, Copy)]
struct Version<'a> {
    program: &'a str,
    arguments: &'a [&'a str],
}

const NEW: Version<'_> = Version {
    program: PROGRAM,
    arguments: &[],
};

impl Version<'_> {
    fn spawn(self, cluster: &mut Cluster, id: usize) {
        cluster.spawn_program(self.program, id, self.arguments, SHORT_LOGS);
    }

    /// Runs a command of this version through a node.
    fn run(self, cluster: &Cluster, id: usize, line: &str) -> CommandResult {
        let mut command = cluster
            .env
            .command_of(self.program, &line.split(' ').collect::<Vec<_>>());
        CommandResult::of(
            command
                .args(["--addr", &cluster.registry(id)])
                .output()
                .unwrap(),
        )
    }
}

fn stop(cluster: &mut Cluster, id: usize) {
    cluster.signal(id, Signal::SIGTERM);
    assert_eq!(cluster.ends(id), Some(Exit::Success));
}

/// Replaces the process of a node while a client writes through it. No request may fail.
fn replace(cluster: &mut Cluster, id: usize, version: Version<'_>, step: &str) -> AckedWrites {
    let writer = Writer::with_all_nodes(cluster, id, step);
    writer.wait_for_writes(5);
    stop(cluster, id);
    writer.wait_for_writes(WRITES_PER_SNAPSHOT);
    version.spawn(cluster, id);
    cluster.wait_ready(id);
    writer.wait_for_writes(5);
    let writes = writer.stop();
    assert!(
        writes.unknown.is_empty(),
        "{step}: the requests for {:?} failed",
        writes.unknown
    );
    let slowest = writes
        .answers
        .iter()
        .map(|(sent, answered)| *answered - *sent)
        .max();
    println!(
        "{step}: the slowest of {} writes took {:.2?}",
        writes.answers.len(),
        slowest.unwrap()
    );
    cluster.agreed_digest();
    writes
}

#[track_caller]
fn wait_for_level(cluster: &Cluster, level: u64, held_back_by: &[u64]) {
    eventually(
        &format!("level {level}, held back by {held_back_by:?}"),
        || {
            let status = &cluster.status(1)?["feature_level"];
            let nodes: Vec<_> = status["held_back_by"]
                .as_array()?
                .iter()
                .map(|hold| hold["node"].clone())
                .collect();
            assert!(
                status["level"].as_u64()? <= level,
                "the level rose too early"
            );
            (status["level"] == level && nodes == held_back_by).then_some(())
        },
    );
}

/// Sends an image, a document and the order for a vm from one node to another, with the commands of one version.
fn exchange(cluster: &Cluster, client: Version<'_>, from: usize, to: usize) {
    let run = |id, line: String| client.run(cluster, id, &line).succeeds();
    let name = format!("from-{from}");
    let mut disk = vec![from as u8; 1 << 20];
    // A boot sector that halts.
    disk[..2].copy_from_slice(&[0xfa, 0xf4]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    cluster.env.write("sent.raw", &disk);
    run(from, format!("image import --name {name} sent.raw"));
    run(
        from,
        format!("vm create {name} --image {name} --memory 64M --node {to}"),
    );
    run(to, format!("image export {name} -o {name}.raw"));
    assert!(std::fs::read(cluster.env.path(&format!("{name}.raw"))).unwrap() == disk);
    run(from, format!("vm logs {name}"));

    cluster.env.write("value", &name);
    run(from, format!("doc set config {name} value"));
    let read = || {
        client
            .run(cluster, to, &format!("doc get config {name}"))
            .stdout
    };
    eventually("the value on the other node", || {
        (read() == name).then_some(())
    });
}

/// Returns the processes, start times and restarts of the vms that run.
fn guests(cluster: &Cluster) -> [Value; 3] {
    ["web", "from-1", "from-2"].map(|name| {
        let is_running = |vm: &Value| vm["phase"] == "running" && vm["live"]["pid"].is_u64();
        let vm = cluster.wait_for_vm(1, name, "running", is_running);
        json!([vm["live"]["pid"], vm["since"], vm["restarts"]])
    })
}

#[test]
fn three_nodes_are_upgraded_under_load_and_one_steps_back() {
    let release = std::env::var("BLIXARD_E2E_RELEASE").ok();
    let old = match &release {
        Some(program) => Version {
            program,
            arguments: &[],
        },
        None => Version {
            program: PROGRAM,
            arguments: &["--label", "feature-level=1"],
        },
    };
    let mut cluster = Cluster::planned(Plan::qemu(3));
    let version = cluster
        .env
        .command_of(old.program, &["--version"])
        .output()
        .unwrap();
    let version = CommandResult::of(version).stdout;
    // So far, the level of each release is its minor number.
    let old_level: u64 = if release.is_some() {
        version.split('.').nth(1).unwrap().parse().unwrap()
    } else {
        1
    };
    for id in 1..=3 {
        old.spawn(&mut cluster, id);
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    old.run(&cluster, 1, "cluster set --copies 1").succeeds();
    cluster.import_disk();
    cluster.import_tiny(2);
    old.run(
        &cluster,
        1,
        "vm create web --image tiny --memory 128M --node 2",
    )
    .succeeds();
    cluster.wait_for_boots(1, "web", 1);
    run_in_guest(
        &mut cluster.console(1, "web"),
        "before",
        "echo remembered > /tmp/note",
    );
    wait_for_level(&cluster, old_level, &[1, 2, 3]);
    let plan = NEW.run(&cluster, 1, "cluster upgrade").succeeds().stdout;
    println!("{plan}");
    assert!(
        plan.contains(&format!("level {} waits for nodes 1, 2, 3", old_level + 1)),
        "{plan}"
    );
    assert_eq!(plan.contains("3 to upgrade"), release.is_some(), "{plan}");

    let mut writes = replace(&mut cluster, 2, NEW, "first");
    wait_for_level(&cluster, old_level, &[1, 3]);
    exchange(&cluster, NEW, 1, 2);
    exchange(&cluster, old, 2, 1);
    if old_level == 2 {
        // One node lacks the route for definitions, and the other the feature level.
        for id in [1, 2] {
            NEW.run(
                &cluster,
                id,
                &format!("vm create labelled-{id} --image from-1 --label a=b --no-start"),
            )
            .succeeds();
        }
        assert_eq!(
            NEW.run(&cluster, 1, "vm list --label a=b -o name").stdout,
            "labelled-1\nlabelled-2\n"
        );
    }
    NEW.run(&cluster, 1, "vm status web").succeeds();
    let before = guests(&cluster);
    writes.add(replace(&mut cluster, 3, NEW, "second"));
    // The old version gets a snapshot from a new leader, and a vm under a new guard.
    eventually("node 3 to lead", || {
        cluster.ask(1, &["cluster", "transfer-leader", "3"])
    });
    writes.add(replace(&mut cluster, 2, old, "back"));
    wait_for_level(&cluster, old_level, &[1, 2]);
    assert_eq!(guests(&cluster), before);
    writes.add(replace(&mut cluster, 2, NEW, "again"));
    eventually("node 1 to lead", || {
        cluster.ask(1, &["cluster", "transfer-leader", "1"])
    });
    writes.add(replace(&mut cluster, 1, NEW, "leader"));
    wait_for_level(&cluster, FeatureLevel::LATEST.number().into(), &[]);
    writes.add(replace(&mut cluster, 3, NEW, "risen"));

    writes.assert_kept_by(&cluster, 2);
    assert_eq!(guests(&cluster), before);
    assert_eq!(
        run_in_guest(&mut cluster.console(3, "web"), "after", "cat /tmp/note"),
        "remembered"
    );
    NEW.run(&cluster, 1, "vm set web --protect").succeeds();
    old.run(&cluster, 2, "vm delete web")
        .ends_with(Exit::Conflict);
    assert_eq!(
        NEW.run(&cluster, 1, "cluster upgrade -o name")
            .succeeds()
            .stdout,
        ""
    );
    assert_eq!(
        old.run(&cluster, 3, "doc get config from-2").stdout,
        "from-2"
    );
    let processes = cluster.processes(2, &cluster.vm(1, "web").unwrap());
    for line in [
        "cluster status",
        "events -n 1000",
        "cluster log",
        "vm stop web",
    ] {
        old.run(&cluster, 1, line).succeeds();
    }
    assert!(
        !is_alive(processes.hypervisor),
        "the old guard ignores the order of a new node"
    );
    if release.is_some() {
        release_is_refused(&mut cluster, old);
    }
}

/// Checks that the old release can neither return nor join after the rise, says why, and damages nothing.
fn release_is_refused(cluster: &mut Cluster, old: Version<'_>) {
    stop(cluster, 3);
    old.spawn(cluster, 3);
    assert_eq!(cluster.ends(3), Some(Exit::Failure));
    assert!(
        cluster.log(3).contains("newer version"),
        "{}",
        cluster.log(3)
    );
    NEW.spawn(cluster, 3);
    cluster.wait_complete();
    cluster.agreed_digest();

    let joining = cluster.add_node();
    old.spawn(cluster, joining);
    assert_eq!(cluster.ends(joining), Some(Exit::JoinRefused));
    assert!(cluster.log(joining).contains(&format!(
        "install Blixard {} or newer",
        FeatureLevel::LATEST.first_release()
    )));
}

/// Commands that list objects, by the minor number of the first release that has them.
const LIST_COMMANDS: [&[&str]; 4] = [
    &[
        "catalog list",
        "cluster clients",
        "cluster log",
        "cluster status",
        "cluster token list",
        "doc list",
        "events -n 1000",
        "image cache",
        "image list",
        "peer list",
        "transfer list",
        "vm list",
    ],
    &["notify list"],
    &[
        "backup list",
        "backup target list",
        "cluster what-if --lose 2",
        "net list",
        "vm snapshot list web",
        "volume list",
    ],
    &[
        "client list",
        "device list",
        "host list",
        "operation list",
        "policy list",
        "pool list",
        "project list",
        "sso list",
        "trash list",
    ],
];

#[test]
fn the_command_line_of_a_release_lists_a_cluster_with_projects() {
    let cluster = Cluster::with_disk(Plan::fake(2));
    wait_for_level(&cluster, FeatureLevel::LATEST.number().into(), &[]);
    let backups = cluster.env.path("backups").display().to_string();
    std::fs::create_dir(&backups).unwrap();
    let mut own = std::fs::read(cluster.env.path("disk.raw")).unwrap();
    own[0] = 1;
    cluster.env.write("own.raw", own);
    for line in [
        &format!("backup target add folder {backups} --key-file folder.key"),
        "project create shop --target folder",
        "client create ci --role operator --project shop --ttl 1h",
        "image import --name own own.raw --project shop",
        "vm create web --image disk --memory 64M --node 2",
        "vm create web --image disk --memory 64M --node 2 --project shop",
        "vm create db --image own --memory 64M --project shop",
        "volume create data --size 1M",
        "volume create data --size 1M --project shop",
    ] {
        NEW.run(&cluster, 1, line).succeeds();
    }

    let release = std::env::var("BLIXARD_E2E_RELEASE").ok();
    let old = Version {
        program: release.as_deref().unwrap_or(PROGRAM),
        arguments: &[],
    };
    let mut version = cluster.env.command_of(old.program, &["--version"]);
    let version = CommandResult::of(version.output().unwrap()).stdout;
    let minor: usize = version.split('.').nth(1).unwrap().parse().unwrap();
    // Releases before 0.4.0 name no project. Later programs get the same answers when they name the project `default`.
    let flags = if minor < 4 { "" } else { " --project default" };
    let output_of = |line: &str| {
        let result = old.run(&cluster, 1, &format!("{line}{flags}"));
        result.succeeds().stdout
    };

    for line in LIST_COMMANDS.into_iter().take(minor).flatten() {
        output_of(line);
        let json = output_of(&format!("{line} -o json"));
        // These two have such names only within texts, which a release does not parse.
        if !["cluster log", "image cache"].contains(line) {
            assert!(!json.contains(".shop\""), "{line}: {json}");
        }
    }
    assert_eq!(output_of("vm list -o name"), "web\n");
    assert_eq!(output_of("image list -o name"), "disk\n");
    assert!(output_of("events -n 1000").contains("web"));
}
