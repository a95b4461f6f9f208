//! Begins operations in a cluster below feature level 4, which keeps no records of them. The commands of release 0.3.0
//! have to work there too, so this module uses the routes of that release, and takes the steps that such a cluster does not.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{
    BeginDetach, BeginOperation, Client, ClientError, JobView, Migrate, RestoreBackup, VolumeState,
    VolumeView,
};
pub(in crate::commands) use blixard_client::internal::ReleasedWork;
use blixard_core::{PlannedMigration, VmName};

use super::follow::{Followed, Follower};
use crate::failure::{Exit, Failure};
use crate::support::progress::NodeBar;
use crate::support::{interrupt, output};

/// Begins the restore of a stopped VM. `refusal` is the cluster's answer to the operation.
pub(super) async fn begin_restore(
    client: &Client,
    request: &BeginOperation,
    refusal: ClientError,
) -> anyhow::Result<JobView> {
    match request {
        BeginOperation::RestoreSnapshot(wanted) if !wanted.restart => Ok(client
            .restore_snapshot(&wanted.vm, &wanted.snapshot)
            .await?),
        BeginOperation::RestoreBackup(wanted) if wanted.take_over => {
            Err(anyhow::Error::from(refusal).context("use --take-over"))
        }
        BeginOperation::RestoreBackup(wanted) if !wanted.restart => {
            let bar = NodeBar::start("image");
            let show = |progress: &blixard_api::ProgressView| bar.show(progress);
            let imported = client.import_backup_image(&wanted.target, wanted.backup, &show);
            imported.await?;

            let mut restore = RestoreBackup::default();
            restore.name.clone_from(&wanted.name);
            let begun = client.restore_backup(&wanted.target, wanted.backup, &restore);
            Ok(begun.await?)
        }
        _ => Err(anyhow::Error::from(refusal).context("use --restart")),
    }
}

pub(in crate::commands) async fn begin_detach(
    client: &Client,
    request: &BeginDetach,
    volume: &VolumeView,
    vm: &VmName,
) -> anyhow::Result<Followed> {
    let name = &request.volume;
    let is_in_guest = matches!(volume.state, VolumeState::Attached | VolumeState::Detaching);
    if is_in_guest && !request.force {
        let mounts = client.mounts(vm, name).await?;
        mounts
            .check_unmounted(vm, name)
            .map_err(ClientError::from)?;
    }

    crate::commands::vm::set::edit(client, vm, |definition| {
        definition.volumes.retain(|listed| listed != name);
        Ok(())
    })
    .await?;
    if is_in_guest && request.force {
        client.unplug(vm, name).await.map_err(|error| {
            anyhow::Error::from(error).context(format!(
                "VM {vm} no longer lists volume {name}, but still has it until its node answers or it fails over"
            ))
        })?;
    }
    Ok(Followed::Released(None, ReleasedWork::Detach(name.clone())))
}

/// Makes the migrations of a rebalancing, one after the other.
pub(in crate::commands) async fn rebalance(
    follower: &mut Follower,
    plan: &[PlannedMigration],
    pace: Duration,
) -> anyhow::Result<()> {
    let migrations = plan.iter().filter(|line| line.to.is_some());
    for (index, line) in migrations.enumerate() {
        if index > 0 {
            let interrupted = Failure::new(Exit::Interrupted, "interrupted");
            if follower.was_interrupted {
                bail!(interrupted);
            }
            tokio::select! {
                () = tokio::time::sleep(pace) => {}
                () = interrupt::listen()? => bail!(interrupted),
            }
        }

        let vm: VmName = line.name.parse()?;
        let mut request = Migrate::default();
        request.to = line.to;
        let begun = follower.client().migrate(&vm, &request).await?;
        let followed = Followed::Released(None, ReleasedWork::Migration(vm, begun));
        let view = follower.until_success(&followed).await?;
        output::note(&format!("done: {}", output::sentence(&view.description)));
    }

    let staying = plan.iter().filter(|line| line.to.is_none());
    let staying = Vec::from_iter(staying.map(|line| &line.name));
    if !staying.is_empty() {
        let names = output::list(staying);
        let message = format!("placement rules are still broken by {names}");
        let failure = Failure::new(Exit::WaitFailed, message);
        bail!(failure.next_step("remove the reasons above, and run the command again"));
    }
    Ok(())
}
