//! `cargo xtask opentofu`: tests the provider with real OpenTofu.

use crate::{setup, workspace_root};
use anyhow::Result;

/// Runs the scenario.
pub fn run() -> Result<()> {
    super::prepare(&[setup::Tool::Ip])?;
    let paths = [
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
