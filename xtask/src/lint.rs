//! Compiles and lints in one build: cargo runs this program in place of rustc for each crate of the workspace.
//!
//! `cargo clippy` analyses all external packages again, only to learn their types. Here clippy reads the results of
//! rustc. On a machine without compiled packages that saves a quarter of the time of `cargo xtask ci`.

use crate::process;
use anyhow::{Context, Result, bail};
use std::env;
use std::ffi::OsString;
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
    // The build replaces this program's own file, so cargo needs a copy. Renaming it into place does not disturb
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
    let mut arguments = arguments.into_iter();
    let rustc = arguments
        .next()
        .context("cargo passes the path of rustc as the first argument")?;
    let arguments: Vec<String> = arguments
        .map(|argument| {
            argument
                .into_string()
                .map_err(|argument| anyhow::anyhow!("{argument:?} is not UTF-8"))
        })
        .collect::<Result<_>>()?;
    let Some(folder) = value_of(&arguments, "--out-dir") else {
        // Cargo only queries the version and target of rustc.
        return run(Command::new(rustc).args(arguments));
    };
    run(Command::new(&rustc).args(&arguments).arg("-Dwarnings"))?;
    if is_linted_with_its_tests(&arguments) {
        return Ok(());
    }
    let folder = Path::new(folder).with_file_name("clippy");
    std::fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
    let folder = folder
        .to_str()
        .context("the target folder's name is not UTF-8")?;
    run(Command::new("clippy-driver")
        .arg(rustc)
        .args(for_clippy(&arguments, folder))
        .arg("-Dwarnings"))
}

fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("start {}", process::shown(command)))?;
    if !status.success() {
        // The output already shows the problem, and cargo prints the command.
        bail!("ended with {status}");
    }
    Ok(())
}

fn value_of<'a>(arguments: &'a [String], name: &str) -> Option<&'a str> {
    arguments
        .iter()
        .skip_while(|argument| *argument != name)
        .nth(1)
        .map(String::as_str)
}

/// Returns true for a library that is compiled again with its unit tests, where clippy sees all of its code. In a build
/// with a feature, only the library is compiled.
fn is_linted_with_its_tests(arguments: &[String]) -> bool {
    let has_feature = arguments
        .iter()
        .any(|argument| argument.starts_with("feature="));
    value_of(arguments, "--crate-type") == Some("lib") && !has_feature
}

/// Changes the arguments of rustc so that clippy analyses the same crate and does not overwrite rustc's output.
fn for_clippy(arguments: &[String], folder: &str) -> Vec<String> {
    let mut changed = Vec::with_capacity(arguments.len());
    let mut is_folder = false;
    for argument in arguments {
        changed.push(if is_folder {
            folder.to_owned()
        } else if argument.starts_with("--emit=") {
            "--emit=metadata".to_owned()
        } else if argument.starts_with("--json=") {
            // Cargo would attribute clippy's messages about written files to rustc.
            "--json=diagnostic-rendered-ansi".to_owned()
        } else if let Some(incremental) = argument.strip_prefix("incremental=") {
            format!("incremental={incremental}-clippy")
        } else {
            argument.clone()
        });
        is_folder = argument == "--out-dir";
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn clippy_gets_the_same_crate_and_another_output_folder() {
        let rustc = "--crate-name a src/lib.rs --json=diagnostic-rendered-ansi,artifacts --emit=dep-info,metadata,link \
                     --test --out-dir /t/deps -C incremental=/t/incremental --extern b=/t/deps/libb.rlib";
        let clippy = "--crate-name a src/lib.rs --json=diagnostic-rendered-ansi --emit=metadata \
                      --test --out-dir /t/clippy -C incremental=/t/incremental-clippy --extern b=/t/deps/libb.rlib";
        assert_eq!(for_clippy(&words(rustc), "/t/clippy"), words(clippy));
    }

    #[test]
    fn only_libraries_are_linted_with_their_tests() {
        assert!(is_linted_with_its_tests(&words(
            "--crate-name a --crate-type lib"
        )));
        assert!(!is_linted_with_its_tests(&words(
            "--crate-name a --crate-type lib --cfg feature=\"b\""
        )));
        assert!(!is_linted_with_its_tests(&words(
            "--crate-name a --crate-type bin"
        )));
        assert!(!is_linted_with_its_tests(&words("--crate-name a --test")));
    }
}
