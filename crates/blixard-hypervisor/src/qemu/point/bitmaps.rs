//! Dirty bitmaps: QEMU's records of what a guest has written since a point.
//!
//! They are stored in the disk's file when QEMU ends. The bitmap of the receiver's point keeps recording until that
//! receiver names a newer one, so a point that fails loses nothing.

use std::io;

use super::Source;
use crate::point::{CHUNK_BYTES, Tracking};
use crate::qmp::Session;
use crate::qmp::commands::{
    Action, BlockDirtyBitmapRemove, NamedNode, QueryNamedBlockNodes, Transaction,
};

const PREFIX: &str = "blixard-";
/// Finest range that a bitmap for a replica marks.
const GRANULARITY_BYTES_MIN: u64 = 4096;
/// Bits of such a bitmap, which are 1 MiB. A disk of more than 32 GiB gets larger ranges.
const BITS_MAX: u64 = 8 << 20;

fn name_of(receiver: &str, mark: &str) -> String {
    format!("{PREFIX}{receiver}-{mark}")
}

/// Removes the bitmaps that are no longer needed, and returns the actions for the instant of a point.
///
/// A disk whose receiver has a usable bitmap gets a copy of it with the name `changes`.
pub(super) fn plan(
    monitor: &mut Session,
    sources: &mut [Source],
    tracking: Option<&Tracking>,
    changes: &str,
) -> io::Result<Vec<Action>> {
    let Some(Tracking {
        receiver,
        mark,
        since,
        receivers,
        is_replica,
        ..
    }) = tracking
    else {
        return Ok(Vec::new());
    };
    let old_of = |source: &Source| {
        since
            .get(&source.volume)
            .map(|mark| name_of(receiver, mark))
    };
    let is_obsolete = |node: &str, name: &str| match name
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.split_once('-'))
    {
        Some((own, _)) if own == receiver => sources
            .iter()
            .any(|source| source.node == node && old_of(source).as_deref() != Some(name)),
        Some((other, _)) => !receivers.is_empty() && !receivers.iter().any(|known| known == other),
        None => false,
    };
    let remaining = remove_from(monitor, is_obsolete)?;

    let mut actions = Vec::new();
    for source in sources {
        let add = |name: String, is_recording: bool| Action::BlockDirtyBitmapAdd {
            node: source.node.clone(),
            name,
            granularity: if *is_replica {
                fine_granularity(source.bytes)
            } else {
                CHUNK_BYTES
            },
            persistent: is_recording,
            disabled: !is_recording,
        };
        actions.push(add(name_of(receiver, mark), true));
        if let Some(old) =
            old_of(source).filter(|old| remaining.contains(&(source.node.clone(), old.clone())))
        {
            let node = source.node.clone();
            let target = changes.to_owned();
            actions.extend([
                add(target.clone(), false),
                Action::BlockDirtyBitmapMerge {
                    node,
                    target,
                    bitmaps: vec![old],
                },
            ]);
            source.changes = Some(changes.to_owned());
        }
    }
    Ok(actions)
}

fn fine_granularity(disk_bytes: u64) -> u64 {
    disk_bytes
        .div_ceil(BITS_MAX)
        .next_power_of_two()
        .clamp(GRANULARITY_BYTES_MIN, CHUNK_BYTES)
}

/// Returns true unless the node is an image, which is read-only and may have bitmaps of its maker.
fn is_own(node: &NamedNode) -> bool {
    ["disk", "volume"]
        .iter()
        .any(|own| node.node_name.starts_with(own))
}

/// Begins the record for a replica that has the present content of all disks. QEMU has not opened them for writing yet,
/// so it does not store this record.
pub(in crate::qemu) fn begin(monitor: &mut Session, receiver: &str, mark: &str) -> io::Result<()> {
    let add = |node: NamedNode| Action::BlockDirtyBitmapAdd {
        granularity: fine_granularity(node.image.virtual_size),
        node: node.node_name,
        name: name_of(receiver, mark),
        persistent: false,
        disabled: false,
    };
    let actions = monitor
        .execute(&QueryNamedBlockNodes { flat: true })?
        .into_iter()
        .filter(is_own)
        .map(add)
        .collect();
    monitor.execute(&Transaction { actions }).map(drop)
}

/// Removes the selected bitmaps of all disks, and those that a killed QEMU has left unusable: a disk with one of them
/// cannot grow.
pub(in crate::qemu) fn remove(
    monitor: &mut Session,
    is_selected: impl Fn(&str) -> bool,
) -> io::Result<()> {
    remove_from(monitor, |_, name| is_selected(name)).map(drop)
}

/// Returns the nodes and names of the bitmaps that remain.
fn remove_from(
    monitor: &mut Session,
    is_selected: impl Fn(&str, &str) -> bool,
) -> io::Result<Vec<(String, String)>> {
    let mut remaining = Vec::new();
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    for node in nodes.into_iter().filter(is_own) {
        for (name, is_unusable) in node
            .dirty_bitmaps
            .into_iter()
            .filter_map(|it| Some((it.name?, it.inconsistent)))
        {
            if is_unusable || is_selected(&node.node_name, &name) {
                monitor.execute(&BlockDirtyBitmapRemove {
                    node: node.node_name.clone(),
                    name,
                })?;
            } else {
                remaining.push((node.node_name.clone(), name));
            }
        }
    }
    Ok(remaining)
}

/// Returns the bytes that the bitmaps of a receiver's point mark on all disks, unless there is no such bitmap.
pub(in crate::qemu) fn marked_bytes(
    monitor: &mut Session,
    receiver: &str,
    mark: &str,
) -> Option<u64> {
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true }).ok()?;
    let name = Some(name_of(receiver, mark));
    let own = nodes
        .into_iter()
        .flat_map(|node| node.dirty_bitmaps)
        .filter(|it| it.name == name && !it.inconsistent);
    own.map(|bitmap| bitmap.count).reduce(u64::saturating_add)
}
