//! A full disk on a follower or on the leader. The node reports it and loses nothing, and the other nodes continue.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::cluster::{Cluster, Plan};
use crate::program::{Exit, eventually};
use crate::writer::{AckedWrites, Writer};

/// Disk size: enough for a node, and for the space that images must leave free.
const DISK_MIB: u64 = 400;

/// Small file system, unmounted when this value is dropped.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(crate) fn mount(at: &Path) -> Self {
        Self::of_mib(at, DISK_MIB)
    }

    pub(crate) fn of_mib(at: &Path, mib: u64) -> Self {
        fs::create_dir_all(at).unwrap();
        let size = format!("size={mib}m,mode=700");
        mount(
            Some("blixard-test"),
            at,
            Some("tmpfs"),
            MsFlags::empty(),
            Some(size.as_str()),
        )
        .expect("file systems are mounted by root");
        Self(at.to_owned())
    }

    /// Fills the disk except for this many bytes.
    pub(crate) fn fill(&self, free_bytes: u64) {
        let free = nix::sys::statvfs::statvfs(&self.0).unwrap();
        let mut left = (free.blocks_available() * free.fragment_size()).saturating_sub(free_bytes);
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.0.join("filler"))
            .unwrap();
        let chunk = vec![7; 1 << 20];
        while left > 0 {
            let bytes = left.min(chunk.len() as u64) as usize;
            match file.write(&chunk[..bytes]) {
                Ok(written) => left -= written as u64,
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return,
                Err(error) => panic!("fill the disk: {error}"),
            }
        }
    }

    pub(crate) fn delete_filler(&self) {
        fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount works with open files, too, so the test's folder can be removed.
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn full_disk_stops_only_its_own_node_with_a_clear_error() {
    // The journal of the log has its space already, so a node needs more only for a snapshot.
    let mut cluster = Cluster::planned(Plan {
        environment: &[("BLIXARD_RAFT_SNAPSHOT_ENTRIES", "50")],
        ..Plan::fake(3)
    });
    let disks: Vec<SmallDisk> = [1, 3]
        .into_iter()
        .map(|id| SmallDisk::mount(&cluster.data_dir(id)))
        .collect();
    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.spawn(2);
    cluster.spawn(3);
    cluster.wait_complete();
    cluster.import_disk();
    let mut acked = AckedWrites::default();

    // An image that does not fit is refused before any of it is stored, and the node continues.
    disks[1].fill(280 << 20);
    let large = cluster.env.path("large.raw");
    let mut content = vec![0; 64 << 20];
    // Zeros and known content would take no space.
    for (at, number) in content.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        number.copy_from_slice(
            &(at as u64)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .to_le_bytes(),
        );
    }
    content[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(&large, content).unwrap();
    let refused = cluster.run(
        3,
        &[
            "image",
            "import",
            "--name",
            "large",
            large.to_str().unwrap(),
        ],
    );
    assert!(!refused.is_success());
    assert!(refused.stderr.contains("no room for"), "{refused:?}");
    cluster
        .run(
            2,
            &[
                "image",
                "import",
                "--name",
                "large",
                large.to_str().unwrap(),
            ],
        )
        .succeeds();
    let create = [
        "vm",
        "create",
        "there",
        "--image",
        "large",
        "--node",
        "3",
        "--timeout",
        "3s",
    ];
    let waited = cluster.run(1, &create).ends_with(Exit::WaitFailed);
    assert!(waited.stderr.contains("no room for"), "{waited:?}");
    cluster.run(1, &["vm", "delete", "there"]).succeeds();
    cluster.run(3, &["cluster", "token", "create"]).succeeds();

    // Node 1 leads, so the test covers a follower and the leader.
    for (id, disk) in [(3, &disks[1]), (1, &disks[0])] {
        let writer = Writer::start(&cluster, 2, &format!("disk-{id}"));
        writer.wait_for_writes(5);
        disk.fill(0);
        let filled = Instant::now();
        // The writes of the client need space.
        let ended = eventually("the node with the full disk to end", || {
            writer.assert_running();
            cluster.has_ended(id)
        });
        println!(
            "node {id} ended {:?} after its disk became full",
            filled.elapsed()
        );
        assert_eq!(ended, Some(Exit::Failure));
        cluster.ends(id);
        let log = cluster.log(id);
        assert!(log.contains("No space left on device"), "{log}");
        writer.wait_for_writes(20);
        acked.add(writer.stop());

        // Without space, the node either runs until the next write, or ends with the same error.
        let before = cluster.log(id).len();
        cluster.spawn(id);
        let outcome = eventually("the node to end or to be ready", || {
            let ready = cluster
                .http(id, "/readyz")
                .filter(|answer| answer.status == 200)
                .map(|_| None);
            cluster.has_ended(id).map(Some).or(ready)
        });
        match outcome {
            Some(code) => {
                assert!(
                    code == Some(Exit::Failure)
                        && cluster.log(id)[before..].contains("No space left on device")
                );
                cluster.ends(id);
            }
            None => cluster.kill(&[id]),
        }
        // With free space, the node returns with all acknowledged writes.
        disk.delete_filler();
        cluster.spawn(id);
        cluster.wait_complete();
        for id in 1..=3 {
            acked.assert_kept_by(&cluster, id);
        }
    }
    cluster.agreed_digest();
}
