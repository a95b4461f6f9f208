//! Tells the guards of running guests when a protection begins or ends. Later guards learn it from their launch.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_core::{Actor, AvailabilityChange, Change, Command, GuardRequest, VmId};
use blixard_hypervisor::GuestError;
use blixard_runtime::{clock, tasks};
use futures::StreamExt;

use super::{Availability, AvailabilityServices, Work};
use blixard_storage::driver_error;

/// Shortest time between two looks at the state, and the wait before an order is repeated.
const LOOK_WAIT_MIN: Duration = Duration::from_millis(100);
const RETRY_WAIT: Duration = Duration::from_millis(500);
/// Guards that get their orders at once.
const AT_ONCE_MAX: usize = 16;

impl Availability {
    /// Never returns.
    pub(crate) async fn instruct_guards(self) {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
        while raft.barrier().await.is_err() {
            tokio::time::sleep(LOOK_WAIT_MIN).await;
        }

        let mut applied = raft.watch();
        let mut done = BTreeMap::new();
        loop {
            applied.notice();
            let mut due = raft.read(|state| state.guard_orders(*me));
            done.retain(|vm, order| due.get(vm) == Some(order));
            due.retain(|vm, _| !done.contains_key(vm));
            self.failures_by_work()
                .retain(|work, _| !matches!(work, Work::Guard(vm) if !due.contains_key(vm)));

            let count = done.len() + due.len();
            let given = futures::stream::iter(due).map(|(vm, order)| self.clone().give(vm, order));
            done.extend(
                given
                    .buffer_unordered(AT_ONCE_MAX)
                    .collect::<Vec<_>>()
                    .await
                    .into_iter()
                    .flatten(),
            );
            if done.len() < count {
                tokio::time::sleep(RETRY_WAIT).await;
            } else {
                tokio::time::sleep(LOOK_WAIT_MIN).await;
                applied.changed().await;
            }
        }
    }

    /// Returns the order if the guard has carried it out, and the cluster knows all that it has to.
    async fn give(self, vm: VmId, order: GuardRequest) -> Option<(VmId, GuardRequest)> {
        let AvailabilityServices {
            me,
            raft,
            driver,
            permit,
            ..
        } = &self.inner.services;
        if matches!(order, GuardRequest::Enforce(..)) && self.left_ms() == 0 {
            return None;
        }
        let driver = driver.clone();
        let permit = permit.clone();
        let given = tasks::blocking(move || match order {
            GuardRequest::Enforce(at, number) => {
                driver.enforce_lease(&vm.to_string(), at.epoch, &permit.terms(number))
            }
            GuardRequest::Release(number) => driver.release_lease(&vm.to_string(), number),
            _ => Err(GuestError::Unsupported),
        });
        if let Err(error) = given.await.ok()? {
            let name = raft.read(|state| Some(state.vms.get(&vm)?.name.clone()))?;
            let failure = Some(error).filter(|error| !matches!(error, GuestError::NotRunning));
            self.record(
                Work::Guard(vm),
                failure.map(|error| format!("VM {name}: {}", driver_error(error))),
            );
            return None;
        }

        if let GuardRequest::Enforce(at, number) = order {
            let change = Change::Availability(AvailabilityChange::Enforced { vm, at, number });
            raft.propose(&Command {
                request: None,
                at: clock::now(),
                by: Actor::Node(*me),
                change,
            })
            .await
            .ok()?
            .ok()?;
        }
        Some((vm, order))
    }
}
