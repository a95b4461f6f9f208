//! Builds the tests of the workspace, runs them with nextest, and saves the time of each.
//!
//! `.config/nextest.toml` has the weights and the order of the tests.

use crate::{process, workspace_root};
use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::{fmt, fs};
use tempfile::NamedTempFile;
use xml::reader::{EventReader, XmlEvent};

/// Version of nextest for a machine that has none.
const NEXTEST: &str = "cargo-nextest@0.9.143";
/// Size of the queue. The weights of the tests count in these slots.
const SLOTS_PER_PROCESSOR: usize = 4;
/// Number of slow tests that are listed at the end.
const SLOWEST: usize = 10;
/// Longest part of a test's panic that the summary repeats.
const PANIC_BYTES_MAX: usize = 1500;

/// Setting of cargo that optimises the core, for long series.
pub(crate) const OPTIMISED_CORE: &str = "profile.dev.package.blixard-core.opt-level=2";

/// Nextest's list of the test programs, once this process has built them.
static PROGRAMS: OnceLock<Vec<u8>> = OnceLock::new();

/// Names of a test and of its program, as nextest has them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TestId {
    pub(crate) program: String,
    pub(crate) name: String,
}

/// Tests to run, and their environment.
pub(crate) struct Selection {
    profile: &'static str,
    /// A filterset of nextest.
    filter: String,
    variables: Vec<(&'static str, OsString)>,
    /// True if only the core is built, with optimisation.
    is_of_optimised_core: bool,
}

impl Selection {
    /// Selects tests that take minutes at most.
    pub(crate) fn new(filter: &str) -> Self {
        Self {
            profile: "default",
            filter: filter.to_owned(),
            variables: Vec::new(),
            is_of_optimised_core: false,
        }
    }

    /// Selects tests that may take hours.
    pub(crate) fn deep(filter: &str) -> Self {
        Self {
            profile: "deep",
            ..Self::new(filter)
        }
    }

    pub(crate) fn of_optimised_core(mut self) -> Self {
        self.is_of_optimised_core = true;
        self
    }

    pub(crate) fn with(mut self, variable: &'static str, value: impl Into<OsString>) -> Self {
        self.variables.push((variable, value.into()));
        self
    }

    /// Selects only these tests, unless the list is empty.
    pub(crate) fn limited_to(mut self, tests: &[TestId]) -> Self {
        if !tests.is_empty() {
            let filter =
                |test: &TestId| format!("(binary_id(={}) and test(={}))", test.program, test.name);
            self.filter = tests.iter().map(filter).collect::<Vec<_>>().join(" or ");
        }
        self
    }
}

/// Error with the tests that failed, and the message of each.
#[derive(Debug)]
pub(crate) struct FailedTests(pub(crate) Vec<(TestId, String)>);

impl FailedTests {
    pub(crate) fn tests(&self) -> Vec<TestId> {
        self.0.iter().map(|(test, _)| test.clone()).collect()
    }
}

impl fmt::Display for FailedTests {
    // A log that is cut keeps its end, where this error stands.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "these tests failed:")?;
        for (test, message) in &self.0 {
            let panic = message
                .split("stack backtrace:")
                .next()
                .unwrap_or_default()
                .trim();
            write!(
                f,
                "\n{} {}\n{}",
                test.program,
                test.name,
                &panic[..panic.floor_char_boundary(PANIC_BYTES_MAX)]
            )?;
        }
        Ok(())
    }
}

impl std::error::Error for FailedTests {}

/// Result of a test.
#[derive(Debug, PartialEq)]
struct TestResult {
    test: TestId,
    seconds: f64,
    failure: Option<String>,
}

/// Builds all tests, and thereby all crates of the workspace.
pub(crate) fn build() -> Result<()> {
    programs().map(drop)
}

/// Builds all tests unless this process has done that. Returns a file with nextest's list of the test programs.
///
/// With that list, nextest does not wait for cargo's lock, which clippy may hold for minutes.
fn programs() -> Result<NamedTempFile> {
    let list = match PROGRAMS.get() {
        Some(list) => list,
        None => {
            install_nextest()?;
            let mut cargo = nextest("list");
            cargo.args(["--workspace", "--locked", "--list-type=binaries-only"]);
            cargo.arg("--message-format=json").stderr(Stdio::inherit());
            let list = process::output(&mut cargo)?;
            PROGRAMS.get_or_init(|| list)
        }
    };
    let file = NamedTempFile::new().context("create a temporary file")?;
    fs::write(&file, list).context("write the list of test programs")?;
    Ok(file)
}

/// Returns all tests of the workspace.
pub(crate) fn list() -> Result<Vec<TestId>> {
    let programs = programs()?;
    let mut cargo = nextest("list");
    cargo.args(["--message-format=json", "--binaries-metadata"]);
    let listing: Value = serde_json::from_slice(&process::output(cargo.arg(programs.path()))?)?;

    let mut tests = Vec::new();
    let suites = listing["rust-suites"].as_object();
    for (program, suite) in suites.context("nextest has listed no test programs")? {
        for (name, _) in suite["testcases"].as_object().into_iter().flatten() {
            tests.push(TestId {
                program: program.clone(),
                name: name.clone(),
            });
        }
    }
    Ok(tests)
}

/// Returns an error with the names of all crates, unless the workspace has this crate.
pub(crate) fn ensure_is_crate(name: &str) -> Result<()> {
    let mut cargo = process::cargo();
    cargo.args(["metadata", "--no-deps", "--format-version=1"]);
    let output = process::output(cargo.current_dir(workspace_root()))?;
    let metadata: Value = serde_json::from_slice(&output)?;

    let packages = metadata["packages"].as_array().into_iter().flatten();
    let mut crates: Vec<&str> = packages
        .filter_map(|package| package["name"].as_str())
        .collect();
    crates.sort_unstable();
    ensure!(
        crates.contains(&name),
        "there is no crate {name}; choose one of: {}",
        crates.join(", ")
    );
    Ok(())
}

/// Builds the tests of one crate, and runs those that these arguments of nextest select.
pub(crate) fn run_crate(name: &str, selection: &[&str]) -> Result<()> {
    install_nextest()?;
    let mut cargo = nextest_run();
    cargo.args(["--package", name]).args(selection);
    let status = cargo.status().context("start cargo")?;
    ensure!(status.success(), "the tests of {name} have not passed");
    Ok(())
}

fn nextest(subcommand: &str) -> Command {
    let mut cargo = process::cargo();
    cargo.args(["nextest", subcommand]);
    cargo.current_dir(workspace_root()).stdin(Stdio::null());
    cargo
}

fn nextest_run() -> Command {
    let slots = SLOTS_PER_PROCESSOR * std::thread::available_parallelism().map_or(1, usize::from);
    let mut cargo = nextest("run");
    cargo.arg(format!("--test-threads={slots}"));
    cargo
}

/// Runs tests, and saves their times in `target/ci/STEP.times`, slowest first.
///
/// # Errors
/// [`FailedTests`] when tests have failed, and another error when nextest has not run them all.
pub(crate) fn run(step: &str, selection: &Selection) -> Result<()> {
    let report = workspace_root()
        .join("target/nextest")
        .join(selection.profile)
        .join("junit.xml");
    // The report of an earlier run must not count for this one.
    let _ = fs::remove_file(&report);

    let mut cargo = nextest_run();
    cargo.args(["--profile", selection.profile, "-E", &selection.filter]);
    // The file must exist until nextest has ended.
    let program_list;
    if selection.is_of_optimised_core {
        install_nextest()?;
        cargo.args(["--locked", "--package=blixard-core"]);
        cargo.args(["--config", OPTIMISED_CORE]);
    } else {
        program_list = programs()?;
        cargo.arg("--binaries-metadata").arg(program_list.path());
    }
    cargo.envs(selection.variables.iter().cloned());
    let ended = process::check(&mut cargo);
    let Ok(report) = fs::read(&report) else {
        ended?;
        bail!("nextest has not written {}", report.display());
    };

    let mut results = parse_report(&report).context("read the report of nextest")?;
    results.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let line = |result: &TestResult| {
        format!(
            "{:7.1} s  {} {}\n",
            result.seconds, result.test.program, result.test.name
        )
    };
    let lines: Vec<String> = results.iter().map(line).collect();
    let times = workspace_root()
        .join("target/ci")
        .join(format!("{step}.times"));
    fs::create_dir_all(workspace_root().join("target/ci"))?;
    fs::write(&times, lines.concat()).with_context(|| format!("write {}", times.display()))?;
    print!(
        "ci: the slowest tests; {} has all\n{}",
        times.display(),
        lines[..lines.len().min(SLOWEST)].concat()
    );

    let failed: Vec<_> = results
        .into_iter()
        .filter_map(|result| Some((result.test, result.failure?)))
        .collect();
    if failed.is_empty() {
        ended
    } else {
        Err(FailedTests(failed).into())
    }
}

/// Installs nextest if the machine lacks it.
fn install_nextest() -> Result<()> {
    if process::output(Command::new("cargo").args(["nextest", "--version"])).is_ok() {
        return Ok(());
    }
    // An optimised build takes several times as long, and nextest only starts tests and waits for them.
    let mut cargo = process::cargo();
    cargo.args(["install", "--locked", "--debug", NEXTEST]);
    cargo.env("CARGO_PROFILE_DEV_DEBUG", "false");
    println!("running: {}", process::shown(&cargo));
    process::check(&mut cargo).context("install nextest, which runs the tests")
}

/// Reads a report in the format of JUnit.
fn parse_report(report: &[u8]) -> Result<Vec<TestResult>> {
    let mut results: Vec<TestResult> = Vec::new();
    let mut is_in_failure = false;
    for event in EventReader::new(report) {
        match event? {
            XmlEvent::StartElement {
                name, attributes, ..
            } => {
                let value = |key: &str| {
                    let found = attributes
                        .iter()
                        .find(|attribute| attribute.name.local_name == key);
                    found
                        .map(|attribute| attribute.value.clone())
                        .with_context(|| format!("{name} has no {key}"))
                };
                if name.local_name == "testcase" {
                    let test = TestId {
                        program: value("classname")?,
                        name: value("name")?,
                    };
                    results.push(TestResult {
                        test,
                        seconds: value("time")?.parse()?,
                        failure: None,
                    });
                }
                is_in_failure = matches!(name.local_name.as_str(), "failure" | "error");
                if is_in_failure {
                    // A test that was killed has only this reason.
                    results.last_mut().context("a failure has no test")?.failure =
                        Some(value("type")?);
                }
            }
            XmlEvent::Characters(text) if is_in_failure => {
                results.last_mut().context("a failure has no test")?.failure = Some(text);
            }
            _ => {}
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn test(name: &str) -> TestId {
        TestId {
            program: "blixard::e2e".into(),
            name: name.into(),
        }
    }

    #[test]
    fn times_and_failures_are_read_from_a_report() {
        let report = r#"<testsuites><testsuite name="blixard::e2e">
            <testcase name="a" classname="blixard::e2e" time="1.5"><system-out>log</system-out></testcase>
            <testcase name="b" classname="blixard::e2e" time="2"><failure type="test failure">1 &lt; 2</failure>
                <system-out>log</system-out></testcase>
            <testcase name="c" classname="blixard::e2e" time="600"><failure type="test timeout"/></testcase>
        </testsuite></testsuites>"#;
        let expected = [
            ("a", 1.5, None),
            ("b", 2.0, Some("1 < 2")),
            ("c", 600.0, Some("test timeout")),
        ]
        .map(|(name, seconds, failure)| TestResult {
            test: test(name),
            seconds,
            failure: failure.map(Into::into),
        });
        assert_eq!(parse_report(report.as_bytes()).unwrap(), expected);
    }

    #[test]
    fn the_summary_repeats_panics_without_backtraces() {
        let failed = FailedTests(vec![(
            test("a::b"),
            "panicked at b.rs:\nlate\nstack backtrace:\n 0: x".into(),
        )]);
        assert_eq!(
            failed.to_string(),
            "these tests failed:\nblixard::e2e a::b\npanicked at b.rs:\nlate"
        );
    }
}
