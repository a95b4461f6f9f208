//! Examples and generators of the commands about stamps and recoveries.

use blixard_core::copies::{Occasion, Recovery, RecoverySource, VolumeSource};
use blixard_core::stamp::StampReport;
use blixard_core::{
    Actor, BootId, BranchId, Change, DiskId, EntryId, NodeId, OperationChange, OperationId,
    RestoreSource, Stamp, State, UnixMs, VmId,
};
use proptest::prelude::*;

use crate::points::{id, nas};
use crate::storage::disk;

/// Returns the stamp of a disk after this number of restores.
fn stamp(disk: DiskId, restores: u8) -> Stamp {
    let state = State::default();
    let occasion = |number| Occasion {
        branch: BranchId([number; 8]),
        boot: BootId([1; 16]),
        at: UnixMs(1_700_000_000_000),
    };

    let image = crate::containers::container(1).id;
    let mut stamp = state.stamp_of_restore(disk, None, None, image, occasion(1));
    for number in 0..restores {
        let replaced = stamp.at_end_of_branch();
        let occasion = occasion(2 + number);
        stamp = state.stamp_of_restore(disk, Some(&stamp), Some(&replaced), image, occasion);
    }
    stamp
}

/// Returns the report of a stamp in which each field has content.
pub(crate) fn report_stamp(vm: VmId, node: NodeId) -> Change {
    let report = StampReport::Current(stamp(DiskId::of_vm(vm), 1));
    Change::ReportStamp(node, Box::new(report))
}

fn recovery(vm: VmId, node: NodeId, source: RecoverySource) -> Recovery {
    Recovery {
        vm,
        epoch: 1,
        source,
        node,
        point_at: UnixMs(7),
        volumes: [].into(),
        starts: true,
    }
}

/// Returns a recovery that has each origin of a volume.
pub(crate) fn recover(vm: VmId, node: NodeId) -> Change {
    let backup = RecoverySource::Point(RestoreSource::Backup(nas(), id(1)));
    let mut recovery = recovery(vm, node, backup);
    recovery.volumes.extend([
        (disk(1), VolumeSource::SameCopy),
        (disk(2), VolumeSource::Replica(node)),
        (disk(3), VolumeSource::Detached),
    ]);
    let change = OperationChange::Recover(Box::new(recovery));
    Change::Operation(OperationId([5; 8]), change)
}

pub(crate) fn any_report(
    vm: impl Strategy<Value = VmId>,
    node: impl Strategy<Value = NodeId>,
) -> impl Strategy<Value = Change> {
    (vm, node, 0_u8..3, any::<bool>()).prop_map(|(vm, node, restores, is_current)| {
        let stamp = stamp(DiskId::of_vm(vm), restores);
        let report = if is_current {
            StampReport::Current(stamp)
        } else {
            StampReport::Outdated(stamp)
        };
        Change::ReportStamp(node, Box::new(report))
    })
}

pub(crate) fn any_recovery(
    vm: impl Strategy<Value = VmId>,
    node: impl Strategy<Value = NodeId>,
) -> impl Strategy<Value = Change> {
    (vm, node, 0_u8..6, any::<u8>()).prop_map(|(vm, node, kind, byte)| {
        let source = match kind {
            0 => RecoverySource::Disk,
            1 => RecoverySource::Replica,
            2 => RecoverySource::Trash(EntryId([byte; 8])),
            3 => RecoverySource::Point(RestoreSource::Backup(nas(), id(1))),
            4 => RecoverySource::Point(RestoreSource::Snapshot(vm, id(0))),
            _ => RecoverySource::Point(RestoreSource::Empty),
        };
        let mut recovery = recovery(vm, node, source);
        let volume_source = match byte % 3 {
            0 => VolumeSource::SameCopy,
            1 => VolumeSource::Replica(node),
            _ => VolumeSource::Detached,
        };
        recovery.volumes.insert(disk(1), volume_source);
        let change = OperationChange::Recover(Box::new(recovery));
        Change::Operation(OperationId([byte; 8]), change)
    })
}

/// Turns a report into one about a disk that a node has.
pub(crate) fn adapt_report(
    node: &mut NodeId,
    report: &mut StampReport,
    by: &mut Actor,
    state: &State,
) {
    let (StampReport::Current(reported) | StampReport::Outdated(reported)) = report;
    for disk in state.disks.keys().chain(state.storage.volumes.keys()) {
        if let Some(own) = state.node_of_disk(*disk)
            && state.is_settled_on(*disk, own)
        {
            *reported = stamp(*disk, reported.order().0 as u8 - 1);
            *node = own;
            break;
        }
    }
    *by = Actor::Node(*node);
}

/// Turns a recovery into one that names a VM as it is now.
pub(crate) fn adapt_recovery(recovery: &mut Recovery, state: &State) {
    let Some(vm) = state.vms.values().next() else {
        return;
    };
    recovery.vm = vm.id;
    recovery.epoch = vm.epoch;
    let volumes = Vec::from_iter(state.volumes_of(vm.id).map(|(disk, _)| disk));
    recovery.volumes.retain(|disk, _| volumes.contains(disk));
}
