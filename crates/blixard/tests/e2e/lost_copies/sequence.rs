//! The random commands for one VM of the series, and what its user expects afterwards.

use std::fs;
use std::time::Duration;

use serde_json::Value;

use super::bench::{Bench, FIRST_COUNT, WITNESS};
use crate::program::{CommandResult, Exit, eventually_within};
use crate::random::Random;

/// Time limit for a recovery. After the loss of the majority, a fence waits for a minute.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

/// Exit codes that a command may have while hosts are lost.
const EXPECTED_EXITS: [Exit; 6] = [
    Exit::Success,
    Exit::Unreachable,
    Exit::NotFound,
    Exit::Conflict,
    Exit::NoLeader,
    Exit::WaitFailed,
];
/// Commands that may be refused at any time, but must never cost the disk.
const COMMANDS: &[&str] = &[
    "vm set VM --ha",
    "vm set VM --ha=off",
    "vm set VM --replicas 1",
    "vm set VM --ha=off --replicas 0",
    "vm start VM --no-wait",
    "vm stop VM --force --no-wait",
    "vm stop VM --force --no-wait",
    "vm restart VM --force --no-wait",
    "vm suspend VM --no-wait",
    "vm migrate VM --no-wait",
    "vm failover VM --yes",
    "vm recover VM --yes --no-wait",
    "vm snapshot restore VM s0 --no-wait",
    "vm snapshot restore VM s0 --restart --no-wait",
    "volume attach VM-data VM --no-wait",
    "volume detach VM-data --force --no-wait",
    "trash restore VM --yes",
    "backup create VM --no-wait",
    "backup restore VM --restart --yes --no-wait",
];
/// Number of further kinds of steps, which make a snapshot.
const SNAPSHOT_KINDS: usize = 3;

pub(super) struct Sequence {
    name: String,
    random: Random,
    /// Snapshots that a command has confirmed.
    snapshots: Vec<String>,
    /// Commands with their results, and faults, for the output of a failure.
    history: Vec<String>,
}

impl Sequence {
    pub(super) fn new(name: String, seed: u64) -> Self {
        Self {
            name,
            random: Random::new(seed),
            snapshots: Vec::new(),
            history: Vec::new(),
        }
    }

    pub(super) fn note(&mut self, text: &str) {
        // A wait repeats a few commands many times.
        if !self.history.iter().rev().take(4).any(|noted| noted == text) {
            self.history.push(text.to_owned());
        }
    }

    /// Runs a command, in which `VM` stands for the name.
    fn run(&mut self, bench: &Bench, line: &str) -> CommandResult {
        let result = bench.run(&line.replace("VM", &self.name));
        self.note(&format!("{line}: {} {}", result.code, result.stderr.trim()));
        result
    }

    pub(super) fn create(&mut self, bench: &Bench) {
        self.run(bench, "volume create VM-data --size 1M")
            .succeeds();
        let protection = ["--ha", "--replicas 1"][self.random.below(2) as usize];
        let mut flags = format!("--rpo 20s {protection}");
        if self.random.below(4) == 0 {
            flags += &format!(" --volume {}-data", self.name);
        }
        self.note(&flags);
        bench.create(&self.name, &flags);
    }

    /// Moves the VM's own disk and its replica into the pool, and stops the guest.
    pub(super) fn stop_in_pool(&mut self, bench: &Bench) {
        self.run(bench, "vm stop VM --force").succeeds();
        self.run(bench, "vm set VM --pool tank").succeeds();
        bench.await_vm(&self.name, "in its pool", |vm| {
            let pool = &vm["options"]["pool"];
            pool["name"] == "tank" && pool["moves"] == serde_json::json!([])
        });
        bench.await_output(&format!("vm status {}", self.name), "has all data");
    }

    pub(super) fn start(&mut self, bench: &Bench) {
        self.run(bench, "vm start VM --no-wait").succeeds();
    }

    pub(super) fn take_step(&mut self, bench: &Bench, dead: Option<usize>) {
        let kind = self.random.below((COMMANDS.len() + SNAPSHOT_KINDS) as u64) as usize;
        if let Some(line) = COMMANDS.get(kind) {
            let result = self.run(bench, line);
            let is_expected = EXPECTED_EXITS.iter().any(|exit| result.has_exit(*exit));
            assert!(is_expected, "{line}: {result:?}");
            return;
        }

        let snapshot = format!("s{}", self.snapshots.len());
        let line = format!("vm snapshot create VM {snapshot}");
        if !self
            .view(bench)
            .is_some_and(|vm| is_on_live_host(&vm, dead))
        {
            self.run(bench, &format!("{line}-late --no-wait"));
        } else if self.run(bench, &line).is_success() {
            self.snapshots.push(snapshot);
        }
    }

    fn view(&self, bench: &Bench) -> Option<Value> {
        let name = self.name.parse().unwrap();
        let vm = bench
            .cluster
            .look(WITNESS, async |client| client.vm(&name).await)?;
        Some(serde_json::json!(vm))
    }

    /// Returns the count in the replica on a host, if that is complete and has no journal to apply.
    fn count_of_replica(&self, bench: &Bench, host: usize) -> Option<u32> {
        let id = bench.id(&self.name);
        let replicas = bench.cluster.data_dir(host).join("vms/replicas");
        let mut journals = fs::read_dir(replicas.join("journals"))
            .into_iter()
            .flatten()
            .flatten();
        let has_journal =
            journals.any(|journal| journal.file_name().to_string_lossy().starts_with(&id));
        let folder = replicas.join(id);
        let stamp = fs::read_to_string(folder.join("stamp.json")).unwrap_or_default();
        if has_journal || !stamp.contains("\"point\"") {
            return None;
        }
        bench.count_in(&folder.join("disk.qcow2"), &self.name)
    }

    /// Runs the commands that the status names, until the guest runs on a host that is up.
    pub(super) fn recover(&mut self, bench: &Bench, dead: Option<usize>) {
        self.note("the recovery begins");
        let in_replica = dead.and_then(|dead| self.count_of_replica(bench, 3 - dead));
        eventually_within(
            RECOVERY_TIMEOUT,
            &format!("a guest of {}", self.name),
            || {
                let vm = self.view(bench)?;
                let advice = &vm["options"]["recovery"];
                self.note(&format!(
                    "{} on {}: {} {advice}",
                    vm["phase"], vm["node"], vm["reason"]
                ));
                if let Some(advice) = advice.as_str() {
                    self.follow(bench, advice);
                } else if !is_on_live_host(&vm, dead) {
                    // The cluster has yet to notice the loss, or fails over by itself.
                } else if vm["phase"] == "running" && vm["live"]["accelerator"].is_string() {
                    return Some(());
                } else if vm["desired"]["power"] == "off" || vm["phase"] == "failed" {
                    self.follow(bench, vm["reason"].as_str().unwrap_or_default());
                    self.run(bench, "vm start VM --no-wait");
                }
                None
            },
        );

        let count = bench.count(&self.name);
        let least = in_replica.unwrap_or(0).max(FIRST_COUNT);
        assert!(
            count >= least,
            "{} has the count {count} after {least}",
            self.name
        );
    }

    /// Runs the command that a status names, and those that its refusal names.
    fn follow(&mut self, bench: &Bench, advice: &str) {
        let line = if advice.contains("blixard vm recover") {
            "vm recover VM --yes --no-wait"
        } else if advice.contains("blixard vm failover") {
            "vm failover VM --yes"
        } else if advice.contains("blixard trash restore") {
            "trash restore VM --yes"
        } else if advice.contains("blixard vm restart") {
            "vm restart VM --no-wait"
        } else if advice.contains("blixard volume failover") {
            "volume detach VM-data --no-wait"
        } else {
            return;
        };
        let refusal = self.run(bench, line).stderr;
        for (named, line) in [
            ("--cancel", "vm migrate VM --cancel"),
            ("blixard vm stop", "vm stop VM --force --no-wait"),
            (
                "blixard volume detach",
                "volume detach VM-data --force --no-wait",
            ),
        ] {
            if refusal.contains(named) {
                self.run(bench, line);
            }
        }
    }

    pub(super) fn await_snapshots(&self, bench: &Bench) {
        let line = format!("vm snapshot list {}", self.name);
        for snapshot in &self.snapshots {
            bench.await_output(&line, &format!("\n{snapshot} "));
        }
    }
}

fn is_on_live_host(vm: &Value, dead: Option<usize>) -> bool {
    vm["node"].is_u64() && dead.is_none_or(|dead| vm["node"] != dead)
}

impl Drop for Sequence {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("history of {}:\n  {}", self.name, self.history.join("\n  "));
        }
    }
}
