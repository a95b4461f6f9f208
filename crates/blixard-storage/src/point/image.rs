//! Finds the image on which a restore writes the root disk. A container's snapshot or backup may be from before an
//! update, and then needs the earlier image.

use std::io;
use std::sync::Arc;

use blixard_core::{ImageId, Job, JobKind, RestoreSource, State, StorageReport, VmId};
use blixard_repository::{Repository, Subject};

use super::work::{deleted, store_of_backup};
use crate::context::Context;

/// Returns the image below the disk that a job reads or writes. If a restore needs another image than the state has for
/// it, this first reports that image to the cluster, which makes this node fetch it.
pub(super) async fn choose(context: &Arc<Context>, vm: VmId, job: &Job) -> io::Result<ImageId> {
    let raft = &context.raft;
    let record = raft.read(|state| state.vms.get(&vm).cloned());
    let record = record.ok_or_else(deleted)?;
    let JobKind::Restore(source) = &job.task else {
        return Ok(record.image());
    };
    let image_in_state = raft.read(|state| state.image_of_restore(&record));
    // Only an update changes an image, and only a cluster with stamps can record another image for a restore.
    if !raft.read(|state| state.has_stamps() && state.is_container(&record)) {
        return Ok(image_in_state);
    }

    let source = source.clone();
    let needed = context.blocking(move |context| image_of_source(context, &source, image_in_state));
    let image = needed.await?;
    if image != image_in_state {
        raft.read(|state| state.check_can_use_image(&record, image))
            .map_err(|reason| io::Error::new(io::ErrorKind::InvalidInput, reason))?;
        let work = job.id;
        let report = StorageReport::ImageOfCopy { vm, work, image };
        if !context.runner.report(report).await {
            return Err(io::Error::other(
                "the cluster has not recorded the image of the point",
            ));
        }
        context.runner.catch_up().await;
    }
    Ok(image)
}

/// Returns the image below the root disk of a source. `image_in_state` is the one that the state has for the job. It blocks.
fn image_of_source(
    context: &Context,
    source: &RestoreSource,
    image_in_state: ImageId,
) -> io::Result<ImageId> {
    let raft = &context.raft;
    let manifest = match source {
        RestoreSource::Snapshot(of, point) => context.snapshots_of(*of)?.manifest(*point)?,
        RestoreSource::Backup(target, point) => {
            let target = raft.read(|state| state.target(target).cloned());
            let repository = Repository::open(&target.map_err(io::Error::other)?)?;
            store_of_backup(&repository, *point)?.manifest(*point)?
        }
        RestoreSource::Vm(original) => {
            let image = raft.read(|state| Some(state.vms.get(original)?.image()));
            return image.ok_or_else(deleted);
        }
        _ => return Ok(image_in_state),
    };

    let image = raft.read(|state| image_with_content(state, &manifest.vm, image_in_state));
    image.ok_or_else(|| {
        let text = "the image of the point was deleted: import that image again";
        io::Error::new(io::ErrorKind::InvalidInput, text)
    })
}

/// Returns an image with the content that a point needs: `preferred` if it has that content, otherwise any such image.
fn image_with_content(state: &State, subject: &Subject, preferred: ImageId) -> Option<ImageId> {
    match state.images.get(&preferred) {
        Some(image) if subject.has_image(&image.manifest) => Some(preferred),
        _ => Some(subject.image_in(state)?.id),
    }
}
