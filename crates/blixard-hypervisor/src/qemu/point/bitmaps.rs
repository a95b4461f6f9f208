//! Dirty bitmaps: QEMU's records of what a guest has written since a point.
//!
//! The bitmaps are stored in the disk's file when QEMU ends. The bitmap of the point that a receiver has keeps
//! recording until the receiver names a newer point in `Tracking::since`. So a point that fails loses nothing.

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
/// Most bits of a bitmap for a replica, which take 1 MiB. So on a disk of more than 32 GiB, each bit marks a larger
/// range.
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
    let Some(tracking) = tracking else {
        return Ok(Vec::new());
    };
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    let remaining = remove_obsolete(monitor, &nodes, sources, tracking)?;

    let mut actions = Vec::new();
    for source in sources {
        actions.push(add_record(source, tracking));
        if let Some(old) = old_name(source, tracking)
            && remaining.contains(&(source.node.clone(), old.clone()))
        {
            let node = source.node.clone();
            let target = changes.to_owned();
            actions.extend([
                add(source, tracking, target.clone(), false),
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

/// Begins the bitmaps of a new point, for disks that [`are_unchanged`]. Returns false if a disk has changed meanwhile; a
/// later [`plan`] then removes the new bitmaps.
pub(super) fn renew(
    monitor: &mut Session,
    nodes: &[NamedNode],
    sources: &[Source],
    tracking: &Tracking,
) -> io::Result<bool> {
    begin_next(monitor, nodes, sources, tracking)?;

    // The guest may have written between the first check and the start of the new bitmap. Only the old bitmap has such
    // a write, so it is checked again.
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    Ok(are_unchanged(&nodes, sources, tracking))
}

/// Removes the bitmaps that are no longer needed, and begins those of a new point.
pub(super) fn begin_next(
    monitor: &mut Session,
    nodes: &[NamedNode],
    sources: &[Source],
    tracking: &Tracking,
) -> io::Result<()> {
    remove_obsolete(monitor, nodes, sources, tracking)?;
    let actions = Vec::from_iter(sources.iter().map(|source| add_record(source, tracking)));
    monitor.execute(&Transaction { actions }).map(drop)
}

/// Returns true if each disk has a usable bitmap of the receiver's point, and that bitmap is empty.
pub(super) fn are_unchanged(nodes: &[NamedNode], sources: &[Source], tracking: &Tracking) -> bool {
    sources.iter().all(|source| {
        let old = old_name(source, tracking);
        let own = nodes.iter().filter(|node| node.node_name == source.node);
        let mut bitmaps = own.flat_map(|node| &node.dirty_bitmaps);
        old.is_some()
            && bitmaps.any(|bitmap| bitmap.name == old && !bitmap.inconsistent && bitmap.count == 0)
    })
}

/// Returns the name of the bitmap of the point that the receiver has.
fn old_name(source: &Source, tracking: &Tracking) -> Option<String> {
    let mark = tracking.since.get(&source.volume)?;
    Some(name_of(&tracking.receiver, mark))
}

fn add_record(source: &Source, tracking: &Tracking) -> Action {
    let name = name_of(&tracking.receiver, &tracking.mark);
    add(source, tracking, name, true)
}

fn add(source: &Source, tracking: &Tracking, name: String, is_recording: bool) -> Action {
    Action::BlockDirtyBitmapAdd {
        node: source.node.clone(),
        name,
        granularity: if tracking.is_replica {
            fine_granularity(source.bytes)
        } else {
            CHUNK_BYTES
        },
        persistent: is_recording,
        disabled: !is_recording,
    }
}

/// Removes the bitmaps of the receiver's other points, and those of receivers that no longer exist.
fn remove_obsolete(
    monitor: &mut Session,
    nodes: &[NamedNode],
    sources: &[Source],
    tracking: &Tracking,
) -> io::Result<Vec<(String, String)>> {
    remove_from(monitor, nodes, |node, name| {
        is_obsolete(node, name, sources, tracking)
    })
}

fn is_obsolete(node: &str, name: &str, sources: &[Source], tracking: &Tracking) -> bool {
    let Some((receiver, _)) = name
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.split_once('-'))
    else {
        return false;
    };
    if receiver == tracking.receiver {
        return sources.iter().any(|source| {
            source.node == node && old_name(source, tracking).as_deref() != Some(name)
        });
    }

    // Without a list of receivers, the bitmaps of all other receivers stay.
    let receivers = &tracking.receivers;
    !receivers.is_empty() && !receivers.iter().any(|known| known == receiver)
}

fn fine_granularity(disk_bytes: u64) -> u64 {
    disk_bytes
        .div_ceil(BITS_MAX)
        .next_power_of_two()
        .clamp(GRANULARITY_BYTES_MIN, CHUNK_BYTES)
}

/// Returns true for the node of a VM's disk or volume. The node of an image does not count: it is read-only, and may
/// have bitmaps from the tool that made the image.
fn is_own(node: &NamedNode) -> bool {
    ["disk", "volume"]
        .iter()
        .any(|own| node.node_name.starts_with(own))
}

/// Begins a bitmap on each disk of a guest that has just migrated here, for a replica that has the present content of
/// all disks. QEMU has not opened the disks for writing yet, so the bitmaps cannot be persistent.
pub(in crate::qemu) fn begin(monitor: &mut Session, receiver: &str, mark: &str) -> io::Result<()> {
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    let mut actions = Vec::new();
    for node in nodes.into_iter().filter(is_own) {
        actions.push(Action::BlockDirtyBitmapAdd {
            granularity: fine_granularity(node.image.virtual_size),
            node: node.node_name,
            name: name_of(receiver, mark),
            persistent: false,
            disabled: false,
        });
    }
    monitor.execute(&Transaction { actions }).map(drop)
}

/// Removes the selected bitmaps of all disks, and those that a killed QEMU has left unusable: a disk with one of them
/// cannot grow.
pub(in crate::qemu) fn remove(
    monitor: &mut Session,
    is_selected: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let nodes = monitor.execute(&QueryNamedBlockNodes { flat: true })?;
    remove_from(monitor, &nodes, |_, name| is_selected(name)).map(drop)
}

/// Returns the nodes and names of the bitmaps that remain.
fn remove_from(
    monitor: &mut Session,
    nodes: &[NamedNode],
    is_selected: impl Fn(&str, &str) -> bool,
) -> io::Result<Vec<(String, String)>> {
    let mut remaining = Vec::new();
    for node in nodes.iter().filter(|node| is_own(node)) {
        for bitmap in &node.dirty_bitmaps {
            let Some(name) = bitmap.name.clone() else {
                continue;
            };
            if bitmap.inconsistent || is_selected(&node.node_name, &name) {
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
        .filter(|bitmap| bitmap.name == name && !bitmap.inconsistent);
    own.map(|bitmap| bitmap.count).reduce(u64::saturating_add)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;

    fn nodes_with(bitmap: Value) -> Value {
        json!([{ "node-name": "disk0", "image": { "virtual-size": 4096 }, "dirty-bitmaps": [bitmap] }])
    }

    /// Returns true if a disk counts as unchanged, whose record is the first before the new one begins, and the second
    /// afterwards.
    fn is_unchanged(before: Value, after: Value) -> bool {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        std::thread::spawn(move || {
            writeln!(theirs, r#"{{"QMP": {{}}}}"#).unwrap();
            for line in BufReader::new(theirs.try_clone().unwrap()).lines() {
                let request: Value = serde_json::from_str(&line.unwrap()).unwrap();
                let answer = match request["execute"].as_str().unwrap() {
                    "query-named-block-nodes" => nodes_with(after.clone()),
                    _ => json!({}),
                };
                let reply = json!({ "return": answer, "id": request["id"] });
                writeln!(theirs, "{reply}").unwrap();
            }
        });
        let mut monitor = Session::monitor(ours, Duration::from_secs(60)).unwrap();
        let nodes: Vec<NamedNode> = serde_json::from_value(nodes_with(before)).unwrap();
        let source = Source {
            volume: None,
            node: "disk0".to_owned(),
            bytes: 4096,
            changes: None,
        };
        let mut tracking = Tracking::new("replica", "new".to_owned());
        tracking.since.insert(None, "old".to_owned());
        let sources = [source];
        are_unchanged(&nodes, &sources, &tracking)
            && renew(&mut monitor, &nodes, &sources, &tracking).unwrap()
    }

    #[test]
    fn only_a_usable_record_that_stays_empty_shows_an_unchanged_disk() {
        let record = |count: u64| json!({ "name": "blixard-replica-old", "count": count });
        assert!(is_unchanged(record(0), record(0)));
        assert!(!is_unchanged(record(0), record(4096)), "a write is lost");

        let of_killed = json!({ "name": "blixard-replica-old", "count": 0, "inconsistent": true });
        let of_other_point = json!({ "name": "blixard-replica-older", "count": 0 });
        for unusable in [of_killed, of_other_point] {
            assert!(!is_unchanged(unusable.clone(), unusable));
        }
    }
}
