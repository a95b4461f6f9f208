//! Checks the feed of a cluster that has recovered from all faults.
//!
//! The leader sends the log itself to each member that the feed fails. That hides a broken feed from the other checks.

use std::sync::Arc;
use std::time::Duration;

use blixard_core::{Change, TokenId};

use super::executor;
use super::member::{Raft, is_elected};
use super::node::{self, DIRECT_MEMBERS, propose_once};
use super::world::{World, id};

/// Time in which the leader has to leave all learners to the feed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which a write has to reach all members after the death of their source. The leader would step in only later.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Checks that the leader serves only voters, and that a write reaches everybody soon after a source has died.
pub(crate) async fn check(world: &Arc<World>) {
    if !world.has_feed || members(world).len() <= DIRECT_MEMBERS {
        return;
    }
    let checked = async {
        let is_released = || leader(world).is_some_and(|(_, raft)| serves_only_voters(&raft));
        if !holds_within(RELEASE_TIMEOUT, is_released).await {
            return Err("the leader still sends the log to members that do not vote".to_owned());
        }
        check_death_of_source(world).await
    };
    if let Err(violation) = checked.await {
        world.with_oracle(|oracle| oracle.violation(violation));
    }
}

async fn check_death_of_source(world: &Arc<World>) -> Result<(), String> {
    let Some((leader, raft)) = leader(world) else {
        return Ok(());
    };
    let voters = raft.view().voters;
    let sources = members(world).into_iter();
    let sources = sources.filter_map(|(_, member)| member.log_source());
    // The cluster has to keep its leader and its majority.
    let is_spare = |node| node != id(leader) && (voters.len() > 2 || !voters.contains(&node));
    let spare = Vec::from_iter(sources.filter(|node| is_spare(*node)));
    let Some(source) = world.rng.pick(&spare) else {
        return Ok(());
    };

    node::crash(world, source.0, true);
    let index = raft.view().last_log + 1;
    if let Some((raft, process)) = world.raft_of(leader) {
        let write = Change::RevokeToken(TokenId([0; 8]));
        drop(process.spawn(async move { propose_once(&raft, write).await }));
    }
    let is_applied = || {
        let mut members = members(world).into_iter();
        members.all(|(_, raft)| raft.view().applied >= index)
    };
    if holds_within(SWITCH_TIMEOUT, is_applied).await {
        return Ok(());
    }
    Err(format!(
        "a write has not reached all members {SWITCH_TIMEOUT:?} after the death of node {source}"
    ))
}

/// Returns the members that run.
fn members(world: &World) -> Vec<(u64, Raft)> {
    let numbers = world.numbers().into_iter();
    numbers
        .filter(|number| world.with_host(*number, |host| host.is_member))
        .filter_map(|number| Some((number, world.raft_of(number)?.0)))
        .collect()
}

/// Returns the leader of the latest term.
fn leader(world: &World) -> Option<(u64, Raft)> {
    let members = members(world).into_iter();
    let leaders = members.filter(|(_, raft)| is_elected(raft));
    leaders.max_by_key(|(_, raft)| raft.view().term)
}

fn serves_only_voters(leader: &Raft) -> bool {
    let view = leader.view();
    !view.changing && leader.members().len() == view.voters.len()
}

async fn holds_within(time: Duration, holds: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !holds() {
            executor::sleep(POLL_EVERY).await;
        }
    };
    executor::timeout(time, waiting).await.is_ok()
}
