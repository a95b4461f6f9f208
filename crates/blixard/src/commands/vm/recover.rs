//! `blixard vm recover`: shows the copies of a VM that has lost its disks, and continues from one of them.

use anyhow::bail;
use blixard_api::{Client, DiskCopyKind, DiskCopyView, RecoverVm, VmRecoveryView};
use blixard_core::{NodeId, Power, UnixMs, VmName};
use clap::Args;

use super::Waiting;
use super::wait::{Goal, Wait};
use crate::commands::operation::follow::Follower;
use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::output::{self, Output, Table};
use crate::support::{hosts, listing};

/// Snapshots, and backups of one target, that the table shows. `-o json` has all.
const ROWS_PER_KIND_MAX: usize = 3;

/// Arguments of `blixard vm recover`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  blixard vm recover db
  blixard vm recover db --dry-run
  blixard vm recover db --from nas --yes
  blixard vm recover --host rack

The VM keeps its name, addresses, ports and backups. Make sure first that a lost host is off. Without a terminal, the
command needs --yes.")]
pub(in crate::commands) struct Arguments {
    /// The names of one or more VMs.
    #[arg(value_name = "NAME", required_unless_present = "host")]
    names: Vec<VmName>,
    /// Recover all VMs of this host.
    #[arg(long, value_name = "HOST", value_parser = hosts::parse, conflicts_with = "names")]
    host: Option<NodeId>,
    /// Recover from this copy. Give its number in the list, its kind, its host or backup target, the name of a
    /// snapshot, or the id of a backup. Default: the copy that loses the least data.
    #[arg(long, value_name = "COPY")]
    from: Option<String>,
    /// Give up the lost disk, and start over from the VM's image. The backups of the lost disk are kept.
    #[arg(long, conflicts_with = "from")]
    empty: bool,
    /// Leave the VM stopped.
    #[arg(long)]
    no_start: bool,
    /// Only list the copies.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    waiting: Waiting,
    #[command(flatten)]
    output: Output,
}

impl Arguments {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let Some(host) = self.host else {
            let recover = async |name| self.recover(client, name, self.no_start).await;
            return listing::for_each(&self.names, recover).await;
        };

        let mut vms = client.vms(false).await?;
        vms.retain(|vm| vm.node == Some(host));
        if vms.is_empty() {
            output::note(&format!("{} has no VMs.", hosts::mention(host)));
        }
        let recover = async |vm: &blixard_api::VmView| {
            let stays_off = self.no_start || vm.desired.power == Power::Off;
            self.recover(client, &vm.name, stays_off).await
        };
        listing::for_each(&vms, recover).await
    }

    async fn recover(&self, client: &Client, name: &VmName, stays_off: bool) -> anyhow::Result<()> {
        let mut request = RecoverVm::default();
        request.stays_off = stays_off;
        if self.empty {
            request.from = Some("empty".to_owned());
        }
        let mut plan = client.recover_vm(name, &request).await?;
        if let Some(from) = &self.from
            && plan.problem.is_some()
        {
            request.from = Some(find(&plan, from)?.id.clone());
            plan = client.recover_vm(name, &request).await?;
        }
        if self.dry_run || plan.problem.is_none() {
            return self.output.show(&plan, describe, names_of);
        }

        for line in describe(&plan).lines() {
            output::note(line);
        }
        let Some(chosen) = &plan.chosen else {
            let next_step = format!(
                "bring a copy within reach, or give the disk up with `blixard vm recover {name} --empty`"
            );
            let message = format!("no copy of VM {name} can be used now");
            bail!(Failure::new(Exit::Conflict, message).next_step(next_step));
        };
        self.confirmation.require(&question(&plan, chosen)).await?;

        request.from = Some(chosen.id.clone());
        request.is_confirmed = true;
        let mut follower = Follower::start(client).await?;
        let mut begun = client.recover_vm(name, &request).await?;
        let Some(limit) = self.waiting.limit() else {
            return self.output.show(&begun, accepted, names_of);
        };
        // A restore may take hours, so the time limit is only for the start.
        if let Some(operation) = &begun.operation {
            begun.operation = Some(follower.until_success(&operation.id.into()).await?);
        }

        let vm = client.vm(name).await?;
        let wait = Wait {
            name: vm.name,
            id: vm.id,
            goal: Goal::Settled(vm.desired),
            limit,
        };
        let outcome = wait.run(client).await?.as_ref().map(super::text::outcome);
        self.output
            .show(&begun, |_| outcome.unwrap_or_default(), names_of)
    }
}

fn names_of(view: &VmRecoveryView) -> Vec<VmName> {
    vec![view.vm.clone()]
}

fn accepted(view: &VmRecoveryView) -> String {
    let name = &view.vm;
    format!("VM {name}: the recovery is accepted; `blixard vm show {name}` shows the progress\n")
}

/// Returns the copies that the table shows. Those that can be used have a number.
fn rows(view: &VmRecoveryView) -> Vec<(Option<usize>, &DiskCopyView)> {
    let mut rows: Vec<(Option<usize>, &DiskCopyView)> = Vec::new();
    let mut usable = 0;
    for copy in &view.copies {
        let alike = rows.iter().filter(|(_, other)| {
            other.kind == copy.kind && other.node == copy.node && other.target == copy.target
        });
        if alike.count() == ROWS_PER_KIND_MAX {
            continue;
        }
        let mut number = None;
        if copy.obstacle.is_none() {
            usable += 1;
            number = Some(usable);
        }
        rows.push((number, copy));
    }
    rows
}

fn place_of(copy: &DiskCopyView) -> String {
    match (&copy.target, copy.node) {
        (Some(target), _) => target.to_string(),
        (None, Some(node)) => hosts::name(node),
        (None, None) => String::new(),
    }
}

/// Returns the place of a copy for a sentence.
fn place_in_text(copy: &DiskCopyView) -> String {
    match copy.node {
        Some(node) => hosts::mention(node),
        None => place_of(copy),
    }
}

/// Returns true if a text is the id, the kind, the place or the name of a copy.
fn is_named(copy: &DiskCopyView, text: &str) -> bool {
    // The last part of the id of a disk or replica is the number of its node.
    let has_own_id = !matches!(copy.kind, DiskCopyKind::Disk | DiskCopyKind::Replica);
    copy.id == text
        || has_own_id && copy.id.rsplit(':').next() == Some(text)
        || copy.kind.to_string() == text
        || place_of(copy) == text
        || copy.name.as_deref() == Some(text)
}

/// Returns the copy that a user means. Of several, that is the best copy that can be used.
fn find<'a>(view: &'a VmRecoveryView, text: &str) -> Result<&'a DiskCopyView, Failure> {
    let found = match text.parse() {
        Ok(number) if text.len() < 4 => {
            let row = rows(view).into_iter().find(|(own, _)| *own == Some(number));
            row.map(|(_, copy)| copy)
        }
        _ => {
            let meant = view.copies.iter().filter(|copy| is_named(copy, text));
            meant.min_by_key(|copy| copy.obstacle.is_some())
        }
    };
    found.ok_or_else(|| {
        let name = &view.vm;
        let message = format!("VM {name} has no copy {:?}", output::clean(text));
        Failure::new(Exit::NotFound, message)
            .next_step(format!("see `blixard vm recover {name} --dry-run`"))
    })
}

fn time_of(at: UnixMs) -> String {
    const LAST_MS: u64 = 253_402_300_799_000;
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(at.0.min(LAST_MS));
    let text = humantime::format_rfc3339_seconds(time).to_string();
    text.replace('T', " ").replace('Z', " UTC")
}

fn loss_of(copy: &DiskCopyView) -> String {
    match copy.loss_ms {
        _ if copy.is_complete => "nothing".to_owned(),
        Some(ms) => format!("about {}", output::span(ms.max(1000))),
        None => "unknown".to_owned(),
    }
}

fn describe(view: &VmRecoveryView) -> String {
    let name = &view.vm;
    let Some(problem) = &view.problem else {
        return format!("VM {name} has its disks, so there is nothing to recover.\n");
    };
    let problem = output::sentence(problem);
    let mut text = format!("VM {name} cannot start: {problem}.\n\n");
    if view.copies.is_empty() {
        return text + "No host and no backup target has a copy.\n";
    }

    let mut table = Table::new(&["#", "COPY", "WHERE", "HAS", "WOULD LOSE"]);
    let mut obstacles = String::new();
    for (number, copy) in rows(view) {
        let kind = match &copy.name {
            Some(snapshot) => format!("{} {snapshot}", copy.kind),
            None => copy.kind.to_string(),
        };
        let place = place_of(copy);
        let content = match copy.at {
            _ if copy.is_complete => "all writes".to_owned(),
            Some(at) => format!("all up to {}", time_of(at)),
            None => "unknown".to_owned(),
        };
        let number = number.map(|number| number.to_string()).unwrap_or_default();
        table.row([&number, &kind, &place, &content, &loss_of(copy)]);

        if let Some(obstacle) = &copy.obstacle {
            let verdict = if copy.is_unknown { "read" } else { "used" };
            let obstacle = output::sentence(obstacle);
            let place = place_in_text(copy);
            obstacles += &format!("The {kind} on {place} cannot be {verdict}: {obstacle}.\n");
        }
    }
    text += &table.render();
    if !obstacles.is_empty() {
        text += &format!("\n{obstacles}");
    }
    text
}

fn question(view: &VmRecoveryView, chosen: &DiskCopyView) -> String {
    let name = &view.vm;
    let mut text = String::new();
    if !chosen.volumes_from_replicas.is_empty() {
        let volumes = output::list(&chosen.volumes_from_replicas);
        text += &format!("The volumes {volumes} continue from their own replicas. ");
    }
    if !chosen.detached_volumes.is_empty() {
        let volumes = output::list(&chosen.detached_volumes);
        text += &format!("VM {name} continues without the volumes {volumes}. ");
    }
    if let Some(image) = &chosen.image {
        text += &format!("VM {name} changes to image {image}, on which that copy lies. ");
    }
    if let Some(node) = view.silent_node {
        text += &format!(
            "If {} is still on, VM {name} runs twice. ",
            hosts::mention(node)
        );
    }
    if chosen.kind == DiskCopyKind::Empty {
        return text + "Continue with an empty disk?";
    }
    let place = place_in_text(chosen);
    text + &format!("Continue from the {} on {place}?", chosen.kind)
}
