//! The steps of the gate and of the deep checks.
//!
//! The gate has fixed seeds, so its result depends only on the commit. Deep checks get a fresh seed.

use crate::qemus::Qemu;
use crate::suite::{Selection, TestId};
use crate::{
    dist, fuzz, guest, package_cache, pages, process, scenarios, schema, service, setup, sim, site,
    suite, tidy, upgrade, workspace_root,
};
use anyhow::{Context, Result};
use std::process::Command;

/// Number of rounds of a series in a deep run.
const DEEP_ROUNDS: &str = "100";
/// Nice value of a step that must not delay the tests.
const LOWEST_PRIORITY: i32 = 19;
const SERIES_ADVICE: &str = "the output of the test shows its seed and each round";
const QEMU_ADVICE: &str = "put target/STEP first on the PATH, and run the test alone";
/// Tests for other versions of QEMU. A lazy boot needs 7.0.
const CONTRACT: &str = "(binary(contract) and not test(/^(fake|qemu_7_2)::/))";
const LAZY_BOOT: &str = "test(/lazy|whole_base/)";
const COPIES_OF_DISKS: &str =
    "(binary(e2e) and test(/^(points|attachments|replicas|moves|failover|pools)::/))";
const POOL_KILLS: &str = "(binary(e2e) and test(/^pools::no_kill/))";
const DEVICES: &str = "(binary(e2e) and test(/^hardware::/))";
const CONTAINERS: &str =
    "(binary(e2e) and test(/^(containers::|container_settings::a_container)/))";

/// A step: its name, its function, and advice for the case that it fails.
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) run: fn(&Inputs) -> Result<()>,
    pub(super) advice: &'static str,
}

/// Inputs of one run of a step.
#[derive(Debug, Clone)]
pub(super) struct Inputs {
    pub(super) name: &'static str,
    /// Seed for a deep check.
    pub(super) seed: u32,
    /// The only tests to run. An empty list means all tests of the step.
    pub(super) tests: Vec<TestId>,
}

/// Stages of the gate. Quick steps come first, so that small mistakes show within seconds. The steps beside the tests
/// use the processor time that the tests leave.
pub(super) const GATE: &[&[Step]] = &[
    &[Step {
        name: "toolchain",
        run: |_| toolchain(),
        advice: "install the components named above and run this again",
    }],
    &[
        Step {
            name: "format",
            run: |_| cargo(&["fmt", "--all", "--check"]),
            advice: "run `cargo fmt --all`",
        },
        Step {
            name: "tidy",
            run: |_| tidy::run(&workspace_root()),
            advice: "each finding has advice; the rules are in xtask/src/tidy",
        },
    ],
    &[
        Step {
            name: "build",
            run: |_| suite::build().map(|messages| package_cache::save(&messages)),
            advice: "run `cargo clippy --workspace --all-targets` and fix what it reports",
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
            run: |inputs| tests(inputs, Selection::gate()),
            advice: "run one test with `cargo nextest run --workspace --no-capture NAME`",
        },
        Step {
            name: "doctests",
            run: |_| {
                in_background(|| cargo(&["test", "--workspace", "--locked", "--doc", "--quiet"]))
            },
            advice: "run `cargo test --workspace --doc`",
        },
        Step {
            name: "pages",
            run: |_| in_background(pages::run),
            advice: "run `cargo xtask pages`; it shows each finding",
        },
        Step {
            name: "simulator",
            run: |_| in_background(|| sim::run(&sim::Arguments::sample())),
            advice: "run `cargo xtask sim --seed S` with the seed that is named; `BLIXARD_SIM_TRACE=info` shows the history",
        },
    ],
];

/// Deep checks, which run one at a time.
pub(super) const DEEP: &[Step] = &[
    Step {
        name: "guest",
        run: |_| guest::run(false, true),
        advice: "run `cargo xtask guest --refresh --check`; it shows the guest's console",
    },
    Step {
        name: "properties",
        run: |inputs| {
            series(
                inputs,
                "kind(lib) or package(blixard-core) or package(fuzz)",
            )
        },
        advice: "the output of the test shows the smallest input that fails",
    },
    Step {
        name: "seeds",
        run: |inputs| sim::run(&sim::Arguments::check(inputs.seed.into())),
        advice: "run `cargo xtask sim --seed S` with the seed that is named; `BLIXARD_SIM_TRACE=info` shows the history",
    },
    Step {
        name: "kills",
        run: |inputs| series(inputs, "test(=crash::nodes_die_at_random)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "failovers",
        run: |inputs| series(inputs, "binary(e2e) and test(/^failover::/)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "moves",
        run: |inputs| series(inputs, "binary(e2e) and test(/^moves::faults::/)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "copies",
        run: |inputs| series(inputs, "binary(e2e) and test(/^lost_copies::series::/)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "pools",
        run: |inputs| series(inputs, POOL_KILLS),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "pool-faults",
        run: |_| scenarios::pool_faults(),
        advice: "the output shows the check that fails, and the logs of the nodes",
    },
    Step {
        name: "containers",
        run: |_| scenarios::containers::run(),
        advice: "run `cargo xtask containers`; it shows the check that fails, and the logs of nodes and guests",
    },
    Step {
        name: "databases",
        run: |_| scenarios::containers::databases(),
        advice: "run `cargo xtask databases`; it shows the check that fails, and the logs of nodes and guests",
    },
    Step {
        name: "routers",
        run: |inputs| series(inputs, "binary(e2e) and test(/^guest_network::/)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "points",
        run: |inputs| series(inputs, "test(/::points_overlap_and_have_the_volumes$/)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "qemu-5.2",
        run: |inputs| {
            with_qemu(
                inputs,
                Qemu::V5_2,
                &format!("({CONTRACT} and not {LAZY_BOOT}) or {POOL_KILLS} or {CONTAINERS}"),
            )
        },
        advice: QEMU_ADVICE,
    },
    Step {
        name: "qemu-7.2",
        run: |inputs| {
            with_qemu(
                inputs,
                Qemu::V7_2,
                &format!("{CONTRACT} or {COPIES_OF_DISKS} or {CONTAINERS}"),
            )
        },
        advice: QEMU_ADVICE,
    },
    Step {
        name: "qemu-10.0",
        run: |inputs| with_qemu(inputs, Qemu::V10_0, &format!("{CONTRACT} or {POOL_KILLS}")),
        advice: QEMU_ADVICE,
    },
    Step {
        name: "qemu-newest",
        run: |inputs| {
            with_qemu(
                inputs,
                Qemu::NEWEST,
                &format!("{CONTRACT} or {DEVICES} or {POOL_KILLS} or {CONTAINERS}"),
            )
        },
        advice: QEMU_ADVICE,
    },
    Step {
        name: "crossings",
        run: |_| scenarios::crossings(),
        advice: "the output shows the check that fails, and the logs of the nodes",
    },
    Step {
        name: "kvm",
        run: |_| service::kvm::run(),
        advice: "the output shows the check that fails; target/kvm has the console of the host",
    },
    Step {
        name: "devices",
        run: |_| service::devices::run(),
        advice: "the output shows the check that fails; target/devices has the console of the host",
    },
    Step {
        name: "arm-guests",
        run: |_| scenarios::arm::guests(),
        advice: "the output shows the check that fails, the logs of the nodes and the last lines of each guest",
    },
    Step {
        name: "arm-host",
        run: |_| scenarios::arm::host(),
        advice: "the output shows the check that fails, the console of the host and the logs of the nodes",
    },
    Step {
        name: "client",
        run: |_| scenarios::client::run(),
        advice: "run `cargo xtask client`; it shows the finding for macOS, or the command that fails",
    },
    Step {
        name: "browser",
        run: |inputs| tests(inputs, Selection::deep("binary(browser)")),
        advice: "target/tmp has a screenshot of each page",
    },
    Step {
        name: "upgrade",
        run: |_| upgrade::run(),
        advice: "run `cargo xtask upgrade`; it shows the last log lines of each node",
    },
    Step {
        name: "boot",
        run: |_| scenarios::boot(),
        advice: "run `cargo xtask boot`; it shows the state and the last lines of each guest",
    },
    Step {
        name: "access",
        run: |_| scenarios::access(),
        advice: "run `cargo xtask access`; it shows the output of each command that fails",
    },
    Step {
        name: "networks",
        run: |_| scenarios::networks(),
        advice: "run `cargo xtask networks`; it shows the check that fails, and the last lines of the guest",
    },
    Step {
        name: "single-files",
        run: |_| scenarios::single_files(),
        advice: "run `cargo xtask single-files`; it shows the check that fails, and the last lines of each guest",
    },
    Step {
        name: "ansible",
        run: |_| scenarios::ansible(),
        advice: "run `cargo xtask ansible`; it shows the output of Ansible, and the last lines of each guest",
    },
    Step {
        name: "sign-on",
        run: |_| scenarios::sign_on::run(),
        advice: "run `cargo xtask sign-on`; it shows the check that fails",
    },
    Step {
        name: "opentofu",
        run: |_| scenarios::opentofu::run(),
        advice: "run `cargo xtask opentofu`; it shows the check that fails, and the output of OpenTofu",
    },
    Step {
        name: "backups",
        run: |_| scenarios::backups(),
        advice: "run `cargo xtask backups`; it shows the check that fails, and the logs of the nodes and the S3 server",
    },
    Step {
        name: "hardware",
        run: |_| scenarios::hardware(),
        advice: "run `cargo xtask hardware`; it shows the check that fails, and the last lines of each guest",
    },
    Step {
        name: "replicas",
        run: |_| scenarios::replicas(),
        advice: "run `cargo xtask replicas`; it shows the check that fails, and the logs of the nodes",
    },
    Step {
        name: "power",
        run: |_| scenarios::power(),
        advice: "run `cargo xtask power`; it shows the moment of each cut, and the logs of the nodes",
    },
    Step {
        name: "fuzz",
        run: |_| {
            fuzz::run(&fuzz::Request {
                target: None,
                seconds: fuzz::GATE_SECONDS,
                input: None,
            })
        },
        advice: "run `cargo xtask fuzz TARGET --input FILE` with an input that is named above",
    },
    Step {
        name: "schema",
        run: |_| schema::run(),
        advice: "run `cargo xtask schema`; it shows each request whose answer does not match docs/openapi.json",
    },
    Step {
        name: "site",
        run: |_| site::run(None),
        advice: "run `cargo xtask site`; it names each link that leads nowhere",
    },
    Step {
        name: "package",
        // A release build takes minutes, and these checks would give the same result.
        run: |_| dist::check_workflows().and_then(|()| dist::run(true)),
        advice: "run `cargo xtask dist --dev`; it shows the result of each check",
    },
    Step {
        name: "tutorial",
        run: |_| scenarios::tutorial::run(None),
        advice: "run `cargo xtask tutorial`; it shows the command of docs/tutorial.md that fails, and each node's log",
    },
    Step {
        name: "provision",
        run: |_| scenarios::provision(),
        advice: "run `cargo xtask provision`; it shows the output of each command, and each node's log",
    },
    Step {
        name: "service",
        run: |_| service::run(service::RELEASE),
        advice: "run `cargo xtask service`; it shows the check that fails, and the status of the unit",
    },
];

/// Returns the names of all steps, in the order in which they run.
pub(crate) fn names() -> Vec<&'static str> {
    GATE.iter()
        .copied()
        .flatten()
        .chain(DEEP)
        .map(|step| step.name)
        .collect()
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

fn in_background(work: impl FnOnce() -> Result<()>) -> Result<()> {
    // On Linux this affects only the thread of this step, and the programs that it starts.
    rustix::process::nice(LOWEST_PRIORITY).context("lower the priority of the step")?;
    work()
}

/// Installs and builds what the tests run. Does nothing the second time.
fn prepare_tests() -> Result<()> {
    setup::install_missing(setup::TESTS)?;
    Qemu::V7_2.install()?;
    guest::archive::provide_for_tests()?;
    guest::run(false, false)
}

fn tests(inputs: &Inputs, selection: Selection) -> Result<()> {
    prepare_tests()?;
    suite::run(inputs.name, &selection.limited_to(&inputs.tests))
}

/// Runs tests with many rounds and a fresh seed.
fn series(inputs: &Inputs, filter: &str) -> Result<()> {
    let seed = inputs.seed.to_string();
    println!("ci: {} has the seed {seed}", inputs.name);
    let selection = Selection::deep(filter).with("BLIXARD_E2E_ROUNDS", DEEP_ROUNDS);
    tests(
        inputs,
        selection
            .with("BLIXARD_E2E_SEED", &seed)
            .with("PROPTEST_RNG_SEED", &seed),
    )
}

/// Runs tests with another QEMU than that of this machine.
fn with_qemu(inputs: &Inputs, qemu: Qemu, filter: &str) -> Result<()> {
    let others = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(
        std::iter::once(qemu.install()?).chain(std::env::split_paths(&others)),
    )?;
    tests(inputs, Selection::deep(filter).with("PATH", path))
}
