//! The deep checks: everything that takes too long for the gate.
//!
//! A check that makes random choices gets a fresh seed in each run.

use super::guests;
use super::step::{Inputs, Step, run_tests};
use crate::qemus::Qemu;
use crate::suite::Selection;
use crate::{demo, dist, fuzz, guest, scenarios, schema, service, setup, sim, site, upgrade};
use anyhow::Result;

/// Number of rounds of a series in a deep run.
const DEEP_ROUNDS: &str = "100";
const SERIES_ADVICE: &str = "the output of the test shows its seed and each round";
const PROPERTY_ADVICE: &str = "the output of the test shows the smallest input that fails";
const QEMU_ADVICE: &str = "put target/STEP first on the PATH, and run the test alone";
/// Tests for other versions of QEMU.
const CONTRACT: &str = "(binary(contract) and not test(/^(fake|qemu_7_2)::/))";
/// A lazy boot needs 7.0, and a stream 6.2.
const AFTER_5_2: &str = "test(/lazy|whole_base|a_stream_has_/)";
const COPIES_OF_DISKS: &str =
    "(binary(e2e) and test(/^(points|attachments|replicas|moves|failover|pools)::/))";
const POOL_KILLS: &str = "(binary(e2e) and test(/^pools::no_kill/))";
const LOSSLESS: &str = "(binary(e2e) and test(/^failover::lossless::[^:]*$/))";
const LOSSLESS_BUSES: &str = "(binary(e2e) and test(/^lost_copies::streams::each_disk_bus_/))";
const DEVICES: &str = "(binary(e2e) and test(/^hardware::/))";
const CONTAINERS: &str =
    "(binary(e2e) and test(/^(containers::|container_updates::|container_settings::a_container)/))";

/// All deep checks.
pub(super) const CHECKS: &[Step] = &[
    Step {
        name: "guests",
        run: |inputs| run_tests(inputs, Selection::new(&guests::of_deep_check())),
        advice: "run one test with `cargo xtask test blixard NAME`",
    },
    Step {
        name: "long-demo",
        run: |_| demo::run(demo::Length::Long),
        advice: "run `cargo xtask demo --long`; it shows the last log lines of each node",
    },
    Step {
        name: "guest",
        run: |_| guest::run(false, true),
        advice: "run `cargo xtask guest --refresh --check`; it shows the guest's console",
    },
    Step {
        name: "properties",
        // These series take so long that an optimised build pays for itself.
        run: |inputs| {
            run_tests(
                inputs,
                with_many_rounds(inputs, "all()").of_optimised_core(),
            )
        },
        advice: PROPERTY_ADVICE,
    },
    Step {
        name: "random-inputs",
        run: |inputs| {
            series(
                inputs,
                "(kind(lib) and not package(blixard-core)) or package(fuzz)",
            )
        },
        advice: PROPERTY_ADVICE,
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
        run: |inputs| series(inputs, "binary(e2e) and test(/^failover::[^:]*$/)"),
        advice: SERIES_ADVICE,
    },
    Step {
        name: "lossless",
        run: |inputs| {
            series(
                inputs,
                "binary(e2e) and test(/^failover::lossless::no_random_/)",
            )
        },
        advice: SERIES_ADVICE,
    },
    Step {
        name: "reconnections",
        run: |inputs| {
            series(
                inputs,
                "binary(e2e) and test(/^lost_copies::streams::the_copies_are_equal_/)",
            )
        },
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
        name: "stack",
        run: |_| scenarios::containers::stack(),
        advice: "the output shows the check that fails, and the logs of nodes and guests",
    },
    Step {
        name: "file-servers",
        run: |_| scenarios::containers::file_servers(),
        advice: "the output shows the check that fails, and the logs of servers, nodes and guests",
    },
    Step {
        name: "domains",
        run: |_| scenarios::domains(),
        advice: "the output shows the check that fails, and the logs of the CA and the nodes",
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
                &format!(
                    "({CONTRACT} and not {AFTER_5_2}) or {POOL_KILLS} or {CONTAINERS} or {LOSSLESS_BUSES}"
                ),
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
                &format!("{CONTRACT} or {COPIES_OF_DISKS} or {CONTAINERS} or {LOSSLESS_BUSES}"),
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
                &format!(
                    "{CONTRACT} or {DEVICES} or {POOL_KILLS} or {CONTAINERS} or {LOSSLESS} or {LOSSLESS_BUSES}"
                ),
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
        run: |inputs| run_tests(inputs, Selection::deep(&guests::of_browser())),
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
        name: "compose",
        run: |inputs| {
            let program = setup::from_conda_forge("docker-compose", "docker-compose")?;
            let tests = with_many_rounds(inputs, "binary(compose_oracle)");
            run_tests(inputs, tests.with("DOCKER_COMPOSE", program))
        },
        advice: "the output of the test shows its seed, the files, and both results",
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
        name: "power-lossless",
        run: |_| scenarios::power_lossless(),
        advice: "the output shows the round that fails, and the logs of the nodes",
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

/// Runs tests with many rounds and a fresh seed.
fn series(inputs: &Inputs, filter: &str) -> Result<()> {
    run_tests(inputs, with_many_rounds(inputs, filter))
}

fn with_many_rounds(inputs: &Inputs, filter: &str) -> Selection {
    let seed = inputs.seed.to_string();
    println!("ci: {} has the seed {seed}", inputs.name);
    Selection::deep(filter)
        .with("BLIXARD_E2E_ROUNDS", DEEP_ROUNDS)
        .with("BLIXARD_E2E_SEED", &seed)
        .with("PROPTEST_RNG_SEED", &seed)
}

/// Runs tests with another QEMU than that of this machine.
fn with_qemu(inputs: &Inputs, qemu: Qemu, filter: &str) -> Result<()> {
    let others = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(
        std::iter::once(qemu.install()?).chain(std::env::split_paths(&others)),
    )?;
    run_tests(inputs, Selection::deep(filter).with("PATH", path))
}
