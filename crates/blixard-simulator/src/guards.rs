//! Guests, their guards and the kernel's timer. They do not depend on the node's process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{
    Enforcer, GuardRequest, GuardStep, Halted, HolderId, LocalVmState, Placement, VmId,
};

use super::executor;
use crate::fleet::{Fleet, Guard, Guest, HostState, Oracle, Records, Writer, true_ms};
use crate::planted::Planted;
use crate::world::{World, exited};

/// Step of true time in which guests, guards and timers act.
const TICK: Duration = Duration::from_millis(10);
/// Interval at which a guard lets a guest repeat a write that has failed.
const RETRY_WRITE_EVERY_MS: u64 = 500;

/// Starts a guest, with the number of its protection.
pub(crate) fn launch(world: &World, host: u64, vm: VmId, epoch: u64, protection: Option<u64>) {
    world.with_fleet(|fleet| {
        for earlier in &mut fleet.guards {
            if earlier.is_of(host, vm) {
                earlier.has_ended = true;
            }
        }
        let guard = Guard::new(
            Guest {
                vm,
                host,
                epoch,
                number: fleet.guards.len(),
            },
            Enforcer::new(protection),
        );
        fleet.guards.push(Guard {
            executes: protection.is_none(),
            ..guard
        });
    });
}

/// Loses all that a host has only in memory.
pub(crate) fn power_lost(world: &World, number: u64) {
    world.with_fleet(|fleet| {
        let mut files = std::mem::take(&mut fleet.host(number).files);
        files.records.values_mut().for_each(Records::lose_power);
        for guard in &mut fleet.guards {
            if guard.is_arriving && guard.guest.host == number {
                guard.has_ended = true;
            }
        }
        *fleet.host(number) = HostState {
            files,
            ..HostState::default()
        };
    });
}

/// Imitates the start of a copy of the host's data directory while the original host runs on, cut off. The protected
/// guests stay on the original, with its last permit. The node sees all its guests as exited.
pub(crate) fn leave_original(world: &World, number: u64) {
    world.with_fleet(|fleet| {
        let permit = fleet.host(number).permit.take();
        for guard in fleet
            .guards
            .iter_mut()
            .filter(|guard| guard.is_of(number, guard.guest.vm))
        {
            guard.of_original = permit
                .clone()
                .filter(|_| fleet.oracle.is_protected(guard.guest));
        }
    });
    world.with_host(number, |host| {
        host.guests.vms.values_mut().for_each(|found| {
            found.state = exited("the guard is gone", true, blixard_core::UnixMs(0))
        });
    });
}

pub(crate) fn holder(world: &World, host: u64) -> Option<HolderId> {
    world.with_fleet(|fleet| fleet.host(host).permit.as_ref().map(|permit| permit.holder))
}

pub(crate) fn paused_guests(world: &World, host: u64) -> BTreeMap<VmId, Halted> {
    world.with_fleet(|fleet| {
        let paused = fleet.guards.iter().filter(|guard| {
            guard.is_of(host, guard.guest.vm) && !guard.executes && guard.held_for.is_none()
        });
        paused
            .map(|guard| (guard.guest.vm, Halted::new("it is paused".to_owned(), true)))
            .collect()
    })
}

pub(crate) fn executes(world: &World, vm: VmId, at: Placement) -> bool {
    world.with_fleet(|fleet| {
        fleet.guards.iter().any(|guard| {
            guard.is_of(at.node.0, vm) && guard.guest.epoch == at.epoch && guard.executes
        })
    })
}

/// Sends a request to a guard. Returns true if it was carried out.
pub(crate) fn give(world: &World, number: u64, vm: VmId, request: GuardRequest) -> bool {
    let now_ms = world.with_host(number, |host| host.hardware.boot_ms());
    world.with_fleet(
        |Fleet {
             hosts,
             guards,
             oracle,
             is_gentle,
             ..
         }| {
            let host = hosts.entry(number).or_default();
            let Some(guard) = guards.iter_mut().find(|guard| guard.is_of(number, vm)) else {
                return false;
            };
            if true_ms() < host.guards_stopped_until_ms {
                return false;
            }
            guard.read_permit(host);
            let is_done = match request {
                GuardRequest::Enforce(at, number) => {
                    at.epoch == guard.guest.epoch && guard.enforcer.enforce(number, now_ms)
                }
                GuardRequest::Release(number) => {
                    guard.enforcer.release(number);
                    true
                }
                _ => false,
            };
            guard.run_steps(world, now_ms, oracle, *is_gentle);
            is_done
        },
    )
}

/// Never returns.
pub(crate) async fn run(world: Arc<World>) {
    loop {
        executor::sleep(TICK).await;
        world.with_fleet(
            |Fleet {
                 hosts,
                 guards,
                 oracle,
                 is_gentle,
                 ..
             }| {
                for guard in guards
                    .iter_mut()
                    .filter(|guard| !guard.has_ended && !guard.is_arriving)
                {
                    guard.tick(
                        &world,
                        hosts.entry(guard.guest.host).or_default(),
                        oracle,
                        *is_gentle,
                    );
                }
            },
        );
        world.with_fleet(|fleet| write_records(&world, fleet));
    }
}

/// Lets the guests of the VMs with an RPO of zero take a step, and checks their replicas.
fn write_records(world: &World, fleet: &mut Fleet) {
    let now_ms = true_ms();
    for guard in &mut fleet.guards {
        let Guest {
            vm, host, number, ..
        } = guard.guest;
        if !fleet.lossless.contains(&vm) || !guard.is_of(host, vm) {
            continue;
        }
        guard.writer.take_answers();
        let host = fleet.hosts.entry(host).or_default();
        let is_leaving = host
            .leaving
            .get(&vm)
            .is_some_and(|leaving| leaving.is_paused);
        if !guard.executes || is_leaving || now_ms < host.suspended_until_ms {
            continue;
        }
        let disk = host.files.records.entry(vm).or_default();
        if guard.writer.step(number, disk, now_ms, &world.rng) {
            judge(world, fleet.flushes.flush_ends(vm, disk.durable()));
        }
    }

    let hosts = &fleet.hosts;
    let durable = |host, vm| {
        let records = hosts
            .get(&host)
            .and_then(|host| host.files.records.get(&vm));
        records.map_or(&[][..], Records::durable)
    };
    judge(world, fleet.flushes.check_replicas(durable));
}

pub(crate) fn judge(world: &World, result: Result<(), String>) {
    if let Err(violation) = result {
        world.with_oracle(|oracle| oracle.violation(violation));
    }
}

impl Guard {
    /// Returns the guard of a paused guest.
    pub(crate) fn new(guest: Guest, enforcer: Enforcer) -> Self {
        Self {
            guest,
            enforcer,
            has_ended: false,
            timer_ms: None,
            look_ms: Some(0),
            executes: false,
            pause_ms: None,
            retry_ms: None,
            of_original: None,
            held_for: None,
            is_arriving: false,
            writer: Writer::new(),
        }
    }

    /// Returns true if this is the live guard that the node of a host sees in the folder of a VM.
    pub(crate) fn is_of(&self, host: u64, vm: VmId) -> bool {
        !self.has_ended
            && !self.is_arriving
            && self.of_original.is_none()
            && (self.guest.host, self.guest.vm) == (host, vm)
    }

    /// Returns true if this guard holds its guest paused for a migration, and the node of `host` can see the guard.
    pub(crate) fn is_held_on(&self, host: u64) -> bool {
        !self.has_ended
            && self.of_original.is_none()
            && self.held_for.is_some()
            && self.guest.host == host
    }

    fn read_permit(&mut self, host: &HostState) {
        let permit = self.of_original.as_ref().or(host.permit.as_ref());
        self.enforcer.renew(
            permit
                .and_then(|permit| permit.end_for(self.guest.vm, self.guest.epoch))
                .unwrap_or(0),
        );
    }

    /// Kills the guest if the kernel's timer is due, and notices a guest that has ended otherwise. Returns the time of
    /// the host's clock, or `None` if the guest has ended.
    fn run_kernel(&mut self, world: &World) -> Option<u64> {
        world.with_host(self.guest.host, |host| {
            let now_ms = host.hardware.boot_ms();
            let is_due = self.timer_ms.is_some_and(|end_ms| now_ms >= end_ms);
            let found = host
                .guests
                .vms
                .get_mut(&self.guest.vm)
                .filter(|_| self.of_original.is_none());
            let running = found.filter(|found| matches!(found.state, LocalVmState::Running { .. }));
            self.has_ended = is_due || running.is_none() && self.of_original.is_none();
            if is_due && let Some(found) = running {
                found.state = exited("the guard died", false, blixard_core::UnixMs(0));
            }
            (!self.has_ended).then_some(now_ms)
        })
    }

    fn tick(&mut self, world: &World, host: &HostState, oracle: &mut Oracle, is_gentle: bool) {
        let true_ms = true_ms();
        if true_ms < host.suspended_until_ms {
            return;
        }
        let Some(now_ms) = self.run_kernel(world) else {
            return;
        };
        let is_paused = self.pause_ms.is_some_and(|at_ms| true_ms >= at_ms);
        self.executes &= !is_paused;
        if self.executes {
            judge(world, oracle.executes(self.guest, is_gentle));
            if true_ms < host.full_until_ms {
                self.executes = false;
                self.retry_ms = Some(true_ms + RETRY_WRITE_EVERY_MS);
            }
        }

        let has_retry = self.retry_ms.is_some_and(|at_ms| true_ms >= at_ms);
        let is_awake = is_paused || has_retry || self.look_ms.is_some_and(|at_ms| now_ms >= at_ms);
        if !is_awake || true_ms < host.guards_stopped_until_ms {
            return;
        }
        if is_paused {
            self.pause_ms = None;
            self.enforcer.confirm_pause();
        }
        if has_retry {
            self.retry_ms = Some(true_ms + RETRY_WRITE_EVERY_MS);
            self.executes |= world.is_planted(Planted::ResumeAfterFullDisk);
            self.enforcer.retry_write();
        }
        self.read_permit(host);
        self.run_steps(world, now_ms, oracle, is_gentle);
    }

    fn run_steps(&mut self, world: &World, now_ms: u64, oracle: &Oracle, is_gentle: bool) {
        for step in self.enforcer.steps(now_ms) {
            match step {
                GuardStep::SetTimer(end_ms) => {
                    self.timer_ms = end_ms.filter(|_| !world.is_planted(Planted::NoTimer))
                }
                GuardStep::Resume => {
                    self.executes = true;
                    self.retry_ms = None;
                    self.writer.log.set_refusing(false);
                }
                _ => {
                    self.writer.log.set_refusing(true);
                    // A hypervisor that waits for a disk pauses late.
                    let delay_ms = world
                        .rng
                        .between(0, if world.rng.percent(10) { 3_000 } else { 100 });
                    self.pause_ms = Some(true_ms() + delay_ms);
                    judge(world, oracle.pauses(self.guest, is_gentle));
                }
            }
        }
        self.look_ms = self
            .enforcer
            .next_look_ms(now_ms)
            .map(|wait_ms| now_ms + wait_ms);
    }
}
