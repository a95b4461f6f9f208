//! Hosts that lack something, and `doctor --test`. The matrix of hosts has real KVM and other versions of QEMU.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use crate::cluster::{Cluster, Plan};
use crate::firmware::installed_disk;
use crate::program::{CommandResult, Exit, TestEnv, as_text, eventually};

/// Returns a folder with a shell script that all users may run.
fn folder_with(program: &str, script: &str) -> TempDir {
    let open = Permissions::from_mode(0o755);
    let folder = tempfile::Builder::new()
        .permissions(open.clone())
        .tempdir()
        .unwrap();
    let path = folder.path().join(program);
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(path, open).unwrap();
    folder
}

#[test]
fn a_host_gets_only_what_it_has_tried_and_an_emulated_vm_says_so() {
    let programs = folder_with("swtpm", "echo 'swtpm: its state is forbidden' >&2; exit 1");
    let folder = as_text(programs.path());
    let path = format!("{folder}:{}", std::env::var("PATH").unwrap());
    let mut cluster = Cluster::planned(Plan::qemu(2));
    let settings = [
        ("PATH", &path[..]),
        ("BLIXARD_FIRMWARE_DIR", folder),
        ("BLIXARD_ACCELERATOR", "tcg"),
    ];
    cluster.spawn_with(1, &[], &settings);
    cluster.spawn_with(2, &[], &[("BLIXARD_QEMU", "/bin/false")]);
    cluster.wait_complete();
    let shows = |line: &str, text: &str| {
        eventually(text, || {
            cluster.line(line).stdout.contains(text).then_some(())
        })
    };
    shows("cluster status", ", emulated");
    shows("cluster status", "unusable");
    shows("doctor", "its state is forbidden");

    cluster.env.write("disk.raw", installed_disk());
    cluster.line("image import disk.raw").succeeds();
    let created = cluster
        .line("vm create web --image disk --memory 64M")
        .succeeds();
    assert_eq!(created.stdout, "VM web is running on node 1\n");
    assert!(
        created.stderr.contains("VM web runs emulated"),
        "{created:?}"
    );
    shows("vm list", "emulated");
    shows("vm status web", "VM web runs emulated");

    for (flag, reason) in [
        ("--tpm", "has no TPM (swtpm: its state is forbidden)"),
        ("--firmware uefi", "has no UEFI firmware"),
        ("--nested", "has no nested virtualisation"),
    ] {
        let waiting = cluster
            .line(&format!("vm create other --image disk {flag}"))
            .ends_with(Exit::WaitFailed);
        let refused = cluster
            .line(&format!("vm set web {flag}"))
            .ends_with(Exit::Conflict);
        assert!(
            waiting.stderr.contains(reason) && refused.stderr.contains(reason),
            "{waiting:?} {refused:?}"
        );
        cluster.line("vm delete other").succeeds();
    }
    let refused = cluster
        .line("vm migrate web --cold")
        .ends_with(Exit::Conflict);
    assert!(
        refused.stderr.contains("node 2: cannot run guests"),
        "{refused:?}"
    );
}

#[test]
fn an_arm_node_offers_nothing_below_level_4_and_then_gets_only_arm_vms() {
    let mut cluster = Cluster::planned(Plan::fake(2));
    cluster.spawn_with(1, &["--label", "feature-level=3"], &[]);
    cluster.spawn_with(2, &[], &[("BLIXARD_ARCHITECTURE", "aarch64")]);
    cluster.wait_complete();
    let vcpus = |cluster: &Cluster| cluster.status(1)?["nodes"][1]["capacity"]["vcpus"].as_u64();
    assert_eq!(vcpus(&cluster), Some(0));

    cluster.env.write("Image", [&[0; 56][..], b"ARMd"].concat());
    let import = "image import --name arm --kernel Image";
    let refused = cluster.line(import);
    assert!(
        refused.stderr.contains("needs feature level 4"),
        "{refused:?}"
    );

    cluster.kill(&[1]);
    cluster.spawn(1);
    cluster.wait_complete();
    eventually("the processors of node 2", || {
        vcpus(&cluster).filter(|count| *count > 0)
    });
    let imported = cluster.line(import).succeeds();
    assert!(imported.stdout.contains("kernel for arm64"), "{imported:?}");
    cluster.env.write("disk.raw", installed_disk());
    cluster.line("image import disk.raw").succeeds();
    for (image, node, other) in [("arm", 2, 1), ("disk", 1, 2)] {
        let created = cluster
            .line(&format!("vm create {image} --image {image} --memory 64M"))
            .succeeds();
        assert_eq!(
            created.stdout,
            format!("VM {image} is running on node {node}\n")
        );
        let refused = cluster
            .line(&format!("vm migrate {image} --to {other} --cold"))
            .ends_with(Exit::Conflict);
        assert!(
            refused.stderr.contains("the VM's image is for"),
            "{refused:?}"
        );
    }
}

#[test]
fn an_arm_guest_passes_the_test_of_a_host() {
    let env = TestEnv::new();
    let mut command = env.command(&["doctor", "--test", "--data-dir", "data", "-o", "json"]);
    let result = CommandResult::of(
        command
            .env("BLIXARD_ARCHITECTURE", "arm64")
            .output()
            .unwrap(),
    );
    let findings = result.json()[0]["findings"].as_array().unwrap().clone();
    let has = |about: &str, text: &str| {
        let mut found = findings
            .iter()
            .filter(|finding| finding["about"] == about && finding["severity"] == "ok");
        found.any(|finding| finding["says"].as_str().unwrap().contains(text))
    };
    assert!(
        has("hardware", "ARM guests") && has("resume", "continues"),
        "{}",
        result.stdout
    );
}

#[test]
fn the_test_of_a_host_names_the_step_that_fails_and_leaves_nothing() {
    let env = TestEnv::new();
    let steps_with = |qemu: &str| {
        let mut command =
            env.command(&["doctor", "--test", "--data-dir", "new/data", "-o", "json"]);
        let result = CommandResult::of(command.env("BLIXARD_QEMU", qemu).output().unwrap());
        assert!(!env.path("new").exists());
        for process in fs::read_dir("/proc").unwrap().flatten() {
            eventually("the end of guard and router", || {
                let folder = fs::read_link(process.path().join("cwd")).unwrap_or_default();
                (!folder.starts_with(env.path("new"))).then_some(())
            });
        }

        println!("{}", result.stdout);
        let findings = result.json()[0]["findings"].as_array().unwrap().clone();
        let steps = findings
            .iter()
            .skip_while(|finding| finding["about"] != "router");
        Vec::from_iter(
            steps.map(|step| format!("{} {}", step["about"], step["severity"]).replace('"', "")),
        )
    };
    assert_eq!(
        steps_with("qemu-system-x86_64"),
        [
            "router ok",
            "boot ok",
            "snapshot ok",
            "suspend ok",
            "resume ok",
            "removal ok"
        ]
    );

    let broken = folder_with(
        "qemu",
        "case \"$*\" in *-incoming*) exit 1;; esac; exec qemu-system-x86_64 \"$@\"",
    );
    assert_eq!(
        steps_with(as_text(&broken.path().join("qemu")))[3..],
        ["suspend ok", "resume failure", "removal ok"]
    );
}
