//! `blixard peer ping`, `path` and `trace`: the connection from one node to another.

use std::time::Duration;

use blixard_api::{CandidateView, Client, ClientError, FaultKind, PathsView, PingView};
use blixard_core::NodeId;
use clap::Args;
use serde::Serialize;

use super::{milliseconds, path_name};
use crate::failure::{Exit, Failure};
use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Interval between two pings.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments that name the two nodes of a connection.
#[derive(Debug, Args)]
pub(in crate::commands) struct Route {
    /// The host to reach.
    #[arg(value_name = "HOST", value_parser = hosts::parse)]
    peer: NodeId,
    /// Start from this host. Default: the host that answers the command.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    from: Option<NodeId>,
}

impl Route {
    /// Requests the paths between the two nodes.
    pub(super) async fn paths(&self, client: &Client) -> anyhow::Result<PathsView> {
        Ok(client.paths(self.peer, self.from).await?)
    }
}

/// Result of one ping, in the form that is shown.
#[derive(Debug, Serialize)]
struct PingResult {
    number: u32,
    ping: Option<PingView>,
    failure: Option<String>,
}

impl PingResult {
    fn line(&self) -> String {
        match (&self.ping, &self.failure) {
            (Some(ping), _) => {
                let address = ping.address.as_deref().unwrap_or("an unknown address");
                let time = milliseconds(ping.round_trip_us);
                format!(
                    "{}: {} answered within {time}, {} at {address}\n",
                    self.number,
                    hosts::mention(ping.peer),
                    path_name(ping.path)
                )
            }
            (None, failure) => format!(
                "{}: {}\n",
                self.number,
                output::sentence(failure.as_deref().unwrap_or_default())
            ),
        }
    }
}

/// Pings a node repeatedly.
pub(super) async fn ping(
    client: &Client,
    route: &Route,
    count: u32,
    output: Output,
) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for number in 1..=count {
        if number > 1 {
            tokio::time::sleep(PING_INTERVAL).await;
        }
        let result = match client.ping(route.peer, route.from).await {
            Ok(ping) => {
                times.push(ping.round_trip_us);
                PingResult {
                    number,
                    ping: Some(ping),
                    failure: None,
                }
            }
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::Unavailable => PingResult {
                number,
                ping: None,
                failure: Some(fault.message),
            },
            Err(error) => return Err(error.into()),
        };
        output.show_item(&result, PingResult::line, |result| result.number)?;
    }
    output::note(&summary(count, &times));
    if times.is_empty() {
        let message = format!("{} did not answer", hosts::mention(route.peer));
        let next_step = format!(
            "`blixard doctor` looks for the reason, and `blixard peer list` shows the connection to {}",
            hosts::mention(route.peer)
        );
        return Err(Failure::new(Exit::Unreachable, message)
            .next_step(next_step)
            .into());
    }
    Ok(())
}

fn summary(count: u32, times: &[u64]) -> String {
    let answered = format!("{} of {count} answered", times.len());
    let (Some(least), Some(most)) = (times.iter().min(), times.iter().max()) else {
        return answered;
    };
    let mean = times.iter().sum::<u64>() / times.len() as u64;
    let [least, mean, most] = [*least, mean, *most].map(milliseconds);
    format!("{answered}: min {least}, avg {mean}, max {most}")
}

/// Formats all paths to a node.
pub(super) fn paths(view: &PathsView) -> String {
    let mut table = Table::new(&[
        "PATH",
        "USE",
        "ROUND TRIP",
        "LOST",
        "SENT",
        "RECEIVED",
        "PACKETS",
        "ADDRESS",
    ]);
    table.may_drop(&["PACKETS", "RECEIVED", "SENT"]);
    for path in &view.paths {
        let round_trip = path.round_trip_us.map(milliseconds).unwrap_or_default();
        let lost = if path.is_open {
            format!("{} of {}", path.lost_packets, path.sent_packets)
        } else {
            String::new()
        };
        let sent = output::bytes(path.sent_bytes);
        let received = output::bytes(path.received_bytes);
        let packets = path
            .mtu_bytes
            .map(|bytes| format!("{bytes} B"))
            .unwrap_or_default();
        table.row([
            &path_name(path.path),
            &usage(path),
            &round_trip,
            &lost,
            &sent,
            &received,
            &packets,
            &path.address,
        ]);
    }
    let reason = match &view.reason {
        Some(reason) => format!("No better path: {}.\n", output::sentence(reason)),
        None => {
            "The direct path with the shortest round trip is used. If two are close, IPv6 is preferred.\n".to_owned()
        }
    };
    table.render() + &reason
}

fn usage(path: &CandidateView) -> &'static str {
    match path {
        CandidateView { is_used: true, .. } => "in use",
        CandidateView { is_open: true, .. } => "ready",
        _ => "untried or no answer",
    }
}

/// Formats the hops to a node.
pub(super) fn trace(view: &PathsView) -> String {
    let mut table = Table::new(&["HOP", "ROUND TRIP", "NAME"]);
    for (number, hop) in (1_u32..).zip(&view.hops) {
        let round_trip = hop.round_trip_us.map(milliseconds).unwrap_or_default();
        table.row([&number, &round_trip, &hop.name]);
    }
    let direct = match view.hops.len() {
        1 => "The connection is direct: no relay and no other host forwards packets.\n",
        _ => "",
    };
    table.render() + direct
}

#[cfg(test)]
mod tests {
    use blixard_api::{HopView, PathKind};

    use super::*;

    #[test]
    fn paths_and_hops_are_shown() {
        let candidate = |path, address: &str, is_used| CandidateView {
            path,
            address: address.into(),
            is_used,
            is_open: is_used,
            round_trip_us: is_used.then_some(12_340),
            sent_packets: 200,
            lost_packets: 3,
            sent_bytes: 2048,
            received_bytes: 0,
            mtu_bytes: is_used.then_some(1452),
        };
        let relay = "https://relay.example.org/";
        let view = PathsView {
            node: NodeId(1),
            peer: NodeId(3),
            reason: Some("it has not answered at 198.18.0.4:7001".into()),
            paths: vec![
                candidate(PathKind::Relay, relay, true),
                candidate(PathKind::DirectV4, "198.18.0.4:7001", false),
            ],
            hops: vec![
                HopView {
                    name: format!("relay {relay}"),
                    round_trip_us: None,
                },
                HopView {
                    name: "node 3".into(),
                    round_trip_us: Some(12_340),
                },
            ],
        };
        let text = paths(&view);
        for part in [
            "in use",
            "12.3ms",
            "3 of 200",
            relay,
            "untried or no answer",
            "No better path: it has not answered",
        ] {
            assert!(text.contains(part), "{part} is missing: {text}");
        }
        assert!(
            trace(&view).contains("2    12.3ms      node 3") && !trace(&view).contains("direct:"),
            "{}",
            trace(&view)
        );
        let direct = PathsView {
            hops: view.hops[1..].to_vec(),
            ..view
        };
        assert!(trace(&direct).contains("no relay and no other host"));
        assert_eq!(
            summary(3, &[1_000, 3_000]),
            "2 of 3 answered: min 1.0ms, avg 2.0ms, max 3.0ms"
        );
        assert_eq!(summary(3, &[]), "0 of 3 answered");
    }
}
