//! Reports to the cluster when this node's disk is nearly full, for the recipients that want to know.

use std::path::PathBuf;
use std::time::Duration;

use blixard_consensus::Raft;
use blixard_core::{Actor, Change, Command, NodeId, Topic};
use blixard_runtime::{clock, tasks};

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A disk is nearly full when less than this part of it is free, and less than this size.
const FREE_PERCENT_MIN: u64 = 5;
const FREE_MIB_MIN: u64 = 10 << 10;

/// Returns true if a disk is nearly full. A disk that was full stays so until twice the limit is free, so that it is
/// not reported again and again.
fn is_full(free_mib: u64, size_mib: u64, was_full: bool) -> bool {
    let limit_mib = (size_mib * FREE_PERCENT_MIN)
        .div_ceil(100)
        .min(FREE_MIB_MIN);
    let factor = if was_full { 2 } else { 1 };
    free_mib < factor * limit_mib
}

/// Checks the file system of a folder at intervals. Never returns.
pub async fn watch_disk(node: NodeId, raft: Raft, folder: PathBuf) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let (is_wanted, was_full) = raft.read(|state| {
            (
                state.notifications.is_wanted(Topic::DiskFull),
                state.notifications.full_disks.contains(&node),
            )
        });
        if !is_wanted && !was_full {
            continue;
        }
        let folder = folder.clone();
        let Ok(Ok(disk)) = tasks::blocking(move || nix::sys::statvfs::statvfs(&folder)).await
        else {
            continue;
        };
        let free_mib = disk.blocks_available().saturating_mul(disk.fragment_size()) >> 20;
        let size_mib = disk.blocks().saturating_mul(disk.fragment_size()) >> 20;
        if is_full(free_mib, size_mib, was_full) != was_full {
            let change = Change::ReportDisk {
                node,
                is_full: !was_full,
                free_mib,
            };
            // After a failure, the next check reports again.
            let _ = raft
                .propose(&Command {
                    request: None,
                    at: clock::now(),
                    by: Actor::Node(node),
                    change,
                })
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_below_5_percent_and_10_gib_and_has_space_at_twice_that() {
        assert!(is_full(49, 1000, false) && !is_full(50, 1000, false));
        assert!(is_full(99, 1000, true) && !is_full(100, 1000, true));
        assert!(is_full(10_239, 10 << 20, false) && !is_full(10_240, 10 << 20, false));
    }
}
