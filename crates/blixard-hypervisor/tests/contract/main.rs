//! Tests of the contract that every driver keeps: with real guests under QEMU, and with the fake driver.
//!
//! The tests have their own harness, because a guard is this same program started with `guard`, which must not start a
//! test run. `cargo test --test contract -- WORD` runs the cases whose names contain the word.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "tests print their results, and fail by panicking"
)]

mod bench;
mod host;
mod idle_guests;
mod lazy;
mod leftover;
mod live;
mod points;
mod qemu;
mod released;
mod served;
mod streams;
mod suite;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

/// Name and body of a test case.
type Case = (String, Box<dyn Fn() + Send>);

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments
        .first()
        .is_some_and(|first| first == bench::GUARD_ARGUMENT)
    {
        return blixard_hypervisor::guard::run(arguments.into_iter().skip(1));
    }
    if arguments
        .first()
        .is_some_and(|first| first == bench::LAUNCH_ARGUMENT)
    {
        qemu::launch_and_wait(
            arguments[1].as_ref(),
            arguments[2].as_ref(),
            arguments[3].to_str().unwrap(),
        );
    }

    let cases = suite::cases()
        .into_iter()
        .chain(qemu::cases())
        .chain(host::cases())
        .chain(leftover::cases())
        .chain(lazy::cases())
        .chain(live::cases())
        .chain(points::cases())
        .chain(streams::cases())
        .chain(served::cases())
        .chain(released::cases());
    let trials = cases.map(|(name, case)| {
        Trial::test(name, move || {
            case();
            Ok(())
        })
    });

    let mut options = Arguments::from_args();
    // The cases of one process use the same ids for their VMs.
    options.test_threads = Some(1);
    libtest_mimic::run(&options, trials.collect()).exit_code()
}
