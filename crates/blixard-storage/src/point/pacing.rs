//! The rate limits of long work on a target: those of the whole node, and that of the target.

use std::collections::BTreeMap;

use blixard_blobs::{Limits, Rates};
use blixard_core::{EndpointId, TargetName};
use blixard_repository::{Direction, Pacing, Progress};
use blixard_runtime::{clock, tasks};
use parking_lot::Mutex;

use crate::context::Context;

/// Placeholder peer under which transfers with backup targets are rate limited. No node has this key, so only the
/// limits of the whole node apply.
const TARGETS: EndpointId = EndpointId([0; 32]);

/// The limiter of each target, which all backups of a node share.
#[derive(Default)]
pub(super) struct TargetLimiters(Mutex<BTreeMap<TargetName, Limits>>);

/// Returns the pace of long work on a target, within the node's limits for transfers.
pub fn pacing(limits: &Limits, progress: &Progress) -> Pacing {
    let limits = limits.clone();
    Pacing::new(progress).with_rate_limit(move |direction, bytes| admit(&limits, direction, bytes))
}

impl TargetLimiters {
    /// Returns the pace of a job, whose writes also keep to the limit of its target.
    pub(super) fn pacing(
        &self,
        context: &Context,
        target: &TargetName,
        progress: &Progress,
    ) -> Pacing {
        let of_node = context.images.limits().clone();
        let of_target = self.limiter_of(context, target);
        let raft = context.raft.clone();
        let target = target.clone();
        Pacing::new(progress).with_rate_limit(move |direction, bytes| {
            // Each step reads the limit anew, so a change and the end of its hours reach a running backup.
            let limit = raft.read(|state| state.target_limit(&target));
            let rates = Rates {
                up_bytes_per_s: limit.and_then(|limit| limit.bytes_per_s_at(clock::now())),
                down_bytes_per_s: None,
            };
            of_target.set(None, rates);
            admit(&of_target, direction, bytes);
            admit(&of_node, direction, bytes);
        })
    }

    fn limiter_of(&self, context: &Context, target: &TargetName) -> Limits {
        let mut limiters = self.0.lock();
        limiters.retain(|name, _| context.raft.read(|state| state.target(name).is_ok()));
        // A new limiter starts tasks on the current runtime.
        let runtime = tasks::bulk();
        let _entered = runtime.enter();
        let limiter = limiters.entry(target.clone()).or_insert_with(Limits::none);
        limiter.clone()
    }
}

fn admit(limits: &Limits, direction: Direction, bytes: u64) {
    let direction = match direction {
        Direction::Up => blixard_blobs::Direction::Up,
        Direction::Down => blixard_blobs::Direction::Down,
    };
    tasks::bulk().block_on(limits.admit(direction, TARGETS, bytes));
}
