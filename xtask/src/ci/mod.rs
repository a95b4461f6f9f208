//! `cargo xtask test` and `cargo xtask ci`: choose the steps of a tier, or a part of them, and run these steps.
//!
//! The stages of the gate run one after the other, and the steps of a stage at the same time. A failure in the gate ends
//! the run after its stage. Deep checks run one at a time, and go on after a failure. No step is skipped for lack of a
//! tool: the tool is installed first, or the step fails.

mod deep;
mod gate;
mod guests;
mod json_file;
mod record;
mod run;
mod schedule;
mod step;

use crate::{suite, workspace_root};
use anyhow::Result;
use clap::Args;
use record::Record;
use run::Run;
use schedule::Shard;
use std::time::Duration;
use step::{Stage, Step};

/// Flags that exclude those of `--deep`. Beside one of these flags, clap would not insist on `--deep`.
const OTHER_SELECTIONS: [&str; 3] = ["failed", "only", "status"];

/// Selection of the steps.
#[derive(Debug, Default, Args)]
pub struct Arguments {
    /// Run the deep checks instead of the gate: long series with fresh seeds, Debian guests, upgrades, the package and
    /// more. The check that has waited longest runs first.
    #[arg(long, group = "selection")]
    deep: bool,
    /// With --deep: start only checks whose last pass would fit into the rest of this time.
    #[arg(long, value_name = "MINUTES", requires = "deep", conflicts_with_all = OTHER_SELECTIONS, value_parser = clap::value_parser!(u32).range(1..))]
    oldest: Option<u32>,
    /// With --deep: divide the checks into N parts of about the same time, and run part K.
    #[arg(long, value_name = "K/N", requires = "deep", conflicts_with_all = OTHER_SELECTIONS)]
    shard: Option<Shard>,
    /// Repeat the steps that failed when they last ran, with the same seed. Of the tests, repeat only those that failed.
    #[arg(long, group = "selection")]
    failed: bool,
    /// Run only these steps, of the gate or of the deep checks.
    #[arg(long, group = "selection", value_name = "STEP", num_args = 1.., value_delimiter = ',', value_parser = step_names())]
    only: Vec<String>,
    /// Run nothing. Show when each deep check last passed.
    #[arg(long, group = "selection")]
    status: bool,
}

/// The steps that a run chooses from.
struct Checks<'a> {
    gate: &'a [Stage],
    deep: &'a [Step],
}

/// `cargo xtask test`: runs the lints, all tests without guests, and the demo.
pub fn test() -> Result<()> {
    let checks = Checks {
        gate: gate::TEST,
        deep: &[],
    };
    let record = Record::of(&workspace_root());
    run_checks(&checks, &Arguments::default(), &record)
}

/// `cargo xtask test CRATE [WORD]`: runs the tests of a crate that need no guests, or all with the word in their name.
pub fn test_crate(name: &str, word: Option<&str>) -> Result<()> {
    suite::ensure_is_crate(name)?;
    step::prepare_tests()?;
    match word {
        Some(word) => suite::run_crate(name, &["--", word]),
        None => suite::run_crate(name, &["--filterset", &guests::without_guests()]),
    }
}

/// `cargo xtask ci`: runs the selected steps. The error names each step that failed.
pub fn run(arguments: &Arguments) -> Result<()> {
    let checks = Checks {
        gate: &[gate::TEST, gate::PROMISES].concat(),
        deep: deep::CHECKS,
    };
    run_checks(&checks, arguments, &Record::of(&workspace_root()))
}

/// Runs steps by their names, as `--only` does.
pub fn run_only(steps: &[&str]) -> Result<()> {
    run(&Arguments {
        only: steps.iter().map(ToString::to_string).collect(),
        ..Arguments::default()
    })
}

/// `cargo xtask hosts`: runs the deep checks with other hosts than this machine.
pub fn run_matrix_of_hosts() -> Result<()> {
    let mut names = step_names();
    names.retain(|name| {
        name.starts_with("qemu-")
            || name.starts_with("arm-")
            || ["crossings", "kvm", "devices"].contains(name)
    });
    run_only(&names)
}

/// Returns the names of all steps.
pub(crate) fn step_names() -> Vec<&'static str> {
    let stages = gate::TEST.iter().chain(gate::PROMISES);
    let steps = stages.copied().flatten().chain(deep::CHECKS);
    steps.map(|step| step.name).collect()
}

fn run_checks(checks: &Checks<'_>, arguments: &Arguments, record: &Record) -> Result<()> {
    if arguments.status {
        print!("{}", status(checks, record)?);
        return Ok(());
    }

    let mut run = Run::new(record, arguments.failed)?;
    if arguments.deep {
        run_deep_checks(&mut run, checks, arguments, record)?;
    } else if arguments.failed {
        let failed: Vec<String> = record.failures()?.into_keys().collect();
        run_named_steps(&mut run, checks, &failed)?;
    } else if !arguments.only.is_empty() {
        run_named_steps(&mut run, checks, &arguments.only)?;
    } else {
        for stage in checks.gate {
            run.stage(&Vec::from_iter(*stage))?;
        }
    }
    run.finish()
}

fn run_deep_checks(
    run: &mut Run<'_>,
    checks: &Checks<'_>,
    arguments: &Arguments,
    record: &Record,
) -> Result<()> {
    let passes = record.passes()?;
    let mut selected = match arguments.shard {
        Some(shard) => shard.select(checks.deep, &passes),
        None => checks.deep.iter().collect(),
    };
    schedule::sort_oldest_first(&mut selected, &passes);

    let time_max = match arguments.oldest {
        Some(minutes) => Duration::from_mins(minutes.into()),
        None => Duration::MAX,
    };
    let mut left_out = Vec::new();
    for check in selected {
        if schedule::fits(check, &passes, time_max.saturating_sub(run.elapsed())) {
            run.deep_check(check)?;
        } else {
            left_out.push(check.name);
        }
    }

    if !left_out.is_empty() {
        println!(
            "ci: these checks did not fit into the time, oldest first: {}",
            left_out.join(", ")
        );
    }
    Ok(())
}

fn run_named_steps(run: &mut Run<'_>, checks: &Checks<'_>, names: &[String]) -> Result<()> {
    for stage in checks.gate {
        run.stage(&named(stage, names))?;
    }
    for check in named(checks.deep, names) {
        run.deep_check(check)?;
    }
    Ok(())
}

fn named<'a>(steps: &'a [Step], names: &[String]) -> Vec<&'a Step> {
    let mut steps: Vec<&Step> = steps.iter().collect();
    steps.retain(|step| names.iter().any(|name| name == step.name));
    steps
}

/// Formats the table of the deep checks, in the order in which `--deep` would run them.
fn status(checks: &Checks<'_>, record: &Record) -> Result<String> {
    let mut oldest_first: Vec<&Step> = checks.deep.iter().collect();
    schedule::sort_oldest_first(&mut oldest_first, &record.passes()?);
    let names: Vec<&str> = oldest_first.iter().map(|check| check.name).collect();
    record.status(&names)
}

fn shown_time(time: Duration) -> String {
    let seconds = time.as_secs();
    format!("{:2} m {:02} s", seconds / 60, seconds % 60)
}

#[cfg(test)]
mod tests;
