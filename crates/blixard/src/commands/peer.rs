//! `blixard peer`: connections between nodes.

mod reach;

use blixard_api::{PathKind, PeerView};
use blixard_core::NodeId;
use clap::Subcommand;

use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Commands of `blixard peer`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the other hosts as seen from one host: path, latency, packet loss, the reason for a poor path, and the
    /// quality as a source of images.
    #[command(after_help = "Examples:
  blixard peer list
  blixard peer list --host 3                   as seen from host 3
  blixard peer list -o json                    with the total bytes in both directions

PATH is lan, direct v6, direct v4, via the hosts that forward packets, relay, or none without a connection. LOSS, SENT and \
RECEIVED cover the last one to two minutes. REASON explains why no better path is in use, and the last failure of the host.

SCORE begins at 100. Each failure as a source of images lowers it. Content that does not match its hash lowers it to almost 0. \
Below 50, a host is used only for content that no other host has. Half of the lost score returns every ten minutes.")]
    List {
        /// Show the peers of this host. Default: the host that answers the command.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Ping a host repeatedly, over the connection that all requests to it use, and print the round-trip times.
    #[command(after_help = "Examples:
  blixard peer ping 3
  blixard peer ping 3 --host 2 -n 20        from host 2, twenty times")]
    Ping {
        #[command(flatten)]
        route: reach::Route,
        /// Send this many pings.
        #[arg(short = 'n', long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
        #[command(flatten)]
        output: Output,
    },
    /// Show all paths to a host, the one in use, and why no better path is in use.
    #[command(after_help = "Examples:
  blixard peer show 3
  blixard peer show 3 --host 2              from host 2")]
    #[command(alias = "path")]
    Show {
        #[command(flatten)]
        route: reach::Route,
        #[command(flatten)]
        output: Output,
    },
    /// Show the hops to a host: the relay or the other hosts that forward packets, if there are any.
    #[command(after_help = "Examples:
  blixard peer trace 3")]
    Trace {
        #[command(flatten)]
        route: reach::Route,
        #[command(flatten)]
        output: Output,
    },
}

/// Runs `blixard peer`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::List { node: from, output } => {
            let peers = node
                .ask(async |client| Ok(client.peers(from).await?))
                .await?;
            output.show(
                &peers,
                |peers| text(peers),
                |peers| peers.iter().map(|peer| peer.node).collect(),
            )
        }
        Verb::Ping {
            route,
            count,
            output,
        } => {
            node.ask(async |client| reach::ping(client, &route, count, output).await)
                .await
        }
        Verb::Show { route, output } => {
            let view = node.ask(async |client| route.paths(client).await).await?;
            output.show(&view, reach::paths, |view| {
                view.paths.iter().map(|path| path.address.clone()).collect()
            })
        }
        Verb::Trace { route, output } => {
            let view = node.ask(async |client| route.paths(client).await).await?;
            output.show(&view, reach::trace, |view| {
                view.hops.iter().map(|hop| hop.name.clone()).collect()
            })
        }
    }
}

fn text(peers: &[PeerView]) -> String {
    let mut table = Table::new(&[
        "HOST",
        "SITE",
        "PATH",
        "SINCE",
        "ROUND TRIP",
        "LOSS",
        "SENT",
        "RECEIVED",
        "SCORE",
        "CONTENT",
        "FAILURES",
        "BAD CONTENT",
        "REASON",
    ]);
    table.may_drop(&[
        "BAD CONTENT",
        "FAILURES",
        "CONTENT",
        "SITE",
        "SENT",
        "RECEIVED",
        "SINCE",
    ]);
    for peer in peers {
        let site = peer.site.as_deref().unwrap_or_default();
        let since = peer.path_since.map(output::age).unwrap_or_default();
        let round_trip = peer.round_trip_us.map(milliseconds).unwrap_or_default();
        let loss = peer.lost_permille.map(percent).unwrap_or_default();
        let sent = output::bytes(peer.sent_bytes_per_s) + "/s";
        let received = output::bytes(peer.received_bytes_per_s) + "/s";
        let content = output::bytes(peer.content_bytes);
        let reasons: Vec<&str> = peer
            .path_reason
            .iter()
            .chain(&peer.reason)
            .map(String::as_str)
            .collect();
        table.row([
            &hosts::name(peer.node),
            &site,
            &path(peer),
            &since,
            &round_trip,
            &loss,
            &sent,
            &received,
            &peer.score,
            &content,
            &peer.failures,
            &peer.lies,
            &output::sentence(reasons.join("; ")),
        ]);
    }
    table.render()
}

/// Describes the path of packets to a peer.
fn path(peer: &PeerView) -> String {
    match &peer.via[..] {
        [] => path_name(peer.path),
        nodes => format!("via {}", hosts::mention_all(nodes.iter().copied())),
    }
}

/// Describes a kind of path.
pub(super) fn path_name(path: PathKind) -> String {
    path.word().replace('_', " ")
}

/// Formats a share in per mille as per cent.
fn percent(permille: u32) -> String {
    match permille % 10 {
        0 => format!("{}%", permille / 10),
        tenth => format!("{}.{tenth}%", permille / 10),
    }
}

/// Formats microseconds as milliseconds, with one decimal.
pub(super) fn milliseconds(us: u64) -> String {
    let tenths = us.saturating_add(50) / 100;
    format!("{}.{}ms", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use blixard_core::EndpointId;

    use super::*;

    #[test]
    fn a_row_shows_the_path_the_score_and_their_reasons() {
        let fine = PeerView {
            node: NodeId(2),
            endpoint_id: EndpointId([2; 32]),
            site: Some("lab".into()),
            score: 100,
            reason: None,
            failures: 0,
            lies: 0,
            content_bytes: 5 << 20,
            path: PathKind::DirectV4,
            via: vec![],
            path_since: Some(output::now()),
            path_reason: None,
            lost_permille: Some(15),
            sent_bytes_per_s: 2048,
            received_bytes_per_s: 0,
            round_trip_us: Some(1_460),
            sent_bytes: 1,
            received_bytes: 2,
        };
        let bad = PeerView {
            node: NodeId(3),
            site: None,
            score: 20,
            reason: Some("what it sent does not match the hash".into()),
            lies: 1,
            path: PathKind::None,
            path_reason: Some("no address of it is known".into()),
            lost_permille: None,
            round_trip_us: None,
            ..fine.clone()
        };
        let helped = PeerView {
            path: PathKind::PeerRelay,
            via: vec![NodeId(4)],
            ..fine.clone()
        };
        let lines: Vec<Vec<String>> = text(&[fine, bad, helped])
            .lines()
            .map(|line| {
                line.split("  ")
                    .filter(|word| !word.is_empty())
                    .map(|word| word.trim().to_owned())
                    .collect()
            })
            .collect();
        let fine = [
            "2",
            "lab",
            "direct v4",
            "0s",
            "1.5ms",
            "1.5%",
            "2 KiB/s",
            "0 B/s",
            "100",
            "5 MiB",
            "0",
            "0",
            "-",
        ];
        assert_eq!(lines[1], fine);
        assert_eq!(lines[2][..6], ["3", "-", "none", "0s", "-", "-"]);
        assert_eq!(lines[3][2], "via node 4");
        assert_eq!(
            lines[2][12],
            "no address of it is known; what it sent does not match the hash"
        );
    }
}
