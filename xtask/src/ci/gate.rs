//! The steps of `cargo xtask test`, and those that the gate adds.
//!
//! All their seeds are fixed, so their result depends only on the commit.

use super::guests;
use super::step::{Inputs, Stage, Step, prepare_tests, run_tests};
use crate::suite::{self, Selection};
use crate::{demo, pages, process, scripts, sim, tidy, workspace_root};
use anyhow::{Context, Result};
use std::process::Command;

/// Nice value of a step that must not delay the tests.
const LOWEST_PRIORITY: i32 = 19;
const TEST_ADVICE: &str = "run one test with `cargo xtask test CRATE NAME`";

/// Stages of `cargo xtask test`. Quick steps come first, so that small mistakes show within seconds. The steps beside
/// the tests use the CPU time that the tests leave.
pub(super) const TEST: &[Stage] = &[
    &[Step {
        name: "toolchain",
        run: |_| install_toolchain(),
        advice: "install the components named above and run this again",
    }],
    &[
        Step {
            name: "format",
            run: |_| cargo("fmt --all --check"),
            advice: "run `cargo fmt --all`",
        },
        Step {
            name: "tidy",
            run: |_| tidy::run(&workspace_root()),
            advice: "each finding has advice; the rules are in xtask/src/tidy",
        },
        Step {
            name: "scripts",
            run: |_| scripts::check(&workspace_root()),
            advice: "correct each finding of shellcheck, or disable it at its line with a reason",
        },
    ],
    &[
        Step {
            name: "build",
            run: |_| suite::build(),
            advice: "run `cargo test --workspace --no-run`, and fix what it reports",
        },
        Step {
            name: "tools",
            run: |_| prepare_tests(),
            advice: "run `cargo xtask setup`, then `cargo xtask guest --refresh --check`",
        },
    ],
    &[
        Step {
            name: "tests",
            run: |inputs| run_tests(inputs, Selection::new(&guests::without_guests())),
            advice: TEST_ADVICE,
        },
        Step {
            name: "clippy",
            run: |_| in_background(clippy),
            advice: "run `cargo clippy --workspace --all-targets`, and fix what it reports",
        },
        Step {
            name: "pages",
            run: |_| in_background(pages::run),
            advice: "run `cargo xtask pages`; it shows each finding",
        },
    ],
    &[Step {
        name: "demo",
        run: |_| demo::run(demo::Length::Short),
        advice: "run `cargo xtask demo`; it shows the last log lines of each node",
    }],
];

/// Stages that the gate runs after those of [`TEST`].
pub(super) const PROMISES: &[Stage] = &[&[
    Step {
        name: "promises",
        run: test_promises,
        advice: TEST_ADVICE,
    },
    Step {
        name: "doctests",
        run: |_| in_background(|| cargo("test --workspace --locked --doc --quiet")),
        advice: "run `cargo test --workspace --doc`",
    },
    Step {
        name: "simulator",
        run: |_| in_background(|| sim::run(&sim::Arguments::sample())),
        advice: "run `cargo xtask sim --seed S` with the seed that is named; `BLIXARD_SIM_TRACE=info` shows the history",
    },
]];

fn install_toolchain() -> Result<()> {
    for (program, component) in [("fmt", "rustfmt"), ("clippy", "clippy")] {
        if process::output(Command::new("cargo").args([program, "--version"])).is_ok() {
            continue;
        }
        let mut command = Command::new("rustup");
        command.args(["component", "add", component]);
        println!("running: {}", process::shown(&command));
        process::check(&mut command)
            .with_context(|| format!("install {component}, which `cargo {program}` needs"))?;
    }
    Ok(())
}

fn clippy() -> Result<()> {
    // The only feature besides the default ones adds the program for libFuzzer.
    cargo("clippy --quiet --workspace --locked --all-targets --all-features -- --deny=warnings")
}

fn test_promises(inputs: &Inputs) -> Result<()> {
    guests::check_names(&suite::list()?)?;
    run_tests(inputs, Selection::new(&guests::of_promises()))
}

/// Runs cargo with the words of a line as its arguments.
fn cargo(line: &str) -> Result<()> {
    let mut cargo = process::cargo();
    process::check(cargo.args(line.split(' ')).current_dir(workspace_root()))
}

fn in_background(work: impl FnOnce() -> Result<()>) -> Result<()> {
    // On Linux this affects only the thread of this step, and the programs that it starts.
    rustix::process::nice(LOWEST_PRIORITY).context("lower the priority of the step")?;
    work()
}
