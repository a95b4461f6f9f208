//! Properties of apply that hold for any log. The checks here are written independently of the code that they test.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{
    AUDIT_MAX, Actor, Change, Command, EndpointId, ImageId, NodeId, Placement, Rejection, State,
    TokenId, UnixMs,
};
use proptest::prelude::*;
use proptest::strategy::ValueTree;

use crate::generator::{self, request_key, step, steps, upgraded_prelude};

/// Returns the commands of a generated log. Each is adapted to the state after the ones before it.
fn log(steps: &[generator::Step]) -> Vec<Command> {
    let mut at = 10_000;
    let mut log = upgraded_prelude(3);
    let mut state = replayed(State::default(), &log);
    for step in steps {
        let command = step.command(&state, &mut at);
        let _ = state.apply(&command);
        log.push(command);
    }
    log
}

fn replayed(mut state: State, log: &[Command]) -> State {
    for command in log {
        let _ = state.apply(command);
    }
    state
}

/// Returns true if more memory or processors of a node are reserved than it offers. The test computes the sums itself.
fn is_over_capacity(state: &State, node: NodeId) -> bool {
    let capacity = state.nodes[&node].capacity;
    let mut vcpus = 0_u128;
    let mut memory = 0_u128;
    for vm in state
        .vms
        .values()
        .filter(|vm| vm.placement.is_some_and(|placed| placed.node == node))
    {
        vcpus += u128::from(vm.spec.vcpus);
        memory += u128::from(vm.spec.memory_mib);
    }
    vcpus * 100
        > u128::from(capacity.physical.vcpus) * u128::from(capacity.overcommit_vcpus_percent)
        || memory * 100
            > u128::from(capacity.physical.memory_mib)
                * u128::from(capacity.overcommit_memory_percent)
}

/// Returns true if a node was right to release an image: no vm there uses it, and enough other nodes that can provide
/// it still hold it.
fn is_well_kept(state: &State, image: ImageId, node: NodeId) -> bool {
    let can_give = |holder: &&NodeId| {
        state.nodes[holder].shares_images && !state.history.lost.contains(*holder)
    };
    let left = state.images[&image].holders.iter().filter(can_give).count();
    let used = state
        .vms
        .values()
        .any(|vm| vm.spec.image == image && vm.placement.is_some_and(|at| at.node == node));
    left >= usize::from(state.settings.copies) && !used
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_and_rejected_commands_change_nothing(steps in steps(120)) {
        let mut state = State::default();
        state.build_index();
        for command in log(&steps) {
            let before = state.clone();
            let mut without_index = state.clone();
            let outcome = state.apply(&command);
            prop_assert_eq!(&without_index.apply(&command), &outcome);
            prop_assert_eq!(&without_index, &state);
            prop_assert!(state.vms_by_name(None).eq(without_index.vms_by_name(None)));
            prop_assert_eq!(state.check(), Ok(()), "after {:?}", command);
            if outcome.is_err() {
                let answered = state.answered.clone();
                let audit = state.audit.clone();
                let unchanged = State { answered, audit, ..before.clone() };
                prop_assert_eq!(&state, &unchanged, "changed by the rejected {:?}", command);
            }
            if let (Change::ReleaseCopy { image, node }, Ok(_), true) = (&command.change, &outcome, before != state) {
                prop_assert!(is_well_kept(&state, *image, *node), "too few copies are left after {:?}", command);
            }
            if let (Change::PlaceVm { node, .. }, Ok(_), true) = (&command.change, &outcome, before != state) {
                prop_assert!(!is_over_capacity(&state, *node), "over capacity after {:?}", command);
            }
        }
    }

    #[test]
    fn equal_logs_give_equal_state_with_or_without_a_snapshot(steps in steps(80), cut in 0_usize..80) {
        let log = log(&steps);
        let whole = replayed(State::default(), &log);
        let again: Vec<Command> =
            log.iter().map(|command| Command::decode(&command.encode()).unwrap()).collect();
        prop_assert_eq!(&again, &log);
        let (head, tail) = again.split_at(cut.min(log.len()));
        let snapshot = replayed(State::default(), head).encode();
        let restored = replayed(State::decode(&snapshot).unwrap(), tail);
        prop_assert_eq!(restored.digest(), whole.digest());
        prop_assert_eq!(restored, whole);
    }

    #[test]
    fn a_request_is_applied_once(steps in steps(60), last in step()) {
        let mut state = replayed(State::default(), &log(&steps));
        let mut at = 1_000_000_000;
        let command = Command { request: Some(request_key(77, 1)), ..last.command(&state, &mut at) };
        let first = state.apply(&command);
        let after = state.clone();
        prop_assert_eq!(state.apply(&command), first.clone());
        // A retry through another node has new ids and another time.
        let again = Command { at: UnixMs(at + 1), change: Change::RevokeToken(TokenId([9; 8])), ..command.clone() };
        prop_assert_eq!(state.apply(&again), first);
        prop_assert_eq!(&state, &after);
        // Another request with the same id is rejected, even if its command is the same.
        let other = Command { request: Some(request_key(77, 2)), ..command };
        prop_assert_eq!(state.apply(&other), Err(Rejection::RequestIdTaken));
        prop_assert_eq!(state, after);
    }

    /// The epoch and the run of a vm only increase, its node changes only with the epoch, and an epoch never has two
    /// nodes.
    #[test]
    fn epochs_and_runs_only_increase(steps in steps(120)) {
        let mut state = State::default();
        let mut seen: BTreeMap<_, (u64, u64, BTreeMap<u64, NodeId>)> = BTreeMap::new();
        for command in log(&steps) {
            let _ = state.apply(&command);
            seen.retain(|id, _| state.vms.contains_key(id));
            for (id, vm) in &state.vms {
                let (epoch, run, nodes) = seen.entry(*id).or_default();
                prop_assert!(vm.epoch >= *epoch && vm.desired.run >= *run, "decreased after {:?}", command);
                prop_assert!(vm.epoch <= *epoch + 1, "an epoch was skipped by {:?}", command);
                *epoch = vm.epoch;
                *run = vm.desired.run;
                if let Some(placed) = vm.placement {
                    let first = *nodes.entry(placed.epoch).or_insert(placed.node);
                    prop_assert_eq!(first, placed.node, "epoch {} has two nodes", placed.epoch);
                }
            }
        }
    }

    /// Only the node that has a vm can report on it, and only for its present placement and for runs that do not go
    /// back.
    #[test]
    fn only_the_node_of_a_vm_can_report_on_it(steps in steps(120)) {
        let mut state = State::default();
        for command in log(&steps) {
            let before = state.clone();
            let is_retry = command.request.is_some_and(|key| before.answered.iter().any(|(known, _)| known.id == key.id));
            let (false, Ok(_)) = (is_retry, state.apply(&command)) else { continue };
            let (id, node, epoch) = match &command.change {
                Change::ReportVm { id, node, observed } => (id, node, observed.epoch),
                Change::ForgetVm { id, node, epoch } => (id, node, *epoch),
                _ => continue,
            };
            let vm = &before.vms[id];
            prop_assert_eq!(command.by, Actor::Node(*node));
            prop_assert_eq!(vm.placement, Some(Placement { node: *node, epoch }));
            if let Change::ReportVm { observed, .. } = &command.change {
                let known = vm.observed.as_ref().map_or(0, |known| known.run);
                prop_assert!((known..=vm.desired.run).contains(&observed.run));
            } else {
                prop_assert!(vm.desired.deleting);
            }
        }
    }

    /// The audit trail contains every request of a client and every admitted node once and in order, and nothing else.
    #[test]
    fn the_audit_trail_contains_each_write_once(steps in steps(120)) {
        let mut state = State::default();
        let mut expected: Vec<(UnixMs, Actor, Option<Rejection>)> = Vec::new();
        for command in log(&steps) {
            let before = state.clone();
            let is_retry = command.request.is_some_and(|key| before.answered.iter().any(|(known, _)| known.id == key.id));
            let outcome = state.apply(&command);
            let is_kept = match &command.change {
                Change::UpdateNode(_) | Change::WantCopy { .. } | Change::ReportCopy { .. } | Change::PlaceVm { .. }
                | Change::ReportVm { .. } | Change::ForgetVm { .. } | Change::Note(_)
                | Change::SetDocumentsSecret(_) | Change::ReleaseCopy { .. }
                | Change::RecordBoot { .. } | Change::Prefetch { .. } | Change::EndPrefetch { .. }
                | Change::RaiseLevel { .. } | Change::ReportGuest { .. } | Change::ReportDelivery { .. }
                | Change::ReportDisk { .. } | Change::ReportVmDisk { .. } | Change::EndJob { .. }
                | Change::SetReplicas { .. } | Change::ReportStorage { .. } | Change::Availability(_)
                | Change::ReportHostName { .. } | Change::ReportNetworks { .. } | Change::ReportHalt { .. }
                | Change::ReportRun { .. } | Change::ReportStamp(..) | Change::Team(blixard_core::TeamChange::Expire) => false,
                Change::Pool(blixard_core::PoolChange::Report(..) | blixard_core::PoolChange::Locate(..))
                | Change::Device(blixard_core::DeviceChange::Report(..)) => false,
                Change::Move(change) => matches!(command.by, Actor::Client(_)) && crate::moves::least_role(change).is_some(),
                Change::Operation(_, change) => matches!(command.by, Actor::Client(_)) && crate::operations::least_role(change).is_some(),
                Change::RotateLogins(_) | Change::AddJob { .. } => matches!(command.by, Actor::Client(_)),
                Change::AdmitNode { .. } => before.nodes.len() < state.nodes.len(),
                Change::RecordDeed { .. } => outcome.is_ok(),
                Change::RecordAccess { node, .. } => command.by == Actor::Node(*node) && before.nodes.contains_key(node),
                _ => true,
            };
            if is_kept && !is_retry {
                let by = match &command.change {
                    Change::RecordDeed { client, .. }
                    | Change::RecordAccess { client, .. }
                    | Change::Recover { client, .. } => Actor::Client(*client),
                    _ => command.by,
                };
                expected.push((command.at, by, outcome.err()));
            } else {
                prop_assert_eq!(&before.audit, &state.audit, "recorded {:?}", command);
            }
        }
        prop_assert_eq!(state.audit.count, expected.len() as u64);
        let kept: Vec<_> = state.audit.entries.iter().map(|kept| (kept.at, kept.by, kept.rejection.clone())).collect();
        let forgotten = expected.len().saturating_sub(AUDIT_MAX);
        prop_assert_eq!(kept, &expected[forgotten..]);
        for entry in &state.audit.entries {
            let is_client = matches!(entry.by, Actor::Client(_));
            prop_assert!(is_client || entry.client_name.is_none());
            prop_assert!(!entry.object.is_empty() && entry.object.chars().count() <= 160);
        }
    }

    /// Each token admits as many nodes as it said when it was created. No node joins without a token, or after it was
    /// removed.
    #[test]
    fn tokens_admit_no_more_nodes_than_allowed(steps in steps(150)) {
        let mut state = State::default();
        let mut left: BTreeMap<TokenId, Option<u32>> = BTreeMap::new();
        let mut removed: BTreeSet<EndpointId> = BTreeSet::new();
        for command in log(&steps) {
            let before = state.clone();
            let is_retry = command.request.is_some_and(|key| before.answered.iter().any(|(known, _)| known.id == key.id));
            let outcome = state.apply(&command);
            let (false, Ok(_)) = (is_retry, &outcome) else { continue };
            match &command.change {
                Change::CreateToken(token) => {
                    left.insert(token.id, token.uses_left);
                }
                Change::RevokeToken(id) => {
                    left.insert(*id, Some(0));
                }
                Change::RemoveNode { node, .. } => {
                    removed.insert(before.nodes[node].endpoint);
                }
                Change::Recover { lost, .. } => removed.extend(lost.iter().map(|node| before.nodes[node].endpoint)),
                Change::AdmitNode { node, token } => {
                    prop_assert!(!removed.contains(&node.endpoint));
                    if !before.nodes.contains_key(&node.id) {
                        let (id, secret) = token.unwrap();
                        prop_assert_eq!(before.tokens[&id].secret_hash, secret);
                        prop_assert!(before.tokens[&id].expires_at.is_none_or(|expires| expires > command.at));
                        let uses = left.get_mut(&id).unwrap();
                        prop_assert_ne!(*uses, Some(0), "token {} admitted one node too many", id);
                        *uses = uses.map(|uses| uses - 1);
                    }
                }
                _ => {}
            }
        }
    }

    #[test]
    fn decoders_accept_or_reject_arbitrary_bytes(mut bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = (Command::decode(&bytes), State::decode(&bytes));
        bytes.insert(0, Command::FORMAT);
        if let Ok(command) = Command::decode(&bytes) {
            let _ = State::default().apply(&command);
        }
        if let Ok(state) = State::decode(&bytes) {
            let _ = state.check();
        }
    }

    /// A damaged snapshot or log entry is rejected or decoded as something else. It never crashes the node.
    #[test]
    fn decoders_accept_or_reject_damaged_bytes(steps in steps(40), at in any::<prop::sample::Index>(), flip in 1_u8..=255) {
        let log = log(&steps);
        let mut bytes = replayed(State::default(), &log).encode();
        let index = at.index(bytes.len());
        bytes[index] ^= flip;
        if let Ok(mut state) = State::decode(&bytes) {
            let _ = state.check();
            for command in &log {
                let _ = state.apply(command);
            }
        }
    }
}

/// Returns the first word of a value's debug text, which is the name of its variant.
fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}")
        .split(|c: char| !c.is_alphanumeric())
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// The properties above are only as good as the logs on which they are tested. So some log must apply each kind of
/// command, and some log must cause each kind of rejection.
#[test]
fn generated_logs_cover_all_changes_and_rejections() {
    let rejections = "ClusterExists Invalid UnknownToken WrongSecret TokenExpired TokenUsedUp TokenRevoked TokenMissing \
                      NodeIdTaken NodeKnownAs NodeRemoved UnknownNode LastNode NodeHasVms NodeHasLastCopy LastAdmin \
                      UnknownClient ImageNameTaken ImageKnownAs UnknownImage ImageInUse VmNameTaken UnknownVm VmDeleting \
                      StaleEpoch AlreadyPlaced DoesNotFit NotAllowed RequestIdTaken StaleRevision Impossible VmProtected \
                      Refused";
    // A new kind of change does not compile without a golden file, and then needs a step in the generator.
    let changes: Vec<String> = crate::golden::changes()
        .iter()
        .map(|(_, change)| variant(change))
        .collect();
    let kinds = changes.iter().map(String::as_str);
    let mut missed = Vec::from_iter(kinds.chain(rejections.split(' ')));

    // Each new kind of change alters all logs, and the rarest outcomes need several hundred of them.
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    for _ in 0..5000 {
        let steps = steps(150).new_tree(&mut runner).unwrap().current();
        let mut state = State::default();
        for command in log(&steps) {
            let outcome = match state.apply(&command) {
                Ok(_) => variant(&command.change),
                Err(rejection) => variant(&rejection),
            };
            missed.retain(|kind| *kind != outcome);
        }
        if missed.is_empty() {
            return;
        }
    }
    panic!("never reached: {missed:?}");
}
