//! Finds the number of a node whose settings have none.
//!
//! A new node asks whether a number is free with a dry run of joining, which members of every release answer. Members
//! report all numbers up to the highest of a removed node as taken, so that no number is reused. Two nodes may find the
//! same number. The cluster then refuses the second node, which asks again.

use std::time::Duration;

use anyhow::Context;
use blixard_api::user::UserState;
use blixard_core::{NodeId, Rejection};
use blixard_runtime::backoff;
use blixard_transport::{Ticket, Transport};

use super::join_targets::{self, JoinTarget};
use super::{data_dir, enter, explain};
use crate::api::join::{CHOOSING_LABEL, JoinAnswer, JoinRefusal};
use crate::config::NodeConfig;

/// Limits of the delay between attempts.
const RETRY_WAIT_MIN: Duration = Duration::from_millis(20);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(5);

/// Returns the number that the data directory belongs to, 1 for the first node of a new cluster, or a free number of the
/// cluster to join. Ignores `config.id`. There is no time limit.
///
/// # Errors
/// Fails when a file of the node cannot be read, or no socket can be opened.
pub async fn choose_node_id(config: &NodeConfig, user: &UserState) -> anyhow::Result<NodeId> {
    if let Some(membership) = data_dir::membership_of(&config.data_dir)? {
        return Ok(membership.node);
    }
    let ticket: Option<Ticket> = config
        .join
        .as_ref()
        .map(|text| text.parse())
        .transpose()
        .context("read the ticket")?;
    if ticket.is_none() && config.peers.is_empty() {
        return Ok(NodeId(1));
    }
    let transport = explain::open_transport(config).await?;
    let mut known = enter::known_peers(&config.data_dir);
    let mut failures = 0;
    let mut last_problem = String::new();
    loop {
        let mut problems = Vec::new();
        for result in join_targets::find(&config.peers, ticket.as_ref(), user, &mut known).await {
            for target in result
                .found
                .map_err(|error| problems.push(format!("{error:#}")))
                .unwrap_or_default()
            {
                match free_number(async |id| is_taken(&transport, config, &target, id).await).await
                {
                    Ok(id) => {
                        transport.close().await;
                        return Ok(NodeId(id));
                    }
                    Err(error) => problems.push(format!("{error:#}")),
                }
            }
        }
        let problem = problems.join("; ");
        if problem != last_problem {
            tracing::warn!(
                problem,
                "cannot ask the cluster for a free node number yet; retrying"
            );
            last_problem = problem;
        }
        failures += 1;
        tokio::time::sleep(backoff::after(failures, RETRY_WAIT_MIN, RETRY_WAIT_MAX)).await;
    }
}

async fn is_taken(
    transport: &Transport,
    config: &NodeConfig,
    target: &JoinTarget,
    id: u64,
) -> anyhow::Result<bool> {
    match explain::rehearse(
        transport,
        &NodeConfig {
            id: NodeId(id),
            labels: [(CHOOSING_LABEL.to_owned(), "true".to_owned())].into(),
            ..config.clone()
        },
        target,
    )
    .await?
    {
        JoinAnswer::TryLater(reason) => anyhow::bail!(reason),
        // Any other refusal holds for all numbers, and the real attempt reports it.
        answer => Ok(matches!(
            answer,
            JoinAnswer::Refused(JoinRefusal::Rejected(Rejection::NodeIdTaken(_)))
        )),
    }
}

/// Returns 1 if it is free, or else a free number after a taken one. Takes 20 questions in a cluster of 1,000 nodes.
async fn free_number(is_taken: impl AsyncFn(u64) -> anyhow::Result<bool>) -> anyhow::Result<u64> {
    let mut taken = 0;
    let mut free = 1_u64;
    while is_taken(free).await? {
        taken = free;
        free = free
            .checked_mul(2)
            .context("the cluster claims that all numbers are taken")?;
    }
    while free - taken > 1 {
        let middle = taken.midpoint(free);
        *(if is_taken(middle).await? {
            &mut taken
        } else {
            &mut free
        }) = middle;
    }
    Ok(free)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_number_after_the_last_node_is_found() {
        for last in [0, 1, 2, 3, 7, 8, 999] {
            assert_eq!(
                free_number(async |id| Ok(id <= last)).await.unwrap(),
                last + 1
            );
        }
        assert!(free_number(async |_| Ok(true)).await.is_err());
    }
}
