//! `blixard provider`: the provider for OpenTofu and Terraform.
//!
//! ```text
//! session.rs          answers the calls of one run of OpenTofu, in the same way for all kinds of resources
//! planning.rs         plans the change of a resource
//! applying.rs         carries out that plan
//! references.rs       what the steps of a plan need of each other
//! retries.rs          lets a refused step wait for the steps beside it
//! detachments.rs      lets one apply detach a volume and delete it
//! refusals.rs         the next step after each refusal
//! values.rs           combines configurations, plans and states
//! timeouts.rs         the block `timeouts`
//! resources.rs        the kinds, their attributes, and the requests for each
//! vms.rs              those requests for VMs
//! images.rs           those for images
//! policies.rs         those for policies
//! attachments.rs      those for attachments
//! host_resources.rs   those for pools and devices
//! data.rs             the data sources
//! ```

mod applying;
mod attachments;
mod data;
mod detachments;
mod host_resources;
mod images;
mod planning;
mod policies;
mod references;
mod refusals;
mod resources;
mod retries;
mod session;
mod timeouts;
mod values;
mod vms;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use futures::StreamExt;
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::support::output::{self, Output};
use crate::support::replacement;
use session::Session;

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
        /// Write to this folder of plugins. Default: ~/.terraform.d/plugins.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
    /// Answer OpenTofu, which starts this command itself.
    #[command(hide = true)]
    Serve,
}

pub(super) async fn run(verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Install { dir, output } => install(dir, output),
        Verb::Serve => serve().await,
    }
}

fn install(dir: Option<PathBuf>, output: Output) -> anyhow::Result<()> {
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

async fn serve() -> anyhow::Result<()> {
    if !blixard_provider::is_started_as_plugin() {
        let failure = Failure::usage("only OpenTofu and Terraform run this command");
        return Err(failure
            .next_step("run `blixard provider install`, and then `tofu init`")
            .into());
    }
    // Ctrl-C reaches the whole process group. OpenTofu then waits for the calls that it has begun.
    let _interrupts = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;

    let (send, mut calls) = mpsc::channel(1);
    let session = Session::new();
    // This fails only if OpenTofu has ended.
    let announce = |line: &str| drop(output::print(format!("{line}\n").as_bytes()));
    let served = blixard_provider::serve(session.schemas().clone(), send, announce);
    let answered = futures::stream::poll_fn(|context| calls.poll_recv(context))
        .for_each_concurrent(None, async |(call, reply)| {
            drop(reply.send(session.answer(call).await))
        });
    let result = tokio::select! {
        result = served => result,
        () = answered => Ok(()),
    };
    session.close().await;
    result
}
