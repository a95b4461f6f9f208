//! An in-memory hypervisor, and a loop around the product's `reconcile`.
//!
//! The product's own agent loop needs a blob store and a driver that block, so this module has a short one of its own.
//! All decisions come from the product's `reconcile`. Guests survive the death of the node's process, and end when the
//! host loses its power.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{
    Actor, AgentStep, AgentStepKind, Ages, AvailabilityChange, Change, Command, DiskId, ImageId,
    LocalImage, LocalView, LocalVm, LocalVmState, UnixMs, VmId, reconcile,
};
use parking_lot::Mutex;

use super::executor;
use super::guards;
use super::member::Raft;
use super::planted::Planted;
use super::process::HostInstant;
use super::runtime::{self, wall_clock};
use super::world::{Guests, World, exited, id};

/// Longest interval between two reconciliations when nothing changes.
const TICK: Duration = Duration::from_secs(1);
/// Percentage of reconciliations after which a node tries to free disk space.
const RELEASE_PERCENT: u64 = 3;
/// Shortest interval between two reconciliations.
const RECONCILE_EVERY: Duration = Duration::from_millis(20);

/// Ends all guests of a host.
pub(crate) fn power_lost(world: &World, number: u64) {
    guards::power_lost(world, number);
    let ended = world.with_host(number, |host| {
        let mut ended = Vec::new();
        for (vm, found) in &mut host.guests.vms {
            if matches!(found.state, LocalVmState::Running { .. }) {
                found.state = exited("the host lost its power", false, UnixMs(0));
                ended.push(*vm);
            }
        }
        ended
    });
    for vm in ended {
        world.with_oracle(|oracle| oracle.guest_ends(number, vm));
    }
}

/// Removes all guests and images, as when the host is set up again.
pub(crate) fn wipe(world: &World, number: u64) {
    power_lost(world, number);
    world.with_host(number, |host| host.guests = Guests::default());
    world.with_oracle(|oracle| oracle.is_set_up(number));
}

/// Work in progress of the node's process, lost when the process dies.
#[derive(Default)]
struct AgentState {
    /// Step in progress for each VM.
    steps: BTreeMap<VmId, AgentStepKind>,
    /// Fetches in progress, with the reason for each.
    fetches: BTreeMap<ImageId, LocalImage>,
    /// Copies that this node is giving up.
    leaving: BTreeSet<ImageId>,
    /// True while a task proposes reports or the release of a copy. Only one such task runs at a time.
    is_reporting: bool,
    ages: Ages,
}

/// Reconciles the VMs of a host until the process dies.
pub(crate) async fn run(world: Arc<World>, raft: Raft, number: u64) {
    while raft.barrier().await.is_err() {}
    let agent_state = Arc::new(Mutex::new(AgentState::default()));
    let mut applied = raft.watch();
    let begun = HostInstant::now();
    loop {
        let local = observe(&world, number, &agent_state, begun);
        let plan = raft.read(|state| reconcile(id(number), state, &local, wall_clock()));
        let mut reports = Vec::new();
        for step in plan.actions {
            match step {
                AgentStep::Propose(change) => reports.push(change),
                step => carry_out(&world, number, &agent_state, step),
            }
        }
        report(&world, &raft, number, &agent_state, reports);
        if world.rng.percent(RELEASE_PERCENT) && !world.faults_ended() {
            release_copy(&world, &raft, number, &agent_state);
        }
        let due = plan.look_again_at.map_or(TICK, |at| {
            Duration::from_millis(at.since_ms(wall_clock())).min(TICK)
        });
        runtime::sleep(RECONCILE_EVERY).await;
        // Waits for a change or for the time limit. Completed steps are observed in the next reconciliation.
        let _ = runtime::timeout(due, applied.changed()).await;
    }
}

fn observe(
    world: &World,
    number: u64,
    agent_state: &Mutex<AgentState>,
    begun: HostInstant,
) -> LocalView {
    let mut view = LocalView::default();
    world.with_host(number, |host| {
        view.vms.clone_from(&host.guests.vms);
        view.disks = host.guests.vms.keys().copied().map(DiskId::of_vm).collect();
        view.images = host
            .guests
            .images
            .iter()
            .map(|image| (*image, LocalImage::Complete))
            .collect();
    });
    view.holder = guards::holder(world, number);
    view.halted = guards::paused_guests(world, number);
    let mut agent_state = agent_state.lock();
    view.images.extend(agent_state.fetches.clone());
    for image in &agent_state.leaving {
        view.images.insert(*image, LocalImage::Evicting);
    }
    for (vm, kind) in &agent_state.steps {
        let busy = LocalVmState::Busy { what: *kind };
        let found = view.vms.entry(*vm).or_insert(LocalVm {
            epoch: 0,
            run: 0,
            restarts: 0,
            state: busy.clone(),
            for_ms: 0,
        });
        found.state = busy;
    }
    let steady_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    agent_state.ages.fill_in(&mut view, wall_clock(), steady_ms);
    view
}

fn report(
    world: &Arc<World>,
    raft: &Raft,
    number: u64,
    agent_state: &Arc<Mutex<AgentState>>,
    reports: Vec<Change>,
) {
    if reports.is_empty() || std::mem::replace(&mut agent_state.lock().is_reporting, true) {
        return;
    }
    let world = world.clone();
    let raft = raft.clone();
    let agent_state = agent_state.clone();
    drop(runtime::spawn(async move {
        for change in reports {
            // The copy may have been given up since the observation.
            if let Change::ReportCopy {
                image,
                present: true,
                ..
            } = &change
                && !world.with_host(number, |host| host.guests.images.contains(image))
            {
                continue;
            }
            let by = Actor::Node(id(number));
            let command = Command {
                request: None,
                at: wall_clock(),
                by,
                change,
            };
            if raft.propose(&command).await.is_err() {
                break;
            }
        }
        agent_state.lock().is_reporting = false;
    }));
}

/// Gives up a copy of an image that no launch needs, if the cluster agrees.
fn release_copy(
    world: &Arc<World>,
    raft: &Raft,
    number: u64,
    agent_state: &Arc<Mutex<AgentState>>,
) {
    let held: Vec<ImageId> =
        world.with_host(number, |host| host.guests.images.iter().copied().collect());
    let Some(image) = world.rng.pick(&held).copied() else {
        return;
    };
    {
        let mut agent_state = agent_state.lock();
        let is_launching = agent_state
            .steps
            .values()
            .any(|kind| *kind == AgentStepKind::Launch);
        // A report in progress could say that the copy is here after it was given up. Other nodes would then count on a
        // copy that is gone.
        if is_launching || agent_state.is_reporting || !agent_state.leaving.insert(image) {
            return;
        }
        agent_state.is_reporting = true;
    }
    let world = world.clone();
    let raft = raft.clone();
    let agent_state = agent_state.clone();
    drop(runtime::spawn(async move {
        let change = Change::ReleaseCopy {
            image,
            node: id(number),
        };
        let command = Command {
            request: None,
            at: wall_clock(),
            by: Actor::Node(id(number)),
            change,
        };
        let is_allowed = world.is_planted(Planted::RemovesUnasked)
            || matches!(raft.propose(&command).await, Ok(Ok(_)));
        if is_allowed {
            world.with_oracle(|oracle| oracle.copy_removed(id(number), image));
            world.with_host(number, |host| host.guests.images.remove(&image));
        }
        let mut agent_state = agent_state.lock();
        agent_state.is_reporting = false;
        agent_state.leaving.remove(&image);
    }));
}

/// Starts a step of a VM, which has its effect after some time, unless the process dies first.
fn start_step(
    world: &Arc<World>,
    agent_state: &Arc<Mutex<AgentState>>,
    vm: VmId,
    kind: AgentStepKind,
    takes: Duration,
    effect: impl FnOnce(&Arc<World>) + Send + 'static,
) {
    agent_state.lock().steps.insert(vm, kind);
    let world = world.clone();
    let agent_state = agent_state.clone();
    drop(runtime::spawn(async move {
        runtime::sleep(takes).await;
        effect(&world);
        agent_state.lock().steps.remove(&vm);
    }));
}

/// Has the cluster record that a VM is not in sync. Returns true if a new guest may start.
async fn leave_sync(world: &World, number: u64, vm: VmId) -> bool {
    let Some((raft, _)) = world.raft_of(number) else {
        return false;
    };
    if !raft.read(|state| state.has_to_leave_sync(vm)) || world.is_planted(Planted::LaunchInSync) {
        return true;
    }
    let Some(at) = raft.read(|state| state.vms.get(&vm)?.placement) else {
        return false;
    };
    let reason = "its guest starts".to_owned();
    let command = Command {
        request: None,
        at: wall_clock(),
        by: Actor::Node(id(number)),
        change: Change::Availability(AvailabilityChange::LeaveSync { vm, at, reason }),
    };
    matches!(raft.propose(&command).await, Ok(Ok(_)))
}

fn start_guest(world: &World, number: u64, vm: VmId, guest: LocalVm, protection: Option<u64>) {
    let epoch = guest.epoch;
    world.with_host(number, |host| host.guests.vms.insert(vm, guest));
    if world.failover.is_some() {
        world.with_oracle(|oracle| oracle.tally.launches += 1);
        guards::launch(world, number, vm, epoch, protection);
    } else {
        world.with_oracle(|oracle| oracle.guest_starts(number, vm));
    }
}

/// Carries out a step of a plan after a random delay, unless the process dies first.
fn carry_out(
    world: &Arc<World>,
    number: u64,
    agent_state: &Arc<Mutex<AgentState>>,
    step: AgentStep,
) {
    let takes = world.rng.millis(2, 200);
    match step {
        AgentStep::FetchImage { image, .. } | AgentStep::Prefetch { image } => {
            let fetching = match step {
                AgentStep::FetchImage { need, .. } => LocalImage::Fetching {
                    need: Some(need),
                    failure: None,
                },
                _ => LocalImage::Prefetching,
            };
            if agent_state.lock().fetches.insert(image, fetching).is_some() {
                // The image is already being fetched for another reason.
                return;
            }
            let world = world.clone();
            let agent_state = agent_state.clone();
            drop(runtime::spawn(async move {
                runtime::sleep(takes * 5).await;
                world.with_host(number, |host| host.guests.hold(image));
                agent_state.lock().fetches.remove(&image);
            }));
        }
        // The fetch continues: the image may arrive in spite of the cancellation.
        AgentStep::CancelFetch { image } => {
            if let Some(fetching) = agent_state.lock().fetches.get_mut(&image) {
                *fetching = LocalImage::Fetching {
                    need: None,
                    failure: None,
                };
            }
        }
        AgentStep::DropImage { image } => {
            world.with_host(number, |host| host.guests.images.remove(&image));
        }
        // No launch begins while this node is giving up a copy of an image, which the launch may need. The next
        // reconciliation checks whether the VM can still be launched.
        AgentStep::Launch { .. } if !agent_state.lock().leaving.is_empty() => {}
        AgentStep::Launch {
            vm,
            epoch,
            run,
            restarts,
        } => {
            let protection = world.raft_of(number).and_then(|(raft, _)| {
                raft.read(|state| Some(state.availability.protections.get(&vm)?.number))
            });
            agent_state.lock().steps.insert(vm, AgentStepKind::Launch);
            let world = world.clone();
            let agent_state = agent_state.clone();
            drop(runtime::spawn(async move {
                let may_start = leave_sync(&world, number, vm).await;
                runtime::sleep(takes).await;
                let state = LocalVmState::Running {
                    stopping: false,
                    since: wall_clock(),
                };
                let guest = LocalVm {
                    epoch,
                    run,
                    restarts,
                    state,
                    for_ms: 0,
                };
                if may_start {
                    start_guest(&world, number, vm, guest, protection);
                }
                agent_state.lock().steps.remove(&vm);
            }));
        }
        AgentStep::Stop { vm, .. } => stop(world, number, vm),
        AgentStep::Kill { vm } => {
            let kind = AgentStepKind::Kill;
            start_step(world, agent_state, vm, kind, takes, move |world| {
                end_guest(world, number, vm, None, "killed", wall_clock());
            });
        }
        AgentStep::Remove { vm } => {
            let kind = AgentStepKind::Remove;
            start_step(world, agent_state, vm, kind, takes, move |world| {
                world.with_oracle(|oracle| oracle.files_removed(id(number), vm));
                world.with_host(number, |host| host.guests.vms.remove(&vm));
            });
        }
        // No VM in the simulator is lazy, and a cancelled prefetch may still complete.
        AgentStep::CancelPrefetch { .. } | AgentStep::Settle { .. } | AgentStep::Propose(_) => {}
    }
}

/// Asks a guest to shut down. It does so after a random delay, or never.
fn stop(world: &Arc<World>, number: u64, vm: VmId) {
    let since = wall_clock();
    let run = world.with_host(number, |host| {
        let found = host.guests.vms.get_mut(&vm)?;
        found.state = LocalVmState::Running {
            stopping: true,
            since,
        };
        Some(found.run)
    });
    if world.rng.percent(20) {
        return;
    }
    let world = world.clone();
    let delay = world.rng.millis(10, 3_000);
    // This task belongs to the guest, so it runs outside of the node's process.
    drop(executor::spawn(async move {
        executor::sleep(delay).await;
        end_guest(&world, number, vm, run, "shut down", since.plus_ms(3_000));
    }));
}

/// Ends a guest, unless another run of it has begun.
fn end_guest(world: &World, number: u64, vm: VmId, of_run: Option<u64>, reason: &str, at: UnixMs) {
    let has_ended = world.with_host(number, |host| {
        let Some(found) = host.guests.vms.get_mut(&vm) else {
            return false;
        };
        if of_run.is_some_and(|run| run != found.run)
            || !matches!(found.state, LocalVmState::Running { .. })
        {
            return false;
        }
        found.state = exited(reason, true, at);
        true
    });
    if has_ended {
        world.with_oracle(|oracle| oracle.guest_ends(number, vm));
    }
}
