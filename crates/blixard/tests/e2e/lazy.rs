//! A real guest boots while its image is still in transfer, and the source nodes are killed meanwhile.

use std::process::Command;

use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::guests::{guest_file, run_in_guest};
use crate::program::as_text;

/// Several times the amount that the guest reads during its boot.
const DISK_BYTES: usize = 64 << 20;

/// Creates the test guest's disk, extended by content that no boot reads.
fn extended_disk(cluster: &Cluster) -> String {
    let path = cluster.env.path("long.raw");
    let mut convert = Command::new("qemu-img");
    let status = convert
        .args(["convert", "-O", "raw", &guest_file("disk.qcow2")])
        .arg(&path)
        .status()
        .unwrap();
    assert!(status.success(), "qemu-img: {status}");
    let mut content = std::fs::read(&path).unwrap();
    let mut rest = vec![0; DISK_BYTES - content.len()];
    std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom").unwrap(), &mut rest)
        .unwrap();
    content.extend(rest);
    std::fs::write(&path, content).unwrap();
    as_text(&path).to_owned()
}

fn is_lazy(vm: &Value) -> bool {
    vm["phase"] == "running" && vm["live"]["lazy"] == true
}

#[test]
fn lazy_guest_survives_crashes_of_its_source_and_its_node() {
    let mut cluster = Cluster::start(Plan::qemu(2));
    cluster
        .run(1, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let disk = extended_disk(&cluster);
    cluster
        .run(1, &["image", "import", "--name", "long", &disk])
        .succeeds();
    cluster
        .run(1, &["transfer", "limit", "--node", "2", "--down", "2MiB/s"])
        .succeeds();
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "long",
        "--memory",
        "128M",
        "--node",
        "2",
        "--lazy",
        "--no-wait",
    ];
    cluster.run(1, &create).succeeds();
    let booting = cluster.wait_for_vm(1, "web", "running while its image is fetched", is_lazy);
    let pid = &booting["live"]["pid"];
    let done = booting["live"]["transfer"]["bytes_done"].as_u64().unwrap();
    assert!(
        done < DISK_BYTES as u64 / 2,
        "{done} bytes were fetched before the guest started"
    );

    // The only source dies while the guest reads its kernel, and restarts.
    cluster.kill(&[1]);
    cluster.spawn(1);
    cluster.wait_complete();
    // The node that serves the disk to the guest dies as well.
    cluster.kill(&[2]);
    cluster.spawn(2);
    cluster.wait_complete();
    cluster.wait_for_boots(1, "web", 1);
    let up = cluster.wait_for_vm(1, "web", "up", |vm| vm["phase"] == "running");
    assert_eq!(
        (&up["live"]["pid"], &up["since"]),
        (pid, &booting["since"]),
        "the guest was restarted"
    );

    cluster
        .run(1, &["transfer", "limit", "--node", "2", "--down", "none"])
        .succeeds();
    let settled = cluster.wait_for_vm(1, "web", "settled", |vm| vm["live"]["lazy"] == false);
    assert_eq!(
        (&settled["live"]["pid"], &settled["since"]),
        (pid, &booting["since"]),
        "the guest was restarted for the complete image"
    );
    // The whole image is in the local file. Reads do not need the source any more.
    let mut console = cluster.console(1, "web");
    let read = "echo 3 > /proc/sys/vm/drop_caches; md5sum < /dev/vda | cut -c1-32";
    let seen = run_in_guest(&mut console, "sum", read);
    let output = Command::new("md5sum").arg(&disk).output().unwrap();
    let expected = String::from_utf8(output.stdout).unwrap();
    assert_eq!(Some(seen.as_str()), expected.split(' ').next());
}
