//! `blixard provider`: makes the provider known to OpenTofu and Terraform.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;

use crate::failure::Failure;
use crate::support::output::Output;
use crate::support::replacement;

/// Name under which configurations find the provider.
const SOURCE: &str = "localhost/blixard/blixard";
/// Version and content of the plugin. Lock files have its hash, so neither changes with a release of Blixard.
const VERSION: &str = "1.0.0";
const SCRIPT: &str = "#!/bin/sh\nexec blixard provider serve\n";

/// Commands of `blixard provider`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Make the provider known to OpenTofu and Terraform. `tofu init` then needs no registry.
    #[command(after_help = "Examples:
  blixard provider install
  blixard provider install --dir ./plugins       for `tofu init -plugin-dir ./plugins`")]
    Install {
        /// Write to this plugin directory. Default: ~/.terraform.d/plugins.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
    /// Answer OpenTofu, which starts this command itself.
    #[command(hide = true)]
    Serve,
}

pub(super) fn install(dir: Option<PathBuf>, output: Output) -> anyhow::Result<()> {
    let usual = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".terraform.d/plugins"));
    let no_home = || Failure::usage("HOME is not set").next_step("name a folder with --dir");
    let system = std::env::consts::OS.replace("macos", "darwin");
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let plugins = dir.or_else(usual).ok_or_else(no_home)?;
    let folder = plugins.join(format!("{SOURCE}/{VERSION}/{system}_{architecture}"));
    let path = folder.join("terraform-provider-blixard");

    replacement::check_is_own(&path, |content| content == SCRIPT.as_bytes())?;
    let write = || {
        std::fs::create_dir_all(&folder)?;
        std::fs::write(&path, SCRIPT)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))
    };
    write().with_context(|| format!("write {}", path.display()))?;
    let path = path.display().to_string();
    output.show(
        &serde_json::json!({ "source": SOURCE, "path": path }),
        |_| format!("wrote {path}\nUse it with `source = \"{SOURCE}\"`. It runs the `blixard` in your PATH.\n"),
        |_| vec![SOURCE],
    )
}
