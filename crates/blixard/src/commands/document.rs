//! `blixard doc`: documents, which hold configuration and other small values on every node of the cluster.

mod export;

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, CreateDocumentShare, DocumentShareView, DocumentView, EntryView};
use blixard_core::limits::DOCUMENT_VALUE_BYTES_MAX;
use blixard_core::{DocumentKey, DocumentName, ShareId};
use blixard_sharing::documents::DocumentTicket;
use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::{StreamExt, pin_mut};

use super::fetch::ticket_argument;
use super::share::show_ticket;
use crate::failure::Failure;
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::listing;
use crate::support::output::{self, Output, OutputOrFile, Table};
use crate::support::replacement::{self, Replacement};
use crate::support::values::{self, Ttl};
use crate::support::{files, hosts};

/// Commands of `blixard doc`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a document, which all hosts store. The document `config` always exists.
    #[command(after_help = "Examples:
  blixard doc create web")]
    Create {
        /// The name of the document: lower-case letters, digits, `.`, `_` and `-`.
        #[arg(value_name = "DOCUMENT")]
        document: DocumentName,
        #[command(flatten)]
        output: Output,
    },
    /// Share a document with another cluster. Prints a ticket for `blixard doc join`, which gives access to this
    /// document only.
    #[command(after_help = "Examples:
  blixard doc share config --read
  blixard doc share web --write --ttl 7d
  blixard doc share config --list
  blixard doc share config --stop 6a1f0c9d2e4b8a37")]
    Share(Share),
    /// Join a document of another cluster, with a ticket from `blixard doc share`. All hosts of this cluster store it
    /// then.
    #[command(after_help = "Examples:
  blixard doc join blixarddocaf3...
  blixard doc join blixarddocaf3... --name theirs")]
    Join {
        /// The ticket, or - to read it from standard input, which hides it from lists of processes.
        #[arg(value_name = "TICKET")]
        ticket: String,
        /// Set the document's name in this cluster. Default: its name in the other cluster.
        #[arg(long, alias = "as", value_name = "NAME")]
        name: Option<DocumentName>,
        #[command(flatten)]
        output: Output,
    },
    /// Leave a document of another cluster, and delete its content here. The other cluster keeps it.
    #[command(after_help = "Examples:
  blixard doc leave theirs")]
    Leave {
        /// The document's name in this cluster.
        #[arg(value_name = "DOCUMENT")]
        document: DocumentName,
        #[command(flatten)]
        output: Output,
    },
    /// List the documents. For those of other clusters, also show the state of the connection.
    #[command(after_help = "Examples:
  blixard doc list")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show the keys of a document, with the host and time of the last write of each.
    #[command(after_help = "Examples:
  blixard doc show config
  blixard doc show config --prefix web/
  blixard doc show config --all       the last write of each node to a key, deletions included")]
    #[command(alias = "ls")]
    Show {
        #[command(flatten)]
        keys: KeySelection,
        /// Show the last write of each host to a key, deletions included, instead of only the current value.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Print the value of a key, or write it to a file.
    #[command(after_help = "Examples:
  blixard doc get config app.conf
  blixard doc get config app.conf /etc/app.conf")]
    Get {
        #[command(flatten)]
        key: KeyName,
        /// The file to write or replace. Default, and for -: standard output.
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: OutputOrFile,
    },
    /// Set the value of a key. Replaces the previous value.
    #[command(after_help = "Examples:
  blixard doc set config app.conf ./app.conf
  echo 'hello' | blixard doc set config motd -")]
    Set {
        #[command(flatten)]
        key: KeyName,
        /// The file with the value, at most 1 MiB, or - for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        output: Output,
    },
    /// Delete keys, no matter which host wrote them.
    #[command(after_help = "Examples:
  blixard doc delete config app.conf")]
    Delete {
        /// The name of the document.
        #[arg(value_name = "DOCUMENT")]
        document: DocumentName,
        /// The keys.
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<DocumentKey>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the keys of a document, and then each write and deletion, until interrupted.
    #[command(after_help = "Examples:
  blixard doc watch config
  blixard doc watch config --prefix web/ -o json    one JSON object per line")]
    Watch {
        #[command(flatten)]
        keys: KeySelection,
        #[command(flatten)]
        output: Output,
    },
    /// Write the values of a document to a folder, one file for each key.
    #[command(after_help = "Examples:
  blixard doc export config ./config
  blixard doc export config ./web --prefix web/")]
    Export {
        #[command(flatten)]
        keys: KeySelection,
        /// The folder. It is created if it does not exist. Existing files of the same names are replaced.
        #[arg(value_name = "FOLDER")]
        folder: PathBuf,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
}

/// Arguments of `blixard doc share`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("action").required(true).args(["read", "write", "list", "stop"]))]
pub(super) struct Share {
    /// The name of the document.
    #[arg(value_name = "DOCUMENT")]
    document: DocumentName,
    /// Create a ticket that allows reading the document.
    #[arg(long)]
    read: bool,
    /// Create a ticket that allows reading and writing the document.
    #[arg(long)]
    write: bool,
    /// Limit the ticket's lifetime, as in 30m, 7d or 2030-05-01. `unlimited`: valid until it is stopped.
    #[arg(long = "ttl", alias = "expires", value_name = "TIME", default_value = "unlimited", value_parser = values::ttl, conflicts_with_all = ["list", "stop"])]
    expires: Ttl,
    /// List the tickets of the document.
    #[arg(long)]
    list: bool,
    /// Invalidate the ticket with this id, from `--list`. Clusters keep what they have read with it.
    #[arg(long, value_name = "ID")]
    stop: Option<ShareId>,
    #[command(flatten)]
    output: Output,
}

/// Arguments that name one key of a document.
#[derive(Debug, Args)]
pub(super) struct KeyName {
    /// The name of the document.
    #[arg(value_name = "DOCUMENT")]
    document: DocumentName,
    /// The key: letters, digits, `.`, `_` and `-`, with `/` between parts.
    #[arg(value_name = "KEY")]
    key: DocumentKey,
}

/// Arguments that select keys of a document.
#[derive(Debug, Args)]
pub(super) struct KeySelection {
    /// The name of the document.
    #[arg(value_name = "DOCUMENT")]
    document: DocumentName,
    /// Select only keys that begin with this text.
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    prefix: String,
}

/// Runs `blixard doc`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Create { document, output } => {
            node.ask(async |client| {
                client.create_document(&document).await?;
                let answer = serde_json::json!({ "name": document });
                output.show(
                    &answer,
                    |_| format!("document {document} is ready\n"),
                    |_| vec![document.clone()],
                )
            })
            .await
        }
        Verb::Share(args) => node.ask(async |client| share(client, &args).await).await,
        Verb::Join {
            ticket,
            name,
            output,
        } => {
            let ticket: DocumentTicket = ticket_argument(&ticket)?;
            let name = name.unwrap_or_else(|| ticket.name.clone());
            node.ask(async |client| {
                client.join_document(&name, &ticket.to_string()).await?;
                let write = ticket.right.is_write();
                let answer = serde_json::json!({ "name": name, "write": write });
                let right = if write {
                    "reading and writing"
                } else {
                    "reading"
                };
                output.show(
                    &answer,
                    |_| format!("joined document {name} for {right}\n"),
                    |_| vec![name.clone()],
                )
            })
            .await
        }
        Verb::Leave { document, output } => {
            node.ask(async |client| {
                client.leave_document(&document).await?;
                let answer = serde_json::json!({ "left": document });
                output.show(
                    &answer,
                    |_| format!("left document {document}\n"),
                    |_| vec![document.clone()],
                )
            })
            .await
        }
        Verb::List { output } => {
            node.ask(async |client| {
                let documents =
                    listing::sorted(client.documents().await?, |document| document.name.as_str());
                output.show(
                    &documents,
                    |documents| documents_text(documents),
                    |documents| names_of(documents),
                )
            })
            .await
        }
        Verb::Show { keys, all, output } => {
            node.ask(async |client| {
                let entries = client.entries(&keys.document, &keys.prefix, all).await?;
                output.show(
                    &entries,
                    |entries| entries_text(entries),
                    |entries| keys_of(entries),
                )
            })
            .await
        }
        Verb::Get {
            key: KeyName { document, key },
            file,
            confirmation,
            output,
        } => {
            let (file, output) = output.with(file)?;
            let file = file.unwrap_or_else(|| "-".into());
            let value = node
                .ask(async |client| Ok(client.value(&document, &key).await?))
                .await?;
            write_value(&value, &file, confirmation).await?;
            output.show_written(&file, value.len() as u64)
        }
        Verb::Set {
            key: KeyName { document, key },
            file,
            output,
        } => {
            let value = read_value(&file)?;
            node.ask(async |client| {
                let entry = client.set_value(&document, &key, value).await?;
                let size = output::bytes(entry.bytes);
                let text = format!("{key} in {document} is set: {size}\n");
                output.show(&entry, |_| text, key_of)
            })
            .await
        }
        Verb::Delete {
            document,
            keys,
            output,
        } => {
            node.ask(async |client| {
                let delete = async |key| {
                    let entry = client.delete_value(&document, &key).await?;
                    output.show(
                        &entry,
                        |_| format!("{key} in {document} is deleted\n"),
                        key_of,
                    )
                };
                listing::for_each(keys, delete).await
            })
            .await
        }
        Verb::Watch { keys, output } => {
            node.ask(async |client| watch(client, &keys, output).await)
                .await
        }
        Verb::Export {
            keys,
            folder,
            confirmation,
            output,
        } => {
            node.ask(async |client| {
                export::export(client, &keys, &folder, confirmation, output).await
            })
            .await
        }
    }
}

async fn share(client: &Client, args: &Share) -> anyhow::Result<()> {
    let Share {
        document,
        write,
        expires: Ttl(ttl),
        list,
        stop,
        output,
        ..
    } = args;
    if *list {
        let shares = client.document_shares(document).await?;
        return output.show(
            &shares,
            |shares| shares_text(shares),
            |shares| shares.iter().map(|share| share.id).collect(),
        );
    }

    if let Some(id) = stop {
        client.stop_document_share(document, *id).await?;
        let answer = serde_json::json!({ "stopped": id });
        return output.show(
            &answer,
            |_| format!("ticket {id} of {document} is no longer valid\n"),
            |_| vec![*id],
        );
    }

    let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let created = client
        .share_document(
            document,
            CreateDocumentShare {
                write: *write,
                ttl_ms,
            },
        )
        .await?;
    let end = show_ticket(*output, &created, &created.ticket, created.share.id, ttl_ms)?;
    let right = if *write {
        "reading and writing"
    } else {
        "reading"
    };
    let id = created.share.id;
    output::note(&format!(
        "the ticket allows {right} {document} {end}: `blixard doc join TICKET`; its id is {id}"
    ));
    Ok(())
}

/// Reads a value, and fails if it is too large. Limits the bytes read, as the size that a file reports may be wrong.
fn read_value(file: &Path) -> anyhow::Result<Bytes> {
    let (name, reader): (String, Box<dyn Read>) = match files::is_stdio(file) {
        true if io::stdin().is_terminal() => {
            bail!(Failure::usage(
                "standard input is a terminal: pipe the value in, or name a file instead of -"
            ))
        }
        true => ("standard input".to_owned(), Box::new(io::stdin())),
        false => {
            let name = file.display().to_string();
            let opened = std::fs::File::open(file).with_context(|| format!("open {name}"))?;
            (name, Box::new(opened))
        }
    };

    let mut value = Vec::new();
    reader
        .take(DOCUMENT_VALUE_BYTES_MAX + 1)
        .read_to_end(&mut value)
        .with_context(|| format!("read {name}"))?;

    if value.is_empty() {
        bail!(Failure::usage(format!(
            "{name} is empty, and a value needs at least one byte: `blixard doc delete` removes a key"
        )));
    }
    if value.len() as u64 > DOCUMENT_VALUE_BYTES_MAX {
        bail!(Failure::usage(format!(
            "{name} is larger than {}, the maximum size of a value",
            output::bytes(DOCUMENT_VALUE_BYTES_MAX)
        )));
    }
    Ok(value.into())
}

/// Prints a value, or writes it to a file.
async fn write_value(value: &[u8], file: &Path, confirmation: Confirmation) -> anyhow::Result<()> {
    if !files::is_stdio(file) {
        let target = replacement::named_file(file, confirmation).await?;
        return replacement::commit(vec![Replacement::write(value, &target)?]);
    }

    // Another user may have written the value, so control characters in it must not reach this user's terminal.
    if io::stdout().is_terminal() && !is_plain_text(value) {
        bail!(Failure::usage(
            "the value is not plain text: name a file for it, or redirect it"
        ));
    }
    output::print(value)
}

/// Returns true for UTF-8 text without control characters, except for tabs and the ends of lines.
fn is_plain_text(value: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(value) else {
        return false;
    };
    text.lines().all(|line| {
        let line = line.replace('\t', " ");
        output::clean(&line) == line
    })
}

async fn watch(client: &Client, keys: &KeySelection, output: Output) -> anyhow::Result<()> {
    let changes = client.watch_document(&keys.document, &keys.prefix).await?;
    pin_mut!(changes);
    while let Some(entry) = changes.next().await {
        output.show_item(&entry?, line, |entry| entry.key.clone())?;
    }
    bail!(
        "the host ended the stream of document {}: try again, or name another host with --addr",
        keys.document
    )
}

fn names_of(documents: &[DocumentView]) -> Vec<DocumentName> {
    documents
        .iter()
        .map(|document| document.name.clone())
        .collect()
}

fn key_of(entry: &EntryView) -> Vec<DocumentKey> {
    vec![entry.key.clone()]
}

fn keys_of(entries: &[EntryView]) -> Vec<DocumentKey> {
    entries.iter().map(|entry| entry.key.clone()).collect()
}

fn documents_text(documents: &[DocumentView]) -> String {
    let mut table = Table::new(&["NAME", "KEYS", "SIZE", "FROM", "STATE"]);
    for document in documents {
        let (from, state) = match &document.origin {
            None => ("this cluster", "ready".to_owned()),
            Some(origin) => {
                let from = if origin.write {
                    "another cluster, read-write"
                } else {
                    "another cluster, read-only"
                };
                let state = match (&origin.failure, origin.met_at) {
                    (Some(failure), _) => output::sentence(failure),
                    (None, Some(met_at)) => format!("last contact {} ago", output::age(met_at)),
                    (None, None) => "connecting".to_owned(),
                };
                (from, state)
            }
        };
        table.row([
            &document.name,
            &document.keys,
            &output::bytes(document.bytes),
            &from,
            &state,
        ]);
    }
    table.render()
}

fn shares_text(shares: &[DocumentShareView]) -> String {
    let mut table = Table::new(&["ID", "FOR", "STATE", "EXPIRES IN", "AGE"]);
    for share in shares {
        let right = if share.write { "writing" } else { "reading" };
        let state = if share.expired { "expired" } else { "ready" };
        let expires = match share.expires_at {
            None => "never".to_owned(),
            Some(at) => match at.since_ms(output::now()) {
                0 => "expired".to_owned(),
                ms => output::span(ms),
            },
        };
        table.row([
            &share.id,
            &right,
            &state,
            &expires,
            &output::age(share.created_at),
        ]);
    }
    table.render()
}

/// Returns the node that wrote an entry: its number, or the beginning of its key if it has left the cluster.
fn writer(entry: &EntryView) -> String {
    match entry.node {
        Some(node) => hosts::mention(node),
        None => entry.written_by.short(),
    }
}

/// Returns the state of an entry.
fn state(entry: &EntryView) -> &'static str {
    match entry {
        EntryView { latest: false, .. } => "replaced",
        EntryView { deleted: true, .. } => "deleted",
        EntryView { here: false, .. } => "fetching",
        _ => "ready",
    }
}

fn entries_text(entries: &[EntryView]) -> String {
    let mut table = Table::new(&["KEY", "SIZE", "WRITTEN BY", "AGE", "STATE"]);
    for entry in entries {
        table.row([
            &entry.key,
            &output::bytes(entry.bytes),
            &writer(entry),
            &output::age(entry.written_at),
            &state(entry),
        ]);
    }
    table.render()
}

/// Formats an entry as one line of a stream.
fn line(entry: &EntryView) -> String {
    match entry.deleted {
        true => format!("{}  deleted by {}\n", entry.key, writer(entry)),
        false => format!(
            "{}  {} by {}\n",
            entry.key,
            output::bytes(entry.bytes),
            writer(entry)
        ),
    }
}
