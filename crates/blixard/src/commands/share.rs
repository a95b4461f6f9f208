//! `blixard share`: shares files and folders by ticket.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, CreateShare, NodeSharesView, ShareState};
use blixard_core::{Part, ShareId};
use blixard_node::shares::{PackError, Packed};
use bytes::Bytes;
use clap::Args;
use futures::StreamExt;
use serde::Serialize;

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::files::ReadFailure;
use crate::support::output::{self, Output, Table};
use crate::support::progress::ByteBar;
use crate::support::values::{self, Ttl};

/// Arguments of `blixard share`.
#[derive(Debug, Args)]
pub(super) struct Share {
    /// The file or folder to share. It is copied to the node, so you can change or remove it afterwards.
    #[arg(value_name = "PATH", required_unless_present_any = ["list", "stop"], conflicts_with_all = ["list", "stop"])]
    path: Option<PathBuf>,
    /// Stop sharing after this time, as in 30m, 7d or 2030-05-01. `unlimited`: share until it is stopped.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = values::ttl, conflicts_with_all = ["list", "stop"])]
    expires: Ttl,
    /// Set the name that `blixard fetch` gives the copy. Default: the file's own name.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["list", "stop"])]
    name: Option<String>,
    /// List the shares of each node.
    #[arg(long, conflicts_with = "stop")]
    list: bool,
    /// Stop sharing, by the id that `--list` shows. Running fetches end, and the space is freed.
    #[arg(long, value_name = "ID")]
    stop: Option<ShareId>,
    #[command(flatten)]
    output: Output,
}

/// Runs `blixard share`.
pub(super) async fn run(node: NodeAddress, share: Share) -> anyhow::Result<()> {
    let Share {
        path,
        expires: Ttl(ttl),
        name,
        list,
        stop,
        output,
    } = share;
    if list {
        let ids = |views: &Vec<NodeSharesView>| {
            views
                .iter()
                .flat_map(|view| &view.shares)
                .map(|share| share.id)
                .collect::<Vec<_>>()
        };
        return node
            .ask(async |client| output.show(&client.shares().await?, |views| text(views), ids))
            .await;
    }
    if let Some(id) = stop {
        return node
            .ask(async |client| stop_share(client, id, output).await)
            .await;
    }
    let Some(path) = path else {
        bail!(Failure::usage("name a file or a folder to share"))
    };
    let name = match name {
        Some(name) => name,
        None => name_of(&path)?,
    };
    // Checks the content before the upload, so that invalid content is found early.
    let packing = tokio::task::spawn_blocking(move || Packed::look(&path, &name));
    let packed = packing
        .await
        .context("read the content to share")?
        .map_err(|error| match error {
            error @ PackError::Read { .. } => anyhow::Error::from(error),
            error => Failure::usage(error).into(),
        })?;
    let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    node.ask(async |client| create(client, packed, ttl_ms, output).await)
        .await
}

/// Returns the file name of a path, also for paths such as `.`.
fn name_of(path: &Path) -> anyhow::Result<String> {
    let whole = path
        .canonicalize()
        .with_context(|| format!("read {}", path.display()))?;
    // For a symbolic link this is the name of the link, not that of its target.
    let name = path
        .file_name()
        .or(whole.file_name())
        .and_then(|name| name.to_str());
    let failure = || {
        Failure::usage(format!(
            "{} has no usable name: set one with --name",
            path.display()
        ))
    };
    Ok(name.ok_or_else(failure)?.to_owned())
}

async fn create(
    client: &Client,
    packed: Packed,
    ttl_ms: Option<u64>,
    output: Output,
) -> anyhow::Result<()> {
    let name = packed.name();
    let bytes = packed.bytes();
    let files = packed.files();
    let content = match bytes {
        0 => None,
        bytes => {
            let bar = ByteBar::start(&name, Some(bytes));
            let failure = ReadFailure::default();
            let counted = bar.clone();
            let noted = failure.clone();
            let content = packed.content().map(move |chunk| match chunk {
                Ok(chunk) => {
                    counted.add(chunk.len());
                    Ok(chunk)
                }
                Err(error) => Err(noted.store(error)),
            });
            let sent = client.upload(content).await;
            bar.remove();
            match (sent, failure.take()) {
                (_, Some(error)) => return Err(error).context("read the content to share"),
                (sent, None) => Some(sent?),
            }
        }
    };
    let listing = packed.listing(content.map(|blob| Part {
        hash: blob.hash,
        bytes: blob.bytes,
    }))?;
    let listing = client
        .upload(futures::stream::iter([Ok(Bytes::from(listing))]))
        .await?;
    let created = client
        .create_share(&CreateShare {
            listing: listing.hash,
            ttl_ms,
        })
        .await?;
    let end = show_ticket(output, &created, &created.ticket, created.share.id, ttl_ms)?;
    let size = size(bytes, files);
    output::note(&output::clean(&format!(
        "sharing {name}, {size}, {end}: `blixard fetch TICKET`; share {}",
        created.share.id
    )));
    Ok(())
}

/// Formats a size and a number of files.
pub(super) fn size(bytes: u64, files: usize) -> String {
    let files = if files == 1 {
        "1 file".to_owned()
    } else {
        format!("{files} files")
    };
    format!("{} in {files}", output::bytes(bytes))
}

async fn stop_share(client: &Client, id: ShareId, output: Output) -> anyhow::Result<()> {
    let nodes = client.shares().await?;
    let Some(holder) = nodes
        .iter()
        .find(|view| view.shares.iter().any(|share| share.id == id))
    else {
        let silent: Vec<String> = nodes
            .iter()
            .filter(|view| view.silent.is_some())
            .map(|view| view.node.to_string())
            .collect();
        let message = match silent.as_slice() {
            [] => format!("no node has share {id}"),
            silent => format!(
                "no reachable node has share {id}; unreachable nodes: {}",
                output::list(silent)
            ),
        };
        bail!(Failure::new(Exit::NotFound, message).next_step("see `blixard share --list`"));
    };
    let node = client.stop_share(id, Some(holder.node)).await?;
    let answer = serde_json::json!({ "stopped": id, "node": node });
    output.show(
        &answer,
        |_| format!("share {id} is stopped on node {node}\n"),
        |_| vec![id],
    )
}

fn text(views: &[NodeSharesView]) -> String {
    let mut table = Table::new(&[
        "NODE",
        "ID",
        "STATE",
        "NAME",
        "SIZE",
        "FILES",
        "EXPIRES IN",
        "AGE",
    ]);
    for view in views {
        if let Some(silent) = &view.silent {
            table.row([&view.node, &"-", &"unknown", &silent, &"", &"", &"", &""]);
        }
        for share in &view.shares {
            let state = match share.state {
                ShareState::Ready => "ready",
                ShareState::Expired => "expired",
                ShareState::Lost => "failed",
            };
            let expires = match share.expires_at {
                None => "never".to_owned(),
                Some(at) => match at.since_ms(output::now()) {
                    0 => "expired".to_owned(),
                    ms => output::span(ms),
                },
            };
            let name = if share.is_folder {
                format!("{}/", share.name)
            } else {
                share.name.clone()
            };
            let bytes = output::bytes(share.bytes);
            let age = output::age(share.created_at);
            table.row([
                &view.node,
                &share.id,
                &state,
                &name,
                &bytes,
                &share.files,
                &expires,
                &age,
            ]);
        }
    }
    table.render()
}

/// Prints a new ticket. Standard output has only the ticket, so that another command can take it. Returns the ticket's
/// lifetime as text, which the caller prints to standard error.
pub(super) fn show_ticket<T: Serialize>(
    output: Output,
    created: &T,
    ticket: &str,
    id: ShareId,
    ttl_ms: Option<u64>,
) -> anyhow::Result<String> {
    output.show(
        created,
        |_| format!("{}\n", output::clean(ticket)),
        |_| vec![id],
    )?;
    Ok(ttl_ms.map_or_else(
        || "until it is stopped".to_owned(),
        |ms| format!("for {}", output::span(ms)),
    ))
}
