//! Disks, snapshots and backups that earlier releases have written. `tests/released/VERSION/record-disks.sh` has
//! recorded them, and shows what each contains. To record a release, copy the last script and extend it.

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::cluster::{Cluster, Plan};
use crate::program::as_text;

const KIB: usize = 1 << 10;
/// Letter and offset in KiB of each write of a recording, in their order.
const WRITES: [(u8, usize); 3] = [(b'a', 1024), (b'b', 1536), (b'c', 2044)];
/// Folder in which release 0.4.0 was recorded. The state and the links to a pool have this path.
const RECORDING_FOLDER: &str = "/var/tmp/blixard-recording";
/// Settings with which the recorded trash outlasts its date, and a nearly full disk of the test machine.
const LASTING_TRASH: &[(&str, &str)] = &[
    ("BLIXARD_TRASH_KEEP_HOURS", "1000000"),
    ("BLIXARD_TRASH_RESERVE_MAX_GIB", "0"),
];

/// Unpacks files of a release's recording into the folder of a cluster.
fn unpack(cluster: &Cluster, release: &str, files: &[&str]) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/released/{release}/disks.tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("-xzf")
        .arg(archive)
        .args(files)
        .current_dir(cluster.env.path(""));
    assert!(tar.status().unwrap().success());
}

/// Mounts the folder of a cluster at [`RECORDING_FOLDER`], only for this thread and the processes that it starts.
fn mount_as_recorded(cluster: &Cluster) {
    const NONE: Option<&str> = None;
    fs::create_dir_all(RECORDING_FOLDER).unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).unwrap();
    let own = cluster.env.path("");
    mount(Some(&own), RECORDING_FOLDER, NONE, MsFlags::MS_BIND, NONE).unwrap();
}

/// Checks that an exported disk has its initial content and the first `writes` of the recording, and no others.
#[track_caller]
fn check_export(cluster: &Cluster, arguments: &str, mut expected: Vec<u8>, writes: usize) {
    for (letter, offset) in &WRITES[..writes] {
        expected[offset * KIB..][..4 * KIB].fill(*letter);
    }
    cluster
        .line(&format!("vm export-disk {arguments} exported.qcow2"))
        .succeeds();
    let mut convert = Command::new("qemu-img");
    convert
        .args(["convert", "-O", "raw", "exported.qcow2", "exported.raw"])
        .current_dir(cluster.env.path(""));
    assert!(convert.status().unwrap().success());
    fs::remove_file(cluster.env.path("exported.qcow2")).unwrap();
    assert!(
        fs::read(cluster.env.path("exported.raw")).unwrap() == expected,
        "{arguments} differs"
    );
}

/// Checks the own disk of a VM.
#[track_caller]
fn check_own_disk(cluster: &Cluster, source: &str, writes: usize) {
    let mut image = vec![b'i'; 64 * KIB];
    image[..2].copy_from_slice(&[0xfa, 0xf4]);
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    image.resize(4096 * KIB, 0);
    check_export(cluster, source, image, writes);
}

/// Checks the own disk and the volume of a VM.
#[track_caller]
fn check_disks(cluster: &Cluster, source: &str, writes: usize) {
    check_own_disk(cluster, source, writes);
    let volume = format!("{source} --volume data");
    check_export(cluster, &volume, vec![0; 2048 * KIB], writes);
}

/// Checks the VM `db` and its snapshot, and starts the VM from that snapshot.
fn check_db_and_its_snapshot(cluster: &Cluster) {
    check_disks(cluster, "db", 3);
    check_disks(cluster, "db --snapshot first", 1);

    cluster
        .line("vm snapshot restore db first --yes")
        .succeeds();
    cluster.line("vm start db").succeeds();
    check_disks(cluster, "db", 1);
}

#[test]
fn disks_and_a_snapshot_of_release_0_3_0_are_whole() {
    let cluster = Cluster::planned(Plan::qemu(1));
    unpack(&cluster, "0.3.0", &["data1", "state"]);
    check_db_and_its_snapshot(&cluster.started());
}

#[test]
fn disks_a_pool_and_the_trash_of_release_0_4_0_are_whole() {
    let cluster = Cluster::planned(Plan {
        environment: LASTING_TRASH,
        ..Plan::qemu(1)
    });
    unpack(&cluster, "0.4.0", &["data1", "fast", "state"]);
    mount_as_recorded(&cluster);
    let cluster = cluster.started();

    // The pool has the disk and the snapshot of this VM, and the disk that a restore has replaced.
    check_own_disk(&cluster, "pooled", 1);
    check_own_disk(&cluster, "pooled --snapshot first", 1);
    cluster.line("trash restore pooled --yes").succeeds();
    check_own_disk(&cluster, "pooled", 3);

    cluster.line("trash restore deleted").succeeds();
    check_own_disk(&cluster, "deleted", 3);
    check_own_disk(&cluster, "deleted --snapshot first", 1);

    check_db_and_its_snapshot(&cluster);
    let operations = cluster.line("operation list --vm db -o json").succeeds();
    let operations = operations.json();
    let backups = operations.as_array().unwrap().iter();
    let backups = backups.filter(|operation| operation["kind"] == "backup");
    assert_eq!(backups.count(), 2, "{operations}");
}

/// Restores the plain and the encrypted backup of a release, each in a new cluster.
fn check_backups(release: &str) {
    for (target, access, writes) in [
        ("plain", "--no-encryption", 1),
        ("encrypted", "--key-file backup.key", 2),
    ] {
        let cluster = Cluster::start(Plan::qemu(1));
        unpack(&cluster, release, &[target, "backup.key"]);
        let folder = cluster.env.path(target);
        cluster
            .line(&format!(
                "backup target add old {} {access}",
                as_text(&folder)
            ))
            .succeeds();
        cluster.line("backup verify").succeeds();
        cluster.line("backup restore db").succeeds();
        check_disks(&cluster, "db", writes);
    }
}

#[test]
fn backups_of_release_0_3_0_restore_in_a_new_cluster() {
    check_backups("0.3.0");
}

#[test]
fn backups_of_release_0_4_0_restore_in_a_new_cluster() {
    check_backups("0.4.0");
}
