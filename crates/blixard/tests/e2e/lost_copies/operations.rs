//! Operations that outlast their client and their leader.

use std::fs;

use blixard_core::ErrorCode;
use serde_json::Value;

use super::bench::{Bench, FIRST_COUNT, WITNESS};
use crate::program::dashboard::{Browser, Dashboard};
use crate::program::{Exit, as_text, eventually};

/// Count that only a disk has which was changed after its snapshot.
const LATER_COUNT: u32 = 0x0202_0202;

impl Bench {
    fn operations(&self, flags: &str) -> Vec<Value> {
        let list = self.run(&format!("operation list {flags} -o json"));
        serde_json::from_value(list.succeeds().json()).unwrap()
    }

    /// Waits until one operation runs, and returns its id.
    fn running_operation(&self) -> String {
        let only = eventually("an operation", || self.operations("--running").pop());
        only["id"].as_str().unwrap().to_owned()
    }

    fn change_count(&self) {
        self.ok("vm stop db --force");
        self.qemu_io("db", "write -P 2 512 4");
        self.ok("vm start db");
    }

    fn await_run_after(&self, run: &Value) {
        self.await_vm("db", "running again", |vm| {
            vm["phase"] == "running" && vm["observed_run"].as_u64() > run.as_u64()
        });
    }
}

/// These guests ignore their power button, so a restore waits half a minute for their end.
#[test]
fn a_restore_outlasts_its_browser_and_its_leader() {
    let mut bench = Bench::start();
    bench.create("db", "");
    bench.ok("vm snapshot create db good");
    bench.change_count();
    eventually("node 2 to lead", || {
        let transfer = ["cluster", "transfer-leader", "2"];
        bench.cluster.ask(WITNESS, &transfer)
    });
    let run = bench.cluster.vm(WITNESS, "db").unwrap()["observed_run"].clone();

    let ui = ["ui", "--no-open", "--addr", bench.cluster.address(WITNESS)];
    let dashboard = Dashboard::start(&mut bench.cluster.env.command(&ui));
    let browser = Browser::open(&dashboard.link);
    browser
        .evaluate("location.hash = '#/vms/db/snapshots'")
        .unwrap();
    browser.click("Restore");
    browser.sees("dialog code", "vm snapshot restore db good --restart");
    browser.click("Restore");
    browser.sees("dialog", "The guest shuts down");
    drop(browser);
    drop(dashboard);

    let id = bench.running_operation();
    bench.cluster.kill(&[2]);
    let waited = bench.ok(&format!("operation wait {id}"));
    assert_eq!(
        waited,
        "the restore of snapshot good to VM db has succeeded\n"
    );
    bench.await_run_after(&run);
    assert!((FIRST_COUNT..LATER_COUNT).contains(&bench.count("db")));

    let history = bench.operations("--vm db");
    let kinds = Vec::from_iter(history.iter().map(|operation| &operation["kind"]));
    assert_eq!(kinds, ["snapshot", "restore"]);
    let client = bench.run("cluster clients -o json").json()[0]["name"].clone();
    assert_eq!(history[1]["by"], client);
}

#[test]
fn a_cancelled_restore_leaves_the_guest_its_disk() {
    let bench = Bench::start();
    bench.create("db", "");
    bench.ok("vm snapshot create db good");
    bench.change_count();
    let run = bench.cluster.vm(WITNESS, "db").unwrap()["observed_run"].clone();

    let id = bench.ok("vm snapshot restore db good --restart --no-wait -o name");
    let shown = bench.ok(&format!("operation show {id}"));
    assert!(shown.contains("the guest shuts down"), "{shown}");
    bench
        .run(&format!("operation wait {id} --wait 1s"))
        .ends_with(Exit::WaitEnded);
    bench.ok(&format!("operation cancel {id}"));
    let waited = bench.run(&format!("operation wait {id} -o json"));
    waited
        .ends_with(Exit::WaitFailed)
        .with_code(ErrorCode::Cancelled);
    assert!(
        bench
            .refusal(&format!("operation cancel {id}"))
            .contains("has ended")
    );

    bench.await_run_after(&run);
    assert!(bench.count("db") >= LATER_COUNT);
}

#[test]
fn a_cluster_without_operations_restores_and_detaches() {
    let mut bench = Bench::planned();
    let level = ["--label", "feature-level=3"];
    bench.cluster.spawn_with(1, &level, &[]);
    bench.cluster.wait_ready(1);
    bench.cluster.spawn(2);
    bench.cluster.spawn_with(WITNESS, &["--witness"], &[]);
    bench.cluster.wait_complete();
    bench.import("counter", "");
    bench.create("db", "");
    bench.ok("vm snapshot create db good");
    bench.change_count();

    let restart = bench.run("vm snapshot restore db good --restart");
    assert!(
        restart
            .ends_with(Exit::Refused)
            .stderr
            .contains("feature level 4")
    );
    bench.ok("vm stop db --force");
    bench.ok("vm snapshot restore db good");

    bench.ok("volume create data --size 1M");
    bench.ok("volume attach data db");
    bench.ok("volume detach data");
    let volume = bench.run("volume status data -o json").succeeds().json();
    assert_eq!(volume["vm"], Value::Null, "{volume}");

    bench.ok("vm start db");
    assert!((FIRST_COUNT..LATER_COUNT).contains(&bench.count("db")));
}

#[test]
fn only_a_restore_that_succeeds_takes_over() {
    let bench = Bench::start();
    bench.create("db", "");
    let folder = bench.cluster.env.path("backups");
    fs::create_dir(&folder).unwrap();
    let target = as_text(&folder);
    bench.ok(&format!("backup target add nas {target} --no-encryption"));
    bench.ok("backup create db");
    let power = |vm| bench.cluster.vm(WITNESS, vm).unwrap()["desired"]["power"].clone();

    let chunks = crate::disk_model::files(&folder.join("chunks"));
    let contents = Vec::from_iter(chunks.iter().map(|file| fs::read(file).unwrap()));
    for file in &chunks {
        fs::write(file, "damaged").unwrap();
    }
    let failure = bench.run("backup restore db --name first --take-over");
    assert!(failure.stderr.contains("damaged"), "{failure:?}");
    assert_eq!([power("db"), power("first")], ["on", "off"]);

    for (file, content) in chunks.iter().zip(contents) {
        fs::write(file, content).unwrap();
    }
    bench.ok("backup restore db --name second --take-over");
    bench.await_vm("db", "stopping", |vm| vm["phase"] != "running");
    assert_eq!(power("db"), "off");
    assert!(bench.count("second") >= FIRST_COUNT);
}

#[test]
fn the_cluster_imports_the_image_of_a_backup_that_a_witness_was_asked_for() {
    let bench = Bench::start();
    bench.create("db", "");
    let folder = bench.cluster.env.path("backups");
    fs::create_dir(&folder).unwrap();
    bench.ok(&format!(
        "backup target add nas {} --no-encryption",
        as_text(&folder)
    ));
    bench.ok("backup create db");
    bench.ok("vm stop db --force");
    bench.ok("vm delete db --purge");
    bench.ok("image delete counter");

    bench.ok("backup restore db");
    assert!(bench.ok("image list").contains("counter"));
    assert!(bench.count("db") >= FIRST_COUNT);
    let history = bench.operations("--vm db");
    let last = history.last().unwrap();
    assert!(
        last["kind"] == "restore" && last["state"] == "succeeded",
        "{last}"
    );
}
