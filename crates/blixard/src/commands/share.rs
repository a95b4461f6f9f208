//! `blixard share`: shares files and folders by ticket.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, CreateShare, NodeSharesView, ShareState};
use blixard_core::{Part, ShareId};
use blixard_sharing::shares::{PackError, Packed};
use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::StreamExt;
use serde::Serialize;

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::files::ReadFailure;
use crate::support::output::{self, Output, Table};
use crate::support::progress::ByteBar;
use crate::support::values::{self, Ttl};
use crate::support::{hosts, listing};

/// Arguments of `blixard share`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub(super) struct Share {
    /// The file or folder to share. It is copied to the host, so you can change or remove it afterwards.
    #[arg(value_name = "PATH", required_unless_present_any = ["list", "stop"], conflicts_with_all = ["list", "stop"])]
    path: Option<PathBuf>,
    /// Stop sharing after this time, as in 30m, 7d or 2030-05-01. `unlimited`: share until it is stopped.
    #[arg(long = "ttl", alias = "expires", value_name = "TIME", default_value = "24h", value_parser = values::ttl, conflicts_with_all = ["list", "stop"])]
    expires: Ttl,
    /// Set the name that `blixard fetch` gives the copy. Default: the file's own name.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["list", "stop"])]
    name: Option<String>,
    /// Earlier form of `blixard share list`.
    #[arg(long, hide = true, conflicts_with = "stop")]
    list: bool,
    /// Earlier form of `blixard share delete`.
    #[arg(long, hide = true, value_name = "ID")]
    stop: Option<ShareId>,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the shares of each host.
    #[command(after_help = "Examples:
  blixard share list")]
    List(Output),
    /// Show a share. Its ticket cannot be shown again.
    #[command(after_help = "Examples:
  blixard share show 6a1f0c9d2e4b8a37")]
    Show {
        /// The id of the share.
        #[arg(value_name = "ID")]
        id: ShareId,
        #[command(flatten)]
        output: Output,
    },
    /// Stop sharing. Running fetches end, and the space is freed.
    #[command(after_help = "Examples:
  blixard share delete 6a1f0c9d2e4b8a37")]
    Delete {
        /// The ids of the shares.
        #[arg(value_name = "ID", required = true)]
        ids: Vec<ShareId>,
        #[command(flatten)]
        output: Output,
    },
}

/// Keeps the released meaning of `blixard share list` in a folder that has a file of this name.
pub(super) fn keep_path_argument(words: &mut [OsString]) {
    if let [_, group, word, ..] = words
        && group == "share"
        && ["list", "ls", "show", "delete", "rm"]
            .iter()
            .any(|verb| word == verb)
        && Path::new(word).symlink_metadata().is_ok()
    {
        *word = Path::new(".").join(&word).into();
    }
}

impl Verb {
    async fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            Self::List(output) => output.show(
                &client.shares().await?,
                |views| table(views).render(),
                |views| share_ids(views),
            ),
            Self::Show { id, output } => output.show(
                &find(client, id).await?,
                |view| table(std::slice::from_ref(view)).render_as_pairs(),
                |_| vec![id],
            ),
            Self::Delete { ids, output } => {
                listing::for_each(ids, async |id| stop_share(client, id, output).await).await
            }
        }
    }
}

fn share_ids(views: &[NodeSharesView]) -> Vec<ShareId> {
    let shares = views.iter().flat_map(|view| &view.shares);
    shares.map(|share| share.id).collect()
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
        verb,
    } = share;
    let verb = match stop {
        Some(id) => Some(Verb::Delete {
            ids: vec![id],
            output,
        }),
        None if list => Some(Verb::List(output)),
        None => verb,
    };
    if let Some(verb) = verb {
        return node.ask(async |client| verb.run(client).await).await;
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
    let Some(name) = name else {
        bail!(Failure::usage(format!(
            "{} has no usable name: set one with --name",
            path.display()
        )));
    };
    Ok(name.to_owned())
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

/// Returns the node that has a share, with only that share.
async fn find(client: &Client, id: ShareId) -> anyhow::Result<NodeSharesView> {
    let nodes = client.shares().await?;
    let Some(holder) = nodes
        .iter()
        .find(|view| view.shares.iter().any(|share| share.id == id))
    else {
        let silent: Vec<String> = nodes
            .iter()
            .filter(|view| view.silent.is_some())
            .map(|view| hosts::name(view.node))
            .collect();
        let message = match silent.as_slice() {
            [] => format!("no host has share {id}"),
            silent => format!(
                "no reachable host has share {id}; unreachable hosts: {}",
                output::list(silent)
            ),
        };
        bail!(Failure::new(Exit::NotFound, message).next_step("see `blixard share list`"));
    };
    let mut holder = holder.clone();
    holder.shares.retain(|share| share.id == id);
    Ok(holder)
}

async fn stop_share(client: &Client, id: ShareId, output: Output) -> anyhow::Result<()> {
    let holder = find(client, id).await?;
    let node = client.stop_share(id, Some(holder.node)).await?;
    let answer = serde_json::json!({ "stopped": id, "node": node });
    output.show(
        &answer,
        |_| format!("share {id} is stopped on {}\n", hosts::mention(node)),
        |_| vec![id],
    )
}

fn table(views: &[NodeSharesView]) -> Table {
    let mut table = Table::new(&[
        "HOST",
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
            table.row([
                &hosts::name(view.node),
                &"-",
                &"unknown",
                &output::sentence(silent),
                &"",
                &"",
                &"",
                &"",
            ]);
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
                &hosts::name(view.node),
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
    table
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
    Ok(match ttl_ms {
        Some(ms) => format!("for {}", output::span(ms)),
        None => "until it is stopped".to_owned(),
    })
}
