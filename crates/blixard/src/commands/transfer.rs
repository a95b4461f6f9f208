//! `blixard transfer`: transfers of images between nodes, and their rate limits.

pub(crate) mod text;

use std::time::{Duration, Instant};

use blixard_api::{
    Client, LimitsView, NodeTransfersView, QueuedState, QueuedView, SetLimits, TransferOrder,
};
use blixard_core::{ImageName, NodeId};
use clap::{Args, Subcommand};

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output::{self, Output, Table};
use crate::support::values::{self, Rate};

/// Interval at which `transfer watch` requests the queues. Nodes measure rates equally often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which `transfer watch` waits for nodes that do not answer. A node restarts within seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Commands of `blixard transfer`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List running and queued transfers to each host, and why one waits or failed.
    #[command(after_help = "Examples:
  blixard transfer list
  blixard transfer list -o json")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show the transfers on each change, until none is left. Transfers that failed for good do not count.
    #[command(after_help = "Examples:
  blixard transfer watch
  blixard transfer watch -o json")]
    Watch {
        #[command(flatten)]
        output: Output,
    },
    /// Pause the transfer of an image to a host until it is resumed. Received content is kept, also over a restart.
    #[command(after_help = "Examples:
  blixard transfer pause debian --host 3")]
    Pause(NamedTransfer),
    /// Resume a paused transfer, or retry a failed one at once.
    #[command(after_help = "Examples:
  blixard transfer resume debian --host 3")]
    Resume(NamedTransfer),
    /// Cancel a transfer that `blixard image fetch` requested. Transfers that the cluster itself needs continue; pause
    /// them instead.
    #[command(after_help = "Examples:
  blixard transfer cancel debian --host 3")]
    Cancel(NamedTransfer),
    /// Show the bytes that each host has sent and received since its start, by peer, and its failed transfers.
    #[command(after_help = "Examples:
  blixard transfer stats
  blixard transfer stats -o yaml")]
    Stats {
        #[command(flatten)]
        output: Output,
    },
    /// Limit the rate at which a host sends and receives image content, or show its limits. Changes take effect at once
    /// and are permanent.
    #[command(after_help = "Examples:
  blixard transfer limit                                   show the limits of the host that answers
  blixard transfer limit --up 20MiB/s --down 50MiB/s
  blixard transfer limit --up 5MiB/s --peer 3 --host 1     what host 1 sends to host 3
  blixard transfer limit --up none --down none")]
    Limit(Limit),
}

/// Arguments that name a transfer.
#[derive(Debug, Args)]
pub(super) struct NamedTransfer {
    /// The name of the image.
    #[arg(value_name = "NAME")]
    image: ImageName,
    /// The host that receives the image. Default: the host that answers the command.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    node: Option<NodeId>,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard transfer limit`.
#[derive(Debug, Args)]
pub(super) struct Limit {
    /// Limit the rate of sending, as in 500KiB/s, 20MiB/s or 1GiB/s. `none` removes the limit.
    #[arg(long, value_name = "RATE", value_parser = values::rate)]
    up: Option<Rate>,
    /// Limit the rate of receiving, in the same form.
    #[arg(long, value_name = "RATE", value_parser = values::rate)]
    down: Option<Rate>,
    /// Limit only the traffic between the host and this peer.
    #[arg(long, value_name = "HOST", value_parser = hosts::parse)]
    peer: Option<NodeId>,
    /// The host to limit. Default: the host that answers the command.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    node: Option<NodeId>,
    #[command(flatten)]
    output: Output,
}

/// Runs `blixard transfer`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::List { output } => output.show(
            &client.transfers().await?,
            |views| text::queues(views),
            |views| text::images(views),
        ),
        Verb::Watch { output } => watch(client, output).await,
        Verb::Stats { output } => output.show(
            &client.transfers().await?,
            |views| text::stats(views),
            |views| views.iter().map(|view| view.node).collect(),
        ),
        Verb::Pause(args) => request(client, args, TransferOrder::Pause, "paused").await,
        Verb::Resume(args) => request(client, args, TransferOrder::Resume, "resumed").await,
        Verb::Cancel(args) => request(client, args, TransferOrder::Cancel, "cancelled").await,
        Verb::Limit(Limit {
            up,
            down,
            peer,
            node,
            output,
        }) => {
            let mut view = client.limits(node).await?;
            if up.is_some() || down.is_some() {
                let mut limits = current_limits(&view, peer);
                if let Some(Rate(rate)) = up {
                    limits.up_bytes_per_s = rate;
                }
                if let Some(Rate(rate)) = down {
                    limits.down_bytes_per_s = rate;
                }
                // Names the node explicitly: another node may answer this request, and would change its own limits.
                view = client.set_limits(Some(view.node), &limits).await?;
            }
            output.show(&view, limits_text, |view| vec![view.node])
        }
    })
    .await
}

/// Asks a node to pause, resume or cancel a transfer. `done` is the word for the result.
async fn request(
    client: &Client,
    transfer: NamedTransfer,
    change: TransferOrder,
    done: &str,
) -> anyhow::Result<()> {
    let NamedTransfer {
        image,
        node,
        output,
    } = transfer;
    let node = client.order_transfer(&image, node, change).await?;
    let answer = serde_json::json!({ "image": image, "node": node });
    output.show(
        &answer,
        |_| {
            format!(
                "{done} the transfer of image {image} to {}\n",
                hosts::mention(node)
            )
        },
        |_| vec![image.clone()],
    )
}

/// Prints the queues on each change, until no node has a waiting or running transfer.
async fn watch(client: &Client, output: Output) -> anyhow::Result<()> {
    let client = client.with_members().await?;
    let mut shown = None;
    // Time of the last answer from all nodes.
    let mut answered_at = Instant::now();
    loop {
        let views = client.transfers().await?;
        if shown.as_ref() != Some(&views) {
            output.show_item(
                &views,
                |views| text::queues(views) + "\n",
                |views| output::list(text::images(views)),
            )?;
        }
        if views.iter().all(|view| view.silent.is_none()) {
            answered_at = Instant::now();
        }
        if let Some(end) = end_of_watch(&views, answered_at.elapsed()) {
            return Ok(end?);
        }
        shown = Some(views);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns false for a transfer that failed for good. It stays in the list until a user resumes or cancels it.
fn goes_on(queued: &QueuedView) -> bool {
    queued.state != QueuedState::Failed || queued.retry_in_ms.is_some()
}

/// Returns the result of a watch if it ends, or `None` if it goes on. `silence` is the time since all nodes answered.
fn end_of_watch(views: &[NodeTransfersView], silence: Duration) -> Option<Result<(), Failure>> {
    if views.iter().flat_map(|view| &view.transfers).any(goes_on) {
        return None;
    }
    let silent: Vec<NodeId> = views
        .iter()
        .filter(|view| view.silent.is_some())
        .map(|view| view.node)
        .collect();
    if silent.is_empty() {
        return Some(Ok(()));
    }
    if silence < SILENCE_MAX {
        return None;
    }
    let message = format!(
        "no transfers are left on the reachable hosts; unreachable hosts: {}",
        output::list(silent)
    );
    Some(Err(Failure::new(Exit::Unreachable, message)))
}

/// Returns the current limits, as the base of a change.
fn current_limits(view: &LimitsView, peer: Option<NodeId>) -> SetLimits {
    let (up_bytes_per_s, down_bytes_per_s) = match peer {
        None => (view.up_bytes_per_s, view.down_bytes_per_s),
        Some(_) => match view.peers.iter().find(|limits| limits.peer == peer) {
            Some(limits) => (limits.up_bytes_per_s, limits.down_bytes_per_s),
            None => (None, None),
        },
    };
    SetLimits {
        peer,
        up_bytes_per_s,
        down_bytes_per_s,
    }
}

fn rate_text(bytes_per_s: Option<u64>) -> String {
    match bytes_per_s {
        Some(rate) => format!("{}/s", output::bytes(rate)),
        None => "none".to_owned(),
    }
}

fn limits_text(view: &LimitsView) -> String {
    let mut table = Table::new(&["HOST", "PEER", "SENDS AT MOST", "RECEIVES AT MOST"]);
    let up = rate_text(view.up_bytes_per_s);
    let down = rate_text(view.down_bytes_per_s);
    table.row([&hosts::name(view.node), &"all", &up, &down]);
    for limits in &view.peers {
        let peer = match limits.peer {
            Some(node) => hosts::name(node),
            None => limits.endpoint_id.short(),
        };
        table.row([
            &hosts::name(view.node),
            &peer,
            &rate_text(limits.up_bytes_per_s),
            &rate_text(limits.down_bytes_per_s),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use blixard_api::{PeerLimitsView, TransferStatsView};
    use blixard_core::EndpointId;

    use super::text::tests::queued;
    use super::*;

    #[test]
    fn a_watch_ends_when_all_nodes_report_no_transfers() {
        let view = |silent: Option<&str>, transfers| NodeTransfersView {
            node: NodeId(3),
            silent: silent.map(str::to_owned),
            transfers,
            stats: TransferStatsView::default(),
        };
        let ends = |view: NodeTransfersView, silence| {
            end_of_watch(&[view], silence).map(|end| end.is_ok())
        };
        let now = Duration::ZERO;
        let long = SILENCE_MAX;
        assert_eq!(ends(view(None, vec![]), now), Some(true));
        for state in [
            QueuedState::Queued,
            QueuedState::Running,
            QueuedState::Paused,
        ] {
            assert_eq!(
                ends(view(None, vec![queued(state)]), long),
                None,
                "{state:?}"
            );
        }
        let failed = queued(QueuedState::Failed);
        let retried = QueuedView {
            retry_in_ms: Some(5000),
            ..failed.clone()
        };
        assert_eq!(ends(view(None, vec![failed.clone(), retried]), now), None);
        assert_eq!(
            ends(view(None, vec![failed]), now),
            Some(true),
            "it stays in the list for ever"
        );
        assert_eq!(
            ends(view(Some("it is busy"), vec![]), now),
            None,
            "it may answer the next time"
        );
        assert_eq!(ends(view(Some("it is down"), vec![]), long), Some(false));
    }

    #[test]
    fn changing_one_limit_keeps_the_others() {
        let peer = PeerLimitsView {
            peer: Some(NodeId(3)),
            endpoint_id: EndpointId([3; 32]),
            up_bytes_per_s: Some(5 << 20),
            down_bytes_per_s: None,
        };
        let view = LimitsView {
            node: NodeId(1),
            up_bytes_per_s: None,
            down_bytes_per_s: Some(50 << 20),
            peers: vec![peer],
        };
        let rates = |limits: SetLimits| (limits.up_bytes_per_s, limits.down_bytes_per_s);
        assert_eq!(rates(current_limits(&view, None)), (None, Some(50 << 20)));
        assert_eq!(
            rates(current_limits(&view, Some(NodeId(3)))),
            (Some(5 << 20), None)
        );
        assert_eq!(rates(current_limits(&view, Some(NodeId(2)))), (None, None));
        let text = limits_text(&view);
        let rows: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split("  ").filter(|word| !word.is_empty()).collect())
            .collect();
        let words = |row: &Vec<&str>| {
            row.iter()
                .map(|word| word.trim())
                .collect::<Vec<_>>()
                .join("|")
        };
        assert_eq!(words(&rows[1]), "1|all|none|50 MiB/s", "{text}");
        assert_eq!(words(&rows[2]), "1|3|5 MiB/s|none", "{text}");
    }
}
