//! Tells the guards of running guests when the protection (HA) of their VM begins or ends. A guard that starts later
//! learns of the protection at its launch.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_core::{Actor, AvailabilityChange, Change, Command, GuardRequest, VmId};
use blixard_hypervisor::GuestError;
use blixard_runtime::{clock, tasks};
use futures::StreamExt;

use super::{Availability, AvailabilityServices, Work};
use blixard_storage::driver_error;

/// Shortest time between two reads of the state, and the wait before a request is repeated.
const POLL_WAIT_MIN: Duration = Duration::from_millis(100);
const RETRY_WAIT: Duration = Duration::from_millis(500);
/// Most guards that are asked at the same time.
const AT_ONCE_MAX: usize = 16;

impl Availability {
    /// Asks the guards of this node to enforce or release the lease, as the state requires. Never returns.
    pub(crate) async fn instruct_guards(self) {
        let AvailabilityServices { me, raft, .. } = &self.inner.services;
        while raft.barrier().await.is_err() {
            tokio::time::sleep(POLL_WAIT_MIN).await;
        }

        let mut applied = raft.watch();
        // Requests that guards have carried out. The state may keep listing a request, which must not be sent again.
        let mut done = BTreeMap::new();
        loop {
            applied.notice();
            let mut due = raft.read(|state| state.guard_orders(*me));
            done.retain(|vm, request| due.get(vm) == Some(request));
            due.retain(|vm, _| !done.contains_key(vm));
            self.failures_by_work()
                .retain(|work, _| !matches!(work, Work::Guard(vm) if !due.contains_key(vm)));

            let mut has_failed = false;
            let mut answers = futures::stream::iter(due)
                .map(|(vm, request)| self.clone().ask_guard(vm, request))
                .buffer_unordered(AT_ONCE_MAX);
            while let Some(answer) = answers.next().await {
                match answer {
                    Some((vm, request)) => drop(done.insert(vm, request)),
                    None => has_failed = true,
                }
            }

            if has_failed {
                tokio::time::sleep(RETRY_WAIT).await;
            } else {
                tokio::time::sleep(POLL_WAIT_MIN).await;
                applied.changed().await;
            }
        }
    }

    /// Sends a request to a guard, and reports a successful `Enforce` to the cluster. Returns the request if all of
    /// that has succeeded, and `None` if it has to be repeated.
    async fn ask_guard(self, vm: VmId, request: GuardRequest) -> Option<(VmId, GuardRequest)> {
        let AvailabilityServices {
            me,
            raft,
            driver,
            permit,
            ..
        } = &self.inner.services;
        // Without a valid permit, the guard would pause its guest as soon as it enforces the lease.
        if matches!(request, GuardRequest::Enforce(..)) && self.left_ms() == 0 {
            return None;
        }
        let driver = driver.clone();
        let permit = permit.clone();
        let answer = tasks::blocking(move || match request {
            GuardRequest::Enforce(at, number) => {
                driver.enforce_lease(&vm.to_string(), at.epoch, &permit.terms(number))
            }
            GuardRequest::Release(number) => driver.release_lease(&vm.to_string(), number),
            _ => Err(GuestError::Unsupported),
        });
        if let Err(error) = answer.await.ok()? {
            let name = raft.read(|state| Some(state.vms.get(&vm)?.name.clone()))?;
            let failure = match error {
                GuestError::NotRunning => None,
                error => Some(format!("VM {name}: {}", driver_error(error))),
            };
            self.record(Work::Guard(vm), failure);
            return None;
        }

        if let GuardRequest::Enforce(at, number) = request {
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
        Some((vm, request))
    }
}
