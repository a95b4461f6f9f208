//! Updates a container to another image, with a way back.
//!
//! ```text
//! stop  ->  snapshot  ->  new definition  ->  start  ->  wait until it works
//!              |               |                               |
//!              +---------------+                     the error names the command
//!      on a failure, the old version starts again    that restores the snapshot
//! ```
//!
//! A container that is stopped gets only the snapshot and the new definition.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{DefinedView, ErrorCode, PutDefinition, StopVm, VmView};
use blixard_core::limits::SNAPSHOTS_PER_VM_MAX;
use blixard_core::{
    Applies, ContainerSettings, Difference, ImageName, Power, SnapshotName, VmDefinition, VmName,
};
use blixard_runtime::clock;

use super::frontend::Frontend;
use super::references::IMAGE_LABEL;
use super::write::put;
use crate::cluster::ClusterClient;
use crate::error::{Failure, FailureKind};
use crate::operation::{Followed, check_success};
use crate::text::clean;
use crate::wait::{Goal, Readiness, TimeLimit, VmWait};

/// Time for which a workload without a health check has to keep running. Most that refuse their data or settings end
/// sooner.
const TRIAL_TIME: Duration = Duration::from_secs(5);

/// The planned update of a container.
#[derive(Debug)]
pub(super) struct Update {
    pub(super) old_image: ImageName,
    /// True if the VM is on. A node then refuses even the dry run of the update.
    pub(super) is_on: bool,
    difference: Difference,
    /// True if no label changes but the one that records the reference.
    keeps_labels: bool,
}

impl Update {
    /// Returns the update that gives a VM the definition `new`, or `None` if that is no update of a container.
    /// `declared` has the folders of `VOLUME` if the new image is known to be in a registry.
    ///
    /// # Errors
    /// When the node would refuse the update only after the VM has stopped.
    pub(super) async fn plan(
        cluster: &ClusterClient,
        old: &VmDefinition,
        new: &VmDefinition,
        declared: Option<&Vec<String>>,
    ) -> anyhow::Result<Option<Self>> {
        let own_project = cluster.in_project(Some(&new.name.project_name()));
        let old_image = own_project
            .patiently(async |client| client.image(&old.image).await)
            .await;
        let new_image = own_project
            .patiently(async |client| client.image(&new.image).await)
            .await;
        // In all other cases, the node's dry run has the answer.
        let Some(old_image) = old_image.ok().filter(|image| image.manifest.is_container()) else {
            return Ok(None);
        };
        let new_volumes = match (new_image, declared) {
            (Ok(image), _) if image.manifest.is_container() && image.id != old_image.id => {
                match declared {
                    Some(declared) if !image.manifest.lists_container_volumes() => declared.clone(),
                    _ => image.manifest.container_volumes(),
                }
            }
            (Err(_), Some(declared)) => declared.clone(),
            _ => return Ok(None),
        };

        let vm = cluster
            .patiently(async |client| client.vm(&new.name).await)
            .await?;
        if old.protect {
            let failure = Failure::new(
                FailureKind::Conflict,
                "it is locked, and an update replaces its root disk",
            );
            let next_step = format!(
                "run `blixard vm set {} --locked=off`; no VM was changed",
                vm.name
            );
            bail!(failure.code(ErrorCode::Protected).next_step(next_step));
        }
        if has_run(&vm) {
            check_data_is_on_volumes(&old.container, &old_image.manifest.container_volumes())?;
            // An import of release 0.4.0 lists no folders. The new version most likely declares the same ones.
            let lists_volumes = old_image.manifest.lists_container_volumes();
            let settings = if lists_volumes {
                &new.container
            } else {
                &old.container
            };
            check_data_is_on_volumes(settings, &new_volumes)?;
            check_room_for_snapshot(cluster, &vm.name).await?;
        }
        Ok(Self::of(old, new, &vm))
    }

    fn of(old: &VmDefinition, new: &VmDefinition, vm: &VmView) -> Option<Self> {
        let is_on = vm.desired.power == Power::On;
        let mut differences = old.differences(new).into_iter();
        let mut difference = differences.find(|difference| difference.property == "image")?;
        difference.applies = Applies::Now;
        let note = match (is_on, has_run(vm)) {
            (true, true) => "the VM stops for a snapshot, and starts with a new root disk",
            (false, true) => "after a snapshot, the root disk is replaced",
            (_, false) => "the VM has never run, so it needs no snapshot",
        };
        difference.note = Some(note.to_owned());

        let [old_labels, new_labels] = [old, new].map(|definition| {
            let mut labels = definition.labels.clone();
            labels.remove(IMAGE_LABEL);
            labels
        });
        Some(Self {
            old_image: old.image.clone(),
            is_on,
            difference,
            keeps_labels: old_labels == new_labels,
        })
    }

    /// Puts the change of the image first among the differences that a node has found.
    pub(super) fn describe(&self, differences: &mut Vec<Difference>) {
        differences.retain(|difference| match difference.property.as_str() {
            "image" => false,
            "labels" => !self.keeps_labels,
            _ => true,
        });
        differences.insert(0, self.difference.clone());
    }
}

fn has_run(vm: &VmView) -> bool {
    vm.node.is_some() && vm.observed_run > 0
}

async fn check_room_for_snapshot(cluster: &ClusterClient, name: &VmName) -> anyhow::Result<()> {
    let points = cluster
        .patiently(async |client| client.points(name).await)
        .await?;
    if points.snapshots.len() >= SNAPSHOTS_PER_VM_MAX {
        let reason =
            format!("it has {SNAPSHOTS_PER_VM_MAX} snapshots, and an update needs one more");
        let next_step = format!("delete one that `blixard vm snapshot list {name}` shows");
        bail!(
            Failure::new(FailureKind::Conflict, reason)
                .code(ErrorCode::LimitReached)
                .next_step(next_step)
        );
    }
    Ok(())
}

fn check_data_is_on_volumes(
    settings: &ContainerSettings,
    declared: &[String],
) -> Result<(), Failure> {
    let Some(folder) = declared.iter().find(|folder| !settings.is_mounted(folder)) else {
        return Ok(());
    };
    let reason = format!(
        "its data in {} is on the root disk, which an update replaces",
        clean(folder)
    );
    Err(Failure::new(FailureKind::Conflict, reason).next_step(
        "first mount a new volume there, with the old image, and restart the VM: the volume then gets that data",
    ))
}

/// Carries out the steps of the update of one VM.
pub(super) struct Updater<'a, F> {
    pub(super) cluster: &'a ClusterClient,
    pub(super) frontend: &'a F,
    pub(super) name: &'a VmName,
    pub(super) limit: TimeLimit,
}

impl<F: Frontend> Updater<'_, F> {
    /// Stops the VM, takes the snapshot, and writes the definition. Returns the node's answer, and true if the VM was on.
    /// `snapshot` gets the name of the snapshot once that exists.
    pub(super) async fn replace(
        &self,
        request: &PutDefinition,
        snapshot: &mut Option<SnapshotName>,
    ) -> anyhow::Result<(DefinedView, bool)> {
        let Self { cluster, name, .. } = *self;
        let vm = cluster
            .patiently(async |client| client.vm(name).await)
            .await?;
        let was_on = vm.desired.power == Power::On;

        let replaced = async {
            if was_on {
                let stop = StopVm::default();
                let stopping = cluster
                    .patiently(async |client| client.stop_vm(name, &stop).await)
                    .await?;
                self.wait(&stopping, Goal::Settled(stopping.desired))
                    .await?;
            }
            if has_run(&vm) {
                *snapshot = Some(self.take_snapshot().await?);
            }
            anyhow::Ok(put(cluster, request).await?)
        };
        match replaced.await {
            Ok(defined) => Ok((defined, was_on)),
            Err(error) if was_on => {
                let outcome = match cluster
                    .patiently(async |client| client.start_vm(name).await)
                    .await
                {
                    Ok(_) => "the update has stopped, and the VM starts again".to_owned(),
                    Err(_) => format!(
                        "the update has stopped, and the VM needs `blixard vm start {name}`"
                    ),
                };
                Err(error.context(outcome))
            }
            Err(error) => Err(error),
        }
    }

    async fn take_snapshot(&self) -> anyhow::Result<SnapshotName> {
        let Self { cluster, name, .. } = *self;
        let mut time =
            humantime::format_rfc3339_seconds(clock::system_time(clock::now())).to_string();
        time.retain(|character| character.is_ascii_digit() || character == 'T');
        let snapshot: SnapshotName = format!("before-update-{}", time.replace('T', "-")).parse()?;

        let job = cluster
            .patiently(async |client| client.create_snapshot(name, &snapshot).await)
            .await?;
        self.follow(Followed::Recorded(job.job.into())).await?;
        Ok(snapshot)
    }

    /// Waits for a snapshot or a restore. Their time grows with the volumes, so only the user ends this wait.
    pub(super) async fn follow(&self, operation: Followed) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let following = operation.follow(
            &cluster.client,
            None,
            |_| false,
            |progress| cluster.report(progress),
        );
        tokio::select! {
            ended = following => check_success(&ended?, FailureKind::WaitFailed)?,
            result = self.frontend.interruption() => {
                result?;
                bail!(Failure::new(FailureKind::Interrupted, "interrupted; `blixard operation list` shows what continues"));
            }
        };
        Ok(())
    }

    /// Starts the new version. With a `readiness`, also waits for it.
    ///
    /// # Errors
    /// When the new version fails. The next step is then the command that restores `snapshot`.
    pub(super) async fn start(
        &self,
        readiness: Option<Readiness>,
        snapshot: Option<&SnapshotName>,
    ) -> anyhow::Result<()> {
        let Self { cluster, name, .. } = *self;
        let started = async {
            let vm = cluster
                .patiently(async |client| client.start_vm(name).await)
                .await?;
            let Some(readiness) = readiness else {
                return Ok(());
            };
            let goal = Goal::Ready(vm.desired, readiness);
            self.wait(&vm, goal).await?;

            let reached = cluster
                .patiently(async |client| client.vm(name).await)
                .await?;
            if reached.options.health.is_none() {
                tokio::time::sleep(TRIAL_TIME).await;
                self.wait(&vm, goal).await?;
            }
            anyhow::Ok(())
        };
        let Err(error) = started.await else {
            return Ok(());
        };
        let Some(snapshot) = snapshot else {
            return Err(error);
        };

        let cause = error.downcast_ref::<Failure>();
        let kind = cause.map_or(FailureKind::WaitFailed, |failure| failure.kind);
        let reason = format!("{error:#}");
        // The caller names the VM.
        let reason = reason.trim_start_matches(&format!("VM {name}: "));
        let failure = Failure::new(kind, format!("with the new image, {reason}"));
        // `--restart` starts only a VM that was running, and this one may have failed for good.
        bail!(failure.next_step(format!(
            "`blixard vm logs {name}` shows its output. To go back, run \
             `blixard vm snapshot restore {name} {snapshot} --restart && blixard vm start {name}`, and put the old image into the file"
        )))
    }

    pub(super) async fn wait(&self, vm: &VmView, goal: Goal) -> anyhow::Result<()> {
        let wait = VmWait::within(vm, goal, self.limit);
        self.frontend.wait_for_vm(self.cluster, &wait).await
    }
}
