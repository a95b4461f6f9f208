//! `cargo xtask pages`: checks the JavaScript of the web dashboard with ESLint, and with tsc against the types of the API.
//! It also checks the identity provider of `cargo xtask sign-on`.

use crate::{npm, process, workspace_root};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::process::Command;

/// TypeScript 7. The package `typescript` is version 5, whose library openapi-typescript needs.
const TSC: &str = "node_modules/type-checker/bin/tsc";
/// Arguments of tsc for the identity provider, which runs in Node.js.
const PROVIDER_CHECK: &str = "--ignoreConfig --allowJs --checkJs --strict --noEmit --skipLibCheck --module nodenext --types node provider.js";

/// Installs the tools below `target/` if necessary, and runs them.
pub fn run() -> Result<()> {
    let root = workspace_root();
    let folder = workspace_root().join("target/pages");
    let source = root.join("crates/blixard-ui");
    let tool = |program: &str, arguments: &[&str]| {
        let status = Command::new(program)
            .args(arguments)
            .current_dir(&folder)
            .status();
        ensure!(
            status
                .with_context(|| format!("start {program}"))?
                .success(),
            "{program} has failed"
        );
        Ok(())
    };

    // The tools look for their packages above the files, so they work on a copy.
    fs::create_dir_all(&folder)?;
    tool("rm", &["-rf", "assets"])?;
    process::output(
        Command::new("cp")
            .arg("-r")
            .args([source.join("lint/."), source.join("assets")])
            .arg(root.join("xtask/sign-on/provider.js"))
            .arg(&folder),
    )?;
    npm::install(&folder)?;

    // A request may leave out a field that has a default.
    let api = root.join("docs/openapi.json").display().to_string();
    tool(
        "node_modules/.bin/openapi-typescript",
        &[
            &api,
            "--default-non-nullable=false",
            "--output",
            "schema.d.ts",
        ],
    )?;
    let provider_check = Vec::from_iter(PROVIDER_CHECK.split(' '));
    tool("node_modules/.bin/eslint", &["assets", "provider.js"])
        .and(tool(TSC, &["--project", "."]))
        .and(tool(TSC, &provider_check))
}
