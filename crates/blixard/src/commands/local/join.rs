//! `blixard cluster join`: checks whether a cluster would accept this host.

use blixard_api::user::UserState;
use blixard_node::config::NodeConfig;
use blixard_node::{JoinPlan, explain_join};
use blixard_runtime::secret::without_tickets;
use clap::Args;

use super::config::{self, NodeSettings};
use crate::failure::{Exit, Failure};
use crate::support::output::{self, Output, Table};

/// Time limit for finding a free node number.
const NUMBER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Arguments of `blixard cluster join`.
#[derive(Debug, Args)]
pub(in crate::commands) struct JoinArgs {
    /// Show each method of finding the cluster, and the answer of each host.
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    settings: NodeSettings,
    #[command(flatten)]
    output: Output,
}

pub(in crate::commands) async fn run(arguments: JoinArgs) -> anyhow::Result<()> {
    let JoinArgs {
        explain,
        settings,
        output,
    } = arguments;
    let (mut config, has_id) = config::of_node(&settings)?;
    if !has_id {
        // Without an answer, the dry run below reports why there is none.
        let choosing = tokio::time::timeout(
            NUMBER_TIMEOUT,
            blixard_node::choose_node_id(&config, &UserState::locate()?),
        )
        .await;
        config.id = choosing.unwrap_or(Ok(config.id))?;
    }

    let plan = without_secrets(explain_join(&config, &UserState::locate()?).await?);
    let outcome = outcome(&config, &plan);
    let mut text = String::new();
    if let Ok(prediction) = &outcome {
        text = format!("{prediction}\n");
    }
    output.show(
        &plan,
        |plan| {
            if explain {
                attempts(plan) + &text
            } else {
                text
            }
        },
        |plan| {
            let accepting = plan.asked.iter().filter(|asked| asked.is_willing);
            accepting.map(|asked| asked.endpoint_id).collect()
        },
    )?;
    outcome.map(drop).map_err(Into::into)
}

/// Removes tickets, which may be among the `peers` that a finding names.
fn without_secrets(mut plan: JoinPlan) -> JoinPlan {
    for finding in &mut plan.findings {
        finding.by = without_tickets(&finding.by);
        finding.problem = finding.problem.as_deref().map(without_tickets);
    }
    plan
}

/// Predicts the result of `blixard node`. The first node that would accept or refuse this host decides.
fn outcome(config: &NodeConfig, plan: &JoinPlan) -> Result<String, Failure> {
    let id = config.id;
    if let Some(cluster) = plan.member_of {
        let reachable = plan.asked.iter().filter(|asked| asked.is_willing).count();
        let cluster = cluster.short();
        return match (reachable, plan.asked.len()) {
            (0, 1..) => {
                let message = format!(
                    "this host is a member of cluster {cluster}, and no other host answers"
                );
                Err(Failure::new(Exit::Unreachable, message)
                    .next_step("--explain shows each attempt"))
            }
            (reachable, all) => Ok(format!(
                "this host is a member of cluster {cluster}: `blixard node` reconnects; {reachable} of {all} other hosts answer"
            )),
        };
    }
    if plan.findings.is_empty() {
        let message = "no host to join is named: `blixard node` would create a new cluster";
        return Err(Failure::usage(message).next_step("give --join TICKET or --peers HOST:PORT"));
    }
    for asked in &plan.asked {
        if asked.is_willing {
            let cluster = asked.cluster_id.short();
            return Ok(format!(
                "cluster {cluster} would accept node {id}: run `blixard node` with the same arguments"
            ));
        }
        if let Some(refusal) = &asked.refusal {
            return Err(Failure::new(
                Exit::JoinRefused,
                format!("the cluster would refuse this host: {refusal}"),
            ));
        }
    }
    let failure = Failure::new(
        Exit::Unreachable,
        "no host of the cluster accepts new hosts now",
    );
    Err(failure.next_step("--explain shows each attempt; `blixard node` keeps trying"))
}

fn attempts(plan: &JoinPlan) -> String {
    let mut findings = Table::new(&["FOUND BY", "KEY", "ADDRESSES"]);
    for finding in &plan.findings {
        let key = finding
            .endpoint_id
            .map(|key| key.short())
            .unwrap_or_default();
        let addresses = finding
            .problem
            .clone()
            .unwrap_or_else(|| output::list(finding.addresses.iter()));
        findings.row([&finding.by, &key, &addresses]);
    }
    let mut answers = Table::new(&["KEY", "CLUSTER", "TOOK", "ANSWER"]);
    for asked in &plan.asked {
        let took = format!("{}ms", asked.took_ms);
        answers.row([
            &asked.endpoint_id.short(),
            &asked.cluster_id.short(),
            &took,
            &asked.answer,
        ]);
    }
    format!("{}\n{}\n", findings.render(), answers.render())
}

#[cfg(test)]
mod tests {
    use blixard_node::Finding;

    use super::*;

    #[test]
    fn explained_joins_hide_tickets() {
        let ticket = format!("blixard{}", "a2b3c4d5".repeat(16));
        let problem = Some(format!("{ticket:?} is no address"));
        let finding = Finding {
            by: ticket,
            endpoint_id: None,
            addresses: vec![],
            problem,
        };
        let plan = without_secrets(JoinPlan {
            member_of: None,
            findings: vec![finding],
            asked: vec![],
        });
        assert_eq!(plan.findings[0].by, "(a ticket)");
        assert_eq!(
            plan.findings[0].problem.as_deref(),
            Some("\"(a ticket)\" is no address")
        );
        assert!(!attempts(&plan).contains("a2b3"));
    }
}
