//! `cargo xtask fuzz`: runs libFuzzer on every decoder of outside bytes, with the stable compiler and within a few
//! minutes.
//!
//! `cargo fuzz` rebuilds every package with coverage. This task does that only for the crates of this workspace
//! (`fuzz/instrument.sh`). It builds the engine separately (`fuzz/engine`) and links it at the end.

use crate::{process, setup, workspace_root};
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

/// Longer inputs find no further bugs in these decoders, and make each run slower.
const INPUT_BYTES_MAX: u32 = 4096;
/// An input takes at most a millisecond. After ten seconds, even on a busy machine, the decoder hangs.
const INPUT_SECONDS_MAX: u32 = 10;
/// Memory limit of libFuzzer. The program with its corpus takes about 100 MiB.
const MEMORY_MIB_MAX: u32 = 1024;
/// Time for each target in `cargo xtask ci --deep`, in seconds. New bugs show within the first few thousand inputs, and
/// each target runs more than a thousand inputs per second.
pub const GATE_SECONDS: u32 = 8;
/// Number of output lines that are shown after a failure: the end of libFuzzer's output, with the panic.
const LINES_SHOWN: usize = 40;

/// Selection of targets and inputs.
pub struct Request<'a> {
    /// The only target to fuzz; all of them without it.
    pub target: Option<&'a str>,
    /// Time for each target, in seconds.
    pub seconds: u32,
    /// The only input to run.
    pub input: Option<&'a Path>,
}

/// Fuzzes several targets at a time. The error names the inputs that broke one.
pub fn run(request: &Request<'_>) -> Result<()> {
    let known = targets()?;
    let chosen: Vec<&String> = match request.target {
        None => known.iter().collect(),
        Some(name) => vec![known.iter().find(|known| *known == name).with_context(|| {
            format!("there is no target {name}; there are {}", known.join(", "))
        })?],
    };
    ensure!(
        request.input.is_none() || request.target.is_some(),
        "an input needs the name of its target"
    );
    setup::install_missing(setup::FUZZ)?;
    let program = build(&engine()?)?;
    let concurrent = thread::available_parallelism().map_or(1, usize::from);
    let mut found = Vec::new();
    for batch in chosen.chunks(concurrent) {
        let results = thread::scope(|scope| {
            let runs: Vec<_> = batch
                .iter()
                .map(|target| scope.spawn(|| fuzz_one(&program, target, request)))
                .collect();
            runs.into_iter()
                .map(|run| run.join().expect("a run does not panic"))
                .collect::<Vec<_>>()
        });
        for result in results {
            match result {
                Ok(summary) => println!("fuzz: {summary}"),
                Err(error) => found.push(format!("{error:#}")),
            }
        }
    }
    ensure!(found.is_empty(), "{}", found.join("\n"));
    Ok(())
}

fn folder(name: &str) -> PathBuf {
    workspace_root().join("target/fuzz").join(name)
}

fn corpus() -> PathBuf {
    workspace_root().join("fuzz/corpus")
}

/// Lists the targets. Each has a folder with its corpus, which a test of `fuzz` checks.
fn targets() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(corpus()).context("list the corpora")? {
        names.push(
            entry
                .context("list the corpora")?
                .file_name()
                .to_string_lossy()
                .into_owned(),
        );
    }
    names.sort();
    Ok(names)
}

/// Runs a build and returns cargo's messages.
fn messages(cargo: &mut Command) -> Result<Vec<serde_json::Value>> {
    let text = process::text(cargo.args([
        "--quiet",
        "--locked",
        "--message-format=json-render-diagnostics",
    ]))?;
    Ok(text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect())
}

/// Builds libFuzzer and returns the path of its archive.
fn engine() -> Result<PathBuf> {
    let manifest = workspace_root().join("fuzz/engine/Cargo.toml");
    let mut cargo = process::cargo();
    cargo
        .args(["build", "--manifest-path"])
        .arg(manifest)
        .arg("--target-dir")
        .arg(folder("engine"));
    let out_dir = messages(&mut cargo)
        .context("build libFuzzer")?
        .into_iter()
        .find_map(|message| {
            let is_its = message["reason"] == "build-script-executed"
                && message["package_id"]
                    .as_str()
                    .is_some_and(|package| package.contains("libfuzzer-sys"));
            is_its
                .then(|| message["out_dir"].as_str().map(PathBuf::from))
                .flatten()
        });
    let archive = out_dir
        .context("cargo reported no path of libFuzzer")?
        .join("libfuzzer.a");
    ensure!(archive.is_file(), "there is no {}", archive.display());
    Ok(archive)
}

/// Builds the program with all targets.
fn build(engine: &Path) -> Result<PathBuf> {
    let root = workspace_root();
    let mut cargo = process::cargo();
    // The features of external packages depend on the selected crates. With the whole workspace and its tests selected,
    // the external packages are the same as for the tests, so one build serves both.
    cargo
        .args([
            "test",
            "--no-run",
            "--workspace",
            "--test",
            "engine",
            "--features",
            "fuzz/engine",
        ])
        .env("RUSTC_WORKSPACE_WRAPPER", root.join("fuzz/instrument.sh"))
        .env("BLIXARD_FUZZ_ENGINE", engine)
        .current_dir(&root);
    let program = messages(&mut cargo)
        .context("build the fuzz targets")?
        .into_iter()
        .find_map(|message| {
            let is_it =
                message["reason"] == "compiler-artifact" && message["target"]["name"] == "engine";
            is_it
                .then(|| message["executable"].as_str().map(PathBuf::from))
                .flatten()
        });
    // The program is copied, because another build may delete the original.
    let copy = folder("decoders");
    fs::copy(
        program.context("cargo reported no path of the fuzz targets")?,
        &copy,
    )
    .context("copy the program with the targets")?;
    Ok(copy)
}

/// Runs one target, and returns a line with the number of inputs.
fn fuzz_one(program: &Path, target: &str, request: &Request<'_>) -> Result<String> {
    let mut command = Command::new(program);
    command.env("BLIXARD_FUZZ_TARGET", target);
    let artifacts = folder("found").join(target);
    fs::create_dir_all(&artifacts).context("create a folder for failing inputs")?;
    match request.input {
        Some(input) => {
            command.arg(input);
        }
        None => {
            // libFuzzer writes new inputs to the first folder, where the next run starts. It only reads the corpus of
            // the repository.
            let new_inputs = folder("learnt").join(target);
            fs::create_dir_all(&new_inputs).context("create a folder for new inputs")?;
            command.arg(new_inputs).arg(corpus().join(target));
            command.arg(format!("-max_total_time={}", request.seconds));
        }
    }
    command
        .arg(format!("-max_len={INPUT_BYTES_MAX}"))
        .arg(format!("-timeout={INPUT_SECONDS_MAX}"))
        .arg(format!("-rss_limit_mb={MEMORY_MIB_MAX}"))
        .arg(format!("-artifact_prefix={}/", artifacts.display()))
        .arg("-print_final_stats=1");
    let output = command
        .output()
        .with_context(|| format!("start {}", program.display()))?;
    let output_text = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        let lines: Vec<&str> = output_text.lines().collect();
        bail!(
            "target {target} ended with {}:\n{}\n{}Run a single input with `cargo xtask fuzz {target} --input FILE`. After the correction, \
             keep it as fuzz/corpus/{target}/found-WHAT.",
            output.status,
            lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n"),
            saved_inputs(&output_text)
        );
    }
    let stat = |name: &str| {
        let line = output_text
            .lines()
            .find_map(|line| line.strip_prefix("stat::")?.strip_prefix(name));
        line.map_or("?", |line| line.trim_start_matches(':').trim())
    };
    if let Some(input) = request.input {
        return Ok(format!("{target}: {} passes all checks", input.display()));
    }
    let tried = stat("number_of_executed_units");
    let seeds = fs::read_dir(corpus().join(target))
        .context("count the corpus")?
        .count();
    // A run that only read its corpus, or nothing, did not fuzz anything.
    ensure!(
        tried.parse().is_ok_and(|tried: usize| tried > seeds),
        "target {target} ran {tried} inputs, no more than the {seeds} of its corpus"
    );
    Ok(format!(
        "{target}: {tried} inputs, {} per second, {} MiB at most",
        stat("average_exec_per_sec"),
        stat("peak_rss_mb")
    ))
}

/// Prints the saved inputs as text, because the reader may have no access to the machine of the run.
fn saved_inputs(output_text: &str) -> String {
    let paths = output_text
        .lines()
        .filter_map(|line| Some(line.split_once("Test unit written to ")?.1.trim()));
    let shown = paths.map(|path| match fs::read(path) {
        Ok(input) => {
            let digits: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
            let bytes = input.len();
            let text = input.escape_ascii();
            format!("Saved as {path}, {bytes} bytes: {text}\nIn hexadecimal, for `xxd -r -p`: {digits}\n")
        }
        Err(error) => format!("Cannot read {path}: {error}\n"),
    });
    shown.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn saved_inputs_are_printed_completely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("crash-1");
        fs::write(&path, b"{\"a\0\xff").unwrap();
        let output_text = format!(
            "==1== ERROR\nartifact_prefix='./'; Test unit written to {}\nBase64: \n",
            path.display()
        );
        let shown = saved_inputs(&output_text);
        assert!(
            shown.contains(r#"5 bytes: {\"a\x00\xff"#) && shown.contains(": 7b226100ff\n"),
            "{shown}"
        );
        assert_eq!(saved_inputs("Done 5 runs"), "");
    }
}
