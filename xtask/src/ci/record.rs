//! The results of earlier runs in this clone.

use super::shown_time;
use super::source::Source;
use crate::suite::TestId;
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// Last pass of each step.
    passes: BTreeMap<String, Pass>,
    /// Steps that failed when they last ran.
    failures: BTreeMap<String, Failure>,
    /// Deep run that has not passed all of its steps yet.
    deep_run: Option<DeepRun>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Pass {
    source: Source,
    time: Duration,
}

/// The inputs that repeat a failure.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) seed: u32,
    /// Tests that failed. The list is empty if the step failed as a whole.
    pub(super) tests: Vec<TestId>,
}

#[derive(Debug, Serialize, Deserialize)]
struct DeepRun {
    source: Source,
    passed: BTreeSet<String>,
}

impl Record {
    pub(super) fn read(path: &Path) -> Result<Self> {
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            content => {
                let content = content.with_context(|| format!("read {}", path.display()))?;
                serde_json::from_slice(&content)
                    .with_context(|| format!("{} is damaged: delete it", path.display()))
            }
        }
    }

    pub(super) fn write(&self, path: &Path) -> Result<()> {
        let fresh = path.with_extension("part");
        fs::create_dir_all(path.parent().context("the record is in no folder")?)?;
        fs::write(&fresh, serde_json::to_vec_pretty(self)?)
            .with_context(|| format!("write {}", fresh.display()))?;
        fs::rename(&fresh, path).with_context(|| format!("write {}", path.display()))
    }

    /// Continues the unfinished deep run of this source, or begins another.
    pub(super) fn begin_deep_run(&mut self, source: &Source) {
        match &self.deep_run {
            Some(run) if run.source.is_same_as(source) => {
                println!(
                    "ci: continuing the deep run of {source}, which has passed {} steps",
                    run.passed.len()
                );
            }
            _ => {
                self.deep_run = Some(DeepRun {
                    source: source.clone(),
                    passed: BTreeSet::new(),
                })
            }
        }
    }

    pub(super) fn end_deep_run(&mut self) {
        self.deep_run = None;
    }

    pub(super) fn has_passed_in_deep_run(&self, step: &str) -> bool {
        self.deep_run
            .as_ref()
            .is_some_and(|run| run.passed.contains(step))
    }

    pub(super) fn failure(&self, step: &str) -> Option<&Failure> {
        self.failures.get(step)
    }

    pub(super) fn note_pass(&mut self, step: &str, source: &Source, time: Duration) {
        self.clear_failure(step);
        self.passes.insert(
            step.to_owned(),
            Pass {
                source: source.clone(),
                time,
            },
        );
        if let Some(run) = &mut self.deep_run
            && run.source.is_same_as(source)
        {
            run.passed.insert(step.to_owned());
        }
    }

    pub(super) fn note_failure(&mut self, step: &str, failure: Failure) {
        self.failures.insert(step.to_owned(), failure);
        if let Some(run) = &mut self.deep_run {
            run.passed.remove(step);
        }
    }

    pub(super) fn clear_failure(&mut self, step: &str) {
        self.failures.remove(step);
    }

    /// Formats a table with the last pass of each step.
    pub(super) fn status(&self, steps: &[&str], present: &Source) -> String {
        let mut table = format!("{:14}{:25}{:11}NOTE\n", "STEP", "LAST PASSED AT", "TIME");
        for step in steps {
            let pass = self.passes.get(*step);
            let source = pass.map_or("never".to_owned(), |pass| pass.source.to_string());
            let time = pass.map(|pass| shown_time(pass.time)).unwrap_or_default();
            let note = if self.failures.contains_key(*step) {
                "its last run failed"
            } else if pass.is_some_and(|pass| pass.source.is_same_as(present)) {
                "up to date"
            } else {
                ""
            };
            table += format!("{step:14}{source:25}{time:11}{note}").trim_end();
            table.push('\n');
        }
        table
    }
}
