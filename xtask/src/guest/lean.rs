//! Compiles the lean kernel: Debian's Linux with only the options that the test guest needs, and without modules.
//!
//! An emulated processor spends most of a boot on translating code that runs once. So this kernel boots in less than
//! half the time of a distribution's. The user's cache keeps it for all clones.

use crate::cross::Architecture;
use crate::distribution::Distribution;
use crate::{mirror, package_cache, process, setup};
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::Command;

const SUITE: &str = "bookworm";
const SOURCE_PACKAGE: &str = "linux-source-6.1";
const OPTIONS: &str = include_str!("files/lean.options");
const SCRIPT: &str = include_str!("files/lean.sh");

/// Returns the kernel, and compiles it unless an earlier run has. Only Debian can download its source.
pub(super) fn kernel() -> Result<Option<Vec<u8>>> {
    if Distribution::of_this_machine()? != Distribution::Debian {
        return Ok(None);
    }

    let cache = package_cache::user_folder()?.join("linux");
    fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
    let lock = File::create(cache.join("lock")).context("open the lock of the kernels")?;
    lock.lock().context("lock the kernels")?;

    let mut hasher = DefaultHasher::new();
    (SOURCE_PACKAGE, options(), SCRIPT).hash(&mut hasher);
    let file = cache.join(format!("vmlinuz-{:016x}", hasher.finish()));
    if !file.is_file() {
        compile(&cache.join("build"), &file).context("compile the lean kernel")?;
    }
    let image = fs::read(&file).with_context(|| format!("read {}", file.display()))?;
    Ok(Some(image))
}

fn options() -> Vec<&'static str> {
    let lines = OPTIONS.lines().filter(|line| !line.starts_with('#'));
    lines.flat_map(str::split_whitespace).collect()
}

/// Works in `scratch`, and creates `file` only when the kernel is complete.
fn compile(scratch: &Path, file: &Path) -> Result<()> {
    println!("guest: compiling {}, which takes minutes", file.display());
    setup::install_missing(setup::KERNEL)?;
    // Only an interrupted run has left this folder.
    let _ = fs::remove_dir_all(scratch);
    mirror::unpack(SUITE, Architecture::AMD64, &[SOURCE_PACKAGE], scratch)?;

    let mut shell = Command::new("sh");
    shell.args(["-euc", SCRIPT, "lean"]).args(options());
    process::output(shell.current_dir(scratch))?;
    fs::rename(scratch.join("vmlinuz"), file)
        .with_context(|| format!("create {}", file.display()))?;
    fs::remove_dir_all(scratch).with_context(|| format!("remove {}", scratch.display()))
}
