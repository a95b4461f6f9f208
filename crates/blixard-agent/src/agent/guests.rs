//! Keeps running guests and the cluster in sync: applies changed ports and sizes, and reports what the agents in the
//! guests say. Also opens tunnels into guests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use blixard_core::limits::{GUEST_ADDRESSES_MAX, REASON_BYTES_MAX};
use blixard_core::{
    Change, CloudInitReport, FeatureLevel, GuestReport, GuestSize, Hardware, Observed, Phase,
    PublishedPort, State, Vm, VmId, WorkloadHealth,
};
use blixard_hypervisor::{ConsoleError, GuestError, GuestFacts, TunnelEnd, Volume};
use futures::StreamExt;

use super::Agent;
use super::launch::{disk_bytes, listed_volumes, port_forwards};
use blixard_runtime::clock;

/// Time between two visits of a guest whose first boot may still be in progress. A visit applies the VM's spec to the
/// guest, and queries the agent in the guest.
const VISIT_EVERY_AT_FIRST: Duration = Duration::from_secs(2);
/// Longest time of such visits. A guest without an agent never reports the end of its first boot.
const FIRST_BOOT_MAX: Duration = Duration::from_secs(300);
/// Time between later visits.
const VISIT_EVERY: Duration = Duration::from_secs(60);
/// Later visits happen at multiples of this time, so that many guests share one round.
const VISIT_GRID: Duration = Duration::from_secs(15);
/// Time between the visits of a container with a health check.
const VISIT_EVERY_WITH_CHECK: Duration = Duration::from_secs(5);
/// Time without an answer after which a container with a health check is unhealthy. Short gaps are normal: the guest's
/// agent refuses requests while a point of its disks is taken.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Time after which the spec is applied again to a guest that already matched its VM's spec.
const CHECK_EVERY: Duration = Duration::from_secs(600);
/// Least time between two rounds, so that a burst of changes causes only a few.
const ROUND_WAIT_MIN: Duration = Duration::from_millis(250);
/// Guests that are visited at once. A guest that does not answer takes a slot for some seconds.
const VISITS_MAX: usize = 8;

/// Launch of a guest, and the parts of its spec that can change while it runs.
#[derive(PartialEq)]
struct Wanted {
    observed: Observed,
    ports: Vec<PublishedPort>,
    disk_mib: u64,
    size: GuestSize,
    volumes: Vec<Volume>,
    hardware: Hardware,
}

impl Wanted {
    /// Returns `None` unless the guest of the VM runs.
    fn of(state: &State, vm: &Vm) -> Option<Self> {
        let observed = vm.observed.as_ref()?;
        if observed.phase != Phase::Running {
            return None;
        }
        let definition = state.definition(vm);
        Some(Self {
            observed: observed.clone(),
            ports: definition.ports().copied().collect(),
            disk_mib: definition.disk_mib(),
            size: definition.size(),
            volumes: listed_volumes(state, vm.id),
            hardware: definition.hardware.clone(),
        })
    }
}

/// Schedule of the visits of one guest.
struct Visits {
    wanted: Wanted,
    first: Instant,
    next: Instant,
    /// Time at which the guest was last brought in line with `wanted`; `None` before that, or if the last attempt
    /// failed.
    complete_at: Option<Instant>,
    /// True if the guest did not accept added vCPUs or memory. That is not retried, because each attempt would wait for
    /// the guest just as long.
    has_refused_size: bool,
    /// True if the cluster has the report on the run, and the guest cannot change it.
    has_final_run_report: bool,
    /// Last time at which a container gave the result of its health check.
    health_seen_at: Option<Instant>,
}

/// Schedules an immediate visit of each guest that is new or whose `Wanted` has changed, and forgets ended guests.
fn update(schedule: &mut BTreeMap<VmId, Visits>, running: BTreeMap<VmId, Wanted>) {
    schedule.retain(|vm, visits| running.get(vm) == Some(&visits.wanted));
    let now = Instant::now();
    for (vm, wanted) in running {
        schedule.entry(vm).or_insert(Visits {
            wanted,
            first: now,
            next: now,
            complete_at: None,
            has_refused_size: false,
            has_final_run_report: false,
            health_seen_at: None,
        });
    }
}

impl Agent {
    /// Visits each running guest after a change of its spec, and at intervals. Never returns.
    pub async fn watch_guests(self) {
        let mut applied = self.inner.raft.watch();
        let mut schedule: BTreeMap<VmId, Visits> = BTreeMap::new();
        // Catch up with the cluster first. With an outdated state, this loop would undo changes that a guest already
        // has.
        while self.inner.raft.barrier().await.is_err() {
            tokio::time::sleep(ROUND_WAIT_MIN).await;
        }
        let mut scheduled_index = None;
        loop {
            applied.notice();
            self.inner.raft.read_with_index(|state, index| {
                if scheduled_index != Some(index) {
                    scheduled_index = Some(index);
                    update(&mut schedule, self.running_guests(state));
                }
            });
            let now = Instant::now();
            let due = schedule.iter_mut().filter(|(_, visits)| visits.next <= now);
            let visiting: Vec<_> = due.map(|(vm, visits)| self.visit(*vm, visits)).collect();
            futures::stream::iter(visiting)
                .buffer_unordered(VISITS_MAX)
                .collect::<()>()
                .await;
            self.pause(ROUND_WAIT_MIN).await;
            match schedule.values().map(|visits| visits.next).min() {
                Some(next) => drop(tokio::time::timeout_at(next.into(), applied.changed()).await),
                None => applied.changed().await,
            }
        }
    }

    fn running_guests(&self, state: &State) -> BTreeMap<VmId, Wanted> {
        let vms = state.vms_on(self.inner.me);
        vms.filter_map(|vm| Some((vm.id, Wanted::of(state, vm)?)))
            .collect()
    }

    /// Gives a guest what its VM wants, and records whether it has all of that.
    async fn bring_up_to_date(&self, vm: VmId, visits: &mut Visits) -> Result<(), GuestError> {
        let adjusted = self.adjust(vm).await;
        let mut is_complete = adjusted.is_ok();
        if let Err(error) = &adjusted {
            tracing::debug!(%vm, %error, "cannot apply the changes of a vm to its running guest");
        }
        if !visits.has_refused_size
            && let Err(error) = self.grow(vm).await
        {
            is_complete = false;
            visits.has_refused_size = matches!(error, GuestError::NotTaken(_));
            tracing::debug!(%vm, %error, "cannot give a running guest the size of its vm");
        }
        visits.complete_at = is_complete.then(Instant::now);
        adjusted
    }

    /// Reports the result of a health check that a guest has given. After `SILENCE_MAX` without a result, reports the
    /// guest as unhealthy.
    async fn follow_health(&self, vm: VmId, given: Option<WorkloadHealth>, visits: &mut Visits) {
        if let Some(health) = given {
            visits.health_seen_at = Some(Instant::now());
            return self.report_health(vm, health).await;
        }

        // Silence counts only for a guest whose health the cluster has recorded before.
        let recorded = self
            .inner
            .raft
            .read(|state| state.runs.reports.get(&vm)?.health);
        if recorded.is_none() {
            return;
        }
        let seen_at = visits.health_seen_at.get_or_insert(visits.first);
        if seen_at.elapsed() >= SILENCE_MAX {
            self.report_health(vm, WorkloadHealth::Unhealthy).await;
        }
    }

    async fn visit(&self, vm: VmId, visits: &mut Visits) {
        // Most visits find the guest up to date, and only query the guest's agent.
        let is_complete = visits
            .complete_at
            .is_some_and(|at| at.elapsed() < CHECK_EVERY);
        if !is_complete || !visits.has_final_run_report {
            visits.has_final_run_report = self.report_run(vm).await;
        }
        let adjusted = if is_complete {
            Ok(())
        } else {
            self.bring_up_to_date(vm, visits).await
        };
        let facts = self
            .blocking(move |driver| driver.guest_facts(&vm.to_string()))
            .await
            .inspect_err(
                |error| tracing::debug!(%vm, %error, "the agent of a guest does not answer"),
            );
        let facts = facts.ok().flatten();
        let health = facts.as_ref().and_then(|facts| facts.health);
        self.follow_health(vm, health, visits).await;
        let report = facts.map(report_of);

        // Count from the start of the run, not only from the first visit: a guest that has outlived a restart of its
        // node does not boot again.
        let has_run_for =
            Duration::from_millis(clock::now().since_ms(visits.wanted.observed.since));
        let is_done = report.as_ref().is_some_and(has_finished_cloud_init)
            || health.is_some_and(|health| health != WorkloadHealth::Starting)
            || has_run_for.max(visits.first.elapsed()) > FIRST_BOOT_MAX;
        // True if the frequent visits of the first minutes are no longer needed.
        let is_slow = match adjusted {
            Err(GuestError::Unsupported) => true,
            // Retry soon at first: a volume may still be open because a point is being taken for a replica.
            Err(_) => visits.first.elapsed() > FIRST_BOOT_MAX,
            Ok(()) => is_done,
        };
        let now = Instant::now();
        visits.next = match (is_slow, visits.health_seen_at) {
            (false, _) => now + VISIT_EVERY_AT_FIRST,
            (true, Some(_)) => now + VISIT_EVERY_WITH_CHECK,
            (true, None) => {
                let due_s = (now + VISIT_EVERY - self.inner.begun).as_secs();
                self.inner.begun + Duration::from_secs(due_s - due_s % VISIT_GRID.as_secs())
            }
        };

        if let Some(report) = report {
            self.report_guest(vm, visits.wanted.observed.run, report)
                .await;
        }
    }

    /// Tells the cluster what the agent in a guest says, unless the cluster knows that.
    async fn report_guest(&self, vm: VmId, run: u64, report: GuestReport) {
        let is_news = self.inner.raft.read(|state| {
            state.level >= FeatureLevel::SECOND && state.guests.get(&vm) != Some(&report)
        });
        if is_news {
            let change = Change::ReportGuest {
                id: vm,
                node: self.inner.me,
                run,
                report,
            };
            // After a failure, the next visit reports again.
            let _ = self.propose(change).await;
        }
    }

    /// Gives a running guest the ports, the disks, their limits, the CDs and the USB devices that the state has for its
    /// VM.
    pub async fn adjust(&self, vm: VmId) -> Result<(), GuestError> {
        let devices = self.inner.raft.read(|state| {
            let definition = state.definition(state.vms.get(&vm)?);
            Some((
                port_forwards(&definition),
                disk_bytes(&definition),
                definition.hardware.clone(),
            ))
        });
        let (publish, disk_bytes, hardware) = devices.ok_or(GuestError::NotRunning)?;
        // A part that fails does not hold back the others.
        let results = [
            self.blocking(move |driver| driver.adjust(&vm.to_string(), &publish, disk_bytes))
                .await,
            self.plug_volumes(vm).await,
            self.limit_disks(vm, &hardware).await,
            self.change_cds(vm).await,
            self.plug_usb_devices(vm).await,
            self.inner
                .network
                .adjust(vm)
                .await
                .map_err(|error| std::io::Error::other(error).into()),
        ];
        results.into_iter().collect()
    }

    /// Gives a running guest the vCPUs and memory that the state has for its VM. They are already reserved.
    pub async fn grow(&self, vm: VmId) -> Result<(), GuestError> {
        let size = self
            .inner
            .raft
            .read(|state| state.vms.get(&vm).map(|vm| state.wanted_size(vm)));
        let GuestSize { vcpus, memory_mib } = size.ok_or(GuestError::NotRunning)?;
        self.blocking(move |driver| driver.grow(&vm.to_string(), vcpus, memory_mib))
            .await
    }

    /// Returns a socket that is connected into a running guest.
    pub async fn tunnel(&self, vm: VmId, end: TunnelEnd) -> Result<OwnedFd, GuestError> {
        self.blocking(move |driver| driver.tunnel(&vm.to_string(), end))
            .await
    }

    /// Returns false if the guest has ended. Asks the driver, because the replicated state shows the end only later.
    pub async fn is_running(&self, vm: VmId) -> bool {
        // Only the guard of a running guest has a console.
        let console = self
            .blocking(move |driver| driver.console(&vm.to_string()))
            .await;
        !matches!(
            console,
            Err(ConsoleError::NotRunning | ConsoleError::Unknown { .. })
        )
    }
}

fn has_finished_cloud_init(report: &GuestReport) -> bool {
    let cloud_init = report.cloud_init.as_ref();
    cloud_init.is_some_and(|cloud_init| cloud_init.is_finished)
}

/// Returns false for an address that is of use only inside the guest or on its link.
fn is_reachable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

/// Cuts the facts of a guest down to the limits of the state.
fn report_of(facts: GuestFacts) -> GuestReport {
    let error = facts.configuration_error.map(|error| {
        let line = error.replace(char::is_control, " ");
        line[..line.floor_char_boundary(REASON_BYTES_MAX)].to_owned()
    });
    let error = error.filter(|error| !error.is_empty());
    GuestReport {
        addresses: facts
            .addresses
            .into_iter()
            .filter(is_reachable)
            .take(GUEST_ADDRESSES_MAX)
            .collect(),
        cloud_init: facts
            .is_configured
            .map(|is_finished| CloudInitReport { is_finished, error }),
        size: Some(GuestSize {
            vcpus: facts.vcpus,
            memory_mib: facts.memory_mib,
        }),
    }
}
