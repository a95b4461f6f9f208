//! Builds all tests of the workspace once, then runs two test programs at a time.
//!
//! Most tests wait for clusters and guests. Running one program after the other would leave processors idle at the end
//! of each.

use crate::{process, workspace_root};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

/// Number of test programs that run at the same time.
const CONCURRENT_PROGRAMS: usize = 2;
/// Number of concurrent tests per program. With more than four tests in total, clusters miss their elections on two
/// slow processors.
const THREADS_PER_PROGRAM: usize = 2;
/// The slowest programs. They start first, because they would otherwise run alone at the end.
const LONGEST: [&str; 4] = ["e2e", "cluster", "contract", "blixard_blobs"];
/// A program that cargo builds like a test. It takes long, and `xtask sim` runs it with options.
const SIMULATOR: &str = "blixard-simulator";
/// A program that only the deep run includes.
const DEEP: &str = "browser";
/// Longest part of a test's panic that the summary repeats.
const PANIC_BYTES_MAX: usize = 1500;

/// Duration of a test.
#[derive(Debug, PartialEq)]
pub(crate) struct Timed {
    /// Name of the test program, followed by the test's name.
    pub(crate) name: String,
    /// Duration in seconds.
    pub(crate) seconds: f64,
}

/// A test program that cargo built.
pub(crate) struct Program {
    name: String,
    executable: PathBuf,
    /// Folder of its package, which is the working directory of its tests.
    folder: PathBuf,
}

/// Runs the tests with the given environment variables, and returns the duration of each.
pub(crate) fn run(is_deep: bool, variables: &[(&str, &str)]) -> Result<Vec<Timed>> {
    let mut programs = build()?;
    programs.retain(|program| is_deep || program.name != DEEP);
    ensure!(!programs.is_empty(), "cargo built no tests");
    let queue = Mutex::new(VecDeque::from(programs));
    let results = thread::scope(|scope| {
        let workers: Vec<_> = (0..CONCURRENT_PROGRAMS)
            .map(|_| scope.spawn(|| work(&queue, variables)))
            .collect();
        workers
            .into_iter()
            .flat_map(|worker| worker.join().expect("a worker does not panic"))
            .collect::<Vec<_>>()
    });
    let mut times = Vec::new();
    let mut failed = Vec::new();
    for (name, result) in results {
        match result {
            Ok(tests) => times.extend(tests),
            Err(error) => failed.push(format!("{name}: {error:#}")),
        }
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    // Only cargo can build the examples in doc comments.
    process::check(
        process::cargo()
            .args(["test", "--workspace", "--locked", "--doc", "--quiet"])
            .current_dir(workspace_root()),
    )?;
    Ok(times)
}

fn work(
    queue: &Mutex<VecDeque<Program>>,
    variables: &[(&str, &str)],
) -> Vec<(String, Result<Vec<Timed>>)> {
    let next = || {
        queue
            .lock()
            .expect("no holder of this lock panics")
            .pop_front()
    };
    std::iter::from_fn(next)
        .map(|program| (program.name.clone(), run_one(&program, variables)))
        .collect()
}

/// Builds all tests, and thereby all crates of the workspace.
pub(crate) fn build() -> Result<Vec<Program>> {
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
    let messages = String::from_utf8(output.stdout).context("read cargo's messages")?;
    let mut programs: Vec<Program> = messages.lines().filter_map(program).collect();
    programs.retain(|program| program.name != SIMULATOR);
    programs.sort_by_key(|program| {
        LONGEST
            .iter()
            .position(|name| *name == program.name)
            .unwrap_or(LONGEST.len())
    });
    Ok(programs)
}

/// Returns the test program that a message of cargo describes, if it describes one.
fn program(message: &str) -> Option<Program> {
    let message: Value = serde_json::from_str(message).ok()?;
    let is_test = message["profile"]["test"].as_bool()?;
    let folder = PathBuf::from(message["manifest_path"].as_str()?)
        .parent()?
        .to_owned();
    let executable = PathBuf::from(message["executable"].as_str()?);
    is_test.then(|| Program {
        name: message["target"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned(),
        executable,
        folder,
    })
}

fn run_one(program: &Program, variables: &[(&str, &str)]) -> Result<Vec<Timed>> {
    let started = Instant::now();
    let mut command = Command::new(&program.executable);
    command
        .arg(format!("--test-threads={THREADS_PER_PROGRAM}"))
        // Stable Rust reports the times of single tests only with this option and RUSTC_BOOTSTRAP.
        .args(["-Zunstable-options", "--report-time"])
        .env("RUSTC_BOOTSTRAP", "1")
        .envs(variables.iter().copied())
        .current_dir(&program.folder)
        .stdin(Stdio::null());
    let output = command
        .output()
        .with_context(|| format!("start {}", program.executable.display()))?;
    let output_text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        println!("{output_text}{}", String::from_utf8_lossy(&output.stderr));
    }
    // A log that is cut keeps its end, where this error stands.
    let path = program.executable.display();
    ensure!(
        output.status.success(),
        "{path} ended with {}{}",
        output.status,
        panics(&output_text)
    );
    let times: Vec<Timed> = output_text
        .lines()
        .filter_map(|line| parse_time(&program.name, line))
        .collect();
    println!(
        "tests: {} passed in {} s ({} tests)",
        program.name,
        started.elapsed().as_secs(),
        times.len()
    );
    Ok(times)
}

/// Returns the beginning of each failed test's panic in the output of a test program.
fn panics(output: &str) -> String {
    let of_test = |section: &str| {
        let (name, text) = section.split_once(" stdout ----\n")?;
        let panic = &text[text.find(&format!("thread '{name}'")).unwrap_or(0)..];
        let message = panic.split("stack backtrace:").next()?.trim_end();
        Some(format!(
            "\n{}",
            &message[..message.floor_char_boundary(PANIC_BYTES_MAX)]
        ))
    };
    output
        .split("\n---- ")
        .skip(1)
        .filter_map(of_test)
        .collect()
}

/// Parses a line such as `test crash::one ... ok <1.234s>`.
fn parse_time(program: &str, line: &str) -> Option<Timed> {
    let (name, rest) = line.strip_prefix("test ")?.split_once(" ... ok <")?;
    let seconds = rest.strip_suffix("s>")?.parse().ok()?;
    Some(Timed {
        name: format!("{program} {name}"),
        seconds,
    })
}

/// Formats the slowest tests, one per line.
pub(crate) fn slowest(mut times: Vec<Timed>, count: usize) -> String {
    times.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let shown = |test: &Timed| format!("    {:5.1} s  {}\n", test.seconds, test.name);
    times.iter().take(count).map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_durations_are_parsed() {
        let line = "test crash::nodes_die_at_random ... ok <163.891s>";
        let expected = Timed {
            name: "e2e crash::nodes_die_at_random".into(),
            seconds: 163.891,
        };
        assert_eq!(parse_time("e2e", line), Some(expected));
        assert_eq!(
            parse_time(
                "e2e",
                "test crash::nodes_die_at_random has been running for over 60 seconds"
            ),
            None
        );
        assert_eq!(
            parse_time(
                "e2e",
                "test result: ok. 6 passed; 0 failed; 0 ignored; finished in 11.54s"
            ),
            None
        );
    }

    #[test]
    fn the_summary_repeats_panics_without_logs_and_backtraces() {
        let output = "failures:\n\n---- a::b stdout ----\nlog\nthread 'a::b' (1) panicked at b.rs:\nlate\nstack backtrace:\n 0: x";
        assert_eq!(
            panics(output),
            "\nthread 'a::b' (1) panicked at b.rs:\nlate"
        );
    }

    #[test]
    fn slowest_tests_come_first() {
        let test = |name: &str, seconds| Timed {
            name: name.into(),
            seconds,
        };
        let shown = slowest(vec![test("a", 1.0), test("b", 12.5), test("c", 3.0)], 2);
        assert_eq!(shown, "     12.5 s  b\n      3.0 s  c\n");
    }
}
