//! Builds the tests of the workspace, runs them with nextest, and saves the time of each.
//!
//! `.config/nextest.toml` has the weights and the order of the tests.

use crate::{process, workspace_root};
use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::{fmt, fs};
use xml::reader::{EventReader, XmlEvent};

/// Version of nextest for a machine that has none.
const NEXTEST: &str = "cargo-nextest@0.9.143";
/// Size of the queue. The weights of the tests count in these slots.
const SLOTS_PER_PROCESSOR: usize = 4;
/// Number of slow tests that are listed at the end.
const SLOWEST: usize = 10;
/// Longest part of a test's panic that the summary repeats.
const PANIC_BYTES_MAX: usize = 1500;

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
}

impl Selection {
    pub(crate) fn gate() -> Self {
        Self {
            profile: "default",
            filter: "all()".to_owned(),
            variables: Vec::new(),
        }
    }

    /// Selects tests that may take hours.
    pub(crate) fn deep(filter: &str) -> Self {
        Self {
            profile: "deep",
            filter: filter.to_owned(),
            variables: Vec::new(),
        }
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

/// Builds all tests, and thereby all crates of the workspace. Returns cargo's messages about the files.
pub(crate) fn build() -> Result<String> {
    let mut cargo = process::cargo();
    cargo.args([
        "test",
        "--workspace",
        "--locked",
        "--no-run",
        "--message-format=json-render-diagnostics",
    ]);
    let output = cargo
        .current_dir(workspace_root())
        .stderr(Stdio::inherit())
        .output()
        .context("start cargo")?;
    ensure!(
        output.status.success(),
        "`{}` ended with {}",
        process::shown(&cargo),
        output.status
    );
    String::from_utf8(output.stdout).context("read cargo's messages")
}

/// Runs tests, and saves their times in `target/ci/STEP.times`, slowest first.
///
/// # Errors
/// [`FailedTests`] when tests have failed, and another error when nextest has not run them all.
pub(crate) fn run(step: &str, selection: &Selection) -> Result<()> {
    install_nextest()?;
    let report = workspace_root()
        .join("target/nextest")
        .join(selection.profile)
        .join("junit.xml");
    // The report of an earlier run must not count for this one.
    let _ = fs::remove_file(&report);

    let mut cargo = process::cargo();
    cargo.args([
        "nextest",
        "run",
        "--workspace",
        "--locked",
        "--profile",
        selection.profile,
        "-E",
        &selection.filter,
    ]);
    let slots = SLOTS_PER_PROCESSOR * std::thread::available_parallelism().map_or(1, usize::from);
    cargo.arg(format!("--test-threads={slots}"));
    cargo
        .envs(selection.variables.iter().cloned())
        .current_dir(workspace_root())
        .stdin(Stdio::null());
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

fn install_nextest() -> Result<()> {
    if process::output(Command::new("cargo").args(["nextest", "--version"])).is_ok() {
        return Ok(());
    }
    // Not `process::cargo`, which would lint it.
    let mut command = Command::new("cargo");
    command.args(["install", "--locked", NEXTEST]);
    println!("running: {}", process::shown(&command));
    process::check(&mut command).context("install nextest, which runs the tests")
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
