//! Disks, a snapshot and backups that release 0.3.0 has written. `tests/released/0.3.0/record-disks.sh` has recorded
//! them, and shows what each contains.

use std::path::Path;
use std::process::Command;

use crate::cluster::{Cluster, Plan};
use crate::program::as_text;

const KIB: usize = 1 << 10;
/// Letter and offset in KiB of each write of the recording, in their order.
const WRITES: [(u8, usize); 3] = [(b'a', 1024), (b'b', 1536), (b'c', 2044)];

/// Unpacks files of the recording into the folder of a cluster.
fn unpack(cluster: &Cluster, files: &[&str]) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.3.0/disks.tar.gz");
    let mut tar = Command::new("tar");
    assert!(
        tar.arg("-xzf")
            .arg(archive)
            .args(files)
            .current_dir(cluster.env.path(""))
            .status()
            .unwrap()
            .success()
    );
}

/// Checks that the disk and the volume of a VM have the first `writes` of the recording, and no others.
#[track_caller]
fn check_disks(cluster: &Cluster, source: &str, writes: usize) {
    let mut disk = vec![b'i'; 64 * KIB];
    disk[..2].copy_from_slice(&[0xfa, 0xf4]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk.resize(4096 * KIB, 0);

    for (mut expected, flag) in [(disk, ""), (vec![0; 2048 * KIB], "--volume data")] {
        for (letter, offset) in &WRITES[..writes] {
            expected[offset * KIB..][..4 * KIB].fill(*letter);
        }
        cluster
            .line(&format!("vm export-disk {source} exported.qcow2 {flag}"))
            .ends_with(0);
        let mut convert = Command::new("qemu-img");
        convert
            .args(["convert", "-O", "raw", "exported.qcow2", "exported.raw"])
            .current_dir(cluster.env.path(""));
        assert!(convert.status().unwrap().success());
        std::fs::remove_file(cluster.env.path("exported.qcow2")).unwrap();
        assert!(
            std::fs::read(cluster.env.path("exported.raw")).unwrap() == expected,
            "{source} {flag} differs"
        );
    }
}

#[test]
fn disks_and_a_snapshot_of_release_0_3_0_are_whole() {
    let cluster = Cluster::planned(Plan::qemu(1));
    unpack(&cluster, &["data1", "state"]);
    let cluster = cluster.started();
    check_disks(&cluster, "db", 3);
    check_disks(&cluster, "db --snapshot first", 1);

    cluster
        .line("vm snapshot restore db first --yes")
        .ends_with(0);
    cluster.line("vm start db").ends_with(0);
    check_disks(&cluster, "db", 1);
}

#[test]
fn backups_of_release_0_3_0_restore_in_a_new_cluster() {
    for (target, access, writes) in [
        ("plain", "--no-encryption", 1),
        ("encrypted", "--key-file backup.key", 2),
    ] {
        let cluster = Cluster::start(Plan::qemu(1));
        unpack(&cluster, &[target, "backup.key"]);
        let folder = cluster.env.path(target);
        cluster
            .line(&format!(
                "backup target add old {} {access}",
                as_text(&folder)
            ))
            .ends_with(0);
        cluster.line("backup verify").ends_with(0);
        cluster.line("backup restore db").ends_with(0);
        check_disks(&cluster, "db", writes);
    }
}
