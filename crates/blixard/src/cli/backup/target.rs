//! `blixard backup target`: the buckets and folders that store backups.

use std::path::PathBuf;

use anyhow::bail;
use blixard_api::{Client, ClientError, FaultKind, TargetView};
use blixard_core::TargetName;
use clap::{Args, Subcommand};
use serde_json::json;

use super::super::output::{self, Output, Table};
use super::location::{Access, create_key, read_key};
use crate::cli::confirmation::Confirmation;
use crate::failure::Failure;

/// Commands of `blixard backup target`.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Verb {
    /// Add an S3 bucket, or a folder that all nodes mount. For a target that exists, replace its credentials.
    ///
    /// Backups are encrypted with the key in the file blixard-NAME.key, or in the one that --key-file names. This command
    /// creates that file if it is missing. Keep a copy outside of the cluster: a new cluster needs it for a restore.
    #[command(after_help = "Examples:
  blixard backup target add nas /mnt/backups
  blixard backup target add offsite s3://bucket/path --endpoint https://s3.example.org
  blixard backup target add offsite s3://bucket/path --key-file saved.key      in a new cluster

The credentials of a bucket come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.")]
    Add(Add),
    /// List the targets, with the VMs whose backups each gets.
    #[command(after_help = "Examples:
  blixard backup target list")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Make the cluster forget a target and its key. The backups stay in the bucket or folder.
    #[command(after_help = "Examples:
  blixard backup target remove nas")]
    Remove {
        /// The name of the target.
        #[arg(value_name = "TARGET")]
        name: TargetName,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Add {
    /// The name of the target.
    #[arg(value_name = "TARGET")]
    name: TargetName,
    /// s3://BUCKET/PATH, or the absolute path of a folder on the nodes.
    #[arg(value_name = "LOCATION")]
    location: String,
    #[command(flatten)]
    access: Access,
    /// Store the backups without encryption. Each reader of the location then has the data of the guests, and can log in
    /// to them through the cluster's tunnels.
    #[arg(long, conflicts_with = "key_file")]
    no_encryption: bool,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(client: &Client, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Add(arguments) => add(client, arguments).await,
        Verb::List { output } => {
            let names = |targets: &Vec<TargetView>| {
                targets.iter().map(|target| target.name.clone()).collect()
            };
            output.show(&client.targets().await?, |targets| table(targets), names)
        }
        Verb::Remove {
            name,
            confirmation,
            output,
        } => {
            if confirmation.will_ask() {
                let targets = client.targets().await?;
                if targets.iter().any(|it| it.name == name && it.is_encrypted) {
                    let question = format!(
                        "This erases the cluster's key of target {name}. Without your key file, its backups can never \
                         be read again. Remove?"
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
    }
}

async fn add(client: &Client, arguments: Add) -> anyhow::Result<()> {
    let Add {
        name,
        location,
        access,
        no_encryption,
        output,
    } = arguments;
    let mut target = access.target(&location)?;
    if !target.location.starts_with('/') && target.access_key_id.is_none() {
        bail!(Failure::usage(
            "the path of a folder must be absolute, because the nodes write to it"
        ));
    }
    // This finds a cluster that is unreachable or too old before a key file exists.
    client.targets().await?;

    let key_file = (!no_encryption).then(|| {
        access
            .key_file
            .unwrap_or_else(|| PathBuf::from(format!("blixard-{name}.key")))
    });
    let new_file = key_file
        .as_ref()
        .map(|path| create_key(path))
        .transpose()?
        .and_then(|is_new| key_file.as_ref().filter(|_| is_new));
    target.key = key_file.as_deref().map(read_key).transpose()?;
    if let Err(error) = client.add_target(&name, &target).await {
        // After any other error, a repository may have this key.
        use FaultKind::{BadRequest, Conflict, Forbidden};
        if matches!(&error, ClientError::Fault(fault) if matches!(fault.kind, BadRequest | Conflict | Forbidden))
        {
            new_file.map(std::fs::remove_file).transpose()?;
        }
        return Err(error.into());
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
    let answer = json!({ "added": name, "key_file": key_file.as_ref().map(|path| path.display().to_string()) });
    output.show(&answer, |_| text, |_| vec![&name])
}

fn table(targets: &[TargetView]) -> String {
    let mut table = Table::new(&["NAME", "LOCATION", "SERVER", "ENCRYPTED", "VMS"]);
    for TargetView {
        name,
        location,
        endpoint,
        is_encrypted,
        vms,
        ..
    } in targets
    {
        table.row([
            name,
            location,
            &output::list(endpoint),
            &if *is_encrypted { "yes" } else { "no" },
            &output::list(vms),
        ]);
    }
    table.render()
}
