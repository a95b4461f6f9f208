//! Snapshots, clones, exports and backups of a real guest.

use std::fs;
use std::path::{Path, PathBuf};

use blixard_core::ErrorCode;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use crate::cluster::{Cluster, Plan};
use crate::disk_model::{Guest, MIB, check_file, files};
use crate::guests::guest_file;
use crate::program::{Exit, as_text, eventually};

#[test]
fn snapshots_bring_back_a_disk_and_survive_a_killed_node() {
    let mut guest = Guest::start(2);
    guest.write(2, "over-the-image");
    guest.write(20, "good");
    let good = guest.model.clone();
    assert_eq!(
        guest.json("vm snapshot create db good")["result"]["point"]["data_bytes"],
        2 * MIB
    );
    assert!(
        guest
            .rejection("vm snapshot create db good", ErrorCode::NameTaken)
            .contains("choose another name")
    );

    guest.write(20, "evil");
    guest.run("vm snapshot create db evil").succeeds();
    assert_eq!(
        guest.read_bytes(),
        MIB as u64,
        "the second snapshot reads only what has changed"
    );
    guest.write(47, "last");
    guest.check_export("db", &guest.model);
    guest.check_export("db --snapshot good", &good);

    guest.run("vm clone db copy").succeeds();
    guest.run("vm clone db earlier --snapshot good").succeeds();
    guest.check_export("copy", &guest.model);
    guest.check_export("earlier", &good);
    let copy = guest.json("vm status copy");
    assert_eq!(
        (&copy["phase"], &copy["node"], &copy["options"]["labels"]),
        (&"stopped".into(), &2.into(), &serde_json::json!({}))
    );
    guest.run("image import --from-vm earlier").succeeds();
    let root = guest.cluster.env.path("earlier.qcow2");
    guest
        .run(&format!(
            "image export earlier --part root -o {}",
            as_text(&root)
        ))
        .succeeds();
    check_file(&root, &good);

    // The node dies while the job waits for a chunk. It must then carry the job out once, and never again.
    assert!(
        guest
            .rejection("vm snapshot restore db good", ErrorCode::Conflict)
            .contains("blixard vm stop db")
    );
    guest.run("vm stop db").succeeds();
    let chunks = files(&guest.folder().join("snapshots/chunks"));
    for chunk in &chunks {
        fs::rename(chunk, chunk.with_extension("held")).unwrap();
        mkfifo(chunk, Mode::S_IRWXU).unwrap();
    }
    guest
        .run("vm snapshot restore db good --no-wait")
        .succeeds();
    guest.cluster.kill(&[2]);
    for chunk in &chunks {
        fs::rename(chunk.with_extension("held"), chunk).unwrap();
    }
    assert!(
        guest
            .rejection("vm start db", ErrorCode::Conflict)
            .contains("being restored")
    );
    guest.cluster.spawn(2);
    guest.cluster.wait_for_vm(1, "db", "restored", |vm| {
        vm["options"]["jobs"] == serde_json::json!([])
    });
    guest.model = good;
    guest.boot();
    assert_eq!(
        (guest.read(20), guest.read(47)),
        ("good".into(), "....".into())
    );
    guest.write(30, "after");

    // A restore of damaged content changes nothing.
    let snapshots = guest.folder().join("snapshots");
    guest.run("vm snapshot delete db evil").succeeds();
    let chunks = files(&snapshots.join("chunks"));
    assert_eq!(chunks.len(), 2);
    fs::write(&chunks[0], "damaged").unwrap();
    guest.run("vm stop db").succeeds();
    assert!(
        guest
            .refusal("vm snapshot restore db good", Exit::WaitFailed)
            .contains("is damaged")
    );
    guest.check_export("db", &guest.model);

    guest.run("vm snapshot delete db good").succeeds();
    assert_eq!(files(&snapshots), [""; 0].map(PathBuf::from));
    guest.refusal("vm snapshot restore db good", Exit::NotFound);
}

#[test]
fn backups_restore_in_this_cluster_in_another_and_without_any() {
    let mut guest = Guest::start(1);
    let nas = tempfile::tempdir().unwrap();
    let folder = nas.path().join("backups");
    let key = nas.path().join("nas.key");
    let access = format!("{} --key-file {}", as_text(&folder), as_text(&key));
    assert!(
        guest
            .refusal(&format!("backup target add nas {access}"), Exit::Conflict)
            .contains("create or mount it")
            && !key.exists()
    );
    fs::create_dir(&folder).unwrap();
    assert!(
        guest
            .run(&format!("backup target add nas {access}"))
            .succeeds()
            .stdout
            .contains("safe place")
    );
    assert!(
        guest
            .run("doctor")
            .stdout
            .contains("only this host has the data of VM db")
    );

    guest.write(20, "a-secret-of-the-guest");
    let first = guest.json("backup create db")["job"]
        .as_str()
        .unwrap()
        .to_owned();
    let first_disk = guest.model.clone();
    guest.write(21, "more");
    guest.run("backup create db").succeeds();
    assert_eq!(
        guest.read_bytes(),
        MIB as u64,
        "the second backup reads only what has changed"
    );
    assert!(files(&folder.join("chunks")).iter().all(|chunk| {
        fs::read(chunk)
            .unwrap()
            .starts_with(b"age-encryption.org/v1")
    }));

    damage_is_found_and_repaired(&guest, &folder);
    a_schedule_prunes_and_reports_a_missing_target(&guest, &folder);
    let outputs = [
        "backup target list -o json",
        "backup list -o json",
        "events",
        "cluster log",
        "export",
    ]
    .map(|line| guest.run(line).stdout);
    assert!(!(outputs.concat() + &guest.cluster.log(1)).contains("AGE-SECRET-KEY"));

    let extracted = nas.path().join("extracted");
    let extract = format!(
        "backup extract {first} {} --from {access}",
        as_text(&extracted)
    );
    guest
        .cluster
        .env
        .run(&extract.split(' ').collect::<Vec<_>>())
        .succeeds();
    check_file(&extracted.join("disk0.qcow2"), &first_disk);
    assert!(
        fs::read(extracted.join("kernel")).unwrap() == fs::read(guest_file("vmlinuz")).unwrap()
    );

    let id = guest.json("vm status db")["id"].clone();
    let authority = "grep -o 'nistp256 [A-Za-z0-9+/=]*' /seed/vendor-data | md5sum";
    let trusted = guest.output(authority);
    guest
        .run(&format!("backup restore {first} --name copy"))
        .succeeds();
    guest.check_export("copy", &first_disk);
    guest.run("vm stop db").succeeds();
    guest.run(&format!("backup restore {first}")).succeeds();
    guest.check_export("db", &first_disk);

    // The new cluster has another image of the same name, and signs logins with the key that the guest trusts.
    guest = Guest {
        cluster: Cluster::start(Plan::qemu(1)),
        boots: 0,
        ..guest
    };
    guest.cluster.import_tiny(1);
    let without_key = format!("backup target add old {} --no-encryption", as_text(&folder));
    assert!(
        guest
            .refusal(&without_key, Exit::Conflict)
            .contains("give its key")
    );
    guest
        .run(&format!("backup target add old {access}"))
        .succeeds();
    assert_eq!(guest.json("backup restore db")["vm_id"], id);
    guest.check_export("db", &guest.model);
    guest.boot();
    assert_eq!(
        (guest.read(21), guest.output(authority)),
        ("more".into(), trusted)
    );
    assert!(
        guest
            .refusal(&format!("backup delete {first}"), Exit::Conflict)
            .contains("--force")
    );
    guest
        .run(&format!("backup delete {first} --force"))
        .succeeds();
    guest.run("backup verify").succeeds();
}

fn damage_is_found_and_repaired(guest: &Guest, folder: &Path) {
    // The names of chunks depend on the random key. The largest is a part of the kernel's image, which occurs once.
    let chunks = files(&folder.join("chunks"));
    let largest = chunks
        .iter()
        .max_by_key(|chunk| chunk.metadata().unwrap().len());
    fs::write(largest.unwrap(), "damaged").unwrap();
    assert!(
        guest
            .run("backup verify")
            .ends_with(Exit::Damaged)
            .stdout
            .contains("damaged or missing: 1 of")
    );
    let repair = guest.json("backup create db");
    guest
        .run(&format!(
            "backup delete {}",
            repair["job"].as_str().unwrap()
        ))
        .succeeds();
    assert_eq!(guest.json("backup verify db").as_array().unwrap().len(), 2);
}

fn a_schedule_prunes_and_reports_a_missing_target(guest: &Guest, folder: &Path) {
    assert!(
        guest
            .refusal("vm set db --keep 1", Exit::Usage)
            .contains("--backup TARGET")
    );
    guest
        .run("vm set db --backup nas --every 10s --keep 1")
        .succeeds();
    let last = || guest.json("vm status db")["options"]["last_backup"]["point"]["id"].clone();
    let first = eventually("a scheduled backup", || {
        Some(last()).filter(|id| !id.is_null())
    });
    eventually("another scheduled backup", || {
        Some(last()).filter(|id| *id != first)
    });
    guest.run("vm set db --unset backup").succeeds();
    guest.cluster.wait_for_vm(1, "db", "without jobs", |vm| {
        vm["options"]["jobs"] == serde_json::json!([])
    });
    let kinds: Vec<_> = guest
        .json("backup list")
        .as_array()
        .unwrap()
        .iter()
        .map(|backup| backup["is_scheduled"].clone())
        .collect();
    assert_eq!(kinds, [false, false, true]);
    let events = guest.run("events").stdout;
    assert!(events.contains("its retention has deleted 1 backup on nas"));

    // This is how a mount point looks without its file system.
    let away = folder.with_extension("away");
    fs::rename(folder, &away)
        .and_then(|()| fs::create_dir(folder))
        .unwrap();
    assert!(
        guest
            .refusal("backup create db", Exit::WaitFailed)
            .contains("that it is mounted")
    );
    assert!(
        guest.run("vm status db").stdout.contains("backup failed")
            && guest.run("doctor").stdout.contains("last backup of VM db")
    );
    assert!(
        guest
            .cluster
            .http(1, "/metrics")
            .unwrap()
            .body
            .contains("blixard_vm_backup_failing{vm=\"db\"} 1")
    );
    fs::remove_dir(folder)
        .and_then(|()| fs::rename(away, folder))
        .unwrap();
}
