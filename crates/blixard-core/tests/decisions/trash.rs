//! Commands of feature level 4, for the tests of encodings and properties. `lost_copies.rs` tests what they do.

use blixard_core::{
    Change, DiskId, DiskOwner, GuestHalt, Mebibytes, NodeId, Observed, Phase, PointId, Promotion,
    Restoration, TrashChange, UnixMs, VmId, VolumeDefinition,
};
use proptest::prelude::*;

use crate::storage::{disk, name};

fn restoration(disk: DiskId, node: NodeId) -> Restoration {
    let entry = Promotion::new(PointId([disk.0[0]; 8]), node);
    Restoration::new(disk, entry, UnixMs(7))
}

/// Returns the restore of a volume, which is either created or replaced on its node.
pub(crate) fn restore_volume(number: u8, node: NodeId, is_deleted: bool) -> Change {
    let mut restoration = restoration(disk(number), node);
    if is_deleted {
        let definition = VolumeDefinition::new(name(number), Mebibytes(8));
        restoration.owner = Some(DiskOwner::Volume(definition, name(number)));
    } else {
        restoration.from = Some(node);
    }
    Change::Trash(TrashChange::Restore(Box::new(restoration)))
}

pub(crate) fn report_halt(id: VmId, node: NodeId) -> Change {
    let phase = Phase::Failed {
        reason: "it is paused".to_owned(),
        retrying: true,
    };
    Change::ReportHalt {
        id,
        node,
        observed: Observed {
            epoch: 1,
            run: 2,
            phase,
            since: UnixMs(7),
            restarts: 3,
        },
        halt: GuestHalt::Paused,
    }
}

pub(crate) fn any_change(
    vm: impl Strategy<Value = VmId>,
    node: impl Strategy<Value = NodeId>,
) -> impl Strategy<Value = Change> {
    (vm, node, 0_u8..3, 0_u8..7).prop_map(|(vm, node, number, kind)| match kind {
        0 => Change::Trash(TrashChange::PurgeVm(vm, None)),
        1 => Change::Trash(TrashChange::PurgeVolume(disk(number))),
        2 => Change::Trash(TrashChange::Empty(None)),
        3 | 4 => restore_volume(number, node, kind == 3),
        _ => {
            let mut restoration = restoration(DiskId::of_vm(vm), node);
            restoration.from = (number > 0).then_some(NodeId(number.into()));
            restoration.volumes = vec![disk(number)];
            Change::Trash(TrashChange::Restore(Box::new(restoration)))
        }
    })
}
