//! The encoding of the state in format 5, with the section that release 0.5.0 has added.

use blixard_core::{Change, DiskId, FeatureLevel, NodeId, State};

use super::{check, full_state};
use crate::generator::{by_node, vm_id};
use crate::{copies, disks};

#[test]
fn the_sections_of_level_5_keep_their_encoding() {
    let mut state = full_state();
    disks::raise_to(&mut state, FeatureLevel::FIFTH);
    let node = NodeId(1);
    let disk = DiskId::of_vm(vm_id(1));
    let has_disk = Change::ReportVmDisk {
        disk,
        node,
        epoch: 1,
        present: true,
    };

    // The last report leaves a stamp that the node has to read again.
    let stamp = copies::report_stamp(vm_id(1), node);
    for change in [has_disk.clone(), stamp, has_disk] {
        state.apply(&by_node(1, change)).unwrap();
    }
    assert!(state.head_of(disk).is_some());

    check("state_level_5", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}
