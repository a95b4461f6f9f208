//! Tests of the selection of steps, with steps that only note that they ran.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::suite::TestId;
use anyhow::bail;
use std::collections::BTreeSet;
use std::process::Command;

static RAN: Mutex<Vec<Inputs>> = Mutex::new(Vec::new());
static FAILING: Mutex<&[&str]> = Mutex::new(&[]);

fn note(inputs: &Inputs) -> Result<()> {
    RAN.lock().unwrap().push(inputs.clone());
    match FAILING.lock().unwrap().contains(&inputs.name) {
        true if inputs.name == "tests" => {
            Err(FailedTests(vec![(failed_test(), "late".into())]).into())
        }
        true => bail!("planted"),
        false => Ok(()),
    }
}

fn failed_test() -> TestId {
    TestId {
        program: "blixard::e2e".into(),
        name: "crash::one".into(),
    }
}

const fn step(name: &'static str) -> Step {
    Step {
        name,
        run: note,
        advice: "",
    }
}

const CHECKS: Checks<'_> = Checks {
    gate: &[&[step("build")], &[step("tests")]],
    deep: &[step("kills"), step("boot"), step("service")],
};

fn at(commit: &str) -> Source {
    Source {
        commit: Some(commit.to_owned()),
        changes: None,
    }
}

#[test]
fn runs_select_their_steps_by_the_record() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ci/record.json");
    let run =
        |arguments: &Arguments, commit: &str, failing: &'static [&'static str], expected: &str| {
            *FAILING.lock().unwrap() = failing;
            let result = run_checks(&CHECKS, arguments, &at(commit), &path);
            let ran = std::mem::take(&mut *RAN.lock().unwrap());
            assert_eq!(
                ran.iter()
                    .map(|inputs| inputs.name)
                    .collect::<Vec<_>>()
                    .join(" "),
                expected
            );
            assert_eq!(result.is_ok(), failing.is_empty(), "{result:?}");
            ran
        };
    let status = |commit: &str| {
        let table = Record::read(&path)
            .unwrap()
            .status(&["tests", "kills", "boot"], &at(commit));
        table
            .lines()
            .skip(1)
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
    };
    let gate = Arguments::default();
    let deep = Arguments {
        deep: true,
        ..Arguments::default()
    };
    let failed = Arguments {
        failed: true,
        ..Arguments::default()
    };
    let only = Arguments {
        only: vec!["boot".into()],
        ..Arguments::default()
    };

    // A failure of the gate ends the run. The repetition of one test is no pass of the step.
    run(&deep, "a", &["tests"], "build tests");
    assert_eq!(run(&failed, "a", &[], "tests")[0].tests, [failed_test()]);
    assert_eq!(status("a"), ["tests never", "kills never", "boot never"]);
    run(&failed, "a", &[], "");

    // Deep checks go on after a failure, and the next deep run continues with what is left.
    run(&deep, "a", &["kills"], "tests kills boot service");
    assert_eq!(
        status("a")[1..],
        [
            "kills never its last run failed",
            "boot a 0 m 00 s up to date"
        ]
    );
    let mut record = Record::read(&path).unwrap();
    record.note_failure(
        "kills",
        Failure {
            seed: 7,
            tests: Vec::new(),
        },
    );
    record.write(&path).unwrap();
    assert_eq!(run(&failed, "a", &["kills"], "kills")[0].seed, 7);
    assert_eq!(run(&deep, "a", &[], "kills")[0].seed, 7);

    // A complete run, and one of another commit, are not continued.
    assert_ne!(
        run(&deep, "a", &["service"], "build tests kills boot service")[2].seed,
        7
    );
    run(&deep, "b", &[], "build tests kills boot service");

    run(&gate, "c", &[], "build tests");
    run(&only, "d", &[], "boot");
    assert_eq!(
        status("d"),
        [
            "tests c 0 m 00 s",
            "kills b 0 m 00 s",
            "boot d 0 m 00 s up to date"
        ]
    );
}

#[test]
fn each_change_gives_another_source() {
    let dir = tempfile::tempdir().unwrap();
    let git = |line: &str| {
        let mut command = Command::new("git");
        command.args([
            "-c",
            "user.name=test",
            "-c",
            "user.email=test@example.org",
            "-c",
            "commit.gpgsign=false",
        ]);
        crate::process::output(command.args(line.split(' ')).current_dir(&dir)).unwrap();
    };
    let after_write = |file: &str, content: &str| {
        std::fs::write(dir.path().join(file), content).unwrap();
        Source::of(dir.path())
    };
    git("init");
    let unknown = after_write("tracked", "1");
    assert!(!unknown.is_same_as(&unknown));

    git("add tracked");
    git("commit --message first");
    let clean = Source::of(dir.path());
    assert!(clean.changes.is_none() && clean.is_same_as(&after_write("tracked", "1")));
    let changed = [
        after_write("tracked", "2"),
        after_write("new", "1"),
        after_write("new", "2"),
    ];
    let hashes: BTreeSet<u64> = changed.iter().filter_map(|source| source.changes).collect();
    assert_eq!(hashes.len(), 3);
}
