//! Tests of the selection of steps, with steps that only note that they ran.

#![allow(clippy::unwrap_used)]

use super::record::{Failure, Pass, Passes};
use super::step::Inputs;
use super::*;
use crate::process;
use crate::suite::{FailedTests, TestId};
use anyhow::bail;
use clap::Parser;
use std::fs;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tempfile::TempDir;

const CHECKS: Checks<'_> = Checks {
    gate: &[&[step("build")], &[step("tests")]],
    deep: &[step("kills"), step("boot"), step("service"), step("site")],
};

/// Steps are plain functions, so they share this state. Only the test that holds `IN_USE` touches it.
static RAN: Mutex<Vec<Inputs>> = Mutex::new(Vec::new());
static FAILING: Mutex<&[&str]> = Mutex::new(&[]);
static IN_USE: Mutex<()> = Mutex::new(());

const fn step(name: &'static str) -> Step {
    Step {
        name,
        run: note,
        advice: "",
    }
}

fn note(inputs: &Inputs) -> Result<()> {
    RAN.lock().unwrap().push(inputs.clone());
    if !FAILING.lock().unwrap().contains(&inputs.name) {
        return Ok(());
    }
    if inputs.name == "service" {
        bail!("planted");
    }
    Err(FailedTests(vec![(failed_test(), "late".into())]).into())
}

fn failed_test() -> TestId {
    TestId {
        program: "blixard::e2e".into(),
        name: "crash::one".into(),
    }
}

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    arguments: Arguments,
}

fn parse(flags: &str) -> Result<Arguments, clap::Error> {
    let words = ["ci"].into_iter().chain(flags.split_whitespace());
    Ok(CommandLine::try_parse_from(words)?.arguments)
}

/// A repository with one commit.
struct Repository {
    dir: TempDir,
    _in_use: MutexGuard<'static, ()>,
}

impl Repository {
    fn new() -> Self {
        let repository = Self {
            dir: tempfile::tempdir().unwrap(),
            _in_use: IN_USE.lock().unwrap_or_else(PoisonError::into_inner),
        };
        repository.git("init");
        fs::write(repository.dir.path().join(".gitignore"), "target/\n").unwrap();
        repository.commit();
        repository
    }

    fn git(&self, line: &str) -> String {
        let mut git = Command::new("git");
        git.args("-c user.name=test -c user.email=test@example.org".split(' '));
        git.args(["-c", "commit.gpgsign=false"]);
        process::text(git.args(line.split(' ')).current_dir(&self.dir)).unwrap()
    }

    fn commit(&self) {
        self.git("add --all");
        self.git("commit --message change");
    }

    fn record(&self) -> Record {
        Record::of(self.dir.path())
    }

    /// Commits passes, each as its check, its day in January 2020 and its minutes.
    fn commit_passes(&self, passes: &[(&str, u8, u64)]) {
        let path = self.dir.path().join(".ci/deep-passes.json");
        for (check, day, minutes) in passes {
            let pass = Pass {
                at: format!("2020-01-{day:02}T00:00:00Z"),
                commit: "0123456789".into(),
                seconds: minutes * 60,
            };
            json_file::update(&path, |passes: &mut Passes| {
                passes.insert(check.to_string(), pass);
            })
            .unwrap();
        }
        self.commit();
    }

    /// Runs `ci` with these flags while these steps fail. Returns the inputs of the steps that ran.
    fn run(&self, flags: &str, failing: &'static [&'static str]) -> Vec<Inputs> {
        *FAILING.lock().unwrap() = failing;
        let result = run_checks(&CHECKS, &parse(flags).unwrap(), &self.record());
        assert_eq!(result.is_ok(), failing.is_empty(), "{result:?}");
        std::mem::take(&mut *RAN.lock().unwrap())
    }

    fn steps_of(&self, flags: &str, failing: &'static [&'static str]) -> Vec<&'static str> {
        let ran = self.run(flags, failing);
        ran.iter().map(|inputs| inputs.name).collect()
    }

    fn passed_checks(&self) -> Vec<String> {
        self.record().passes().unwrap().into_keys().collect()
    }
}

#[test]
fn a_failure_ends_the_gate_and_only_the_failed_tests_are_repeated() {
    let repository = Repository::new();
    assert_eq!(repository.steps_of("", &["build"]), ["build"]);
    assert_eq!(repository.steps_of("", &["tests"]), ["build", "tests"]);

    let repeated = repository.run("--failed", &[]);
    assert_eq!(repeated.len(), 1);
    assert_eq!(repeated[0].tests, [failed_test()]);
    assert!(repository.run("--failed", &[]).is_empty());
    assert!(repository.passed_checks().is_empty());
}

#[test]
fn deep_checks_go_on_after_a_failure_which_keeps_its_seed() {
    let repository = Repository::new();
    let ran = repository.steps_of("--deep", &["kills", "service"]);
    assert_eq!(ran, ["kills", "boot", "service", "site"]);
    assert_eq!(repository.passed_checks(), ["boot", "site"]);
    let table = status(&CHECKS, &repository.record()).unwrap();
    let first_row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(first_row.join(" "), "kills never its last run failed");

    // The repetition of one test is no pass of its check.
    assert_eq!(repository.steps_of("--failed", &[]), ["kills", "service"]);
    assert_eq!(repository.passed_checks(), ["boot", "service", "site"]);

    let failure = Failure {
        seed: 7,
        tests: vec![failed_test()],
    };
    repository.record().note_failure("kills", failure).unwrap();
    let whole_check = &repository.run("--only kills", &[])[0];
    assert_eq!((whole_check.seed, whole_check.tests.len()), (7, 0));
    assert_ne!(repository.run("--only kills", &[])[0].seed, 7);
}

#[test]
fn the_oldest_checks_that_fit_run_first_also_in_a_fresh_clone() {
    let repository = Repository::new();
    repository.commit_passes(&[("kills", 9, 5), ("boot", 2, 5), ("service", 1, 40)]);
    let ran = repository.steps_of("--deep --oldest 30", &[]);
    assert_eq!(ran, ["site", "boot", "kills"]);

    let checked_commit = repository.git("rev-parse --short=10 HEAD");
    repository.commit();
    repository.git("clone . target/clone");
    let fresh_clone = Record::of(&repository.dir.path().join("target/clone"));
    let passes = fresh_clone.passes().unwrap();
    assert_eq!(passes["kills"].commit, checked_commit.trim());
    let table = status(&CHECKS, &fresh_clone).unwrap();
    assert!(table.lines().nth(1).unwrap().starts_with("service "));
}

#[test]
fn a_pass_of_uncommitted_source_is_not_recorded() {
    let repository = Repository::new();
    fs::write(repository.dir.path().join("new.rs"), "").unwrap();
    assert_eq!(repository.steps_of("--only boot", &[]), ["boot"]);
    assert!(repository.passed_checks().is_empty());
}

#[test]
fn shards_take_equal_times_and_have_each_check_once() {
    let repository = Repository::new();
    repository.commit_passes(&[("kills", 3, 10), ("boot", 2, 30), ("service", 1, 60)]);
    assert_eq!(repository.steps_of("--deep --shard 1/2", &[]), ["service"]);

    // Each job of the workflow begins with the committed record.
    repository.git("checkout .");
    let second_shard = repository.steps_of("--deep --shard 2/2", &[]);
    assert_eq!(second_shard, ["site", "boot", "kills"]);
}

#[test]
fn flags_that_make_no_sense_are_refused() {
    for flags in [
        "--oldest 5",
        "--failed --oldest 5",
        "--status --shard 1/2",
        "--deep --failed",
        "--deep --oldest 0",
        "--deep --shard 0/2",
        "--deep --shard 3/2",
        "--deep --shard 2",
    ] {
        assert!(parse(flags).is_err(), "{flags}");
    }
}
