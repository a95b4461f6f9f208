//! A step of the checks, and the work that several steps share.

use crate::qemus::Qemu;
use crate::suite::{Selection, TestId};
use crate::{guest, setup, suite};
use anyhow::Result;

/// A step: its name, its function, and advice for the case that it fails.
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) run: fn(&Inputs) -> Result<()>,
    pub(super) advice: &'static str,
}

/// Steps that run at the same time.
pub(super) type Stage = &'static [Step];

/// Inputs of one run of a step.
#[derive(Debug, Clone)]
pub(super) struct Inputs {
    pub(super) name: &'static str,
    /// Seed for a deep check.
    pub(super) seed: u32,
    /// The only tests to run. An empty list means all tests of the step.
    pub(super) tests: Vec<TestId>,
}

/// Installs and builds what the tests run. Does nothing the second time.
pub(super) fn prepare_tests() -> Result<()> {
    setup::install_missing(setup::TESTS)?;
    Qemu::V7_2.install()?;
    guest::archive::provide_for_tests()?;
    guest::run(false, false)
}

/// Runs the selected tests, or only those that failed in the last run of the step.
pub(super) fn run_tests(inputs: &Inputs, selection: Selection) -> Result<()> {
    prepare_tests()?;
    suite::run(inputs.name, &selection.limited_to(&inputs.tests))
}
