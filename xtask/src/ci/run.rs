//! Runs steps, records each result, and prints the summary.

use super::record::{Failure, Failures, Record};
use super::shown_time;
use super::step::{Inputs, Step};
use crate::interrupt::Interrupt;
use crate::suite::FailedTests;
use anyhow::{Result, ensure};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// State of one call of the task.
pub(super) struct Run<'a> {
    record: &'a Record,
    /// Failures of earlier runs.
    failures: Failures,
    /// True if a step repeats only those of its tests that failed.
    repeats_failed_tests: bool,
    fresh_seed: u32,
    started: Instant,
    outcomes: Vec<Outcome>,
}

/// Result of a step.
struct Outcome {
    name: &'static str,
    advice: &'static str,
    /// True if the step ran beside the first step of its stage.
    ran_meanwhile: bool,
    time: Duration,
    result: Result<()>,
}

impl<'a> Run<'a> {
    pub(super) fn new(record: &'a Record, repeats_failed_tests: bool) -> Result<Self> {
        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Ok(Self {
            record,
            failures: record.failures()?,
            repeats_failed_tests,
            fresh_seed: since_1970.as_secs() as u32,
            started: Instant::now(),
            outcomes: Vec::new(),
        })
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Runs steps of the gate at the same time. Returns an error if one of them fails.
    pub(super) fn stage(&mut self, steps: &[&Step]) -> Result<()> {
        let run = &*self;
        let outcomes: Vec<Result<Outcome>> = thread::scope(|scope| {
            let threads: Vec<_> = steps
                .iter()
                .map(|step| scope.spawn(move || run.step(step, &run.inputs(step))))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a step does not panic"))
                .collect()
        });

        for (position, outcome) in outcomes.into_iter().enumerate() {
            self.outcomes.push(Outcome {
                ran_meanwhile: position > 0,
                ..outcome?
            });
        }
        self.ensure_passed()
    }

    /// Runs a deep check, and records its pass. Its failure does not end the run, because no other check depends on it.
    pub(super) fn deep_check(&mut self, check: &Step) -> Result<()> {
        let inputs = self.inputs(check);
        let commit = self.record.clean_commit();
        let outcome = self.step(check, &inputs)?;

        match (&outcome.result, commit) {
            // The summary may be hours away.
            (Err(error), _) => println!("ci: {} has failed: {error:#}", check.name),
            // Some of its tests are not the whole check.
            (Ok(()), _) if !inputs.tests.is_empty() => {}
            (Ok(()), Some(commit)) => self.record.note_pass(check.name, &commit, outcome.time)?,
            (Ok(()), None) => println!(
                "ci: {} has passed; the pass is not recorded, because the source is not committed",
                check.name
            ),
        }
        self.outcomes.push(outcome);
        Ok(())
    }

    fn inputs(&self, step: &Step) -> Inputs {
        let mut inputs = Inputs {
            name: step.name,
            seed: self.fresh_seed,
            tests: Vec::new(),
        };
        if let Some(failure) = self.failures.get(step.name) {
            // Another seed could hide the failure.
            inputs.seed = failure.seed;
            if self.repeats_failed_tests {
                inputs.tests.clone_from(&failure.tests);
            }
        }
        inputs
    }

    fn step(&self, step: &Step, inputs: &Inputs) -> Result<Outcome> {
        println!("ci: {}", step.name);
        let started = Instant::now();
        let result = (step.run)(inputs);
        let time = started.elapsed();
        // An interrupted step has neither passed nor failed.
        Interrupt::of_tasks().check()?;

        match &result {
            Ok(()) => self.record.clear_failure(step.name)?,
            Err(error) => {
                let failed_tests = error.downcast_ref::<FailedTests>();
                let failure = Failure {
                    seed: inputs.seed,
                    tests: failed_tests.map(FailedTests::tests).unwrap_or_default(),
                };
                self.record.note_failure(step.name, failure)?;
            }
        }
        Ok(Outcome {
            name: step.name,
            advice: step.advice,
            ran_meanwhile: false,
            time,
            result,
        })
    }

    /// Prints the time of each step. The error names each step that failed.
    pub(super) fn finish(self) -> Result<()> {
        self.ensure_passed()?;
        if self.outcomes.is_empty() {
            println!("ci: no step is left to run");
            return Ok(());
        }

        println!("ci: all steps passed in {}", shown_time(self.elapsed()));
        for outcome in &self.outcomes {
            let remark = if outcome.ran_meanwhile {
                " (meanwhile)"
            } else {
                ""
            };
            println!("    {}  {}{remark}", shown_time(outcome.time), outcome.name);
        }
        // This summary line has the format of test runners, but counts steps.
        println!("ci: {} passed, 0 failed", self.outcomes.len());
        Ok(())
    }

    fn ensure_passed(&self) -> Result<()> {
        let mut report = String::new();
        for outcome in &self.outcomes {
            if let Err(error) = &outcome.result {
                report += &format!(
                    "step {} failed after {}: {error:#}\nci: {}\n",
                    outcome.name,
                    shown_time(outcome.time),
                    outcome.advice
                );
            }
        }
        ensure!(
            report.is_empty(),
            "{report}ci: `cargo xtask ci --failed` repeats what failed"
        );
        Ok(())
    }
}
