//! A node's side of its lease.

use std::time::Duration;

use blixard_core::{HolderId, LeaseRequest, Permit};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::wire::{Forwarded, Request};
use crate::{Environment, Raft, network};

/// Time from one request to the next, and the time after a refusal.
const RENEW_EVERY_MS: u64 = 500;
const RETRY_WAIT_MS: u64 = 100;
/// Shortest time limit of a request. On a full link, an answer takes longer than the time between two requests.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Time after which the leader may have been replaced if it has not answered, on a LAN.
const LATE_AFTER: Duration = Duration::from_millis(300);
/// Time for which a node renews its lease after its last protection has ended. Guards learn of that end later.
const LINGER_MS: u64 = 30_000;
/// Shortest time between two reads of the state.
const POLL_WAIT_MIN: Duration = Duration::from_millis(20);

/// The host of a node: a real one, or one of the simulator.
pub trait LeaseHost: Send + Sync {
    /// Returns the id of this data directory during this boot.
    fn holder(&self) -> HolderId;

    /// Returns the milliseconds since the host has booted, with those in which it was suspended.
    fn now_ms(&self) -> u64;

    /// Asks for the lease by [`request`], and returns the length for which guests may execute.
    fn renew(&self, wanted: LeaseRequest) -> BoxFuture<'_, Option<u64>>;

    /// Passes a permit to the guards. It must not wait for a disk.
    fn publish(&self, permit: &Permit);
}

/// Asks the leader for this node's lease. Returns the granted length, which counts from before this call.
pub async fn request<E: Environment>(raft: &Raft<E>, wanted: LeaseRequest) -> Option<u64> {
    let request = Request::Lease(wanted);
    let limit = Duration::from_millis(raft.grants.usual_length_ms() / 3).max(ANSWER_TIMEOUT_MIN);
    let answer = raft.with_leader(&request, || raft.grants.answer(raft.link.id(), wanted));
    let first_answer = async {
        tokio::select! {
            biased;
            answer = answer => answer.ok()?,
            length_ms = ask_other_voters(raft, &request) => Some(length_ms),
        }
    };
    E::timeout(limit, first_answer).await.ok()?
}

/// Asks the other voters for the lease when the leader's answer is late. Returns only with a grant.
///
/// A member that the feed serves learns of a new leader from its source. Its lease must not depend on that source.
async fn ask_other_voters<E: Environment>(raft: &Raft<E>, request: &Request<E>) -> u64 {
    if raft.is_fed() {
        E::sleep(E::answer_timeout(LATE_AFTER)).await;
        let leader = raft.named_leader();
        let others = raft.voter_ids().into_iter();
        let others = others.filter(|voter| Some(*voter) != leader);
        let deadline = E::now() + ANSWER_TIMEOUT_MIN;
        let mut answers = FuturesUnordered::new();
        for peer in others.filter_map(|voter| raft.endpoint_of(voter.0)) {
            answers.push(network::ask(&*raft.link, peer, request, deadline));
        }
        while let Some(answer) = answers.next().await {
            if let Ok(Forwarded::Done(Some(length_ms))) = answer {
                return length_ms;
            }
        }
    }
    std::future::pending().await
}

/// Renews this node's lease while it needs one. Never returns.
pub async fn hold<E: Environment>(raft: Raft<E>, host: impl LeaseHost) {
    // The last permit, with its lease epoch.
    let last = Mutex::new(None::<(u64, Permit)>);
    // Gives the guards a permit for the later of a new grant and the last one, with the VMs that it covers now. A grant
    // is a lease epoch and its end on the host's clock.
    let publish = |grant: Option<(u64, u64)>| {
        let mut last = last.lock();
        let before = last.as_ref().map(|(epoch, permit)| (*epoch, permit.end_ms));
        let Some((epoch, end_ms)) = grant.max(before) else {
            return;
        };
        let Some(vms) = raft.read(|state| state.covered_vms(raft.node, epoch)) else {
            return;
        };

        let next = (epoch, Permit::new(host.holder(), end_ms, vms));
        if last.as_ref() != Some(&next) {
            host.publish(&last.insert(next).1);
        }
    };

    // Publish the permit again when the state changes, so that a VM that arrives here need not wait for the next grant.
    let follow_state = async {
        let mut applied = raft.watch();
        loop {
            applied.changed().await;
            publish(None);
            E::sleep(POLL_WAIT_MIN * 5).await;
        }
    };
    futures::future::join(renew(&raft, &host, &publish), follow_state).await;
}

async fn renew<E: Environment>(
    raft: &Raft<E>,
    host: &impl LeaseHost,
    publish: &(impl Fn(Option<(u64, u64)>) + Sync),
) {
    let mut applied = raft.watch();
    // Last time at which the node needed a lease.
    let mut needed_ms = host.now_ms();
    let mut waiting = FuturesUnordered::new();
    loop {
        applied.notice();
        let asked_ms = host.now_ms();
        let (is_needed, lease) = raft.read(|state| {
            (
                state.needs_lease(raft.node),
                state.availability.leases.get(&raft.node).copied(),
            )
        });
        if is_needed {
            needed_ms = asked_ms;
        }
        let lease = match lease {
            Some(lease) if asked_ms <= needed_ms + LINGER_MS => lease,
            _ => {
                waiting.clear();
                E::sleep(POLL_WAIT_MIN).await;
                applied.changed().await;
                continue;
            }
        };

        let wanted = LeaseRequest::new(host.holder(), lease.epoch, raft.grants.usual_length_ms());
        waiting.push(async move {
            let length_ms = host.renew(wanted).await?;
            Some((lease.epoch, asked_ms + length_ms))
        });

        // The next request does not wait for this one, which may be slow or lost.
        let mut next_ms = asked_ms + RENEW_EVERY_MS;
        while let left_ms @ 1.. = next_ms.saturating_sub(host.now_ms()) {
            let left = Duration::from_millis(left_ms);
            match E::timeout(left, waiting.next()).await {
                Ok(Some(Some(grant))) => publish(Some(grant)),
                // The request was refused or lost, and no other is under way: retry sooner.
                Ok(Some(None)) if waiting.is_empty() => {
                    next_ms = next_ms.min(host.now_ms() + RETRY_WAIT_MS);
                }
                Ok(Some(None)) | Err(_) => {}
                Ok(None) => E::sleep(left).await,
            }
        }
    }
}
