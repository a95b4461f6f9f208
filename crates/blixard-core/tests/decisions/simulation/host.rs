//! Host of the simulation: a replica of the state, and a simple hypervisor that rejects wrong use with an assertion.

use std::collections::BTreeMap;

use blixard_core::{
    AgentStep, AgentStepKind, Change, Command, ImageId, LocalImage, LocalView, LocalVm,
    LocalVmState, NodeId, Plan, State, UnixMs, VmId, reconcile, reconcile_vms,
};

use crate::rng::Rng;

/// A vm on the host, with the order that is being carried out and its state before that order.
#[derive(Clone)]
pub(crate) struct Guest {
    pub(crate) local: LocalVm,
    /// The current order, and the time at which it will be done.
    order: Option<(AgentStepKind, u64)>,
    /// Time at which a guest that was asked to shut down does so. Some guests never do.
    shuts_down_at: Option<u64>,
    started_at: u64,
    before: Option<Box<Guest>>,
}

impl Guest {
    /// Returns true if the vm's hypervisor runs, or may run.
    pub(crate) fn is_alive(&self) -> bool {
        matches!(self.local.state, LocalVmState::Running { .. })
            || self
                .order
                .is_some_and(|(what, _)| what == AgentStepKind::Launch)
    }

    fn since(&self) -> u64 {
        match &self.local.state {
            LocalVmState::Running { since, .. } => since.0,
            LocalVmState::Exited { at, .. } | LocalVmState::LaunchFailed { at, .. } => at.0,
            LocalVmState::Busy { .. } | LocalVmState::Damaged { .. } => {
                unreachable!("`view` does not call this for them")
            }
        }
    }

    fn exit(&mut self, clean: bool, requested: bool, now: u64) {
        let ran_ms = now - self.started_at;
        let reason = if clean { "shut down" } else { "crashed" }.to_owned();
        self.local.state = LocalVmState::Exited {
            clean,
            requested,
            reason,
            at: UnixMs(now),
            ran_ms,
        };
        self.shuts_down_at = None;
    }
}

pub(crate) struct Host {
    pub(crate) id: NodeId,
    /// True while the node's process runs. Guests continue without it.
    pub(crate) is_up: bool,
    /// True for a host that has failed for good.
    pub(crate) is_dead: bool,
    pub(crate) replica: State,
    pub(crate) applied: usize,
    pub(crate) guests: BTreeMap<VmId, Guest>,
    pub(crate) images: BTreeMap<ImageId, LocalImage>,
    /// Images that a user is importing. Each is imported once this many log entries have been applied.
    imports: BTreeMap<ImageId, usize>,
    /// True if something on the host has changed since the agent last looked.
    pub(crate) has_changed: bool,
    /// Times at which the current fetches end.
    fetches: BTreeMap<ImageId, u64>,
    /// Proposals without an answer so far. The agent does not repeat them.
    pub(crate) in_flight: Vec<Change>,
    pub(crate) look_again_at: Option<u64>,
}

impl Host {
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            is_up: true,
            is_dead: false,
            replica: State::default(),
            applied: 0,
            guests: BTreeMap::new(),
            images: BTreeMap::new(),
            imports: BTreeMap::new(),
            has_changed: true,
            fetches: BTreeMap::new(),
            in_flight: Vec::new(),
            look_again_at: None,
        }
    }

    pub(crate) fn follow(&mut self, log: &[Command], to: usize) {
        for command in log.iter().take(to).skip(self.applied) {
            let _ = self.replica.apply(command);
        }
        self.has_changed |= to > self.applied;
        self.applied = self.applied.max(to);
        let applied = self.applied;
        let done: Vec<ImageId> = self
            .imports
            .iter()
            .filter(|(_, at)| **at <= applied)
            .map(|(id, _)| *id)
            .collect();
        for image in done {
            self.imports.remove(&image);
            self.images.insert(image, LocalImage::Complete);
        }
    }

    /// Starts to import an image that the host lacks. The command that adds it is the last one in the log.
    pub(crate) fn import(&mut self, image: ImageId, log_len: usize) {
        self.images.insert(image, LocalImage::Importing);
        self.imports.insert(image, log_len);
        self.has_changed = true;
    }

    /// Returns the time of the next event on this host that happens by itself.
    pub(crate) fn next_event(&self) -> Option<u64> {
        let orders = self
            .guests
            .values()
            .flat_map(|guest| [guest.order.map(|(_, at)| at), guest.shuts_down_at])
            .flatten();
        let mut events: Vec<u64> = orders.chain(self.fetches.values().copied()).collect();
        if self.is_up {
            events.extend(self.look_again_at);
        }
        events.into_iter().min()
    }

    /// Carries out everything that is due. With `has_faults`, launches and fetches may fail and guests may end by
    /// themselves.
    pub(crate) fn advance(&mut self, now: u64, has_faults: bool, rng: &mut Rng) {
        let ids: Vec<VmId> = self.guests.keys().copied().collect();
        for id in ids {
            let Some(guest) = self.guests.get_mut(&id) else {
                continue;
            };
            let is_due = |at: Option<u64>| at.is_some_and(|at| at <= now);
            self.has_changed |=
                has_faults || is_due(guest.shuts_down_at) || is_due(guest.order.map(|(_, at)| at));
            if is_due(guest.shuts_down_at) {
                guest.exit(true, true, now);
            }
            match guest.order {
                Some((what, at)) if at <= now => {
                    self.finish(id, what, now, has_faults && rng.one_in(6))
                }
                Some(_) => {}
                None if has_faults && guest.is_alive() && rng.one_in(25) => {
                    guest.exit(rng.one_in(2), false, now)
                }
                None => {}
            }
        }
        let due: Vec<ImageId> = self
            .fetches
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            self.has_changed = true;
            if has_faults && rng.one_in(4) {
                self.fetches.insert(id, now + 90_000);
                let Some(LocalImage::Fetching { failure, .. }) = self.images.get_mut(&id) else {
                    continue;
                };
                *failure = Some("simulated failure".to_owned());
                continue;
            }
            self.fetches.remove(&id);
            self.images.insert(id, LocalImage::Complete);
        }
    }

    fn finish(&mut self, id: VmId, what: AgentStepKind, now: u64, fails: bool) {
        let Some(guest) = self.guests.get_mut(&id) else {
            return;
        };
        guest.order = None;
        guest.before = None;
        match what {
            AgentStepKind::Settle => unreachable!("no vm here is lazy"),
            AgentStepKind::Launch if fails => {
                guest.local.state = LocalVmState::LaunchFailed {
                    reason: "simulated failure".into(),
                    at: UnixMs(now),
                };
            }
            AgentStepKind::Launch => {
                guest.started_at = now;
                guest.local.state = LocalVmState::Running {
                    stopping: false,
                    since: UnixMs(now),
                };
            }
            AgentStepKind::Kill => guest.exit(false, true, now),
            AgentStepKind::Remove => {
                self.guests.remove(&id);
            }
            AgentStepKind::Prepare | AgentStepKind::Stop => {
                unreachable!("this hypervisor does these at once")
            }
        }
    }

    /// Crashes the node's process. Each current order is either completed just before, or undone. Without `power`, all
    /// guests end too.
    pub(crate) fn crash(&mut self, power: bool, now: u64, rng: &mut Rng) {
        self.is_up = false;
        self.in_flight.clear();
        let ids: Vec<VmId> = self.guests.keys().copied().collect();
        for id in ids {
            let Some(guest) = self.guests.get_mut(&id) else {
                continue;
            };
            match guest.order {
                Some((what, _)) if rng.one_in(2) => self.finish(id, what, now, false),
                Some(_) => match guest.before.take() {
                    Some(before) => *guest = *before,
                    None => drop(self.guests.remove(&id)),
                },
                None => {}
            }
            if let Some(guest) = self
                .guests
                .get_mut(&id)
                .filter(|guest| !power && guest.is_alive())
            {
                guest.exit(false, false, now);
            }
        }
        for (image, _) in std::mem::take(&mut self.fetches) {
            self.images.remove(&image);
        }
    }

    fn view(&self, now: u64) -> LocalView {
        let seen = |guest: &Guest| match guest.order {
            Some((what, _)) => LocalVm {
                state: LocalVmState::Busy { what },
                ..guest.local.clone()
            },
            None => LocalVm {
                for_ms: now - guest.since(),
                ..guest.local.clone()
            },
        };
        let vms = self
            .guests
            .iter()
            .map(|(id, guest)| (*id, seen(guest)))
            .collect();
        LocalView {
            vms,
            images: self.images.clone(),
            ..LocalView::default()
        }
    }

    /// Checks that a look at one VM leads to the actions that the whole plan has for it.
    fn check_single_plans(&self, whole: &Plan, now: u64) {
        let all = self.view(now);
        for id in self.replica.vms.keys().chain(all.vms.keys()) {
            let mut view = all.clone();
            view.vms.retain(|vm, _| vm == id);
            let single = reconcile_vms(self.id, &self.replica, &view, &[*id].into(), UnixMs(now));
            if let Some(single) = single {
                let own = whole
                    .actions
                    .iter()
                    .filter(|action| action.only_vm() == Some(*id));
                assert_eq!(Vec::from_iter(&single.actions), Vec::from_iter(own));
            }
        }
    }

    /// Reconciles, carries out the orders, and returns the proposals.
    pub(crate) fn act(&mut self, truth: &State, now: u64, rng: &mut Rng) -> Vec<Change> {
        self.has_changed = false;
        let plan = reconcile(self.id, &self.replica, &self.view(now), UnixMs(now));
        self.check_single_plans(&plan, now);
        self.look_again_at = plan.look_again_at.map(|at| at.0);
        let due = self.look_again_at;
        assert!(
            due.is_none_or(|at| at > now),
            "{:?}: the next plan is due at {due:?}, but now is {now}",
            self.id
        );
        let mut proposals = Vec::new();
        for action in plan.actions {
            match action {
                AgentStep::Propose(change) => {
                    if !self.in_flight.contains(&change) {
                        self.in_flight.push(change.clone());
                        proposals.push(change);
                    }
                }
                action => {
                    self.has_changed = true;
                    self.execute(action, truth, now, rng);
                }
            }
        }
        proposals
    }

    fn execute(&mut self, action: AgentStep, truth: &State, now: u64, rng: &mut Rng) {
        let done_at = now + rng.up_to(400) + 1;
        match action {
            AgentStep::FetchImage { image, need } => {
                let known = self.images.get(&image);
                let is_other = matches!(known, Some(LocalImage::Fetching { need: known_need, .. }) if *known_need != Some(need));
                let is_ahead = known == Some(&LocalImage::Prefetching);
                assert!(
                    is_other || is_ahead || known.is_none(),
                    "fetched although it was {known:?}: {need:?}"
                );
                self.images.insert(
                    image,
                    LocalImage::Fetching {
                        need: Some(need),
                        failure: None,
                    },
                );
                // A fetch that becomes more urgent is retried at once.
                let due = self.fetches.entry(image).or_insert(done_at);
                *due = done_at.min(*due);
            }
            AgentStep::CancelFetch { image } => {
                let known = self.images.remove(&image);
                assert!(
                    matches!(known, Some(LocalImage::Fetching { need: Some(_), .. })),
                    "cancelled although it was {known:?}"
                );
                self.fetches.remove(&image);
            }
            AgentStep::Prefetch { image } => {
                assert_eq!(
                    self.images.get(&image),
                    None,
                    "prefetched although the host has it"
                );
                self.images.insert(image, LocalImage::Prefetching);
                self.fetches.insert(image, done_at);
            }
            AgentStep::CancelPrefetch { image } => {
                let known = self.images.remove(&image);
                assert_eq!(
                    known,
                    Some(LocalImage::Prefetching),
                    "only a prefetch can be cancelled this way"
                );
                self.fetches.remove(&image);
            }
            AgentStep::DropImage { image } => {
                assert!(!self.replica.images.contains_key(&image));
                self.images.remove(&image);
                self.fetches.remove(&image);
            }
            AgentStep::Launch {
                vm,
                epoch,
                run,
                restarts,
            } => self.launch(
                vm,
                LocalVm {
                    epoch,
                    run,
                    restarts,
                    state: LocalVmState::LaunchFailed {
                        reason: "not yet".into(),
                        at: UnixMs(now),
                    },
                    for_ms: 0,
                },
                done_at,
            ),
            AgentStep::Stop { vm, .. } => {
                let guest = self.idle_guest(vm);
                let stopping = LocalVmState::Running {
                    stopping: true,
                    since: UnixMs(now),
                };
                let before = std::mem::replace(&mut guest.local.state, stopping);
                assert!(
                    matches!(
                        before,
                        LocalVmState::Running {
                            stopping: false,
                            ..
                        }
                    ),
                    "stopped although it was {before:?}"
                );
                guest.shuts_down_at = (!rng.one_in(3)).then_some(now + rng.up_to(40_000) + 1);
            }
            AgentStep::Kill { vm } => {
                let guest = self.idle_guest(vm);
                assert!(guest.is_alive(), "killed although it was {:?}", guest.local);
                guest.before = Some(Box::new(guest.clone()));
                guest.shuts_down_at = None;
                guest.order = Some((AgentStepKind::Kill, done_at));
            }
            AgentStep::Remove { vm } => {
                // The check uses the true state of the cluster, because the plan comes from a replica that may lag.
                let belongs = truth.vms.get(&vm).is_some_and(|known| {
                    !known.desired.deleting
                        && known.placement.is_some_and(|placed| placed.node == self.id)
                });
                let guest = self.idle_guest(vm);
                assert!(
                    !guest.is_alive(),
                    "the files of a running guest were removed: {:?}",
                    guest.local
                );
                assert!(
                    !belongs,
                    "the disk of a vm that belongs on this host was removed"
                );
                guest.before = Some(Box::new(guest.clone()));
                guest.order = Some((AgentStepKind::Remove, done_at));
            }
            AgentStep::Settle { .. } => unreachable!("no vm here is lazy"),
            AgentStep::Propose(_) => unreachable!("handled before"),
        }
    }

    fn launch(&mut self, vm: VmId, local: LocalVm, done_at: u64) {
        let image = self.replica.vms[&vm].spec.image;
        assert_eq!(
            self.images.get(&image),
            Some(&LocalImage::Complete),
            "launched without its image"
        );
        let before = self.guests.get(&vm).cloned().map(Box::new);
        if let Some(before) = &before {
            assert!(
                !before.is_alive() && before.order.is_none(),
                "launched although it was {:?}",
                before.local
            );
            let is_new = local.run > before.local.run;
            assert!(
                is_new
                    || local.run == before.local.run
                        && local.restarts >= before.local.restarts.min(1)
            );
        }
        self.guests.insert(
            vm,
            Guest {
                local,
                order: Some((AgentStepKind::Launch, done_at)),
                shuts_down_at: None,
                started_at: 0,
                before,
            },
        );
    }

    fn idle_guest(&mut self, vm: VmId) -> &mut Guest {
        let guest = self
            .guests
            .get_mut(&vm)
            .expect("the host has the vm of each order");
        assert!(
            guest.order.is_none(),
            "ordered while {:?} is in progress",
            guest.order
        );
        guest
    }
}
