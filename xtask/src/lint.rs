//! Compiles and lints in one build: cargo runs this program in place of rustc for each crate of the workspace.
//!
//! `cargo clippy` would analyse every crate and package a second time. Here clippy itself compiles the tests and the
//! examples, since it is rustc with more lints. rustc compiles the product, as it does for users. Clippy sees that code
//! when it compiles the unit tests.

use crate::process;
use anyhow::{Context, Result};
use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Name of this program when cargo runs it in place of rustc.
const NAME: &str = "rustc-with-clippy";

/// Path of the program that [`process::cargo`] passes to cargo after a call of [`enable`].
static WRAPPER: OnceLock<PathBuf> = OnceLock::new();

/// Makes all later builds of this process lint as well, and fail on warnings.
pub(crate) fn enable() -> Result<()> {
    let own = env::current_exe().context("find this program")?;
    let wrapper = own.with_file_name(NAME);
    // This program knows its role by its name, so cargo needs a copy. Renaming it into place does not disturb
    // another process that runs the existing copy.
    let fresh = own.with_file_name(format!("{NAME}.{}", std::process::id()));
    std::fs::copy(&own, &fresh).with_context(|| format!("write {}", fresh.display()))?;
    std::fs::rename(&fresh, &wrapper).with_context(|| format!("write {}", wrapper.display()))?;
    // This fails when an earlier call has set the same path.
    let _ = WRAPPER.set(wrapper);
    Ok(())
}

/// Returns the program to run in place of rustc, if builds must lint.
pub(crate) fn wrapper() -> Option<&'static Path> {
    WRAPPER.get().map(PathBuf::as_path)
}

/// Acts as rustc when cargo has started this program in its place; otherwise returns `None`.
pub fn as_rustc() -> Option<Result<()>> {
    let mut arguments = env::args_os();
    let name = arguments.next()?;
    (Path::new(&name).file_name()? == NAME).then(|| compile(arguments.collect()))
}

fn compile(arguments: Vec<OsString>) -> Result<()> {
    let (rustc, rest) = arguments
        .split_first()
        .context("cargo passes the path of rustc as the first argument")?;
    let mut command = Command::new(rustc);
    if needs_clippy(rest) {
        command = Command::new("clippy-driver");
        command.arg(rustc);
    }
    command.args(rest).arg("-Dwarnings");
    if links_test_program(rest) {
        // The tests start the program some thousand times. At a fixed address, a start needs no relocations.
        command.arg("-Crelocation-model=static");
    }

    // This returns only if the compiler does not start.
    let error = command.exec();
    Err(error).with_context(|| format!("start {}", process::shown(&command)))
}

/// Returns true for a crate whose code no other compilation lints.
fn needs_clippy(arguments: &[OsString]) -> bool {
    let has = |is_wanted: fn(&str) -> bool| {
        arguments
            .iter()
            .filter_map(|argument| argument.to_str())
            .any(is_wanted)
    };
    // A test without the standard harness has only `--cfg test`.
    let is_test = has(|argument| argument == "--test")
        || arguments.windows(2).any(|pair| pair == ["--cfg", "test"]);
    let is_outside_src = has(|argument| argument.ends_with(".rs") && !argument.contains("src/"));
    // The build for libFuzzer has a feature, and no tests.
    let has_feature = has(|argument| argument.starts_with("feature="));
    let is_fuzzer = has_feature && has(|argument| argument.starts_with("fuzz/"));
    is_test || is_outside_src || is_fuzzer
}

/// Returns true if the compiler links a program for the tests on this machine. Builds of packages name a target.
fn links_test_program(arguments: &[OsString]) -> bool {
    let has = |wanted: &str| arguments.iter().any(|argument| argument == wanted);
    let is_program = arguments.windows(2).any(|it| it == ["--crate-type", "bin"]);
    (is_program || has("--test")) && !has("--target")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clippy_compiles_all_but_the_product() {
        let needs =
            |line: &str| needs_clippy(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert!(!needs("-vV"));
        assert!(!needs(
            "--crate-name a crates/a/src/lib.rs --crate-type lib --check-cfg cfg(docsrs,test)"
        ));
        assert!(!needs(
            "--crate-name a crates/a/src/main.rs --crate-type bin --cfg feature=\"node\""
        ));
        assert!(needs("--crate-name a crates/a/src/main.rs --test"));
        assert!(needs("--crate-name a crates/a/src/main.rs --cfg test"));
        assert!(needs(
            "--crate-name b crates/a/examples/b.rs --crate-type bin"
        ));
        assert!(needs(
            "--crate-name a fuzz/src/lib.rs --crate-type lib --cfg feature=\"b\""
        ));
    }
}
