//! Real guests with `--ha`, on hosts that are cut off, killed, stopped and copied. An observer outside watches them.

mod lossless;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_hypervisor::PermitFile;
use blixard_lab::{Cut, Family, Link, Segment};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::disk_model::files;
use crate::guests::{Processes, kill_guests, stop_process, wait_for_process_end};
use crate::nat::new_lab;
use crate::observer::{Boot, Observer};
use crate::program::{CommandResult, Exit, GUEST_TIMEOUT, as_text, eventually, eventually_within};
use crate::random::{Random, number_in};

/// Time limit for the protection of a VM. After the loss of the majority, a fence waits for a minute.
const PROTECTION_TIMEOUT: Duration = Duration::from_secs(150);
/// Gap between two reports that only a pause explains.
const PAUSE: Duration = Duration::from_secs(3);

/// A fault on the host of the guest.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Cut(Cut),
    /// The guard is stopped during a cut, so only the kernel's timer can end the guest.
    StoppedGuard,
    StoppedNode,
    KilledNode,
    KilledHost,
    CopiedDataDirectory,
}

const FAULTS: [Fault; 8] = [
    Fault::Cut(Cut::BothWays),
    Fault::Cut(Cut::Outgoing),
    Fault::Cut(Cut::Incoming),
    Fault::StoppedGuard,
    Fault::StoppedNode,
    Fault::KilledNode,
    Fault::KilledHost,
    Fault::CopiedDataDirectory,
];

/// A cluster with the VM `db`, which has a volume.
struct Watched {
    cluster: Cluster,
    observer: Observer,
}

impl Watched {
    fn start(cluster: Cluster, flags: &str) -> Self {
        let watched = Self {
            observer: Observer::start(&cluster),
            cluster,
        };
        watched.run(1, "volume create data --size 4M");
        watched.run(
            1,
            &format!(
                "vm create db --image beat --memory 128M --disk 4M --volume data --rpo 1s {flags}"
            ),
        );
        watched
    }

    #[track_caller]
    fn run(&self, node: usize, line: &str) -> CommandResult {
        self.cluster
            .run(node, &line.split_whitespace().collect::<Vec<_>>())
            .succeeds()
    }

    /// Waits until `db` executes and is protected.
    #[track_caller]
    fn protected(&self) -> (Boot, Value) {
        eventually_within(PROTECTION_TIMEOUT, "the protection of db", || {
            let view = self.cluster.vm(1, "db")?;
            let boot = self.observer.boots_of("db").pop()?;
            let is_protected =
                view["options"]["protection"]["is_protected"] == true && view["phase"] == "running";
            let is_known = view["node"] == boot.host && view["live"]["accelerator"].is_string();
            (is_protected && is_known && boot.last_at.elapsed() < Duration::from_millis(300))
                .then_some((boot, view))
        })
    }

    /// Stops the guard of `db` while its guest executes.
    fn stop_guard(&self) -> (Boot, Processes) {
        eventually_within(
            PROTECTION_TIMEOUT,
            "a stopped guard whose guest executes",
            || {
                // An earlier fault may still pause, end or move the guest at any moment.
                let (boot, view) = self.protected();
                let processes =
                    Processes::read(&self.cluster.vm_dir(boot.host, &view).join("guard.json"))?;
                if !stop_process(processes.guard) {
                    return None;
                }

                // A guard that has paused its guest has no timer. One report may have been on its way before that.
                let same_boot = || {
                    self.observer
                        .boots_of("db")
                        .into_iter()
                        .find(|seen| seen.first_at == boot.first_at)
                        .unwrap()
                };
                let count = same_boot().count;
                let deadline = Instant::now() + Duration::from_secs(1);
                let executes = eventually("two reports, or a pause", || {
                    let has_reported = same_boot().count >= count + 2;
                    (has_reported || Instant::now() > deadline).then_some(has_reported)
                });
                if !executes {
                    let _ = kill(processes.guard, Signal::SIGCONT);
                }
                executes.then_some((boot, processes))
            },
        )
    }

    /// Waits until both replicas have a write of the guest. The first point is older than its boot.
    fn wait_for_replicated_write(&self) {
        self.protected();
        let written_at = self.observer.running("db").last_at;
        eventually("a point with a write", || {
            let write_age = written_at.elapsed();
            let view = self.cluster.vm(1, "db")?;
            let is_newer = |replica: &Value| {
                replica["age_ms"]
                    .as_u64()
                    .is_some_and(|age| Duration::from_millis(age) < write_age)
            };
            (view["replica_status"]
                .as_array()?
                .iter()
                .filter(|replica| is_newer(replica))
                .count()
                == 2)
                .then_some(())
        });
    }

    /// Lets a fault last for a time, while the observer's records are checked.
    fn watch_for(&self, time: Duration) {
        let end = Instant::now() + time;
        eventually_within(time * 2 + PAUSE, "the end of a fault", || {
            self.observer.boots_of("db");
            (Instant::now() >= end).then_some(())
        });
    }

    fn kill_host(&mut self, host: usize) {
        self.cluster.kill(&[host]);
        kill_guests(&self.cluster.data_dir(host));
        self.forget_lease(host);
    }

    /// Deletes what a host has only in memory.
    fn forget_lease(&self, host: usize) {
        let _ = fs::remove_file(PermitFile::of(&self.cluster.data_dir(host)).unwrap().path());
    }

    fn boot_after(&self, before: &Boot) -> Boot {
        eventually_within(GUEST_TIMEOUT, "the next boot", || {
            self.observer
                .boots_of("db")
                .pop()
                .filter(|boot| boot.first_at > before.first_at)
        })
    }

    fn restart(&mut self, host: usize) {
        self.cluster.spawn(host);
        self.cluster.wait_ready(host);
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!(
                "{}",
                ["events", "vm status db"]
                    .map(|command| self
                        .cluster
                        .run(1, &Vec::from_iter(command.split(' ')))
                        .stdout)
                    .concat()
            );
        }
    }
}

fn other_than(host: usize) -> usize {
    host % 3 + 1
}

#[test]
fn a_vm_comes_back_with_its_data_and_its_old_host_keeps_the_rest() {
    let programs = tempfile::tempdir().unwrap();
    let path = format!(
        "{}:{}",
        as_text(programs.path()),
        std::env::var("PATH").unwrap()
    );
    let plan = Plan {
        environment: vec![("PATH", &*path.leak())].leak(),
        ..Plan::qemu(3)
    };
    let mut watched = Watched::start(Cluster::in_lab(plan), "");
    let first = watched.observer.running("db");
    eventually("some writes", || {
        (watched.observer.running("db").count > 3).then_some(())
    });
    assert!(
        watched
            .run(1, &format!("cluster what-if --lose {}", first.host))
            .stdout
            .contains("it has no --ha")
    );
    assert!(!watched.run(1, "vm list").stdout.contains(" HA "));

    // The running guest gets its protection. The replica then stays behind.
    assert!(
        watched
            .run(1, "vm set db --ha --rpo 2m")
            .stdout
            .contains("HA is at risk: ")
    );
    let (boot, view) = watched.protected();
    let host = boot.host;
    let spare = view["options"]["replicas"][0]["node"].clone();
    assert_eq!(boot.first_at, first.first_at);
    assert!(watched.run(1, "vm list").stdout.contains(" active "));
    assert!(
        watched
            .cluster
            .run(host, &["doctor"])
            .stdout
            .contains("survive the loss of this host: 1")
    );
    let plan = watched
        .run(1, &format!("cluster what-if --lose {host} -o json"))
        .json();
    assert!(
        plan["vms"][0]["to"] == spare && plan["vms"][0]["loss_ms"].is_u64(),
        "{plan}"
    );

    let via = other_than(host);
    let lost = watched.observer.running("db");
    watched.kill_host(host);
    let second = watched.boot_after(&first);
    assert!(
        spare == second.host && (1..=lost.count).contains(&second.found[0]),
        "{second:?} after {lost:?}"
    );
    assert!(
        watched
            .run(via, "events")
            .stdout
            .contains(&format!("VM db restarts on node {spare} from its point of"))
    );
    let status = || watched.run(via, "vm status db").stdout;
    eventually("a new replica", || {
        status()
            .contains("at risk: the loss of its host would end the majority")
            .then_some(())
    });

    watched.restart(host);
    let name = "before-failover-1";
    eventually("the snapshot", || {
        watched
            .run(via, "vm snapshot list db")
            .stdout
            .contains(name)
            .then_some(())
    });
    assert_eq!(watched.observer.boots_of("db").len(), 2);
    eventually("the end of the old files", || {
        (!watched
            .cluster
            .run(host, &["doctor"])
            .stdout
            .contains("belongs to no VM"))
        .then_some(())
    });
    watched.run(via, "vm stop db");
    watched.run(via, &format!("vm snapshot restore db {name} --yes"));
    watched.run(via, "vm start db");
    let restored = watched.boot_after(&second);
    assert!(
        restored.found[1] >= lost.count,
        "{restored:?} lacks the last writes of {lost:?}"
    );

    a_host_that_shuts_down_hands_over_all_writes(&mut watched, programs.path());
}

/// `programs` is the first folder in the `PATH` of the nodes.
fn a_host_that_shuts_down_hands_over_all_writes(watched: &mut Watched, programs: &Path) {
    let (before, _) = watched.protected();
    fs::write(
        programs.join("systemctl"),
        "#!/bin/sh\necho stopping; exit 1\n",
    )
    .unwrap();
    fs::set_permissions(
        programs.join("systemctl"),
        fs::Permissions::from_mode(0o755),
    )
    .unwrap();
    watched.cluster.signal(before.host, Signal::SIGTERM);
    assert_eq!(watched.cluster.ends(before.host), Some(Exit::Success));

    let after = watched.boot_after(&before);
    let raw = watched.cluster.env.path("left.raw");
    let counter_in = |file: PathBuf| {
        assert!(
            Command::new("qemu-img")
                .args(["convert", "-O", "raw"])
                .args([&file, &raw])
                .status()
                .unwrap()
                .success()
        );
        String::from_utf8_lossy(&fs::read(&raw).unwrap()[..16])
            .trim()
            .parse::<u64>()
            .unwrap()
    };
    let folder = watched.cluster.data_dir(before.host).join("vms");
    let mut left: Vec<u64> = files(&folder)
        .into_iter()
        .filter(|file| file.ends_with("disk.qcow2") && !file.starts_with(folder.join("trash")))
        .map(counter_in)
        .collect();
    left.sort_by(|a, b| b.cmp(a));
    assert!(
        after.host != before.host && after.found == left,
        "{after:?} after {left:?}"
    );
}

#[test]
fn a_vm_never_runs_twice_under_random_faults() {
    let (mut lab, lan) = new_lab(Family::V4);
    let hosts = [(); 3].map(|()| lab.host(lan, Link::default()).unwrap());
    let cluster = Cluster::on_hosts(Plan::qemu(3), lab, &hosts).started();
    let mut watched = Watched::start(cluster, "--ha --replicas 2");
    let mut random = Random::seeded(1);
    let rounds = number_in("BLIXARD_E2E_ROUNDS").map_or(FAULTS.len() as u64, |rounds| 2 * rounds);
    watched.wait_for_replicated_write();

    for (round, fault) in random.series_of(&FAULTS, rounds).into_iter().enumerate() {
        let host = watched.protected().0.host;
        let time = Duration::from_millis(2_500 + random.below(5_000));
        println!("round {round}: {fault:?} on host {host} for {time:?}");
        match fault {
            Fault::Cut(way) => {
                watched.cluster.cut(host, way);
                watched.watch_for(time);
                watched.cluster.heal(host);
            }
            Fault::StoppedGuard => {
                let (boot, processes) = watched.stop_guard();
                watched.cluster.cut(boot.host, Cut::BothWays);
                wait_for_process_end(processes.hypervisor);
                watched.cluster.heal(boot.host);
            }
            Fault::StoppedNode => {
                watched.cluster.signal(host, Signal::SIGSTOP);
                watched.watch_for(time);
                watched.cluster.signal(host, Signal::SIGCONT);
            }
            Fault::KilledNode => {
                watched.cluster.kill(&[host]);
                watched.watch_for(time);
                watched.restart(host);
            }
            Fault::KilledHost => {
                watched.kill_host(host);
                watched.watch_for(time);
                watched.restart(host);
            }
            Fault::CopiedDataDirectory => run_a_copy(&mut watched, lan),
        }
    }

    watched.protected();
    let boots = watched.observer.boots_of("db");
    assert!(
        boots[1..].iter().all(|boot| boot.found[0] > 0),
        "the disks are empty: {boots:?}"
    );
    println!("{rounds} faults, {} boots", boots.len());
}

/// Starts a node on another host with a copy of its data directory, while the guest of the original runs on.
fn run_a_copy(watched: &mut Watched, lan: Segment) {
    // Guard and guest stand still during the copy, which would otherwise have the disks of different instants. The
    // timer of the lease may kill both at any moment.
    let (boot, processes) = watched.stop_guard();
    stop_process(processes.hypervisor);
    let data = watched.cluster.data_dir(boot.host);
    let original = watched.cluster.env.path("original");
    let permit = PermitFile::of(&data).unwrap();
    watched.cluster.kill(&[boot.host]);
    fs::rename(&data, &original).unwrap();
    eventually("a whole copy", || {
        // Other children of the killed node may still remove their files, which fails `cp`.
        let _ = fs::remove_dir_all(&data);
        Command::new("cp")
            .arg("-a")
            .args([&original, &data])
            .status()
            .unwrap()
            .success()
            .then_some(())
    });
    for process in [processes.hypervisor, processes.guard] {
        let _ = kill(process, Signal::SIGCONT);
    }

    // Another host has another boot id, and so does not find the processes of the original.
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for record in files(&data.join("vms"))
        .into_iter()
        .filter(|file| file.ends_with("guard.json"))
    {
        fs::write(
            &record,
            fs::read_to_string(&record)
                .unwrap()
                .replace(boot_id.trim(), "another"),
        )
        .unwrap();
    }
    watched.cluster.change_host(boot.host, lan);
    watched.observer.listen(&watched.cluster, boot.host);
    watched.restart(boot.host);
    watched.boot_after(&boot);
    watched.observer.running("db");

    kill_guests(&original);
    wait_for_process_end(processes.hypervisor);
    fs::remove_file(permit.path())
        .and_then(|()| fs::remove_dir_all(original))
        .unwrap();
}

#[test]
fn only_the_loss_of_the_majority_pauses_a_guest_and_only_one_with_ha() {
    let rounds = number_in("BLIXARD_E2E_ROUNDS").map(|rounds| rounds / 2);
    let (mut lab, lan) = new_lab(Family::V4);
    let link = Link {
        rate_mbit: Some(100),
        queue: Some(Duration::from_millis(200)),
        ..Link::default()
    };
    let hosts = [(); 3].map(|()| lab.host(lan, link).unwrap());
    let mut watched = Watched::start(
        Cluster::on_hosts(Plan::qemu(3), lab, &hosts).started(),
        "--ha",
    );
    watched.run(1, "vm create plain --image beat --memory 128M --disk 4M");
    watched.observer.running("plain");
    let (boot, _) = watched.protected();
    let host = boot.host;
    let observer = watched.observer.clone();
    let check = |what: &str| {
        let gap = observer.take_gap("db");
        println!("longest gap after {what}: {gap:?}");
        assert!(
            gap < PAUSE && observer.boots_of("db").len() == 1,
            "{what} has paused the guest for {gap:?}"
        );
    };
    check("the start");

    for _ in 0..rounds.unwrap_or(1) {
        watched.cluster.kill(&[host]);
        watched.restart(host);
        watched.watch_for(Duration::from_secs(1));
        watched.cluster.signal(host, Signal::SIGSTOP);
        watched.watch_for(Duration::from_millis(1_500));
        watched.cluster.signal(host, Signal::SIGCONT);
        watched.watch_for(Duration::from_secs(1));
    }
    check("kills and stops of its node");

    watched.run(1, "cluster transfer-leader");
    let mut image = vec![0; 96 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut image);
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    watched.run(host, "cluster set --copies 3");
    watched.run(
        host,
        &format!(
            "image import --name large {}",
            watched.cluster.env.write("large.raw", image)
        ),
    );
    eventually("the copies", || {
        watched
            .cluster
            .ask(1, &["image", "show", "large"])
            .filter(|image| image["holders"][2].is_u64())
    });
    check("a new leader and a full link");

    (1..=3).for_each(|host| watched.cluster.cut(host, Cut::BothWays));
    eventually("the pause", || {
        observer
            .boots_of("db")
            .pop()
            .filter(|boot| boot.last_at.elapsed() > PAUSE * 2)
    });
    assert!(
        watched
            .run(host, "vm status db")
            .stdout
            .contains("a guest with HA pauses while")
    );
    // The guest's own host is back last, long after the others have a leader.
    let (outage, apart) = if rounds.is_some() { (120, 20) } else { (0, 12) };
    watched.watch_for(Duration::from_secs(outage));
    (1..=3)
        .filter(|other| *other != host)
        .for_each(|other| watched.cluster.heal(other));
    eventually("a leader", || {
        watched
            .cluster
            .ask(other_than(host), &["cluster", "token", "create"])
    });
    watched.watch_for(Duration::from_secs(apart));
    watched.cluster.heal(host);
    assert!(observer.take_gap("db") > PAUSE && observer.boots_of("db").len() == 1);
    assert!(observer.take_gap("plain") < PAUSE);

    watched.protected();
    watched.cluster.signal(host, Signal::SIGTERM);
    assert_eq!(watched.cluster.ends(host), Some(Exit::Success));
    watched.watch_for(Duration::from_secs(12));
    watched.restart(host);
    check("a restart of its node that takes longer than a lease");
}
