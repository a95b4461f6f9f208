//! `blixard events`: shows past and new events of the cluster.

use std::time::Duration;

use blixard_api::{Client, ClientError, EventFilter, EventView};
use blixard_core::{NodeId, VmName};
use clap::Args;
use futures::{StreamExt, pin_mut};

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output::{self, Output, Table};

/// Time without an answer from any node after which the command gives up. A cluster that lost its leader elects another
/// within seconds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Wait between two attempts to find a node that answers.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Width of the longest time. Fixed widths align lines that are printed one by one.
const TIME_WIDTH: usize = 20;
/// Width of the longest kind of event. See [`TIME_WIDTH`].
const KIND_WIDTH: usize = 16;

/// Arguments of `blixard events`.
#[derive(Debug, Args)]
pub(super) struct Events {
    /// Also print new events as they happen, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
    /// Show only events of this VM.
    #[arg(long, value_name = "NAME")]
    vm: Option<VmName>,
    /// Show only events of this host, or those that happened on it.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    node: Option<NodeId>,
    /// Show the last N events. The cluster keeps about a thousand.
    #[arg(short = 'n', long = "last", value_name = "N", default_value_t = 50)]
    last: usize,
    #[command(flatten)]
    output: Output,
}

/// Prints the events.
pub(super) async fn run(node: NodeAddress, events: Events) -> anyhow::Result<()> {
    let Events {
        follow,
        vm,
        node: about,
        last,
        output,
    } = events;
    let filter = EventFilter { vm, node: about };
    node.ask(async |client| {
        let mut seen = client.events(&filter, last).await?;
        if !follow {
            return output.show(&seen, |events| table(events), |events| numbers(events));
        }
        // Without a filter, the last event shown is the newest of the cluster. Otherwise the newest number needs a
        // request of its own.
        let newest = if seen.is_empty() || filter != EventFilter::default() {
            client
                .events(&EventFilter::default(), 1)
                .await?
                .last()
                .map_or(0, |event| event.number)
        } else {
            seen.last().map_or(0, |event| event.number)
        };
        // Events between the two requests arrive with the watch.
        seen.retain(|event| event.number <= newest);
        for event in &seen {
            output.show_item(event, line, |event| event.number)?;
        }
        watch(client, &filter, newest, output).await
    })
    .await
}

/// Prints events as they happen. When the connection to a node is lost, continues at another node after the last event:
/// event numbers are the same in the whole cluster.
async fn watch(
    client: &Client,
    filter: &EventFilter,
    mut after: u64,
    output: Output,
) -> anyhow::Result<()> {
    let mut client = client.with_members().await?;
    let mut silent_since = None;
    loop {
        let why = match client.watch_events(filter, after).await {
            Ok(events) => {
                if silent_since.take().is_some() {
                    output::note("connected again; continuing after the last event");
                }
                pin_mut!(events);
                loop {
                    match events.next().await {
                        Some(Ok(event)) => {
                            after = event.number;
                            output.show_item(&event, line, |event| event.number)?;
                        }
                        Some(Err(error)) => break format!("{error:#}"),
                        None => break "the stream ended".to_owned(),
                    }
                }
            }
            Err(error @ (ClientError::Refused(..) | ClientError::Unreadable(_))) => {
                return Err(error.into());
            }
            Err(error) => {
                if let ClientError::Fault(_) = error {
                    // A node that is cut off from the cluster still answers, but gets no new events.
                    client.switch_node().await;
                }
                format!("{:#}", anyhow::Error::from(error))
            }
        };
        let since = *silent_since.get_or_insert_with(|| {
            output::note(&format!(
                "lost the stream of events ({}); trying another host",
                output::clean(&why)
            ));
            tokio::time::Instant::now()
        });
        if since.elapsed() >= RETRY_TIMEOUT {
            let message = format!(
                "no host has sent events for {} s: {why}",
                RETRY_TIMEOUT.as_secs()
            );
            let next_step = "check that the hosts are up; `blixard cluster status --stale` asks without a leader";
            return Err(Failure::new(Exit::Unreachable, message)
                .next_step(next_step)
                .into());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn numbers(events: &[EventView]) -> Vec<u64> {
    events.iter().map(|event| event.number).collect()
}

/// Formats the time of an event so that it sorts as text.
fn time(event: &EventView) -> String {
    humantime::format_rfc3339_seconds(blixard_runtime::clock::system_time(event.at)).to_string()
}

/// Formats the event, and names its cause if that is a client.
fn text(event: &EventView) -> String {
    let sentence = match &event.parts {
        Some(parts) => output::for_people(parts),
        None => output::sentence(&event.text),
    };
    if event.by.starts_with("node ") || event.by == "nobody" {
        sentence
    } else {
        format!("{sentence} (by {})", event.by)
    }
}

/// Formats an event as one line of a stream.
fn line(event: &EventView) -> String {
    let time = time(event);
    let kind = output::clean(&event.kind);
    let text = output::clean(&text(event));
    format!("{time:TIME_WIDTH$}  {kind:KIND_WIDTH$}  {text}\n")
}

fn table(events: &[EventView]) -> String {
    if events.is_empty() {
        "no events\n".to_owned()
    } else {
        rows(events).render()
    }
}

/// Returns a table with one row for each event.
pub(crate) fn rows(events: &[EventView]) -> Table {
    let mut table = Table::new(&["TIME", "EVENT", "DESCRIPTION"]);
    for event in events {
        table.row([&time(event), &event.kind, &text(event)]);
    }
    table
}

#[cfg(test)]
mod tests {
    use blixard_core::UnixMs;

    use super::*;

    fn event(by: &str, text: &str) -> EventView {
        EventView {
            failover: None,
            number: 7,
            at: UnixMs(1_700_000_000_500),
            kind: "vm started".to_owned(),
            vm: None,
            image: None,
            node: None,
            by: by.to_owned(),
            text: text.to_owned(),
            parts: None,
        }
    }

    #[test]
    fn lines_are_aligned_and_name_clients() {
        assert_eq!(
            line(&event("node 2", "vm a runs")),
            "2023-11-14T22:13:20Z  vm started        vm a runs\n"
        );
        assert_eq!(
            line(&event("ada", "x\x1b[2J")),
            "2023-11-14T22:13:20Z  vm started        x\\u{1b}[2J (by ada)\n"
        );
        assert!(
            table(&[event("ada", "it")])
                .ends_with("2023-11-14T22:13:20Z  vm started  it (by ada)\n")
        );
        assert_eq!(table(&[]), "no events\n");
        let never = EventView {
            at: UnixMs(u64::MAX),
            ..event("ada", "it")
        };
        assert!(line(&never).starts_with("9999-12-31T23:59:59Z"));
    }
}
