//! `blixard cluster log`: writes to the cluster, with the client and the outcome of each.

use std::fmt::Write;
use std::time::{Duration, UNIX_EPOCH};

use blixard_api::{AuditView, Client};
use clap::Args;
use futures::{StreamExt, pin_mut};

use crate::failure::{Exit, Failure};
use crate::support::hosts;
use crate::support::output::{self, Output};

/// Arguments of `blixard cluster log`.
#[derive(Debug, Args)]
pub(super) struct Log {
    /// Show this many of the last writes. The cluster keeps 1000.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 20)]
    last: usize,
    /// Also print new writes as they happen, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    output: Output,
}

/// Prints the log.
pub(super) async fn run(client: &Client, log: Log) -> anyhow::Result<()> {
    let Log {
        last,
        follow,
        output,
    } = log;
    if !follow {
        let entries = client.audit(last).await?;
        return output.show(
            &entries,
            |entries| entries.iter().map(line).collect(),
            |entries| entries.iter().map(|entry| entry.number).collect(),
        );
    }
    let entries = client.watch_audit(last).await?;
    pin_mut!(entries);
    let mut seen: Option<u64> = None;
    while let Some(entry) = entries.next().await {
        let entry = entry?;
        if let Some(seen) = seen {
            let missed = entry.number.saturating_sub(seen + 1);
            if missed > 0 {
                output::note(&format!("skipped {missed} writes: they arrived too fast"));
            }
        }
        seen = Some(entry.number);
        output.show_item(&entry, line, |entry| entry.number)?;
    }
    Err(
        Failure::new(Exit::Unreachable, "the host ended the stream of the log")
            .next_step("try again, or name another host with --addr")
            .into(),
    )
}

/// Formats an entry as one line: time, client, action, object and outcome.
fn line(entry: &AuditView) -> String {
    let at = time_text(entry);
    let by = match (&entry.client_name, &entry.client, &entry.node) {
        (Some(name), ..) => name.clone(),
        (None, Some(key), _) => key.short(),
        (None, None, Some(node)) => hosts::mention(node),
        (None, None, None) => "unknown".to_owned(),
    };
    let outcome = match &entry.rejection {
        Some(rejection) => format!("rejected: {}", output::sentence(rejection)),
        None => "done".to_owned(),
    };
    // An object names hosts beside the values that its user has typed.
    let object = output::sentence(&entry.object);
    let action = match &entry.action {
        Some(action) => action.clone(),
        None => entry.deed.to_string(),
    };
    output::clean(&format!(
        "{at}  {by:<12}  {action:<15}  {}: {outcome}",
        object
    )) + "\n"
}

/// Formats the time of an entry as in RFC 3339. A time beyond the year 9999 has no such form, and is shown in
/// milliseconds.
fn time_text(entry: &AuditView) -> String {
    let mut text = String::new();
    if let Some(time) = UNIX_EPOCH.checked_add(Duration::from_millis(entry.at.0))
        && write!(text, "{}", humantime::format_rfc3339_seconds(time)).is_ok()
    {
        return text;
    }
    format!("{} ms", entry.at.0)
}

#[cfg(test)]
mod tests {
    use blixard_core::{AuditOperation, EndpointId, NodeId, UnixMs};

    use super::*;

    #[test]
    fn a_line_has_the_client_the_operation_and_the_outcome() {
        let mut entry = AuditView {
            number: 7,
            at: UnixMs(1_700_000_000_000),
            client: Some(EndpointId([1; 32])),
            client_name: Some("ada".into()),
            node: None,
            deed: AuditOperation::CreateVm,
            action: None,
            object: "web image=tiny".into(),
            rejection: None,
        };
        assert_eq!(
            line(&entry),
            "2023-11-14T22:13:20Z  ada           create vm        web image=tiny: done\n"
        );
        entry.client_name = Some("a\u{1b}[2Jda".into());
        entry.rejection = Some("a vm named web exists already".into());
        let shown = line(&entry);
        assert!(
            shown.ends_with("web image=tiny: rejected: a vm named web exists already\n"),
            "{shown}"
        );
        assert!(!shown.contains('\u{1b}'), "{shown:?}");
        entry.client_name = None;
        entry.client = None;
        entry.node = Some(NodeId(3));
        entry.at = UnixMs(1 << 53);
        assert!(line(&entry).contains("node 3"));
    }
}
