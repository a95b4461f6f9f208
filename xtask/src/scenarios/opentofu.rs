//! `cargo xtask opentofu`: tests the provider with real OpenTofu.

use super::tofu_edits;
use crate::{setup, workspace_root};
use anyhow::Result;

/// Runs the scenario.
pub fn run() -> Result<()> {
    super::prepare(&[setup::Tool::Ip])?;
    let edits = tempfile::tempdir()?;
    tofu_edits::write(edits.path())?;
    let paths = [
        ("EDITS_FOLDER", edits.path().to_owned()),
        ("TOFU", setup::from_conda_forge("opentofu", "tofu")?),
        (
            "EXAMPLE",
            workspace_root().join("docs/examples/web-service"),
        ),
    ];
    super::run(
        "opentofu",
        &[super::NODES, include_str!("opentofu.sh")].concat(),
        &[&super::tiny_guest()?[..], &paths].concat(),
    )
}
