//! `vm recover` from backups and from an empty disk, and hosts whose clocks are wrong.

use blixard_core::ErrorCode;

use super::bench::{Bench, FIRST_COUNT};
use crate::clocks::Clock;
use crate::program::{Exit, as_text, eventually};

impl Bench {
    pub(super) fn add_target(&self) {
        let folder = self.cluster.env.path("nas");
        std::fs::create_dir(&folder).unwrap();
        self.ok(&format!(
            "backup target add nas {} --no-encryption",
            as_text(&folder)
        ));
    }

    fn backup_ids(&self) -> Vec<String> {
        let listed = self.run("backup list -o name").succeeds().stdout;
        listed.lines().map(str::to_owned).collect()
    }

    fn remove_lost_host(&mut self, host: usize) {
        self.kill_host(host);
        self.await_output(&format!("cluster remove {host} --force"), "removed");
    }
}

#[test]
fn a_vm_with_a_volume_comes_back_from_its_backup_as_the_same_vm() {
    let mut bench = Bench::start();
    bench.add_target();
    bench.ok("volume create data --size 1M");
    bench.create("db", "--volume data");
    bench.ok("vm stop db --force");
    bench.ok("backup create db");
    let count = bench.count("db");
    let id = bench.id("db");
    let listing = bench.ok("vm recover db");
    assert!(listing.contains("nothing to recover"), "{listing}");

    bench.remove_lost_host(1);
    let refusal = bench.rejection("vm start db", ErrorCode::Conflict);
    assert!(
        refusal.contains("`blixard vm recover db` continues from a backup on nas"),
        "{refusal}"
    );
    bench.await_output("doctor", "`blixard vm recover db`");
    bench.run("vm recover db").ends_with(Exit::Usage);
    bench
        .run("vm recover db --from replica --yes")
        .ends_with(Exit::NotFound);

    bench.ok("vm recover db --from nas --yes");
    let vm = bench.await_vm("db", "running", |vm| vm["phase"] == "running");
    assert_eq!((&vm["node"], bench.id("db")), (&2.into(), id));
    assert!(bench.count("db") >= count);
    let volume = bench.run("volume show data -o json").succeeds().json();
    assert_eq!((&volume["node"], &volume["vm"]), (&2.into(), &"db".into()));
}

#[test]
fn the_writes_after_a_backup_return_with_their_host() {
    let mut bench = Bench::start();
    bench.add_target();
    bench.create("db", "--replicas 0");
    bench.ok("backup create db");
    let saved = bench.count("db");
    eventually("later writes", || (bench.count("db") > saved).then_some(()));
    bench.kill_host(1);
    let left = bench.count_on(1, "db");

    bench.await_output("vm recover db", "If node 1 is still on, VM db runs twice");
    bench.ok("vm recover --host 1 --yes --no-start");
    assert!((FIRST_COUNT..=saved).contains(&bench.count("db")));

    bench.start_host(1);
    bench.await_output("vm snapshot list db", "before-failover-1");
    bench.ok("vm snapshot restore db before-failover-1");
    assert_eq!(bench.count("db"), left);
}

#[test]
fn the_last_backup_of_a_lost_disk_outlasts_the_retention() {
    let mut bench = Bench::start();
    bench.add_target();
    bench.create("db", "--backup nas --every 10s --keep 1");
    let counted = eventually("a backup", || bench.backup_ids().pop());
    eventually("a later backup", || {
        (!bench.backup_ids().contains(&counted)).then_some(())
    });
    bench.remove_lost_host(1);
    let real = bench.backup_ids().pop().unwrap();

    bench.ok("vm recover db --empty --yes");
    assert!(bench.count("db") < FIRST_COUNT);
    let of_empty_disk = eventually("a backup of the empty disk", || {
        bench.backup_ids().pop().filter(|id| *id != real)
    });
    eventually("the expiry of that backup", || {
        (!bench.backup_ids().contains(&of_empty_disk)).then_some(())
    });

    assert!(bench.backup_ids().contains(&real));
    bench.ok("vm set db --unset backup");
    bench.ok("vm stop db --force");
    bench.ok(&format!("backup restore {real} --yes"));
    assert!(bench.count("db") >= FIRST_COUNT);
}

#[test]
fn a_stopped_vm_with_ha_starts_on_a_replica_that_has_all_data() {
    let mut bench = Bench::start();
    bench.create("db", "--ha --max-loss 5s");
    bench.await_protection("db");
    bench.ok("vm stop db --force");
    bench.await_output("vm status db", "has all data");
    let count = bench.count("db");

    bench.kill_host(1);
    bench.await_output("events", "fenced");
    bench.ok("vm start db --no-wait");

    bench.await_vm("db", "on node 2", |vm| {
        vm["node"] == 2 && vm["phase"] == "running"
    });
    assert!(bench.count("db") >= count);
}

#[test]
fn a_clock_that_is_behind_does_not_let_an_old_replica_take_over() {
    let mut bench = Bench::start();
    bench.create("db", "--ha --max-loss 5s");
    bench.await_protection("db");
    bench.kill_host(2);
    let copied = bench.count("db");
    eventually("writes for more than the limit", || {
        (bench.count("db") > copied + 6).then_some(())
    });
    bench.kill_host(1);

    let clock = Clock::set(&bench.cluster, "-7d\n");
    bench.cluster.spawn_with(2, &[], &clock.environment());
    bench.cluster.wait_ready(2);

    let stranded = || {
        bench
            .run("events")
            .stdout
            .contains("its replica lacks more than 5s")
    };
    crate::program::eventually_within(super::sequence::RECOVERY_TIMEOUT, "the refusal", || {
        stranded().then_some(())
    });
    assert_eq!(bench.await_vm("db", "known", |_| true)["node"], 1);
}

#[test]
fn a_backup_under_a_clock_that_is_ahead_is_not_the_newest_for_ever() {
    let mut bench = Bench::planned();
    let clock = Clock::set(&bench.cluster, "+0d\n");
    bench.cluster.spawn_with(1, &[], &clock.environment());
    bench.cluster.wait_ready(1);
    bench.start_other_hosts();
    bench.add_target();
    bench.create("db", "--replicas 0");
    bench.ok("vm stop db --force");
    let early = bench.count("db");
    bench.cluster.env.write("clock", "+1h\n");
    bench.ok("backup create db");
    bench.cluster.env.write("clock", "+0d\n");

    bench.ok("vm start db");
    eventually("later writes", || (bench.count("db") > early).then_some(()));
    bench.ok("vm stop db --force");
    let late = bench.count("db");
    bench.ok("backup create db");

    bench.ok("backup restore db --yes");
    assert_eq!(bench.count("db"), late);
}

#[test]
fn only_a_change_of_the_retention_reaches_back_and_says_how_far() {
    let bench = Bench::start();
    bench.add_target();
    bench.create("db", "--backup nas --every 10s --keep all");
    eventually("two backups", || {
        (bench.backup_ids().len() > 1).then_some(())
    });
    bench.ok("vm set db --unset backup");
    let earlier = bench.backup_ids();

    // A schedule that begins again leaves the earlier backups alone.
    let answer = bench.ok("vm set db --backup nas --every 10s --keep 1");
    assert!(!answer.contains("deletes"), "{answer}");
    let later = eventually("a later backup", || {
        bench
            .backup_ids()
            .into_iter()
            .find(|id| !earlier.contains(id))
    });
    eventually("its expiry", || {
        (!bench.backup_ids().contains(&later)).then_some(())
    });
    let left = bench.backup_ids();
    assert!(earlier.iter().all(|id| left.contains(id)), "{left:?}");

    let answer = bench.ok("vm set db --keep 2");
    assert!(
        answer.contains("the next scheduled backup deletes up to"),
        "{answer}"
    );
    eventually("the retention", || {
        (bench.backup_ids().len() == 2).then_some(())
    });
}

#[test]
fn a_clock_that_is_set_back_does_not_make_an_old_replica_look_recent() {
    let mut bench = Bench::planned();
    let clock = Clock::set(&bench.cluster, "+0d\n");
    bench.cluster.spawn_with(1, &[], &clock.environment());
    bench.cluster.wait_ready(1);
    bench.start_other_hosts();
    bench.create("db", "--replicas 1");
    let age_ms = |vm: &serde_json::Value| vm["replica_status"][0]["age_ms"].as_u64();
    bench.await_vm("db", "copied", |vm| age_ms(vm).is_some());

    bench.kill_host(2);
    bench.cluster.env.write("clock", "-1h\n");
    bench.await_vm("db", "known to have an old replica", |vm| {
        age_ms(vm) > Some(4000)
    });
}
