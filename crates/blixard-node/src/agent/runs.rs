//! Completes the launch of a guest that starts on this host or moves to it, and suspends guests.

use anyhow::Context;
use blixard_core::limits::EVENT_REASON_BYTES_MAX;
use blixard_core::{Actor, Change, Command, Migration, MoveChange, OnHostShutdown, VmId};
use blixard_hypervisor::{GuestError, Launch};
use blixard_runtime::clock;

use super::Agent;
use super::launch::{LaunchNumbers, describe, image_files};

impl Agent {
    /// Describes a run with all that depends on this host, and prepares its network.
    pub(super) async fn describe_run(
        &self,
        vm: VmId,
        numbers: LaunchNumbers,
    ) -> anyhow::Result<Launch> {
        let (inner, gone) = (&self.inner, "the vm no longer exists");
        let found = inner.raft.read(|state| {
            state
                .vms
                .get(&vm)
                .map(|record| (record.image(), state.definition(record).into_owned()))
        });
        let (image, definition) = found.context(gone)?;
        let manifest = inner
            .raft
            .read(|state| state.images.get(&image).map(|image| image.manifest.clone()));
        let manifest = manifest.context("the image is no longer in the catalog")?;
        let files = image_files(&inner.images, &inner.disks, vm, &definition, &manifest).await?;

        let launch = inner.raft.read(|state| {
            let mut launch = describe(state, vm, numbers, files)?;
            launch.lease = state
                .availability
                .protections
                .get(&vm)
                .map(|it| inner.permit.terms(it.number));
            launch.cpu_model = state.cpu_model_on(inner.me, &definition);
            launch.machine_type = state
                .moves
                .hypervisors
                .get(&inner.me)
                .and(state.shared_machine_type())
                .cloned();
            launch.suspends_with_host = definition.on_host_shutdown == OnHostShutdown::Suspend;
            launch.resumes_run = state.moves.suspended.get(&vm).copied();
            Some(launch)
        });
        let mut launch = launch.context(gone)?;
        launch.hardware.cds = self.cds(vm, false).await?;
        if let (Some(router), Some(card)) = (
            inner.network.prepare(vm).await?,
            launch
                .network_cards
                .iter_mut()
                .find(|card| card.lan.is_none()),
        ) {
            (card.router, card.publish) = (Some(router), Vec::new());
        }
        Ok(launch)
    }

    /// Describes the run of a guest that moves here.
    pub(crate) async fn describe_arrival(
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

    /// Saves a guest, or tells the cluster why it runs on.
    pub(super) async fn suspend(&self, vm: VmId, run: u64) -> anyhow::Result<()> {
        tracing::info!(%vm, "suspending a vm");
        let saved = self.blocking(move |driver| {
            driver
                .migrator()
                .ok_or(GuestError::Unsupported)?
                .suspend(&vm.to_string())
        });
        let Err(error) = saved.await else {
            return Ok(());
        };

        let reason = error.to_string().replace(char::is_control, " ");
        let reason = reason[..reason.floor_char_boundary(EVENT_REASON_BYTES_MAX)].to_owned();
        let change = Change::Move(MoveChange::NotSuspended(vm, run, reason));
        // A rejection means that a user has stopped the VM meanwhile. Without an answer, the order is repeated.
        let _ = self
            .inner
            .raft
            .propose(&Command {
                request: None,
                at: clock::now(),
                by: Actor::Node(self.inner.me),
                change,
            })
            .await?;
        Err(error.into())
    }
}
