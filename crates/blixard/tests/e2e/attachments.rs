//! Snapshots and backups as read-only disks of a real guest on another node.

use std::fs;
use std::process::Command;

use blixard_core::ErrorCode;
use serde_json::{Value, json};

use crate::disk_model::{Guest, MIB};
use crate::program::{Exit, as_text, eventually};

/// Runs a command in the guest of `rescue`.
fn in_rescue(guest: &Guest, command: &str) -> String {
    guest.output_in("rescue", command)
}

/// Attaches a point. Returns it with the devices of its own disk and of its volume.
fn attach(guest: &Guest, point: &str) -> (Value, [String; 2]) {
    let view = guest.json(&format!("backup attach {point} --to rescue"));
    let devices = [0, 1].map(|disk| {
        let serial = view["disks"][disk]["serial"].as_str().unwrap();
        let find =
            format!("grep -l '{serial}$' /sys/block/sd*/device/vpd_pg80 2>/dev/null | cut -d/ -f4");
        let name = eventually(serial, || {
            Some(in_rescue(guest, &find)).filter(|device| !device.is_empty())
        });
        format!("/dev/{name}")
    });
    (view, devices)
}

/// Returns the first four bytes of a MiB, or nothing after an error.
fn read(guest: &Guest, device: &str, mib: usize) -> String {
    let skip = mib * MIB / 4096;
    let read = format!("dd if={device} bs=4k skip={skip} count=1 iflag=direct 2>/dev/null");
    in_rescue(guest, &format!("{read} | head -c 4 | tr '\\0' ."))
}

#[track_caller]
fn check_whole_disk(guest: &Guest, device: &str, expected: &[u8]) {
    let file = guest.cluster.env.path("expected.raw");
    fs::write(&file, expected).unwrap();
    let sum = Command::new("md5sum").arg(file).output().unwrap().stdout;
    let found = in_rescue(guest, &format!("md5sum < {device} | cut -c1-32"));
    assert_eq!(found.as_bytes(), &sum[..32]);
}

fn await_no_disks(guest: &Guest) {
    eventually("a guest without attached disks", || {
        (in_rescue(guest, "ls /sys/block | grep -c sd") == "0").then_some(())
    });
}

#[test]
fn a_guest_reads_a_snapshot_and_a_backup_of_another_node() {
    let mut guest = Guest::start(2);
    let nas = guest.cluster.env.path("backups");
    fs::create_dir(&nas).unwrap();
    let key = guest.cluster.env.path("nas.key");
    for line in [
        &format!(
            "backup target add nas {} --key-file {}",
            as_text(&nas),
            as_text(&key)
        ),
        "vm create rescue --image tiny --memory 128M --node 1",
        "volume create data --size 4M",
        "volume attach data db",
    ] {
        guest.run(line).succeeds();
    }

    // The disk has chunks of its image, zeros in place of such a chunk, and chunks of its own.
    let write = "load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done; \
        printf rows | dd of=/dev/sda bs=1M seek=3 conv=fsync 2>/dev/null && \
        dd if=/dev/zero of=/dev/vda bs=1M seek=1 count=1 conv=fsync 2>/dev/null; echo $?";
    assert_eq!(guest.output(write), "0");
    guest.model[MIB..2 * MIB].fill(0);
    guest.write(2, "over-the-image");
    guest.write(20, "good");
    guest.write(47, "last");
    let good = guest.model.clone();
    guest.run("vm snapshot create db good").succeeds();
    guest.run("backup create db").succeeds();
    guest.write(20, "evil");
    guest.cluster.wait_for_boots(1, "rescue", 1);
    in_rescue(&guest, "load-volumes");

    a_file_attaches_what_the_guest_lacks(&guest);
    a_snapshot_is_read_and_kept(&mut guest, &good);
    a_backup_is_read_only_where_the_guest_asks(&mut guest, &good);

    // A guest that boots again must not find the file systems of another VM.
    let mut console = guest.cluster.console(1, "rescue");
    console.press(b"reboot -f\r");
    guest.cluster.wait_for_boots(1, "rescue", 2);
    in_rescue(&guest, "load-volumes");
    eventually("the end of the attachment", || {
        (guest.json("backup attachments rescue") == json!([])).then_some(())
    });
    await_no_disks(&guest);
}

fn a_file_attaches_what_the_guest_lacks(guest: &Guest) {
    let file = guest.cluster.env.path("rescue.yaml");
    let apply = format!("apply -f {}", as_text(&file));
    let describe = |points: &[&str]| {
        let entries = Vec::from_iter(
            points
                .iter()
                .map(|point| json!({"point": point, "to": "rescue"})),
        );
        fs::write(
            &file,
            json!({"vms": [], "attachments": entries}).to_string(),
        )
        .unwrap();
    };
    for (point, exit, advice) in [
        ("db", Exit::Usage, "the id of a backup"),
        ("db@today", Exit::NotFound, "has no snapshot named today"),
    ] {
        describe(&["db@good", point]);
        let refusal = guest.refusal(&apply, exit);
        assert!(refusal.contains(advice), "{refusal}");
    }

    let backup = guest.run("backup list -o name").succeeds().stdout;
    describe(&["db@good", backup.trim()]);
    let plan = guest.run(&format!("{apply} --dry-run")).succeeds().stdout;
    assert!(plan.contains("rescue/db@good: to attach"), "{plan}");
    assert_eq!(guest.json("backup attachments rescue"), json!([]));

    let steps = guest.json(&apply)["attachments"].clone();
    let views = guest.json("backup attachments rescue");
    assert_eq!(views[0]["snapshot"], "good");
    assert_eq!(views[1]["id"], backup.trim());
    assert_eq!(steps[1]["paths"][0], views[1]["disks"][0]["path"]);
    eventually("two disks of each point", || {
        (in_rescue(guest, "ls /sys/block | grep -c sd") == "4").then_some(())
    });
    assert_eq!(guest.json(&apply)["attachments"], Value::Null);

    // A backup of the same VM does not count as its snapshot.
    let snapshot = views[0]["id"].as_str().unwrap();
    let detach = format!("backup detach {snapshot} --from rescue");
    guest.run(&detach).succeeds();
    let plan = guest.json(&format!("{apply} --dry-run"));
    let lacking = json!([{"point": "db@good", "to": "rescue", "paths": null}]);
    assert_eq!(plan["attachments"], lacking);

    guest.run("backup detach --from rescue").succeeds();
    await_no_disks(guest);
}

fn a_snapshot_is_read_and_kept(guest: &mut Guest, good: &[u8]) {
    for (line, exit, advice) in [
        (
            "db@bad --to rescue",
            Exit::NotFound,
            "blixard vm snapshot list db",
        ),
        (
            "db@yesterday --to rescue",
            Exit::NotFound,
            "are newer than that",
        ),
        ("db@!? --to rescue", Exit::Usage, "2027-01-31"),
        ("db@good --to nothing", Exit::NotFound, "blixard vm list"),
    ] {
        let refusal = guest.refusal(&format!("backup attach {line}"), exit);
        assert!(refusal.contains(advice), "{refusal}");
    }
    let (_, [disk, volume]) = attach(guest, "db@good");
    assert_eq!(read(guest, &volume, 3), "rows");

    // The guest keeps its disks when its node is killed.
    guest.cluster.kill(&[1]);
    guest.cluster.spawn(1);
    eventually("the disks after a restart of the node", || {
        let views = guest.run("backup attachments rescue -o json");
        (views.is_success() && views.json()[0]["state"] == "attached").then_some(())
    });
    check_whole_disk(guest, &disk, good);
    let write = format!("dd if=/dev/zero of={disk} count=1 conv=fsync 2>/dev/null; echo $?");
    assert_eq!(in_rescue(guest, &write), "1");

    for line in [
        "vm snapshot delete db good",
        "vm migrate rescue --to 2",
        "vm suspend rescue",
    ] {
        let refusal = guest.refusal(line, Exit::Conflict);
        assert!(refusal.contains("blixard backup detach"), "{refusal}");
    }
    guest.run("backup detach --from rescue").succeeds();
    await_no_disks(guest);
    guest.run("vm snapshot delete db good").succeeds();
}

fn a_backup_is_read_only_where_the_guest_asks(guest: &mut Guest, good: &[u8]) {
    let (view, [disk, volume]) = attach(guest, "db@2100-01-01");
    let id = view["id"].as_str().unwrap();
    let status = |guest: &Guest| guest.json("backup attachments rescue")[0].clone();
    let refusal = guest.rejection(&format!("backup delete {id}"), ErrorCode::InUse);
    assert!(refusal.contains("is attached to VM rescue"), "{refusal}");

    // No chunk of this MiB has been fetched, so a target without it gives an error, and no other data.
    let chunks = guest.cluster.env.path("backups/chunks");
    fs::rename(&chunks, chunks.with_extension("away")).unwrap();
    assert_eq!(read(guest, &disk, 20), "");
    let failed = status(guest);
    assert!(
        failed["failure"].as_str().unwrap().contains("chunks/"),
        "{failed}"
    );

    fs::rename(chunks.with_extension("away"), &chunks).unwrap();
    assert_eq!(read(guest, &disk, 20), "good");
    let healed = status(guest);
    assert_eq!(healed["failure"], Value::Null);
    assert!(healed["fetched_bytes"].as_u64() > failed["fetched_bytes"].as_u64());

    // The host of the VM is not needed.
    guest.cluster.kill(&[2]);
    check_whole_disk(guest, &disk, good);
    assert_eq!(read(guest, &volume, 3), "rows");
}
