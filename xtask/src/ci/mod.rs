//! `cargo xtask ci`: runs the gate, the deep checks, or a part of them, and records each result.
//!
//! Stages run one after the other, and the steps of a stage at the same time. A failure in the gate ends the run after
//! its stage. Deep checks do not depend on each other, so they go on after a failure. No step is skipped for lack of a
//! tool: the tool is installed first, or the step fails.

mod record;
mod source;
mod steps;

use crate::interrupt::Interrupt;
use crate::suite::FailedTests;
use crate::{lint, package_cache, workspace_root};
use anyhow::{Result, ensure};
use clap::Args;
use record::{Failure, Record};
use source::Source;
use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use steps::{Inputs, Step};

pub(crate) use steps::names as step_names;

/// Selection of the steps.
#[derive(Debug, Default, Args)]
#[group(multiple = false)]
pub struct Arguments {
    /// Run the gate, then the deep checks: long series with fresh seeds, Debian guests, upgrades, the package and more.
    /// After an interruption or a failure, continue with the steps that the same source has not passed.
    #[arg(long)]
    deep: bool,
    /// Repeat the steps that failed when they last ran, with the same seed. Of the tests, repeat only those that failed.
    #[arg(long)]
    failed: bool,
    /// Run only these steps, of the gate or of the deep checks.
    #[arg(long, value_name = "STEP", num_args = 1.., value_delimiter = ',', value_parser = step_names())]
    only: Vec<String>,
    /// Run nothing. Show the commit at which each step last passed in this clone.
    #[arg(long)]
    status: bool,
}

impl Arguments {
    /// Selects the steps with other hosts than this machine.
    pub fn matrix_of_hosts() -> Self {
        let names = step_names().into_iter().filter(|name| {
            name.starts_with("qemu-")
                || name.starts_with("arm-")
                || ["crossings", "kvm", "devices"].contains(name)
        });
        Self {
            only: names.map(str::to_owned).collect(),
            ..Self::default()
        }
    }
}

/// The steps that a run chooses from.
struct Checks<'a> {
    gate: &'a [&'a [Step]],
    deep: &'a [Step],
}

/// Runs the selected steps. The error names each step that failed.
pub fn run(arguments: &Arguments) -> Result<()> {
    let path = workspace_root().join("target/ci/record.json");
    let source = Source::of(&workspace_root());
    if arguments.status {
        print!("{}", Record::read(&path)?.status(&step_names(), &source));
        return Ok(());
    }

    // Each step builds with the same settings, and so reuses the build of the others.
    lint::enable()?;
    package_cache::restore();
    run_checks(
        &Checks {
            gate: steps::GATE,
            deep: steps::DEEP,
        },
        arguments,
        &source,
        &path,
    )
}

fn run_checks(
    checks: &Checks<'_>,
    arguments: &Arguments,
    source: &Source,
    path: &Path,
) -> Result<()> {
    let started = Instant::now();
    let mut record = Record::read(path)?;
    if arguments.deep {
        record.begin_deep_run(source);
    }
    let run = Run {
        arguments,
        source,
        path,
        fresh_seed: fresh_seed(),
        record: Mutex::new(record),
    };

    let mut outcomes = Vec::new();
    for stage in checks.gate {
        outcomes.extend(run.stage(stage, false)?);
        ensure_passed(&outcomes)?;
    }
    for step in checks.deep {
        outcomes.extend(run.stage(std::slice::from_ref(step), true)?);
    }
    ensure_passed(&outcomes)?;
    if arguments.deep {
        run.update(Record::end_deep_run)?;
    }

    if outcomes.is_empty() {
        println!("ci: no step is left to run");
        return Ok(());
    }
    println!("ci: all steps passed in {}", shown_time(started.elapsed()));
    for outcome in &outcomes {
        let meanwhile = if outcome.is_first_of_stage {
            ""
        } else {
            " (meanwhile)"
        };
        println!(
            "    {}  {}{meanwhile}",
            shown_time(outcome.time),
            outcome.step.name
        );
    }
    // This summary line has the format of test runners, but counts steps.
    println!("ci: {} passed, 0 failed", outcomes.len());
    Ok(())
}

/// State of one call of the task.
struct Run<'a> {
    arguments: &'a Arguments,
    source: &'a Source,
    path: &'a Path,
    fresh_seed: u32,
    record: Mutex<Record>,
}

/// Result of a step.
struct Outcome<'a> {
    step: &'a Step,
    is_first_of_stage: bool,
    time: Duration,
    result: Result<()>,
}

impl Run<'_> {
    /// Runs the selected steps of a stage at the same time.
    fn stage<'s>(&self, steps: &'s [Step], is_deep: bool) -> Result<Vec<Outcome<'s>>> {
        thread::scope(|scope| {
            let mut running = Vec::new();
            for step in steps {
                let Some(inputs) = self.select(step, is_deep) else {
                    continue;
                };
                let is_first = running.is_empty();
                running.push(scope.spawn(move || self.step(step, &inputs, is_first)));
            }
            running
                .into_iter()
                .map(|step| step.join().expect("a step does not panic"))
                .collect()
        })
    }

    /// Returns the inputs of a step, or `None` if this run leaves the step out.
    fn select(&self, step: &Step, is_deep: bool) -> Option<Inputs> {
        let record = self.record.lock().expect("no holder of this lock panics");
        let failure = record.failure(step.name);
        if self.arguments.failed {
            let Failure { seed, tests } = failure?.clone();
            return Some(Inputs {
                name: step.name,
                seed,
                tests,
            });
        }

        let is_selected = if self.arguments.deep {
            !record.has_passed_in_deep_run(step.name)
        } else if self.arguments.only.is_empty() {
            !is_deep
        } else {
            self.arguments.only.iter().any(|name| name == step.name)
        };
        // A step keeps the seed with which it failed. Otherwise another seed could hide the failure.
        let seed = failure.map_or(self.fresh_seed, |failure| failure.seed);
        is_selected.then(|| Inputs {
            name: step.name,
            seed,
            tests: Vec::new(),
        })
    }

    fn step<'s>(
        &self,
        step: &'s Step,
        inputs: &Inputs,
        is_first_of_stage: bool,
    ) -> Result<Outcome<'s>> {
        println!("ci: {}", step.name);
        let started = Instant::now();
        let result = (step.run)(inputs);
        let time = started.elapsed();
        // An interrupted step has neither passed nor failed.
        Interrupt::of_tasks().check()?;

        self.update(|record| match &result {
            Ok(()) if inputs.tests.is_empty() => record.note_pass(step.name, self.source, time),
            // Some of its tests are not the whole step.
            Ok(()) => record.clear_failure(step.name),
            Err(error) => {
                let tests = error
                    .downcast_ref::<FailedTests>()
                    .map(FailedTests::tests)
                    .unwrap_or_default();
                record.note_failure(
                    step.name,
                    Failure {
                        seed: inputs.seed,
                        tests,
                    },
                );
            }
        })?;
        Ok(Outcome {
            step,
            is_first_of_stage,
            time,
            result,
        })
    }

    /// Changes the record, and writes it at once, because the run may be interrupted at any time.
    fn update(&self, change: impl FnOnce(&mut Record)) -> Result<()> {
        let mut record = self.record.lock().expect("no holder of this lock panics");
        change(&mut record);
        record.write(self.path)
    }
}

fn ensure_passed(outcomes: &[Outcome<'_>]) -> Result<()> {
    let mut report = String::new();
    for Outcome {
        step, time, result, ..
    } in outcomes
    {
        if let Err(error) = result {
            report += &format!(
                "step {} failed after {}: {error:#}\nci: {}\n",
                step.name,
                shown_time(*time),
                step.advice
            );
        }
    }
    ensure!(
        report.is_empty(),
        "{report}ci: `cargo xtask ci --failed` repeats what failed"
    );
    Ok(())
}

/// Returns another number in each second.
fn fresh_seed() -> u32 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs() as u32
}

fn shown_time(time: Duration) -> String {
    let seconds = time.as_secs();
    format!("{:2} m {:02} s", seconds / 60, seconds % 60)
}

#[cfg(test)]
mod tests;
