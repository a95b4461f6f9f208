//! Builds the binary that the cluster's nodes run.

use crate::{process, workspace_root};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// Build profile of the binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Development build, which is quick to build.
    Dev,
    /// Release build, as `cargo install` makes it.
    Release,
}

impl Profile {
    /// Returns cargo's name for the profile.
    pub fn name(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Release => "release",
        }
    }
}

/// Paths of the built programs.
#[derive(Debug)]
pub struct Binaries {
    blixard: PathBuf,
    examples: Vec<(String, PathBuf)>,
}

impl Binaries {
    /// Returns the path of `blixard`.
    pub fn blixard(&self) -> &Path {
        &self.blixard
    }

    /// Returns the path of a requested example program.
    pub fn example(&self, name: &str) -> Result<&Path> {
        let found = self.examples.iter().find(|(known, _)| known == name);
        found
            .map(|(_, path)| path.as_path())
            .with_context(|| format!("cargo reported no path of {name}"))
    }
}

/// Builds `blixard` without examples.
pub fn blixard(profile: Profile) -> Result<PathBuf> {
    Ok(build(profile, &[])?.blixard)
}

/// Builds `blixard` and examples of `blixard-node`, with cargo's progress on the terminal.
pub fn build(profile: Profile, examples: &[&str]) -> Result<Binaries> {
    let mut command = process::cargo();
    // The features of external packages depend on the selected crates. With the whole workspace they are the same as
    // for the tests, so one build serves both.
    command.args([
        "build",
        "--profile",
        profile.name(),
        "--workspace",
        "--bin",
        "blixard",
    ]);
    for example in examples {
        command.args(["--example", example]);
    }
    // Cargo reports the paths of the binaries, because CARGO_TARGET_DIR and configuration files can change them.
    command
        .arg("--message-format=json-render-diagnostics")
        .current_dir(workspace_root());
    let shown = process::shown(&command);
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("start `{shown}`"))?;
    ensure!(
        output.status.success(),
        "`{shown}` ended with {}",
        output.status
    );
    let messages = String::from_utf8(output.stdout)
        .with_context(|| format!("read the output of `{shown}`"))?;
    let built: Vec<(String, PathBuf)> = messages.lines().filter_map(executable).collect();
    let blixard = built
        .iter()
        .find(|(name, _)| name == "blixard")
        .map(|(_, path)| path.clone());
    let blixard = blixard.with_context(|| format!("`{shown}` reported no path of the binary"))?;
    Ok(Binaries {
        blixard,
        examples: built,
    })
}

/// Returns the name and path of the program that a message of cargo describes, if it describes one.
fn executable(message: &str) -> Option<(String, PathBuf)> {
    let message: Value = serde_json::from_str(message).ok()?;
    let name = message.pointer("/target/name")?.as_str()?.to_owned();
    Some((name, message.get("executable")?.as_str()?.into()))
}
