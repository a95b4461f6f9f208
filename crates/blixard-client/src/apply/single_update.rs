//! The update of one container without a file, as `blixard vm set --image` asks for it.

use anyhow::{Context, bail};
use blixard_api::{BeginOperation, DefinedView, PutDefinition, SnapshotRestore};
use blixard_core::{FeatureLevel, Power, SnapshotName, VmDefinition, VmPhase};

use super::frontend::Frontend;
use super::plan::has_level;
use super::update::{Update, Updater};
use super::write::put;
use crate::cluster::ClusterClient;
use crate::error::{Failure, FailureKind};
use crate::wait::{Goal, Readiness, TimeLimit};

/// Choices for the update of one container.
#[derive(Debug, Clone, Copy)]
pub struct UpdateOptions {
    /// Time for the stop, and for the new version to become healthy.
    pub limit: TimeLimit,
    /// True to restore the snapshot and the settings if the new version fails.
    pub rolls_back: bool,
}

/// Gives a container another image, after a snapshot. A VM that was on starts again, and must become healthy.
///
/// Returns `None`, and changes nothing, if the caller has to send the request itself.
pub async fn update_container(
    cluster: &ClusterClient,
    old: &VmDefinition,
    request: &PutDefinition,
    options: UpdateOptions,
    frontend: &impl Frontend,
) -> anyhow::Result<Option<(DefinedView, Option<SnapshotName>)>> {
    let name = &old.name;
    let planned = Update::plan(cluster, old, &request.definition, None).await;
    let Some(update) = planned.with_context(|| format!("VM {name} cannot be updated"))? else {
        return Ok(None);
    };
    // At an earlier level, an update deletes the snapshots of its VM.
    if !has_level(cluster, FeatureLevel::FIFTH).await? {
        if options.rolls_back {
            let failure = Failure::new(FailureKind::Conflict, "--rollback needs feature level 5");
            bail!(failure.next_step("`blixard cluster upgrade` shows which hosts are older"));
        }
        return Ok(None);
    }
    if options.rolls_back && old.volumes != request.definition.volumes {
        bail!(
            Failure::input("--rollback cannot undo a change of volumes")
                .next_step("change the volumes first")
        );
    }

    // No mistake in the request may cost a stop. A node accepts the new image only for a stopped VM.
    let mut trial = request.clone();
    trial.dry_run = true;
    if update.is_on {
        trial.definition.image = update.old_image.clone();
    }
    put(cluster, &trial).await?;

    // A job that has ended is still on, but must not run again.
    let vm = cluster
        .patiently(async |client| client.vm(name).await)
        .await?;
    let has_ended =
        vm.phase == VmPhase::Stopped.word() && vm.observed_run >= vm.desired.run && !vm.retrying;

    let updater = Updater {
        cluster,
        frontend,
        name,
        limit: options.limit,
    };
    let mut snapshot = None;
    let (mut defined, was_on) = updater.replace(request, &mut snapshot).await?;
    if was_on && !has_ended {
        // A guest without logins may have no agent that reports its health.
        let has_agent = request.definition.first_boot.login;
        let readiness = if has_agent {
            Readiness::Working
        } else {
            Readiness::Started
        };
        if let Err(error) = updater.start(Some(readiness), None).await {
            let Some(snapshot) = snapshot else {
                return Err(error);
            };
            return Err(updater
                .after_failure(old, &snapshot, options.rolls_back, error)
                .await);
        }
        defined.vm = Some(
            cluster
                .patiently(async |client| client.vm(name).await)
                .await?,
        );
    }
    Ok(Some((defined, snapshot)))
}

impl<F: Frontend> Updater<'_, F> {
    /// Returns the error for a wait that has not seen the new version work. With `rolls_back`, goes back first.
    async fn after_failure(
        &self,
        old: &VmDefinition,
        snapshot: &SnapshotName,
        rolls_back: bool,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let name = self.name;
        let way_back = format!(
            "`blixard vm snapshot restore {name} {snapshot} --restart && blixard vm start {name}` goes back"
        );
        let logs = format!("`blixard vm logs {name}` shows the output of the new version");

        // Ctrl-C, a lost connection and a stop by another user are no verdicts on the new version.
        let vm = self.cluster.client.vm(name).await;
        let is_on = vm.is_ok_and(|vm| vm.desired.power == Power::On);
        let kind = error.downcast_ref::<Failure>().map(|failure| failure.kind);
        if !is_on || kind != Some(FailureKind::WaitFailed) {
            return error.context(format!("VM {name} has the new image, and {way_back}"));
        }

        let (reason, next_step) = if !rolls_back {
            (
                format!("the new version does not work: {error:#}"),
                format!("{logs}; {way_back}"),
            )
        } else if let Err(second) = self.roll_back(old, snapshot).await {
            (
                format!(
                    "the new version does not work: {error:#}; the rollback has failed: {second:#}"
                ),
                way_back,
            )
        } else {
            (
                format!(
                    "VM {name} is back on its old image and data, because the new version does not work: {error:#}"
                ),
                logs,
            )
        };
        Failure::new(FailureKind::WaitFailed, reason)
            .next_step(next_step)
            .into()
    }

    async fn roll_back(&self, old: &VmDefinition, snapshot: &SnapshotName) -> anyhow::Result<()> {
        let Self { cluster, name, .. } = *self;

        // A restore keeps the definition, but the old version needs its old command, variables and files.
        let present = cluster
            .patiently(async |client| client.definition(name).await)
            .await?;
        let mut request = PutDefinition::new(present.definition.clone()).expecting(&present);
        request.definition.container = old.container.clone();
        request.definition.first_boot = old.first_boot.clone();
        request.definition.labels = old.labels.clone();
        put(cluster, &request).await?;

        let mut request = SnapshotRestore::new(name.clone(), snapshot.clone());
        request.restart = true;
        let request = BeginOperation::RestoreSnapshot(request);
        let begun = cluster
            .patiently(async |client| client.begin_operation(&request).await)
            .await?;
        self.follow(begun.id.into()).await?;

        // A restore leaves a VM stopped that has failed for good.
        let vm = cluster
            .patiently(async |client| client.start_vm(name).await)
            .await?;
        self.wait(&vm, Goal::Settled(vm.desired)).await
    }
}
