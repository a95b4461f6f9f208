//! A volume and the replicas of a real guest, from the first attach to the loss of its host.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_core::ErrorCode;
use blixard_lab::{Family, Link, Nat};
use serde_json::{Value, json};

use crate::cluster::Plan;
use crate::disk_model::{Guest, MIB, check_file, files};
use crate::guests::kill_guests;
use crate::nat::{ANY_ADDRESS, new_lab, start_cluster};
use crate::program::{Exit, as_text, eventually};

impl Guest {
    /// Has the guest write a text at the start of a MiB of its volume.
    fn write_volume(&self, model: &mut [u8], mib: usize, text: &str) {
        model[mib * MIB..][..text.len()].copy_from_slice(text.as_bytes());
        let write = format!(
            "printf {text} | dd of=/dev/sda bs=1M seek={mib} conv=fsync 2>/dev/null; echo $?"
        );
        assert_eq!(self.output(&write), "0");
    }

    fn await_volume(&self, mib: usize) {
        let sectors = (mib * 2048).to_string();
        eventually("the volume in the guest", || {
            (self.output("cat /sys/block/sda/size 2>&1") == sectors).then_some(())
        });
    }

    /// Waits until the replicas lack these numbers of bytes.
    fn await_at_risk(&self, bytes: &[u64]) {
        eventually("the replicas", || {
            let replicas = self.json("vm status db")["replica_status"]
                .as_array()?
                .clone();
            let at_risk = |replica: &Value| {
                replica["bytes_at_risk"]
                    .as_u64()
                    .filter(|_| replica["state"] != "copying")
            };
            (replicas.iter().map(at_risk).collect::<Option<Vec<_>>>()? == bytes).then_some(())
        });
    }

    /// Waits until the replica on node 1 counts as having all writes up to an instant. Returns its status.
    fn await_younger_than(&self, instant: Instant) -> Value {
        eventually("a younger replica", || {
            let elapsed_ms = instant.elapsed().as_millis();
            let replica = self.json("vm status db")["replica_status"][0].clone();
            (u128::from(replica["age_ms"].as_u64()?) < elapsed_ms).then_some(replica)
        })
    }

    /// Waits until the replica on node 1 has stayed young for longer than its RPO of 2 s, while no replica has synced.
    fn await_idle_replicas(&self) {
        // Each sync raises the position in the stamp of the VM's disk.
        let stamp = self.folder().join("stamp.json");
        eventually("young replicas without syncs", || {
            let before = fs::read(&stamp).unwrap();
            self.await_younger_than(Instant::now() + Duration::from_secs(3));
            (fs::read(&stamp).unwrap() == before).then_some(())
        });
    }

    fn has_snapshot(&self, node: usize) -> bool {
        let copied = files(&self.cluster.data_dir(node).join("vms/replicas"));
        copied.iter().any(|file| {
            let is_record = file.ends_with("replica.json") || file.ends_with("stamp.json");
            file.extension().is_some_and(|ending| ending == "json") && !is_record
        })
    }

    fn stored_files(&self, node: usize, kind: &str) -> usize {
        files(&self.cluster.data_dir(node).join("vms").join(kind)).len()
    }
}

#[test]
fn a_vm_and_its_volume_outlive_their_host() {
    let mut guest = Guest::start(3);
    let mut volume = a_running_guest_gets_a_volume_that_grows(&guest);
    guest.write(2, "over-the-image");
    let saved = volume.clone();
    guest.run("vm snapshot create db saved").succeeds();

    // A part of a chunk of the image, and a replica that is away.
    assert!(
        guest
            .refusal("vm failover db --yes", Exit::Conflict)
            .contains("has no replica")
    );
    guest.run("vm set db --replicas 2 --rpo 2s").succeeds();
    guest.await_at_risk(&[0, 0]);
    eventually("the copy of the snapshot", || {
        guest.has_snapshot(1).then_some(())
    });
    the_partial_copy_of_a_deleted_snapshot_is_freed(&guest);
    assert!(
        guest
            .refusal("vm failover db --yes", Exit::Conflict)
            .contains("node 3 answers")
    );
    guest.await_idle_replicas();
    guest.cluster.kill(&[2]);

    // The age of an idle replica must not hide the guest's next write.
    guest.write(1, "new");
    let replica = guest.await_younger_than(Instant::now());
    assert_eq!(replica["bytes_at_risk"].as_u64().unwrap_or(0), 0);
    guest.write_volume(&mut volume, 3, "newer");
    guest.await_at_risk(&[0, 2 * 4096]);
    eventually("an event", || {
        guest
            .run("events")
            .stdout
            .contains("on node 2 has fallen behind")
            .then_some(())
    });

    let idle_at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    // The source knows of a confirmation a moment before the replica, so this waits for a further one.
    guest.await_younger_than(Instant::now());
    guest.await_younger_than(Instant::now());

    // The host dies. The replica that was away is older, and must not be chosen.
    guest.cluster.kill(&[3]);
    kill_guests(&guest.cluster.data_dir(3));
    guest.cluster.spawn(2);
    guest.cluster.wait_ready(2);
    assert!(
        guest
            .refusal("vm failover db", Exit::Usage)
            .contains("VM db runs twice")
    );
    assert_eq!(guest.json("vm failover db --yes")["node"], 1);
    let events = guest.json("events");
    let mut events = events.as_array().unwrap().iter();
    let point_at_ms = events.find_map(|event| event["failover"]["point_at"].as_u64());
    let point_at = Duration::from_millis(point_at_ms.unwrap());
    assert!(point_at >= idle_at, "the idle time counts as lost");
    guest.cluster.wait_for_boots(1, "db", 1);
    guest.check_export("db", &guest.model);
    guest.check_export("db --volume data", &volume);
    guest.output("load-volumes");
    guest.await_volume(12);
    assert_eq!(
        guest.output("dd if=/dev/sda bs=1M skip=3 count=1 2>/dev/null | head -c 5"),
        "newer"
    );

    // The old host's files become a snapshot. The other replica has no bitmap on the new host, so it is compared.
    guest.cluster.spawn(3);
    guest.cluster.wait_ready(3);
    guest.write(30, "later");
    guest.await_at_risk(&[0, 0]);
    eventually("the snapshot", || {
        guest
            .run("vm snapshot list db")
            .stdout
            .contains("before-failover-1")
            .then_some(())
    });
    let findings = guest.cluster.run(3, &["doctor"]).stdout;
    assert!(
        !findings.contains("belongs to no VM of this host"),
        "{findings}"
    );
    guest
        .run("vm snapshot delete db before-failover-1 --yes")
        .succeeds();
    guest.run("vm stop db").succeeds();
    eventually("the last point", || {
        guest
            .run("vm status db")
            .stdout
            .contains("node 2: in sync, has all data")
            .then_some(())
    });
    eventually("the copy of the snapshot", || {
        guest.has_snapshot(2).then_some(())
    });
    guest.run("vm failover db --to 2 --yes").succeeds();
    guest.check_export("db", &guest.model);
    guest.check_export("db --volume data", &volume);

    guest.run("vm set db --replicas 0").succeeds();
    eventually("the deletion of the replicas", || {
        (1..=3)
            .all(|node| guest.stored_files(node, "replicas") == 0)
            .then_some(())
    });
    volumes_are_cloned_and_move_between_nodes(&guest, &volume, &saved);
}

fn a_running_guest_gets_a_volume_that_grows(guest: &Guest) -> Vec<u8> {
    guest.output("load-volumes");
    guest.run("volume create data --size 8M").succeeds();
    assert!(
        guest
            .rejection("volume create data --size 9M", ErrorCode::NameTaken)
            .contains("exists already")
    );
    assert_eq!(guest.json("volume attach data db")["node"], 3);
    guest.await_volume(8);
    assert_eq!(
        guest.output("tail -c 4 /sys/block/sda/device/vpd_pg80"),
        "data"
    );

    let mut volume = vec![0; 12 * MIB];
    guest.write_volume(&mut volume, 1, "first");
    assert!(
        guest
            .refusal("volume detach data", Exit::Conflict)
            .contains("no guest agent answers")
    );
    assert!(
        guest
            .rejection("volume delete data", ErrorCode::InUse)
            .contains("blixard volume detach data")
    );
    guest.run("volume detach data --force").succeeds();
    eventually("the removal from the guest", || {
        guest
            .output("ls /sys/block | grep -c sd")
            .eq("0")
            .then_some(())
    });

    guest.run("volume attach data db").succeeds();
    assert!(
        guest
            .rejection("volume grow data --size 4M", ErrorCode::Conflict)
            .contains("cannot shrink")
    );
    guest.run("volume grow data --size 12M").succeeds();
    guest.await_volume(12);
    guest.write_volume(&mut volume, 11, "at-the-end");
    volume
}

fn volumes_are_cloned_and_move_between_nodes(guest: &Guest, volume: &[u8], saved: &[u8]) {
    let file = "volumes: [{name: data, size: 12M}, {name: logs, size: 2M}]\n\
                vms: [{name: other, image: tiny, memory: 128M, placement: {node: 3}, volumes: [logs]}]\n";
    let apply = format!(
        "apply --no-start -f {}",
        guest.cluster.env.write("cluster.yaml", file)
    );
    assert!(
        guest
            .run(&apply)
            .succeeds()
            .stdout
            .contains("volume logs: created")
    );
    assert_eq!(guest.json(&apply)["volumes"], json!([]));

    // A file of the volume that the cluster does not know must be neither used nor lost.
    let unknown = guest
        .cluster
        .data_dir(3)
        .join("vms/volumes")
        .join(guest.json("volume status data")["id"].as_str().unwrap());
    fs::create_dir_all(&unknown)
        .and_then(|()| fs::write(unknown.join("disk.qcow2"), "unknown"))
        .unwrap();
    assert!(
        guest
            .rejection("volume attach data other", ErrorCode::InUse)
            .contains("VM db has volume data")
    );
    guest.run("volume detach data").succeeds();
    assert!(
        guest
            .rejection("vm snapshot restore db saved", ErrorCode::Conflict)
            .contains("had volume data then")
    );
    assert_eq!(guest.json("volume attach data other")["node"], 3);
    guest.check_export("other --volume data", volume);
    let trashed = files(&guest.cluster.data_dir(3).join("vms/trash"));
    assert!(
        trashed
            .iter()
            .any(|file| fs::read(file).is_ok_and(|content| content == b"unknown"))
    );
    eventually("the deletion of the moved file", || {
        (guest.stored_files(2, "volumes") == 0).then_some(())
    });

    guest.run("vm delete other").succeeds();
    assert_eq!(guest.json("volume status data")["state"], "detached");
    guest.run("volume delete data").succeeds();
    guest.run("volume delete logs").succeeds();
    eventually("the deletion of the volumes", || {
        (guest.stored_files(3, "volumes") == 0).then_some(())
    });

    // The snapshot has been through two failovers.
    guest.run("vm clone db copy --snapshot saved").succeeds();
    guest.check_export("copy --volume data", saved);
}

#[test]
fn a_volume_moves_between_nats_over_a_slow_link_with_losses() {
    let (mut lab, internet) = new_lab(Family::V4);
    let mut hosts = vec![lab.host(internet, Link::default()).unwrap()];
    for delay in [Duration::ZERO, Duration::from_millis(25)] {
        let home = lab.home(internet, Nat::PortDependent).unwrap();
        let link = Link {
            delay,
            loss_per_mille: if delay.is_zero() { 0 } else { 10 },
            ..Link::default()
        };
        hosts.push(lab.host(home.inside, link).unwrap());
    }
    let cluster = start_cluster(Plan::qemu(3), ANY_ADDRESS, lab, &hosts);
    let run = |line: &str| {
        cluster
            .run(1, &line.split(' ').collect::<Vec<_>>())
            .succeeds()
    };
    cluster.import_disk();
    run("volume create data --size 4M");
    run("vm create two --image disk --node 2 --no-start");
    run("vm create three --image disk --node 3 --no-start");
    let id = run("volume attach data two -o json").json()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    run("volume detach data");

    // Content that cannot be compressed needs several grants of the protocol.
    let mut content = vec![0; 4 * MIB];
    blake3::Hasher::new()
        .finalize_xof()
        .fill(&mut content[..3 * MIB]);
    let file = |node| {
        cluster
            .data_dir(node)
            .join(format!("vms/volumes/{id}/disk.qcow2"))
    };
    let raw = cluster.env.write("content.raw", content.clone());
    let mut fill = Command::new("qemu-img");
    assert!(
        fill.args([
            "convert",
            "-n",
            "-f",
            "raw",
            "-O",
            "qcow2",
            &raw,
            as_text(&file(2))
        ])
        .status()
        .unwrap()
        .success()
    );

    run("volume attach data three");
    check_file(&file(3), &content);
}

fn the_partial_copy_of_a_deleted_snapshot_is_freed(guest: &Guest) {
    let copied = files(&guest.cluster.data_dir(1).join("vms/replicas"));
    let beside = |folder: &str, name: &str| {
        copied
            .iter()
            .find(|file| file.to_string_lossy().contains(folder))
            .unwrap()
            .with_file_name(name)
    };
    let partial = [
        beside("snapshots/chunks", &"ab".repeat(32)),
        beside("snapshots/points", "0101010101010101.list"),
    ];
    partial
        .iter()
        .for_each(|file| std::fs::write(file, "partial").unwrap());

    eventually("the end of the partial copy", || {
        partial.iter().all(|file| !file.exists()).then_some(())
    });
    assert!(guest.has_snapshot(1));
}
