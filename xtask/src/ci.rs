//! `cargo xtask ci`: the checks that every change must pass, on a new machine as well as on a developer's.
//!
//! Stages run one after the other, the steps of a stage at the same time, and a failure ends the run after its stage. No
//! step is skipped: missing tools are installed first, or the step fails.

use crate::suite::{self, Timed};
use crate::{
    demo, dist, fuzz, guest, lint, package_cache, process, scenarios, schema, service, setup, sim,
    tidy, upgrade, workspace_root,
};
use anyhow::{Context, Result, bail};
use std::process::Command;
use std::thread;
use std::time::Instant;

/// Number of slow tests that are listed at the end.
const SLOWEST: usize = 10;
/// Number of random node kills in the crash test of a deep run.
const DEEP_KILLS: &str = "100";
/// Nice value of a step that must not delay the tests.
const LOWEST_PRIORITY: i32 = 19;

/// Extent of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// All checks that a change must pass, with a sample of the checks that find rare failures. The sample changes with
    /// each commit.
    Usual,
    /// All checks, including the complete checks for rare failures.
    Deep,
}

/// A step: its name, its function, and advice for the case that it fails.
struct Step {
    name: &'static str,
    run: fn(Depth, &mut Vec<Timed>) -> Result<()>,
    advice: &'static str,
    /// Lowest depth that includes this step.
    depth: Depth,
}

/// Quick steps come first, so that small mistakes show within seconds. The tests come after the guest, because they
/// boot it. They wait for a quarter of their time, which the simulator uses. The demo at the end shows that all parts
/// work together as documented.
const STAGES: &[&[Step]] = &[
    &[Step {
        name: "toolchain",
        run: |_, _| toolchain(),
        advice: "install the components named above and run this again",
        depth: Depth::Usual,
    }],
    &[
        Step {
            name: "format",
            run: |_, _| cargo(&["fmt", "--all", "--check"]),
            advice: "run `cargo fmt --all`",
            depth: Depth::Usual,
        },
        Step {
            name: "tidy",
            run: |_, _| tidy::run(&workspace_root()),
            advice: "each finding has advice; the rules are in xtask/src/tidy",
            depth: Depth::Usual,
        },
    ],
    &[
        Step {
            name: "build and clippy",
            run: |_, _| {
                lint::enable()?;
                package_cache::around(suite::build).map(drop)
            },
            advice: "run `cargo clippy --workspace --all-targets` and fix what it reports",
            depth: Depth::Usual,
        },
        Step {
            name: "tools and guest",
            run: |depth, _| {
                setup::install_missing(&if depth == Depth::Deep {
                    setup::ALL_TOOLS.concat()
                } else {
                    setup::TESTS.to_vec()
                })?;
                guest::run(false, true)
            },
            advice: "run `cargo xtask setup`, then `cargo xtask guest --refresh --check`, which shows the guest's console",
            depth: Depth::Usual,
        },
    ],
    &[
        Step {
            name: "tests",
            run: |depth, times| {
                times.extend(suite::run(
                    depth == Depth::Deep,
                    if depth == Depth::Deep {
                        &[("BLIXARD_E2E_ROUNDS", DEEP_KILLS)]
                    } else {
                        &[]
                    },
                )?);
                Ok(())
            },
            advice: "run the failed test alone: `cargo test -p <crate> <name> -- --nocapture`",
            depth: Depth::Usual,
        },
        Step {
            name: "pages",
            run: |_, _| crate::pages::run(),
            advice: "run `cargo xtask pages`; it shows each finding",
            depth: Depth::Usual,
        },
        Step {
            name: "simulator",
            run: |depth, _| {
                // On Linux this affects only the thread of this step, and the programs that it starts.
                rustix::process::nice(LOWEST_PRIORITY)
                    .context("lower the priority of the simulator")?;
                sim::run(&if depth == Depth::Deep {
                    sim::Arguments::check()
                } else {
                    sim::Arguments::sample()?
                })
            },
            advice: "run `cargo xtask sim --seed S` with the seed that is named; `BLIXARD_SIM_TRACE=info` shows the history",
            depth: Depth::Usual,
        },
    ],
    &[Step {
        name: "upgrade",
        run: |_, _| upgrade::run(),
        advice: "run `cargo xtask upgrade`; it shows the last log lines of each node",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "boot",
        run: |_, _| scenarios::boot(),
        advice: "run `cargo xtask boot`; it shows the state and the last lines of each guest",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "access",
        run: |_, _| scenarios::access(),
        advice: "run `cargo xtask access`; it shows the output of each command that fails",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "networks",
        run: |_, _| scenarios::networks(),
        advice: "run `cargo xtask networks`; it shows the check that fails, and the last lines of the guest",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "ansible",
        run: |_, _| scenarios::ansible(),
        advice: "run `cargo xtask ansible`; it shows the output of Ansible, and the last lines of each guest",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "backups",
        run: |_, _| scenarios::backups(),
        advice: "run `cargo xtask backups`; it shows the check that fails, and the logs of the nodes and the S3 server",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "hardware",
        run: |_, _| scenarios::hardware(),
        advice: "run `cargo xtask hardware`; it shows the check that fails, and the last lines of each guest",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "replicas",
        run: |_, _| scenarios::replicas(),
        advice: "run `cargo xtask replicas`; it shows the check that fails, and the logs of the nodes",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "fuzzing",
        run: |_, _| {
            fuzz::run(&fuzz::Request {
                target: None,
                seconds: fuzz::GATE_SECONDS,
                input: None,
            })
        },
        advice: "run `cargo xtask fuzz TARGET --input FILE` with an input that is named above",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "schema",
        run: |_, _| schema::run(),
        advice: "run `cargo xtask schema`; it shows each request whose answer does not match docs/openapi.json",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "package",
        // A release build takes minutes, and these checks would give the same result.
        run: |_, _| dist::run(true),
        advice: "run `cargo xtask dist --dev`; it prints the result of each check",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "tutorial",
        run: |_, _| scenarios::tutorial::run(None),
        advice: "run `cargo xtask tutorial`; it shows the command of docs/tutorial.md that fails, and each node's log",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "service",
        run: |_, _| service::run(service::RELEASE),
        advice: "run `cargo xtask service`; it shows the check that fails, and the status of the unit",
        depth: Depth::Deep,
    }],
    &[Step {
        name: "demo",
        run: |_, _| demo::run(false),
        advice: "run `cargo xtask demo`, and see the logs above",
        depth: Depth::Usual,
    }],
];

/// Runs all steps of a depth. The error names the failed step.
pub fn run(depth: Depth) -> Result<()> {
    let started = Instant::now();
    let (mut times, mut tests) = (Vec::new(), Vec::new());
    for stage in STAGES {
        let steps = stage
            .iter()
            .filter(|step| depth == Depth::Deep || step.depth == Depth::Usual);
        let results: Vec<_> = thread::scope(|scope| {
            let running: Vec<_> = steps
                .map(|step| scope.spawn(|| run_step(step, depth)))
                .collect();
            running
                .into_iter()
                .map(|step| step.join().expect("a step does not panic"))
                .collect()
        });
        for (number, result) in results.into_iter().enumerate() {
            let (time, timed_tests) = result?;
            times.push(if number == 0 {
                format!("    {time}\n")
            } else {
                format!("    {time} (meanwhile)\n")
            });
            tests.extend(timed_tests);
        }
    }
    println!("ci: the slowest tests\n{}", suite::slowest(tests, SLOWEST));
    println!(
        "ci: all steps passed in {}\n{}",
        shown_time(started),
        times.concat()
    );
    // This summary line has the format of test runners, but counts steps.
    println!("ci: {} passed, 0 failed", times.len());
    Ok(())
}

/// Runs a step. Returns a line with its time and name, and the times of its tests.
fn run_step(step: &Step, depth: Depth) -> Result<(String, Vec<Timed>)> {
    println!("ci: {}", step.name);
    let (started, mut tests) = (Instant::now(), Vec::new());
    if let Err(error) = (step.run)(depth, &mut tests) {
        bail!(
            "step {} failed after {}: {error:#}\nci: {}",
            step.name,
            shown_time(started),
            step.advice
        );
    }
    Ok((format!("{}  {}", shown_time(started), step.name), tests))
}

fn shown_time(since: Instant) -> String {
    let seconds = since.elapsed().as_secs();
    format!("{:2} m {:02} s", seconds / 60, seconds % 60)
}

fn toolchain() -> Result<()> {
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

fn cargo(arguments: &[&str]) -> Result<()> {
    process::check(
        process::cargo()
            .args(arguments)
            .current_dir(workspace_root()),
    )
}
