//! The copies of a container outlast its update, and each brings its own image back.

use serde_json::Value;

use crate::container_settings::Bench;
use crate::guests::kill_guests;
use crate::program::{Exit, as_text, eventually};

const WORKLOAD: &str = "trap exit TERM; while :; do sleep 0.2; done";
/// Prints the version of the image, the mark on the root disk, and the row on the volume.
const SHOW: &str = "cat /version /mark /data/rows 2>/dev/null; true";

impl Bench {
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).succeeds().stdout.clone()
    }

    fn vm(&self) -> Value {
        self.run("vm show db -o json").succeeds().json()
    }

    /// Creates `db` from the first image on node 1, and writes to its root disk and its volume.
    fn create(&self, flags: &str) {
        self.ok("volume create data --size 64M");
        let create = format!(
            "vm create db --image @/app-1 --memory 256M --node 1 --volume data:/data {flags}--entrypoint /.blixard/bin/sh -- -c"
        );
        self.run_with(&create, &[WORKLOAD]).succeeds();
        self.write("first");
    }

    fn write(&self, text: &str) {
        self.exec(&format!(
            "echo {text} >/mark; echo {text} >/data/rows; sync"
        ));
    }

    fn update(&self) {
        self.ok("vm stop db");
        self.ok("vm set db --image @/app-2");
        self.ok("vm start db");
        assert_eq!(self.exec(SHOW), "two\nfirst\n");
    }

    /// Returns true if an exported root disk has this line at the start of a block, where a small file lies.
    fn export_has(&self, flags: &str, line: &str) -> bool {
        let file = self.cluster.env.path("export.raw");
        self.ok(&format!("vm export-disk db {}{flags}", as_text(&file)));
        let disk = std::fs::read(&file).unwrap();
        std::fs::remove_file(file).unwrap();
        let content = format!("{line}\n\0\0\0\0");
        disk.chunks(1024)
            .any(|block| block.starts_with(content.as_bytes()))
    }
}

#[test]
fn a_snapshot_or_backup_brings_back_image_root_and_volume() {
    let bench = Bench::start_nodes(1);
    let nas = bench.cluster.env.path("nas");
    std::fs::create_dir(&nas).unwrap();
    let target = format!("backup target add nas {} --no-encryption", as_text(&nas));
    bench.ok(&target);
    bench.create("");
    bench.ok("vm snapshot create db before");
    bench.ok("backup create db");
    let old_backup = bench.ok("backup list -o name");
    let old = bench.vm();
    let old_image = old["image"].as_str().unwrap();

    bench.update();
    bench.write("second");
    bench.ok("backup create db");
    let new_backup = bench.ok("backup list -o name").replace(&old_backup, "");
    let new = bench.vm();
    let new_image = new["image"].as_str().unwrap();
    assert!(bench.ok("vm snapshot list db").contains(old_image));
    bench
        .run(&format!("image delete {old_image}"))
        .ends_with(Exit::Conflict);
    assert!(bench.export_has(" --snapshot before", "one"));

    bench.ok("vm snapshot restore db before --restart");
    bench.ok("vm start db");
    assert_eq!(bench.exec(SHOW), "one\nfirst\nfirst\n");
    assert_eq!(bench.vm()["image"], old["image"]);

    // Each backup has its own image, although both are in one repository.
    bench.ok(&format!("image delete {new_image}"));
    for (backup, expected) in [
        (new_backup, "two\nsecond\nsecond\n"),
        (old_backup, "one\nfirst\nfirst\n"),
    ] {
        bench.ok("vm stop db");
        bench.ok(&format!("backup restore {}", backup.trim()));
        bench.ok("vm start db");
        assert_eq!(bench.exec(SHOW), expected);
    }

    let restored = bench.vm();
    assert_eq!(restored["id"], old["id"]);
    assert_eq!(restored["options"]["network"], old["options"]["network"]);
}

#[test]
fn a_replica_takes_over_with_the_image_that_it_has() {
    let mut bench = Bench::start_nodes(3);
    bench.ok("cluster cordon 3");
    bench.create("--replicas 1 --rpo 2s ");
    bench.ok("vm set db --unset node");
    bench.ok("vm stop db");
    let old = bench.vm();
    await_all_data(&bench);

    // The replica misses the update.
    bench.cluster.kill(&[2]);
    bench.update();
    bench.write("second");
    bench.cluster.kill(&[1]);
    kill_guests(&bench.cluster.data_dir(1));
    bench.cluster.spawn(2);
    let question = format!("changes to image {}", old["image"].as_str().unwrap());
    eventually("the offer of the replica", || {
        let offer = bench.run("vm recover db");
        (offer.stdout + &offer.stderr)
            .contains(&question)
            .then_some(())
    });
    bench.ok("vm recover db --yes");
    assert_eq!(bench.exec(SHOW), "one\nfirst\nfirst\n");

    // The last writes return with their host, as a snapshot on the new image.
    bench.cluster.spawn(1);
    eventually("the snapshot of the last writes", || {
        let snapshots = bench.run("vm snapshot list db").stdout;
        snapshots.contains("before-failover-1").then_some(())
    });
    bench.ok("vm stop db");
    await_all_data(&bench);
    bench.ok("vm snapshot restore db before-failover-1");

    // The replica on node 1 has had the old image until now.
    await_all_data(&bench);
    bench.ok("vm failover db --yes");
    bench.ok("vm start db");
    assert_eq!(bench.vm()["node"], 1);
    assert_eq!(bench.exec(SHOW), "two\nsecond\nsecond\n");
}

fn await_all_data(bench: &Bench) {
    eventually("a replica with all data", || {
        let shown = bench.run("vm show db").stdout;
        shown.contains("has all data").then_some(())
    });
}
