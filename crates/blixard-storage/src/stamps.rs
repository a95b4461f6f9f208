//! Reports the stamps of this node's own disks, and describes its copies of a VM for a recovery.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent::pools::DISK_FILE;
use blixard_agent::stamps;
use blixard_consensus::runner::Repeat;
use blixard_core::copies::{CopyContent, CopyPlace, FoundCopy};
use blixard_core::stamp::StampReport;
use blixard_core::steps::PointInfo;
use blixard_core::{DiskId, EntryId};

use crate::context::Context;

/// Wait before a disk that got no stamp is checked again: the disk has no file, is not on this node or is being
/// replaced, or the cluster has no stamps yet. The wait is long, because the drivers of tests have no files at all.
const NO_FILE_WAIT: Duration = Duration::from_secs(60);

/// Gives an own disk the stamp for its present use, and tells the cluster.
pub(crate) async fn update(context: &Arc<Context>, disk: DiskId) -> io::Result<Repeat> {
    let report = context.blocking(move |context| context.stamps.update(disk));
    let Some(report) = report.await? else {
        return Ok(Repeat::After(NO_FILE_WAIT));
    };

    // The node checks an outdated disk repeatedly, because the pool with the current content may yet be mounted. The
    // cluster needs that report only once.
    let is_known = matches!(report, StampReport::Outdated(_))
        && context.raft.read(|state| state.is_outdated(disk));
    if !is_known {
        context.stamps.report(report).await;
    }
    // The runner repeats the step with backoff while the step is needed. That also retries a report that has failed.
    Ok(Repeat::Later)
}

/// Describes all copies that this node has of some disks. It blocks.
///
/// The first of `disks` is the VM's own disk, or a volume if the own disk is not made yet. Among this node's own disks,
/// a failed pool is an error only for that first disk.
pub(crate) fn copies_of(context: &Context, disks: &[DiskId]) -> io::Result<Vec<FoundCopy>> {
    let me = context.me;
    let mut found = Vec::new();
    let own = own_disks(context, disks).map_err(|error| error.to_string());
    found.push(FoundCopy {
        place: CopyPlace::Disk(me),
        content: own,
    });

    let place = CopyPlace::Replica(me);
    match replicas(context, disks) {
        Ok(contents) => found.extend(contents.into_iter().map(|content| FoundCopy {
            place: place.clone(),
            content: Ok(content),
        })),
        Err(error) => found.push(FoundCopy {
            place,
            content: Err(error.to_string()),
        }),
    }

    for (entry, content) in trashed(context, disks)? {
        let place = CopyPlace::Trash(me, entry);
        found.push(FoundCopy { place, content });
    }
    Ok(found)
}

fn own_disks(context: &Context, disks: &[DiskId]) -> io::Result<CopyContent> {
    let mut content = CopyContent::default();
    for disk in disks.iter().copied() {
        let folder = context.stamps.folder_of(disk);
        match context.pools.exists(&folder.join(DISK_FILE)) {
            Ok(true) => {}
            Ok(false) => continue,
            // The VM's own disk is of use without a volume whose pool has failed.
            Err(_) if disks.first() != Some(&disk) => continue,
            Err(error) => return Err(error),
        }
        let is_own = context.raft.read(|state| {
            state.node_of_disk(disk) == Some(context.me)
                && !state.storage.promotions.contains_key(&disk)
        });
        if !is_own {
            return Err(io::Error::other(
                "the node is still saving its earlier disks: try again in a moment",
            ));
        }

        let stamp = stamps::read_in(&context.pools, &folder)?.stamp().cloned();
        content.at = content.at.or(stamp.as_ref().map(|stamp| stamp.at()));
        content.disks.insert(disk, stamp);
    }
    Ok(content)
}

/// Describes the replicas of some disks. Those of one instant form one copy.
fn replicas(context: &Context, disks: &[DiskId]) -> io::Result<Vec<CopyContent>> {
    let mut by_point: Vec<(PointInfo, CopyContent)> = Vec::new();
    for disk in disks.iter().copied() {
        let Some(mut copy) = context.files.copy_of(disk)? else {
            continue;
        };
        let point = copy.point;
        copy.stamp = context
            .raft
            .read(|state| state.stamp_for_recovery(context.me, &copy));
        match by_point.iter_mut().find(|(other, _)| *other == point) {
            Some((_, content)) => drop(content.disks.insert(disk, copy.stamp)),
            None => {
                let group = context.raft.read(|state| state.group_id_of(disk));
                let content = CopyContent {
                    at: Some(context.confirmations.apply(group, point).at),
                    disks: [(disk, copy.stamp)].into(),
                    version: point.version,
                };
                by_point.push((point, content));
            }
        }
    }
    Ok(by_point.into_iter().map(|(_, content)| content).collect())
}

fn trashed(
    context: &Context,
    disks: &[DiskId],
) -> io::Result<BTreeMap<EntryId, Result<CopyContent, String>>> {
    let mut entries = BTreeMap::new();
    for item in context.trash.items_with(disks)? {
        let entry = entries.entry(item.entry).or_insert_with(|| {
            Ok(CopyContent {
                at: Some(item.content_at),
                ..CopyContent::default()
            })
        });
        match (context.trash.stamp_of(&item), entry) {
            (Ok(stamp), Ok(content)) => drop(content.disks.insert(item.disk, stamp)),
            (Err(error), entry) => *entry = Err(error.to_string()),
            (Ok(_), Err(_)) => {}
        }
    }
    Ok(entries)
}
