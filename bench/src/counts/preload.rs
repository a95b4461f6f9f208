//! Builds the small C libraries that are preloaded into a node.

use anyhow::{Context, Result};
use std::fs;
use std::path::Path;
use std::process::Command;
use xtask::process;

/// Builds a library in `dir`, and returns the command that runs a program with it. The library finds `dir` in the
/// variable `COUNTS_DIR`.
pub(super) fn wrapper(dir: &Path, source_text: &str) -> Result<Vec<String>> {
    let source = dir.join("preload.c");
    let library = dir.join("preload.so");
    fs::write(&source, source_text).context("write the library's source")?;

    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-O2", "-fno-builtin", "-pthread", "-o"]);
    compile.args([&library, &source]).arg("-ldl");
    process::output(&mut compile).context("compile with `cc` of the package gcc")?;

    Ok(vec![
        "env".to_owned(),
        format!("LD_PRELOAD={}", library.display()),
        format!("COUNTS_DIR={}", dir.display()),
    ])
}
