//! Requests about snapshots, clones and backups. [`ClientError`] describes the errors of all of them.

use anyhow::anyhow;
use blixard_core::{
    Backup, BackupTarget, PointId, SnapshotName, TargetLimit, TargetName, VmName, VolumeName,
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::Method;

use super::{Client, ClientError, bytes_of, lines_of};
use crate::views::{
    AttachPoint, AttachmentView, BackupFilter, BackupLine, CloneVm, CreateBackup, JobView,
    PointsView, ProbeView, ProgressView, RestoreBackup, TargetKeyView, TargetView,
};

/// Receiver of the progress of long work.
type OnProgress<'a> = &'a (dyn Fn(&ProgressView) + Sync);

fn query(filter: &BackupFilter) -> String {
    let mut parameters = Vec::new();
    if let Some(vm) = &filter.vm {
        parameters.push(format!("vm={vm}"));
    }
    if let Some(id) = filter.backup {
        parameters.push(format!("backup={id}"));
    }
    parameters.join("&")
}

impl Client {
    /// Cancels the snapshots and backups of a VM that are in progress.
    pub async fn cancel_jobs(&self, vm: &VmName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/vms/{vm}/jobs"), None::<&()>)
            .await
    }

    /// Returns the snapshots and jobs of a VM.
    pub async fn points(&self, vm: &VmName) -> Result<PointsView, ClientError> {
        self.get(&format!("/v1/vms/{vm}/points")).await
    }

    /// Asks the node of a VM for the progress of its job.
    pub async fn job_progress(&self, vm: &VmName) -> Result<ProgressView, ClientError> {
        self.get(&format!("/v1/vms/{vm}/progress")).await
    }

    /// Asks the node of a VM for the snapshots and backups that its guest has.
    pub async fn attachments(&self, vm: &VmName) -> Result<Vec<AttachmentView>, ClientError> {
        self.get(&format!("/v1/vms/{vm}/attachments")).await
    }

    /// Begins to give a running guest the disks of a snapshot or backup.
    pub async fn attach_point(
        &self,
        vm: &VmName,
        request: &AttachPoint,
    ) -> Result<AttachmentView, ClientError> {
        let path = format!("/v1/vms/{vm}/attachments");
        self.call(Method::POST, &path, Some(request)).await
    }

    /// Begins to take the disks of a snapshot or backup from the guest.
    pub async fn detach_point(&self, vm: &VmName, point: PointId) -> Result<(), ClientError> {
        let path = format!("/v1/vms/{vm}/attachments/{point}");
        self.call(Method::DELETE, &path, None::<&()>).await
    }

    /// Begins a snapshot.
    pub async fn create_snapshot(
        &self,
        vm: &VmName,
        name: &SnapshotName,
    ) -> Result<JobView, ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/vms/{vm}/snapshots/{name}"),
            None::<&()>,
        )
        .await
    }

    /// Deletes a snapshot. The job frees its space.
    pub async fn delete_snapshot(
        &self,
        vm: &VmName,
        name: &SnapshotName,
    ) -> Result<JobView, ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/vms/{vm}/snapshots/{name}"),
            None::<&()>,
        )
        .await
    }

    /// Begins to replace the disk of a stopped VM by a snapshot.
    pub async fn restore_snapshot(
        &self,
        vm: &VmName,
        name: &SnapshotName,
    ) -> Result<JobView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{vm}/snapshots/{name}/restore"),
            None::<&()>,
        )
        .await
    }

    /// Creates a stopped copy of a VM on the same node. The job makes its disk.
    pub async fn clone_vm(&self, vm: &VmName, request: &CloneVm) -> Result<JobView, ClientError> {
        self.call(Method::POST, &format!("/v1/vms/{vm}/clone"), Some(request))
            .await
    }

    /// Returns the parts of a VM's disk or volume that differ from its image, in the frames that `docs/internals/protocols.md` describes.
    pub async fn export_disk(
        &self,
        vm: &VmName,
        snapshot: Option<&SnapshotName>,
        volume: Option<&VolumeName>,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + use<>, ClientError> {
        let mut parameters = Vec::new();
        if let Some(snapshot) = snapshot {
            parameters.push(format!("snapshot={snapshot}"));
        }
        if let Some(volume) = volume {
            parameters.push(format!("volume={volume}"));
        }
        let query = parameters.join("&");
        self.stream(&format!("/v1/vms/{vm}/disk?{query}")).await
    }

    /// Like `export_disk`, for the root disk in a snapshot from before an update of the VM's image. `image` is the
    /// earlier image, which the snapshot names.
    pub async fn export_snapshot_on(
        &self,
        vm: &VmName,
        snapshot: &SnapshotName,
        image: &blixard_core::ImageName,
    ) -> Result<impl Stream<Item = std::io::Result<Bytes>> + use<>, ClientError> {
        let path = format!("/v1/vms/{vm}/disk?snapshot={snapshot}&image={image}");
        self.stream(&path).await
    }

    /// Lists the targets for backups.
    pub async fn targets(&self) -> Result<Vec<TargetView>, ClientError> {
        self.get("/v1/targets").await
    }

    /// Adds a target, and creates its repository unless it has one.
    pub async fn add_target(
        &self,
        name: &TargetName,
        target: &BackupTarget,
    ) -> Result<(), ClientError> {
        self.call(Method::PUT, &format!("/v1/targets/{name}"), Some(target))
            .await
    }

    /// Sets or removes the rate limit of a target. It also applies to running backups.
    pub async fn limit_target(
        &self,
        name: &TargetName,
        limit: Option<TargetLimit>,
    ) -> Result<(), ClientError> {
        let method = if limit.is_some() {
            Method::PUT
        } else {
            Method::DELETE
        };
        self.call(method, &format!("/v1/targets/{name}/limit"), limit.as_ref())
            .await
    }

    /// Has a node write and delete an object on a target.
    pub async fn probe_target(&self, name: &TargetName) -> Result<ProbeView, ClientError> {
        let path = format!("/v1/targets/{name}/probe");
        self.call(Method::POST, &path, None::<&()>).await
    }

    /// Returns the key that encrypts the backups on a target.
    pub async fn target_key(&self, name: &TargetName) -> Result<TargetKeyView, ClientError> {
        self.get(&format!("/v1/targets/{name}/key")).await
    }

    /// Removes a target from the cluster. Its backups stay.
    pub async fn remove_target(&self, name: &TargetName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/targets/{name}"), None::<&()>)
            .await
    }

    /// Begins a backup.
    pub async fn create_backup(
        &self,
        vm: &VmName,
        request: &CreateBackup,
    ) -> Result<JobView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{vm}/backups"),
            Some(request),
        )
        .await
    }

    /// Lists the backups on a target.
    pub async fn backups(
        &self,
        target: &TargetName,
        filter: &BackupFilter,
    ) -> Result<Vec<Backup>, ClientError> {
        self.backup_lines(
            Method::GET,
            &format!("/v1/targets/{target}/backups?{}", query(filter)),
            &|_| (),
        )
        .await
    }

    /// Has a node read all content of some backups. Returns them with their damage.
    pub async fn verify_backups(
        &self,
        target: &TargetName,
        filter: &BackupFilter,
        on_progress: OnProgress<'_>,
    ) -> Result<Vec<Backup>, ClientError> {
        self.backup_lines(
            Method::POST,
            &format!("/v1/targets/{target}/verify?{}", query(filter)),
            on_progress,
        )
        .await
    }

    /// Imports the image of a backup, unless the cluster has one with that content.
    pub async fn import_backup_image(
        &self,
        target: &TargetName,
        backup: PointId,
        on_progress: OnProgress<'_>,
    ) -> Result<(), ClientError> {
        let path = format!("/v1/targets/{target}/backups/{backup}/image");
        self.backup_lines(Method::POST, &path, on_progress)
            .await
            .map(drop)
    }

    /// Begins to restore a backup whose image the cluster has.
    pub async fn restore_backup(
        &self,
        target: &TargetName,
        backup: PointId,
        request: &RestoreBackup,
    ) -> Result<JobView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/targets/{target}/backups/{backup}/restore"),
            Some(request),
        )
        .await
    }

    /// Deletes a backup. With `force`, it may be the backup of another cluster. Returns a job if the node of the
    /// backup's VM carries out the deletion.
    pub async fn delete_backup(
        &self,
        target: &TargetName,
        backup: PointId,
        force: bool,
    ) -> Result<Option<JobView>, ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/targets/{target}/backups/{backup}?force={force}"),
            None::<&()>,
        )
        .await
    }

    async fn backup_lines(
        &self,
        method: Method,
        path: &str,
        on_progress: OnProgress<'_>,
    ) -> Result<Vec<Backup>, ClientError> {
        let answer = self.send_without_body(method, path).await?;
        let mut lines = lines_of::<BackupLine>(bytes_of(answer), "backups");

        let mut backups = Vec::new();
        while let Some(line) = lines.next().await {
            let line = line.map_err(ClientError::Lost)?;
            if let Some(progress) = &line.progress {
                on_progress(progress);
            }
            backups.extend(line.backup);
            if line.is_last {
                return match line.failure {
                    Some(fault) => Err(fault.into()),
                    None => Ok(backups),
                };
            }
        }
        Err(ClientError::Lost(anyhow!("its last line is missing")))
    }
}
