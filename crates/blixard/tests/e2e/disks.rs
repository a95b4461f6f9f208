//! Disk images: which ones are accepted, which are rejected, and that an export equals the import.

use std::fs::File;
use std::process::{Command, Stdio};

use blixard_core::ErrorCode;

use crate::cluster::{Cluster, Plan};
use crate::guests::guest_file;
use crate::program::{CommandResult, Exit, as_text};

/// Runs qemu-img, which the hypervisor needs as well.
fn qemu_img(arguments: &[&str]) {
    let output = Command::new("qemu-img")
        .args(arguments)
        .output()
        .expect("qemu-img is installed");
    assert!(
        output.status.success(),
        "qemu-img {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn imported_disks_boot_and_are_exported_unchanged() {
    let cluster = Cluster::start(Plan::qemu(1));
    let disk = guest_file("disk.qcow2");
    let mut command = cluster.env.command(&[
        "image",
        "import",
        "--name",
        "disk",
        "-",
        "--addr",
        &cluster.registry(1),
    ]);
    CommandResult::of(
        command
            .stdin(Stdio::from(File::open(&disk).unwrap()))
            .output()
            .unwrap(),
    )
    .succeeds();
    let raw = as_text(&cluster.env.path("disk.raw")).to_owned();
    qemu_img(&["convert", "-O", "raw", &disk, &raw]);
    let imported = cluster
        .run(1, &["image", "import", "--name", "raw", &raw, "-o", "json"])
        .succeeds()
        .json();
    let bytes = imported["bytes"].as_u64().unwrap();
    let disk_bytes = std::fs::metadata(&raw).unwrap().len();
    // The size of the disk, plus the index of its chunks.
    assert!(
        (disk_bytes..disk_bytes + disk_bytes / 100).contains(&bytes),
        "{bytes} of {disk_bytes}"
    );

    for (name, original) in [("disk", &disk), ("raw", &raw)] {
        let exported = as_text(&cluster.env.path(&format!("{name}.out"))).to_owned();
        cluster
            .run(1, &["image", "export", name, "-o", &exported])
            .succeeds();
        assert!(
            std::fs::read(&exported).unwrap() == std::fs::read(original).unwrap(),
            "the export of {name} differs from the import"
        );
        std::fs::remove_file(exported).unwrap();
    }

    for image in ["disk", "raw"] {
        let create = [
            "vm",
            "create",
            image,
            "--image",
            image,
            "--memory",
            "256M",
            "--restart",
            "never",
        ];
        cluster.run(1, &create).succeeds();
        cluster.wait_for_boots(1, image, 1);
        assert!(
            cluster
                .vm_log(1, image)
                .contains(&format!("hostname {image}")),
            "the guest did not get its name from the seed"
        );
        let stopped = cluster
            .run(1, &["vm", "stop", image, "-o", "json"])
            .succeeds()
            .json();
        assert_eq!(stopped["reason"], "stopped on request");
    }
    // An image in use cannot be deleted, and the guest has not changed its content.
    cluster
        .run(1, &["image", "delete", "disk", "-o", "json"])
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::InUse);
    let exported = as_text(&cluster.env.path("again.out")).to_owned();
    cluster
        .run(1, &["image", "export", "disk", "-o", &exported])
        .succeeds();
    assert!(
        std::fs::read(&exported).unwrap() == std::fs::read(&disk).unwrap(),
        "the guest has changed its image"
    );
}

#[test]
fn incomplete_disks_are_rejected() {
    let cluster = Cluster::start(Plan::fake(1));
    let path = |name: &str| as_text(&cluster.env.path(name)).to_owned();
    let backing = path("backing.qcow2");
    let outside = path("outside.qcow2");
    let data = path("outside.data");
    let disk = guest_file("disk.qcow2");
    qemu_img(&[
        "create", "-q", "-f", "qcow2", "-b", &disk, "-F", "qcow2", &backing,
    ]);
    qemu_img(&[
        "create",
        "-q",
        "-f",
        "qcow2",
        "-o",
        &format!("data_file={data}"),
        &outside,
        "1M",
    ]);
    let mut content = std::fs::read(&disk).unwrap();
    content.truncate(content.len() / 2);
    let truncated = cluster.env.write("truncated.qcow2", content);
    let nonsense = cluster.env.write("nonsense.raw", vec![7; 4096]);
    for (file, reason) in [
        (&backing, "backing file"),
        (&outside, "in another file"),
        (&truncated, "cut off"),
        (&nonsense, "cannot be used"),
    ] {
        let ran = cluster
            .run(1, &["image", "import", "--name", "bad", file])
            .ends_with(Exit::Conflict);
        assert!(ran.stderr.contains(reason), "{ran:?}");
        assert!(
            !ran.stderr.contains(as_text(&cluster.data_dir(1))),
            "the error shows a path of the node: {ran:?}"
        );
    }
    assert_eq!(
        cluster.ask(1, &["image", "list"]).unwrap(),
        serde_json::json!([])
    );
}
