//! `blixard backup target`: the buckets and folders that store backups.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, ClientError, FaultKind, TargetView};
use blixard_core::TargetName;
use clap::{Args, Subcommand};
use serde_json::json;

use super::limit::{LimitFlags, limit_text};
use super::location::{Access, is_free_for_key, read_key, write_key_file};
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::listing;
use crate::support::output::{self, Output, Table};

/// Commands of `blixard backup target`.
#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Verb {
    /// Add an S3 bucket, or a folder that all hosts mount. If the target exists, replace its credentials.
    ///
    /// Backups are encrypted with the key in the file blixard-NAME.key, or in the one that --key-file names. This
    /// command creates that file if it is missing. For a target that the cluster already has, the file gets the
    /// existing key. Keep a copy outside the cluster: a new cluster needs the key for a restore.
    #[command(after_help = "Examples:
  blixard backup target add nas /mnt/backups
  blixard backup target add offsite s3://bucket/path --endpoint https://s3.example.org
  blixard backup target add offsite s3://bucket/path --key-file saved.key      in a new cluster

The credentials of a bucket come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.")]
    Add(Add),
    /// Change the rate limit of a target. The change also applies to running backups.
    ///
    /// Backups to S3 slow down by themselves when they delay other traffic. A limit caps them at a fixed rate. It
    /// applies to each host separately, and does not slow restores.
    #[command(after_help = "Examples:
  blixard backup target set offsite --limit 2MiB/s
  blixard backup target set offsite --limit 2MiB/s --hours \"08:00-23:00 Europe/Berlin\"
  blixard backup target set offsite --limit none")]
    Set {
        /// The name of the target.
        #[arg(value_name = "TARGET")]
        name: TargetName,
        #[command(flatten)]
        limit_flags: LimitFlags,
        #[command(flatten)]
        output: Output,
    },
    /// List the targets, and the VMs that are backed up to each.
    #[command(after_help = "Examples:
  blixard backup target list")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show a target.
    #[command(after_help = "Examples:
  blixard backup target show offsite")]
    Show {
        /// The name of the target.
        #[arg(value_name = "TARGET")]
        name: TargetName,
        #[command(flatten)]
        output: Output,
    },
    /// Write the key of a target to a file. A new cluster needs the key for a restore.
    #[command(after_help = "Examples:
  blixard backup target export-key nas
  blixard backup target export-key nas --key-file /media/stick/nas.key")]
    ExportKey {
        /// The name of the target.
        #[arg(value_name = "TARGET")]
        name: TargetName,
        /// Create this file. Default: blixard-TARGET.key.
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
    /// Make the cluster forget targets and their keys. The backups stay in the bucket or folder.
    #[command(after_help = "Examples:
  blixard backup target delete nas")]
    #[command(alias = "remove")]
    Delete {
        /// The names of the targets.
        #[arg(value_name = "TARGET", required = true)]
        names: Vec<TargetName>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
pub(in crate::commands) struct Add {
    /// The name of the target.
    #[arg(value_name = "TARGET")]
    name: TargetName,
    /// s3://BUCKET/PATH, or the absolute path of a folder on the hosts.
    #[arg(value_name = "LOCATION")]
    location: String,
    #[command(flatten)]
    access: Access,
    /// Store the backups without encryption. Any user who can read the location can then read the guests' data, and log
    /// in to the guests through the cluster's tunnels.
    #[arg(long, conflicts_with = "key_file")]
    no_encryption: bool,
    #[command(flatten)]
    limit_flags: LimitFlags,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(client: &Client, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Add(arguments) => add(client, arguments).await,
        Verb::Set {
            name,
            limit_flags,
            output,
        } => set(client, &name, &limit_flags, output).await,
        Verb::List { output } => {
            let targets = listing::sorted(client.targets().await?, |target| target.name.as_str());
            TARGETS.list(&targets, output)
        }
        Verb::Show { name, output } => {
            TARGETS.show(&client.targets().await?, name.as_str(), output)
        }
        Verb::ExportKey {
            name,
            key_file,
            output,
        } => {
            let path = key_file.unwrap_or_else(|| default_key_file(&name));
            export_key(client, &name, &path).await?;
            let path = path.display().to_string();
            let text = format!("the key of target {name} is in {}\n", output::clean(&path));
            output.show(&json!({ "key_file": path }), |_| text, |_| vec![&name])
        }
        Verb::Delete {
            names,
            confirmation,
            output,
        } => {
            listing::for_each(names, async |name| {
                delete(client, name, confirmation, output).await
            })
            .await
        }
    }
}

async fn set(
    client: &Client,
    name: &TargetName,
    flags: &LimitFlags,
    output: Output,
) -> anyhow::Result<()> {
    if !flags.is_given() {
        bail!(Failure::usage("there is nothing to change").next_step("give --limit or --hours"));
    }
    let mut targets = client.targets().await?.into_iter();
    let Some(mut target) = targets.find(|target| target.name == *name) else {
        bail!(TARGETS.missing(name.as_str()));
    };
    let before = limit_text(target.limit);
    target.limit = flags.applied_to(target.limit)?;
    client.limit_target(name, target.limit).await?;

    flags.note_zone();
    let text = format!(
        "target {name}: limit: {before} -> {}\n",
        limit_text(target.limit)
    );
    output.show(&target, |_| text, |_| vec![name])
}

async fn delete(
    client: &Client,
    name: TargetName,
    confirmation: Confirmation,
    output: Output,
) -> anyhow::Result<()> {
    if confirmation.will_ask() {
        let targets = client.targets().await?;
        if targets
            .iter()
            .any(|target| target.name == name && target.is_encrypted)
        {
            let question = format!(
                "This erases the cluster's key of target {name}. Without your key file, its backups can never \
                         be read again; `blixard backup target export-key {name}` writes that file. Remove?"
            );
            confirmation.ask(&question).await?;
        }
    }
    client.remove_target(&name).await?;
    output.show(
        &json!({ "removed": name }),
        |_| format!("removed target {name}; its backups stay\n"),
        |_| vec![&name],
    )
}

fn default_key_file(name: &TargetName) -> PathBuf {
    format!("blixard-{name}.key").into()
}

/// Writes the key of a target to a file, unless that file has it already.
async fn export_key(client: &Client, name: &TargetName, path: &Path) -> anyhow::Result<()> {
    let key = client.target_key(name).await?.key;
    if is_free_for_key(path) {
        let content = format!("# Key of the Blixard backups on target {name}.\n{key}\n");
        return write_key_file(path, &content);
    }
    if !read_key(path)?.eq_ignore_ascii_case(&key) {
        let failure = Failure::new(
            Exit::Conflict,
            format!("{} has another key", path.display()),
        );
        bail!(failure.next_step("name a new file with --key-file"));
    }
    Ok(())
}

async fn add(client: &Client, arguments: Add) -> anyhow::Result<()> {
    let Add {
        name,
        location,
        access,
        no_encryption,
        limit_flags,
        output,
    } = arguments;
    let mut target = access.target(&location)?;
    if !target.location.starts_with('/') && target.access_key_id.is_none() {
        bail!(Failure::usage(
            "the path of a folder must be absolute, because the hosts write to it"
        ));
    }
    // This request comes first, so that an unreachable or too old cluster is reported before a key file is created.
    let targets = client.targets().await?;
    let has_key = targets
        .iter()
        .any(|known| known.name == name && known.location == target.location && known.is_encrypted);
    let known = targets.iter().find(|known| known.name == name);
    let present_limit = known.and_then(|known| known.limit);
    let limit = limit_flags.applied_to(present_limit)?;

    let mut key_file = None;
    if !no_encryption {
        key_file = Some(access.key_file.unwrap_or_else(|| default_key_file(&name)));
    }
    let new_file = key_file.as_deref().filter(|path| is_free_for_key(path));
    match new_file {
        Some(path) if has_key => export_key(client, &name, path).await?,
        Some(path) => write_key_file(path, &blixard_repository::new_key_file())?,
        None => {}
    }
    target.key = key_file.as_deref().map(read_key).transpose()?;
    if let Err(error) = client.add_target(&name, &target).await {
        // Remove a newly generated key file only if the cluster has refused the target. After any other error, the
        // repository may already use the new key.
        if let Some(path) = new_file
            && !has_key
            && is_refusal(&error)
        {
            std::fs::remove_file(path)?;
        }
        return Err(error.into());
    }

    // A failure is reported last, because the user has to learn of the key file in any case.
    let mut limited = Ok(());
    if limit != present_limit {
        limited = client.limit_target(&name, limit).await;
        limit_flags.note_zone();
    }

    let warnings = match client.probe_target(&name).await {
        Ok(probe) => probe.warnings,
        Err(error) => vec![format!("the target has not passed a test: {error}")],
    };
    for warning in &warnings {
        output::note(&format!("warning: {}", output::sentence(warning)));
    }

    let mut text =
        format!("added target {name}; `blixard vm set NAME --backup {name}` schedules backups\n");
    if let Some(path) = new_file {
        let path = output::clean(&path.display().to_string());
        text += &format!(
            "its key is in {path}: copy that file to a safe place outside of the cluster now\n"
        );
        text += "without it, the backups cannot be restored once the cluster is lost\n";
    }
    let key_file = key_file.as_ref().map(|path| path.display().to_string());
    let answer = json!({ "added": name, "key_file": key_file, "warnings": warnings });
    output.show(&answer, |_| text, |_| vec![&name])?;
    limited.with_context(|| format!("target {name} was added, but its limit was not set"))
}

fn is_refusal(error: &ClientError) -> bool {
    let ClientError::Fault(fault) = error else {
        return false;
    };
    matches!(
        fault.kind,
        FaultKind::BadRequest | FaultKind::Conflict | FaultKind::Forbidden
    )
}

const TARGETS: listing::Kind<TargetView> = listing::Kind {
    noun: "target",
    list_command: "backup target list",
    name: |target| target.name.to_string(),
    table,
};

fn table(targets: &[TargetView]) -> Table {
    let mut table = Table::new(&["NAME", "LOCATION", "SERVER", "ENCRYPTED", "VMS", "LIMIT"]);
    for TargetView {
        name,
        location,
        endpoint,
        is_encrypted,
        vms,
        limit,
        ..
    } in targets
    {
        table.row([
            name,
            location,
            &output::list(endpoint),
            &if *is_encrypted { "yes" } else { "no" },
            &output::list(vms),
            &limit_text(*limit),
        ]);
    }
    table
}
