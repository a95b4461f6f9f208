//! `cargo xtask sim`: builds the simulator and runs it.

use crate::suite::OPTIMISED_CORE;
use crate::{process, workspace_root};
use anyhow::{Context, Result};
use clap::Args;

/// Number of seeds from which an optimised build saves more time than it takes.
const LONG_RUN_SEEDS: u64 = 50;
/// Setting of cargo that optimises the consensus code.
const OPTIMISED_CONSENSUS: &str = "profile.dev.package.blixard-consensus.opt-level=1";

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
    /// Run hundreds of seeds from --seed on, some of them twice, and search for every planted bug, as `ci --deep` does.
    #[arg(long, conflicts_with_all = ["seeds", "planted"])]
    check: bool,
    /// Run the fixed seeds and planted bugs of the gate.
    #[arg(long, conflicts_with_all = ["seed", "seeds", "planted", "check"])]
    sample: bool,
}

impl Arguments {
    /// Returns the options for `ci --deep`.
    pub fn check(seed: u64) -> Self {
        Self {
            seed,
            seeds: 1,
            seconds: 30,
            planted: None,
            check: true,
            sample: false,
        }
    }

    /// Returns the options for the gate.
    pub fn sample() -> Self {
        Self {
            check: false,
            sample: true,
            ..Self::check(1)
        }
    }

    fn is_long(&self) -> bool {
        self.check || self.seeds >= LONG_RUN_SEEDS
    }
}

/// Runs the simulator.
///
/// # Errors
/// When it cannot be built, a guarantee was broken, or a planted bug was not found.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut cargo = process::cargo();
    cargo.current_dir(workspace_root());
    // `cargo run` would ignore the dev-dependencies, and compile external packages again with fewer features.
    cargo.args(["test", "--quiet", "--locked", "--package=blixard-simulator"]);
    cargo.arg("--bin=blixard-simulator");
    if arguments.is_long() {
        cargo.args(["--config", OPTIMISED_CORE, "--config", OPTIMISED_CONSENSUS]);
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
    if arguments.sample {
        cargo.arg("--sample");
    }
    process::check(&mut cargo).context("run the simulator")
}
