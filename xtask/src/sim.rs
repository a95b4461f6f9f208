//! `cargo xtask sim`: builds the simulator and runs it.

use crate::{process, workspace_root};
use anyhow::{Context, Result};
use clap::Args;
use std::process::Command;

/// Optimisation of the simulated crate for long runs. All other crates keep their profile, so that other builds share
/// them. A sample runs more seeds without it, because compiling takes longer than it saves.
const OPTIMISATION: &str = "profile.dev.package.blixard-consensus.opt-level=1";

/// Options of the simulator.
#[derive(Debug, Args)]
pub struct Arguments {
    /// Seed of the first run.
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Number of runs, each with the next seed.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seeds: u64,
    /// Duration of the faults, in seconds of virtual time.
    #[arg(long, value_name = "N", default_value_t = 30)]
    seconds: u64,
    /// Plant a bug, and fail unless a run finds it; `list` prints the names.
    #[arg(long, value_name = "BUG")]
    planted: Option<String>,
    /// Run hundreds of seeds, some of them twice, and search for every planted bug, as `ci --deep` does.
    #[arg(long, conflicts_with_all = ["seed", "seeds", "planted"])]
    check: bool,
    /// Run seeds for four minutes of processor time, and search for two planted bugs. The number selects the seeds and
    /// the bugs.
    #[arg(long, value_name = "N", conflicts_with_all = ["seed", "seeds", "planted", "check"])]
    sample: Option<u64>,
}

impl Arguments {
    /// Returns the options for `ci --deep`.
    pub fn check() -> Self {
        Self {
            seed: 1,
            seeds: 1,
            seconds: 30,
            planted: None,
            check: true,
            sample: None,
        }
    }

    /// Returns the options for `ci`: a sample that changes with each commit.
    pub fn sample() -> Result<Self> {
        let mut git = Command::new("git");
        let commits = process::text(
            git.args(["rev-list", "--count", "HEAD"])
                .current_dir(workspace_root()),
        );
        // A tree without git history, such as an archive, always runs the first sample.
        let number = commits
            .map_or(Ok(0), |text| text.trim().parse())
            .context("count the commits")?;
        Ok(Self {
            check: false,
            sample: Some(number),
            ..Self::check()
        })
    }
}

/// Runs the simulator.
///
/// # Errors
/// When it cannot be built, a guarantee was broken, or a planted bug was not found.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut cargo = process::cargo();
    cargo.current_dir(workspace_root());
    // With the whole workspace selected, external packages are built with the same features as for the other tests, so
    // one build serves both.
    cargo.args([
        "test",
        "--quiet",
        "--locked",
        "--workspace",
        "--bin",
        "blixard-simulator",
    ]);
    if arguments.sample.is_none() {
        cargo.args(["--config", OPTIMISATION]);
    }
    cargo.arg("--");
    for (name, number) in [
        ("seed", arguments.seed),
        ("seeds", arguments.seeds),
        ("seconds", arguments.seconds),
    ] {
        cargo.arg(format!("--{name}")).arg(number.to_string());
    }
    if let Some(bug) = &arguments.planted {
        cargo.args(["--planted", bug]);
    }
    if arguments.check {
        cargo.arg("--check");
    }
    if let Some(number) = arguments.sample {
        cargo.arg("--sample").arg(number.to_string());
    }
    process::check(&mut cargo).context("run the simulator")
}
