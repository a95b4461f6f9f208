//! The results of earlier runs.
//!
//! The passes of the deep checks are a file of the repository, so that each clone knows which check has waited longest.
//! Failures concern one work tree, and stay below `target/`.

use super::{json_file, shown_time};
use crate::process;
use crate::suite::TestId;
use anyhow::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

const PASSES: &str = ".ci/deep-passes.json";
const FAILURES: &str = "target/ci/failures.json";

/// The last pass of each deep check.
pub(super) type Passes = BTreeMap<String, Pass>;
/// The steps that failed when they last ran.
pub(super) type Failures = BTreeMap<String, Failure>;

/// A pass of a deep check.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Pass {
    /// End of the check in UTC, as in RFC 3339. These texts sort by time.
    pub(super) at: String,
    /// Commit that the check ran on.
    pub(super) commit: String,
    pub(super) seconds: u64,
}

impl Pass {
    pub(super) fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// The inputs that repeat a failure.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) seed: u32,
    /// Tests that failed. The list is empty if the step failed as a whole.
    pub(super) tests: Vec<TestId>,
}

/// The results of a work tree. Each change is written at once, because a run may be interrupted at any time.
pub(super) struct Record {
    root: PathBuf,
}

impl Record {
    pub(super) fn of(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
        }
    }

    pub(super) fn passes(&self) -> Result<Passes> {
        json_file::read(&self.root.join(PASSES))
    }

    pub(super) fn failures(&self) -> Result<Failures> {
        json_file::read(&self.root.join(FAILURES))
    }

    /// Returns the commit of the work tree, or `None` if the tree has other content than that commit.
    pub(super) fn clean_commit(&self) -> Option<String> {
        let changes = self.git(&["status", "--porcelain", "--", ".", &format!(":!{PASSES}")])?;
        if !changes.is_empty() {
            return None;
        }
        self.git(&["rev-parse", "--short=10", "HEAD"])
    }

    /// Returns the output of git. A tree without history, such as an archive, has none.
    fn git(&self, arguments: &[&str]) -> Option<String> {
        let mut git = Command::new("git");
        let output = process::text(git.args(arguments).current_dir(&self.root)).ok()?;
        Some(output.trim().to_owned())
    }

    pub(super) fn note_pass(&self, check: &str, commit: &str, duration: Duration) -> Result<()> {
        let pass = Pass {
            at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            commit: commit.to_owned(),
            seconds: duration.as_secs(),
        };
        json_file::update(&self.root.join(PASSES), |passes: &mut Passes| {
            passes.insert(check.to_owned(), pass);
        })?;
        println!("ci: {check} has passed; commit {PASSES}");
        Ok(())
    }

    pub(super) fn note_failure(&self, step: &str, failure: Failure) -> Result<()> {
        json_file::update(&self.root.join(FAILURES), |failures: &mut Failures| {
            failures.insert(step.to_owned(), failure);
        })
    }

    pub(super) fn clear_failure(&self, step: &str) -> Result<()> {
        json_file::update(&self.root.join(FAILURES), |failures: &mut Failures| {
            failures.remove(step);
        })
    }

    /// Formats a table with the last pass of each of these deep checks.
    pub(super) fn status(&self, checks: &[&str]) -> Result<String> {
        let passes = self.passes()?;
        let failures = self.failures()?;

        let mut table = row(["CHECK", "LAST PASSED", "COMMIT", "TIME", "NOTE"]);
        for check in checks {
            let note = if failures.contains_key(*check) {
                "its last run failed"
            } else {
                ""
            };
            table += &match passes.get(*check) {
                Some(pass) => {
                    let time = shown_time(pass.duration());
                    row([check, &pass.at, &pass.commit, &time, note])
                }
                None => row([check, "never", "", "", note]),
            };
        }
        Ok(table)
    }
}

fn row([check, at, commit, time, note]: [&str; 5]) -> String {
    let line = format!("{check:14}{at:22}{commit:12}{time:11}{note}");
    format!("{}\n", line.trim_end())
}
