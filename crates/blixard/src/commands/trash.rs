//! `blixard trash`: lists, restores and deletes the disks that nodes keep after a deletion.

use blixard_api::{Client, EmptyTrash, RestoreFromTrash, RestoredView, TrashEntry, TrashView};
use blixard_core::EntryId;
use clap::Subcommand;

use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::{hosts, listing};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the deleted VMs and volumes, replaced disks and dropped replicas that the hosts still have.
    #[command(after_help = "Examples:
  blixard trash list")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show an entry, or all entries of a VM or volume.
    #[command(after_help = "Examples:
  blixard trash show db")]
    Show {
        /// The name of a VM or volume, or the id of an entry.
        #[arg(value_name = "ENTRY")]
        entry: String,
        #[command(flatten)]
        output: Output,
    },
    /// Bring a VM or volume back, or restore the disks of an existing VM or volume from the trash. A restored VM is not
    /// started.
    #[command(after_help = "Examples:
  blixard trash restore db                      its entry with the newest content
  blixard trash restore db --name db-old        if another VM has its name now
  blixard trash restore 5c1f0a9d2e4b8a37        one entry of the list")]
    Restore {
        /// The name of the VM or volume, or the id of an entry.
        #[arg(value_name = "ENTRY")]
        entry: String,
        /// Give a deleted VM or volume this name.
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Delete entries of the trash for good.
    #[command(after_help = "Examples:
  blixard trash delete db                       all entries of this VM or volume
  blixard trash delete 5c1f0a9d2e4b8a37")]
    Delete {
        /// The names of VMs or volumes, or the ids of entries.
        #[arg(value_name = "ENTRY", required = true)]
        entries: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Delete all entries of the trash for good.
    #[command(after_help = "Examples:
  blixard trash empty")]
    Empty {
        /// Delete only these entries, as `blixard trash delete` does.
        #[arg(value_name = "ENTRY")]
        entry: Option<String>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::List { output } => {
            let view = client.trash().await?;
            note_silent_nodes(&view);
            output.show(&view, |view| table(view).render(), ids)
        }
        Verb::Show { entry, output } => show(client, &entry, output).await,
        Verb::Delete {
            entries,
            confirmation,
            output,
        } => {
            let delete = async |entry| empty(client, Some(entry), confirmation, output).await;
            listing::for_each(entries, delete).await
        }
        Verb::Restore {
            entry,
            name,
            confirmation,
            output,
        } => {
            let mut request = RestoreFromTrash::default();
            request.entry = entry;
            request.name = name;
            let done = restore(client, request, confirmation).await?;
            output.show(&done, restored_text, |done| {
                Vec::from_iter(done.disk.name.clone())
            })
        }
        Verb::Empty {
            entry,
            confirmation,
            output,
        } => empty(client, entry, confirmation, output).await,
    })
    .await
}

/// Shows the entry whose id is `wanted`, or the entries that contain a disk of that name.
async fn show(client: &Client, wanted: &str, output: Output) -> anyhow::Result<()> {
    let mut view = client.trash().await?;
    note_silent_nodes(&view);

    // A name without a project also means that name in the client's own project.
    let home = client.home_project().await?;
    let full_name = match wanted.parse::<blixard_core::VmName>() {
        Ok(name) => name.in_project(&home).to_string(),
        Err(_) => wanted.to_owned(),
    };
    view.entries
        .retain(|entry| is_named(entry, wanted) || is_named(entry, &full_name));
    if view.entries.is_empty() {
        let failure = Failure::new(Exit::NotFound, format!("the trash has no entry {wanted}"));
        return Err(failure.next_step("see `blixard trash list`").into());
    }
    output.show(&view, |view| table(view).render_as_pairs(), ids)
}

async fn restore(
    client: &Client,
    mut request: RestoreFromTrash,
    confirmation: Confirmation,
) -> anyhow::Result<RestoredView> {
    // Without `is_confirmed`, the request changes nothing, and returns what it would do.
    let plan = client.restore_from_trash(&request).await?;
    if plan.replaces {
        let disk = &plan.disk;
        let twice = match plan.silent_node {
            Some(node) if !disk.is_volume => {
                format!(
                    " If {} is still on, {disk} may run twice.",
                    hosts::mention(node)
                )
            }
            _ => String::new(),
        };
        let snapshots = if disk.is_volume {
            ""
        } else {
            " Snapshots in the entry that the VM no longer has may be deleted."
        };
        let question = format!(
            "This gives {disk} its content of {} ago, on {}.{snapshots}{twice} Restore?",
            output::age(plan.content_at),
            hosts::mention(plan.node)
        );
        confirmation.require(&question).await?;
    }
    for note in &plan.notes {
        output::note(&output::sentence(note));
    }
    request.is_confirmed = true;
    Ok(client.restore_from_trash(&request).await?)
}

fn restored_text(done: &RestoredView) -> String {
    let start = match &done.disk.name {
        Some(name) if !done.disk.is_volume => format!("; `blixard vm start {name}` starts it"),
        _ => String::new(),
    };
    let age = output::age(done.content_at);
    format!(
        "{} is on {}, with its content of {age} ago{start}\n",
        done.disk,
        hosts::mention(done.node)
    )
}

async fn empty(
    client: &Client,
    entry: Option<String>,
    confirmation: Confirmation,
    output: Output,
) -> anyhow::Result<()> {
    let mut request = EmptyTrash::default();
    request.entry = entry;
    if confirmation.will_ask() {
        // Without `is_confirmed`, the request only lists the entries. An entry never expires if it may be a last copy.
        let entries = client.empty_trash(&request).await?.entries;
        let kept_for_good = entries.iter().filter(|entry| entry.expires_at.is_none());
        let names = output::list(kept_for_good.filter_map(|entry| entry.disks.first()));
        let warning = if names.is_empty() {
            String::new()
        } else {
            format!(" No other copy may have the content of {names}.")
        };
        if !entries.is_empty() {
            let question = format!("This erases {}.{warning} Delete?", summary(&entries));
            confirmation.ask(&question).await?;
        }
    }

    request.is_confirmed = true;
    let done = client.empty_trash(&request).await?;
    note_silent_nodes(&done);
    let text = format!("deleted {}\n", summary(&done.entries));
    output.show(&done, |_| text, ids)
}

fn is_named(entry: &TrashEntry, wanted: &str) -> bool {
    let mut disks = entry.disks.iter();
    entry.id.to_string() == wanted || disks.any(|disk| disk.name.as_deref() == Some(wanted))
}

fn summary(entries: &[TrashEntry]) -> String {
    let bytes = output::bytes(entries.iter().map(|entry| entry.bytes).sum());
    match entries.len() {
        1 => format!("1 entry of {bytes}"),
        count => format!("{count} entries of {bytes}"),
    }
}

fn note_silent_nodes(view: &TrashView) {
    if !view.silent_nodes.is_empty() {
        let nodes = output::list(view.silent_nodes.iter().map(hosts::mention));
        output::note(&format!(
            "warning: this leaves out {nodes}, which does not answer or runs an older release"
        ));
    }
}

fn ids(view: &TrashView) -> Vec<EntryId> {
    view.entries.iter().map(|entry| entry.id).collect()
}

fn table(view: &TrashView) -> Table {
    let mut table = Table::new(&["ID", "OF", "REASON", "HOST", "CONTENT", "SIZE", "EXPIRES"]);
    for entry in &view.entries {
        let expires = match entry.expires_at {
            Some(at) => format!("in {}", output::span(at.since_ms(output::now()))),
            None => "never".to_owned(),
        };
        table.row([
            &entry.id,
            &output::list(&entry.disks),
            &entry.reason,
            &hosts::name(entry.node),
            &format!("{} old", output::age(entry.content_at)),
            &output::bytes(entry.bytes),
            &expires,
        ]);
    }
    table
}
