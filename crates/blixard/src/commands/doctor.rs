//! `blixard doctor`: finds problems, and advises how to solve them.

mod bundle;

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_api::user::UserState;
use blixard_api::{Checkup, Finding, Severity};
use blixard_api::{Client, ClientError, FaultKind};
use blixard_core::NodeId;
use clap::Args;
use futures::future::join_all;

use super::local;
use crate::failure::{Exit, exit_of, has_key_variable};
use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output::{self, Output};

/// Arguments of `blixard doctor`.
#[derive(Debug, Args)]
pub(super) struct Doctor {
    /// Check this host. Default: the host that answers the command.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse, conflicts_with = "all")]
    node: Option<NodeId>,
    /// Check every host.
    #[arg(long)]
    all: bool,
    /// Test this host with a tiny guest: boot it, take a snapshot, suspend and resume it, try the router, and clean up.
    /// The test does not need `blixard node` to run, and does not disturb it.
    #[arg(long, conflicts_with_all = ["node", "all", "bundle"])]
    test: bool,
    /// Write a tar archive for a bug report: the findings, the settings, the cluster, its hosts and the last events. It
    /// contains names and addresses, but no keys, secrets, tickets or contents of documents.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// The data directory of this host. Used when no host answers and the configuration does not name the right
    /// directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The configuration file of this host. [default: /etc/blixard/blixard.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Runs `blixard doctor`. The exit code states the severity of the findings.
pub(super) async fn run(node: NodeAddress, doctor: Doctor) -> anyhow::Result<ExitCode> {
    if doctor.test {
        let checkup = local::test_host(doctor.config, doctor.data_dir).await?;
        return show(&[checkup], doctor.output);
    }

    // No node is named, and this user has started none.
    let has_no_target = node.choose()?.nodes.is_empty()
        && !has_key_variable()
        && UserState::locate()?.nodes().is_empty();
    let checked = node.ask(async |client| {
        let checkups = check(client, &doctor).await?;
        let state = if doctor.bundle.is_some() {
            bundle::cluster_state(client).await
        } else {
            Vec::new()
        };
        Ok((checkups, state))
    });
    let (checkups, state) = match checked.await {
        Ok(found) => found,
        Err(error) if has_no_target || exit_of(&error) == Exit::Unreachable => {
            let checked = local::check_host(doctor.config.clone(), doctor.data_dir.clone(), error);
            (vec![checked.await?], Vec::new())
        }
        Err(error) => return Err(error),
    };

    if let Some(file) = &doctor.bundle {
        let settings = local::settings(doctor.config.clone(), doctor.data_dir.clone());
        bundle::write(file, &checkups, settings, state)?;
        output::note(&format!(
            "wrote {}; review it before you share it",
            file.display()
        ));
    }
    show(&checkups, doctor.output)
}

async fn check(client: &Client, doctor: &Doctor) -> anyhow::Result<Vec<Checkup>> {
    if !doctor.all {
        return Ok(vec![client.doctor(doctor.node).await?]);
    }
    let nodes = client.cluster_without_digest(true).await?.nodes;
    let checked = join_all(
        nodes
            .iter()
            .map(async |node| (node.id, client.doctor(Some(node.id)).await)),
    )
    .await;

    let mut checkups = Vec::new();
    for (node, result) in checked {
        let checkup = match result {
            // An unreachable node is a finding, and does not hide the findings of the other nodes.
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::Unavailable => {
                let advice = "run `blixard doctor` on its host";
                Checkup {
                    node: Some(node),
                    findings: vec![Finding::failure("node", fault.message, advice)],
                }
            }
            result => result?,
        };
        checkups.push(checkup);
    }
    Ok(checkups)
}

/// Prints the findings, and returns the exit code for their severity.
pub(super) fn show(checkups: &[Checkup], output: Output) -> anyhow::Result<ExitCode> {
    output.show(
        &checkups,
        |checkups| text(checkups),
        |checkups| subjects_of_problems(checkups),
    )?;
    Ok(ExitCode::from(code(checkups)))
}

fn subjects_of_problems(checkups: &[Checkup]) -> Vec<String> {
    checkups
        .iter()
        .flat_map(|checkup| &checkup.findings)
        .filter(|finding| finding.severity != Severity::Ok)
        .map(|finding| finding.about.clone())
        .collect()
}

/// Returns 0 without problems, 1 with warnings, 2 with failures.
fn code(checkups: &[Checkup]) -> u8 {
    let worst = checkups
        .iter()
        .flat_map(|checkup| &checkup.findings)
        .map(|finding| finding.severity)
        .max();
    match worst {
        None | Some(Severity::Ok) => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Failure) => 2,
    }
}

/// Formats the findings with advice, the most severe first.
fn text(checkups: &[Checkup]) -> String {
    let mut text = String::new();
    for Checkup { node, findings } in checkups {
        if let Some(node) = node
            && checkups.len() > 1
        {
            text += &format!("{}\n", hosts::mention(node));
        }
        let mut findings: Vec<&Finding> = findings.iter().collect();
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        for Finding {
            about,
            severity,
            says,
            advice,
        } in findings
        {
            let word = severity.word();
            let blanks = " ".repeat(8 - word.len().min(7));
            text += &format!(
                "{}{blanks} {about:<13} {}\n",
                output::state(word),
                output::sentence(says)
            );
            if let Some(advice) = advice {
                let advice = output::sentence(advice);
                text += &format!("{:23}to do: {advice}\n", "");
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use blixard_api::NodeNameView;

    use super::*;

    #[test]
    fn the_worst_finding_comes_first_and_sets_the_exit_code() {
        let fine = Finding::ok("kvm", "KVM runs guests");
        let slow = Finding::warning("disk", "it is slow", "use a faster one");
        let full = Finding::failure("space", "the disk is full", "free some");
        let found = |findings: &[&Finding]| {
            vec![Checkup {
                node: Some(NodeId(1)),
                findings: findings.iter().map(|finding| (*finding).clone()).collect(),
            }]
        };
        assert_eq!(code(&found(&[&fine])), 0);
        assert_eq!(code(&found(&[&fine, &slow])), 1);
        let all = found(&[&fine, &slow, &full]);
        assert_eq!(code(&all), 2);
        let expected = "failure  space         the disk is full\n                       to do: free some\n\
                        warning  disk          it is slow\n                       to do: use a faster one\n\
                        ok       kvm           KVM runs guests\n";
        assert_eq!(text(&all), expected);
    }

    #[test]
    fn findings_and_advice_call_hosts_by_their_names() {
        let silent = NodeId(71);
        hosts::set_directory(vec![NodeNameView::new(silent, Some("rack".to_owned()))]);
        let finding = Finding::failure("peers", "node 71 does not answer", "start node 71");
        let checkup = Checkup {
            node: None,
            findings: vec![finding],
        };

        let expected = "failure  peers         rack does not answer\n                       to do: start rack\n";
        assert_eq!(text(&[checkup]), expected);
    }
}
