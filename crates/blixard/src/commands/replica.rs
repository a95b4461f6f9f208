//! Shows replicas, and fails over to them: the parts that VMs and volumes share.

use blixard_api::{Client, CopyView, FailOver, FailoverView, ReplicaView, SyncState, SyncView};
use blixard_core::{GroupName, NodeId, Replica};
use clap::Args;

use crate::support::confirmation::Confirmation;
use crate::support::hosts;
use crate::support::output::{self, Table};

/// Arguments of a failover.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct FailoverArgs {
    /// Use the replica of this host. Default: the newest replica whose host has enough resources.
    #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
    to: Option<NodeId>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl FailoverArgs {
    /// Says what a failover loses, and carries it out once the user has confirmed it.
    pub(super) async fn fail_over(
        self,
        client: &Client,
        group: &GroupName,
    ) -> anyhow::Result<FailoverView> {
        let mut request = FailOver::default();
        request.to = self.to;
        // Without `is_confirmed`, the request changes nothing, and returns what it would do.
        let plan = client.fail_over(group, &request).await?;

        // A host that neither answers nor is fenced may still run the guest.
        let warning = match plan.from {
            Some(node) if !plan.from_answers && !plan.is_fenced && group.vm().is_some() => {
                format!(
                    " If {} is still on, {group} runs twice.",
                    hosts::mention(node)
                )
            }
            _ => String::new(),
        };
        self.confirmation
            .require(&format!("{}{warning} Fail over?", loss(group, &plan)))
            .await?;

        request.to = Some(plan.to);
        request.is_confirmed = true;
        let done = client.fail_over(group, &request).await?;
        output::note(&loss(group, &done));
        Ok(done)
    }
}

fn loss(group: &GroupName, failover: &FailoverView) -> String {
    let to = failover.to;
    let age = output::age(failover.point_at);
    let snapshots = &failover.lacking_snapshots;
    let mut text = if !failover.is_current && failover.is_in_sync {
        format!(
            "The replica on {} has every flushed write of {group}.",
            hosts::mention(to)
        )
    } else if !failover.is_current {
        format!(
            "The replica on {} lacks what {group} has written in the last {age}.",
            hosts::mention(to)
        )
    } else if failover.loses_memory || !snapshots.is_empty() {
        format!(
            "The replica on {} has all writes of {group}.",
            hosts::mention(to)
        )
    } else {
        format!(
            "The replica on {} has all data of {group}.",
            hosts::mention(to)
        )
    };
    if !snapshots.is_empty() {
        let fate = match failover.from {
            Some(node) => format!("which only {} can bring back", hosts::mention(node)),
            None => "which are lost".to_owned(),
        };
        text += &format!(
            " It lacks the snapshots {}, {fate}.",
            output::list(snapshots)
        );
    }
    if failover.loses_memory {
        text += " The saved memory of the suspended guest is lost.";
    }
    text
}

/// Returns the word that users read for a state. `Display` gives the value that metrics use, which cannot change.
fn state_text(state: Replica) -> String {
    if state == Replica::Whole {
        return "in sync".to_owned();
    }
    state.to_string()
}

/// Describes the replica of a VM with an RPO of zero.
fn sync_text(sync: &SyncView) -> String {
    match (sync.state, sync.wait_us) {
        (SyncState::InSync, Some(us)) => format!("in sync, flushes wait {:.1} ms", us as f64 / 1e3),
        (SyncState::InSync, None) => "in sync, has every flushed write".to_owned(),
        (SyncState::CatchingUp, _) => "catching up".to_owned(),
        _ => {
            let mut text = "degraded".to_owned();
            if let Some(ms) = sync.degraded_ms {
                text += &format!(" for {}", output::span(ms));
            }
            if let Some(reason) = &sync.reason {
                text += &format!(" ({})", output::sentence(reason));
            }
            text
        }
    }
}

/// Describes in one line the replicas that the cluster's state lists, and how many of the `wanted` have no host.
pub(super) fn copies_text(copies: &[CopyView], wanted: u8) -> String {
    let mut parts: Vec<String> = copies
        .iter()
        .map(|copy| format!("{} {}", hosts::mention(copy.node), state_text(copy.state)))
        .collect();
    let lacking = usize::from(wanted).saturating_sub(copies.len());
    if lacking > 0 {
        parts.push(format!("{lacking} without a host"));
    }
    parts.join(", ")
}

/// Adds a row for each replica.
pub(super) fn add_rows(table: &mut Table, replicas: &[ReplicaView]) {
    for replica in replicas {
        let state = match &replica.sync {
            Some(sync) if replica.state.is_whole() => sync_text(sync),
            _ => state_text(replica.state),
        };
        let mut parts = vec![format!("{}: {state}", hosts::mention(replica.node))];
        let sync_state = replica.sync.as_ref().map(|sync| sync.state);
        match (replica.age_ms, replica.bytes_at_risk) {
            _ if sync_state == Some(SyncState::InSync) => {}
            (Some(0), Some(0)) if replica.lacking_snapshots > 0 => {
                parts.push("has all writes".to_owned());
            }
            (Some(0), Some(0)) => parts.push("has all data".to_owned()),
            (age_ms, bytes) => {
                parts.extend(age_ms.map(|ms| format!("{} old", output::span(ms))));
                parts.extend(bytes.map(|bytes| format!("lacks {}", output::bytes(bytes))));
            }
        }
        match replica.lacking_snapshots {
            0 => {}
            1 => parts.push("lacks 1 snapshot".to_owned()),
            count => parts.push(format!("lacks {count} snapshots")),
        }
        if replica.bytes_total > 0 {
            parts.push(format!(
                "got {} of {}",
                output::bytes(replica.bytes_done),
                output::bytes(replica.bytes_total)
            ));
        }
        parts.extend(replica.delay.as_ref().map(output::sentence));
        table.row([&"replica", &parts.join(", ")]);
    }
}
