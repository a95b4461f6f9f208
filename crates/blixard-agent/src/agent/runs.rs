//! Adds the parts that depend on this host to the launch of a guest that starts here or migrates here. Also reports on
//! runs, and suspends guests.

use std::time::Duration;

use anyhow::Context;
use blixard_core::limits::EVENT_REASON_BYTES_MAX;
use blixard_core::{
    Change, DiskId, FeatureLevel, Migration, MigrationChange, NodeId, OnHostShutdown, RunReport,
    State, VmId, WorkloadHealth,
};
use blixard_hypervisor::Launch;

use super::Agent;
use super::devices::pci_groups;
use super::launch::{LaunchNumbers, describe, image_files};

/// Time limit for the first report of this node about its hypervisor, which takes about a second.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that no disk of a VM is in a pool that has failed. The launch could hang with that pool.
fn check_pools(state: &State, me: NodeId, vm: VmId) -> anyhow::Result<()> {
    let volumes = state.ready_volumes(vm).map(|(id, _)| id);
    let mut disks = [DiskId::of_vm(vm)].into_iter().chain(volumes);
    match disks.find_map(|disk| state.pools.obstacle_of_copy(me, disk)) {
        Some(obstacle) => anyhow::bail!("a disk cannot be used: {obstacle}"),
        None => Ok(()),
    }
}

fn knows_cpu_of(state: &State, node: NodeId) -> bool {
    let Some(hypervisor) = state.moves.hypervisors.get(&node) else {
        return false;
    };
    // The record from before level 4 lacks the CPU's mitigations.
    let needs_abilities = hypervisor.accelerator == "kvm" && state.level >= FeatureLevel::FOURTH;
    !needs_abilities || hypervisor.abilities.is_some()
}

impl Agent {
    /// Describes a run with all that depends on this host, and prepares its network.
    pub(super) async fn describe_run(
        &self,
        vm: VmId,
        numbers: LaunchNumbers,
    ) -> anyhow::Result<Launch> {
        let inner = &self.inner;
        let gone = "the vm no longer exists";
        let found = inner.raft.read(|state| {
            state
                .vms
                .get(&vm)
                .map(|record| (record.image(), state.definition(record).into_owned()))
        });
        let (image, definition) = found.context(gone)?;
        let manifest = self.manifest_of(image);
        let manifest = manifest.context("the image is no longer in the catalog")?;
        let files = image_files(&inner.images, &inner.disks, vm, &definition, &manifest).await?;

        if definition.cpu.is_some() {
            self.await_own_hypervisor().await?;
        }

        let launch = inner.raft.read(|state| {
            let mut launch = describe(state, vm, numbers, files)?;
            launch.lease = state
                .availability
                .protections
                .get(&vm)
                .map(|protection| inner.permit.terms(protection.number));
            launch.cpu_model = state.cpu_model_on(inner.me, &definition);
            launch.hardware.cpu_features = state.cpu_features_on(inner.me, state.vms.get(&vm)?);
            launch.hardware.rtc = state.level >= FeatureLevel::FOURTH;
            launch.hardware.usb_controller = state.level >= FeatureLevel::FOURTH;
            if state.moves.hypervisors.contains_key(&inner.me) {
                let architecture = state.architecture_of_image(image);
                launch.machine_type = state.shared_machine_type_for(architecture).cloned();
            }
            launch.suspends_with_host = definition.on_host_shutdown == OnHostShutdown::Suspend;
            launch.resumes_run = state.moves.suspended.get(&vm).copied();
            Some(launch)
        });
        let mut launch = launch.context(gone)?;
        inner.raft.read(|state| check_pools(state, inner.me, vm))?;
        launch.hardware.pci_groups = inner
            .raft
            .read(|state| pci_groups(state, inner.me, &definition))?;
        launch.hardware.cds = self.cds(vm, false).await?;
        // With a router, the router publishes the ports, and not the hypervisor.
        let router = inner.network.prepare(vm).await?;
        let mut cards = launch.network_cards.iter_mut();
        if let Some(router) = router
            && let Some(card) = cards.find(|card| card.lan.is_none())
        {
            card.router = Some(router);
            card.publish = Vec::new();
        }
        Ok(launch)
    }

    /// Waits until the state has this host's CPU. Before that, a VM with the CPU model `cluster` would get the host's
    /// own CPU instead of a model that all nodes share.
    async fn await_own_hypervisor(&self) -> anyhow::Result<()> {
        let known = self.await_state(|state| knows_cpu_of(state, self.inner.me));
        tokio::time::timeout(FIRST_REPORT_TIMEOUT, known)
            .await
            .context("this node has not reported its processor yet (see `blixard doctor`)")
    }

    /// Returns what the guest of a VM has got from this host, if the driver tells.
    pub async fn run_report(&self, vm: VmId) -> Option<RunReport> {
        let read = self.blocking(move |driver| driver.run_report(&vm.to_string()));
        read.await.ok()
    }

    /// Tells the cluster what a guest has got from this host, unless the state already has that report. Returns true if
    /// no further report is needed: the state already had it, and it cannot change during this run.
    pub(super) async fn report_run(&self, id: VmId) -> bool {
        let Some(mut report) = self.run_report(id).await else {
            return false;
        };
        // The report of a UEFI guest is never final: the size of its variables changes when the guest writes them.
        let is_final = report.uefi_bytes.is_none();
        let (is_known, has_reports) = self.inner.raft.read(|state| {
            let known = state.runs.reports.get(&id).cloned().unwrap_or_default();
            report.health = known.health;
            (known == report, state.level >= FeatureLevel::FOURTH)
        });
        if has_reports && !is_known {
            let node = self.inner.me;
            // After a failure, the next visit of the guest reports again.
            let _ = self.propose(Change::ReportRun { id, node, report }).await;
        }
        is_final && is_known
    }

    /// Tells the cluster the result of a container's health check, unless it knows.
    pub(super) async fn report_health(&self, id: VmId, health: WorkloadHealth) {
        let news = self.inner.raft.read(|state| {
            let mut report = state.runs.reports.get(&id).cloned().unwrap_or_default();
            if report.health == Some(health) || state.level < FeatureLevel::FOURTH {
                return None;
            }
            report.health = Some(health);
            Some(report)
        });
        if let Some(report) = news {
            let node = self.inner.me;
            // After a failure, the next visit of the guest reports again.
            let _ = self.propose(Change::ReportRun { id, node, report }).await;
        }
    }

    /// Describes the run of a guest that migrates here.
    pub async fn describe_arrival(
        &self,
        vm: VmId,
        migration: Migration,
        run: u64,
    ) -> anyhow::Result<Launch> {
        let mut launch = self
            .describe_run(
                vm,
                LaunchNumbers {
                    epoch: migration.from.epoch + 1,
                    run,
                    restarts: 0,
                },
            )
            .await?;
        launch.arrival = Some(migration.id.to_string());
        Ok(launch)
    }

    /// Returns true if the guest that was suspended in a run has continued, which the cluster may not know yet.
    pub(super) async fn has_resumed(&self, vm: VmId, suspended_run: u64) -> bool {
        let found = self.blocking(move |driver| driver.find(&vm.to_string()));
        found.await.is_some_and(|found| found.run > suspended_run)
    }

    /// Suspends a guest to disk. If that fails, the guest keeps running, and the cluster is told why.
    pub(super) async fn suspend(&self, vm: VmId, run: u64) -> anyhow::Result<()> {
        tracing::info!(%vm, "suspending a vm");
        let saved = self.blocking(move |driver| driver.migrator().suspend(&vm.to_string()));
        let Err(error) = saved.await else {
            return Ok(());
        };

        let reason = error.to_string().replace(char::is_control, " ");
        let reason = reason[..reason.floor_char_boundary(EVENT_REASON_BYTES_MAX)].to_owned();
        let change = Change::Move(MigrationChange::NotSuspended(vm, run, reason));
        // A rejection means that a user has stopped the VM meanwhile. Without an answer, the step is repeated.
        let _ = self.propose(change).await?;
        Err(error.into())
    }
}
