//! Which backup a command takes, and how backups outlast mistakes. No guest runs: the VMs have only their image.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use blixard_lab::KillOnDrop;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::full_disk::SmallDisk;
use crate::program::{CommandResult, Exit, TIMEOUT, TestEnv, as_text, eventually};

/// A cluster of one node.
struct Site(Cluster);

impl Site {
    fn start() -> Self {
        Self(Cluster::start(Plan::qemu(1)))
    }

    fn with_vm() -> Self {
        let site = Self::start();
        let mut disk = vec![7; 1 << 20];
        disk[446..510].fill(0);
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        let file = site.0.env.write("disk.raw", disk);
        site.ok(&format!("image import --name plain {file}"));
        site.create("db");
        site
    }

    fn create(&self, name: &str) {
        self.ok(&format!(
            "vm create {name} --image plain --memory 64M --no-start"
        ));
    }

    fn run(&self, line: &str) -> CommandResult {
        self.0.run(1, &Vec::from_iter(line.split_whitespace()))
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).succeeds().stdout
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        self.run(&format!("{line} -o json")).succeeds().json()
    }

    #[track_caller]
    fn refuses(&self, line: &str, text: &str) {
        let refusal = self.run(line).ends_with(Exit::Conflict).stderr;
        assert!(refusal.contains(text), "{refusal}");
    }

    #[track_caller]
    fn await_output(&self, line: &str, text: &str) {
        eventually(&format!("{text:?} from `{line}`"), || {
            self.run(line).stdout.contains(text).then_some(())
        });
    }

    /// Adds a new folder as a target. Returns the folder, and the arguments for access to it.
    fn add_target(&self, name: &str) -> (PathBuf, String) {
        let folder = self.0.env.path(name);
        fs::create_dir(&folder).unwrap();
        let access = format!("{0} --key-file {0}.key", as_text(&folder));
        self.ok(&format!("backup target add {name} {access}"));
        (folder, access)
    }

    fn back_up(&self, line: &str) -> String {
        let id = self.ok(&format!("backup create {line} -o name"));
        id.trim().to_owned()
    }

    /// Restores a backup, and returns its id.
    #[track_caller]
    fn restore(&self, line: &str) -> Value {
        self.json(&format!("backup restore {line}"))["result"]["id"].clone()
    }
}

#[test]
fn a_restore_takes_the_backup_of_the_right_cluster_and_vm() {
    let production = Site::with_vm();
    let (_, access) = production.add_target("nas");
    let own = production.back_up("db");

    let trial = Site::start();
    trial.ok(&format!("backup target add nas {access}"));
    let cluster = production.json("backup list")[0]["cluster"].clone();
    let cluster = format!("from cluster {}", cluster.as_str().unwrap());
    let restore = trial.run("backup restore db").succeeds();
    assert!(restore.stderr.contains(&cluster), "{restore:?}");
    let newer = trial.back_up("db");
    assert_eq!(production.restore("db"), own);
    let folder = trial.0.env.path("extracted");
    let extract = format!("backup extract db {} --from {access}", as_text(&folder));
    let refusal = trial.0.env.run(&Vec::from_iter(extract.split_whitespace()));
    assert!(refusal.ends_with(Exit::Conflict).stderr.contains(&newer));
    std::fs::create_dir(&folder).unwrap();
    let extract = extract.replacen(" db ", &format!(" {newer} "), 1);
    let refusal = trial.0.env.run(&Vec::from_iter(extract.split_whitespace()));
    assert!(
        refusal
            .ends_with(Exit::Usage)
            .stderr
            .contains("exists already")
    );

    production.ok("vm rename db db-old");
    production.refuses("backup restore db", "is now db-old");
    production.create("db");
    production.refuses("backup restore db", "VM db has no backup");
    let of_new_vm = production.back_up("db");
    production.back_up("db-old");
    assert_eq!(production.restore("db"), of_new_vm);

    // One dead target hides nothing on the other, but may have a newer backup.
    let (dead, _) = production.add_target("away");
    fs::remove_dir_all(dead).unwrap();
    let list = production.run("backup list").succeeds();
    assert!(list.stderr.contains("warning: target away") && list.stdout.contains(&own));
    production.refuses("backup restore db", "may have the newest backup");
    production.refuses("backup verify", "target away cannot be read");
    assert_eq!(production.restore(&of_new_vm), of_new_vm);

    production.ok("vm delete db");
    production.ok(&format!("backup delete {of_new_vm}"));
    let deletion = format!("delete backup {of_new_vm} target=nas vm=db");
    production.await_output("cluster log", &deletion);
    production.await_output("events", &format!("deletion of backup {of_new_vm}"));
}

#[test]
fn a_lost_key_file_and_a_missing_mount_cost_no_backup() {
    let site = Site::with_vm();
    let (folder, access) = site.add_target("nas");
    let backup = site.back_up("db");

    fs::remove_file(folder.with_extension("key")).unwrap();
    site.ok(&format!("backup target add nas {access}"));
    assert!(
        site.ok(&format!("backup verify --from {access}"))
            .contains(&backup)
    );
    site.await_output("cluster log", "export key target=nas");

    let (other, _) = site.add_target("other");
    let wrong_key = format!("--key-file {}.key", as_text(&other));
    let add = format!("backup target add nas {} {wrong_key}", as_text(&folder));
    site.refuses(&add, "`blixard backup target export-key nas`");
    site.refuses(
        &format!("backup target export-key nas {wrong_key}"),
        "has another key",
    );
    let copy = format!("--key-file {}", as_text(&site.0.env.path("copy.key")));
    site.ok(&format!("backup target export-key nas {copy}"));
    site.ok(&format!("backup list --from {} {copy}", as_text(&folder)));

    fs::rename(&folder, folder.with_extension("unmounted")).unwrap();
    fs::create_dir(&folder).unwrap();
    site.refuses(&format!("backup target add nas {access}"), "mount it");
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);
}

#[test]
fn a_schedule_shows_its_next_backup_and_finds_damage() {
    let mut site = Site::with_vm();
    let (folder, _) = site.add_target("nas");
    site.ok("volume create data --size 4M");
    site.ok("volume attach data db");
    assert!(!site.run("vm set db --backup nas --every 1M").is_success());

    let schedule = ["--backup", "nas", "--every", "monthly@02:30 Asia/Kathmandu"];
    site.0
        .run(1, &[&["vm", "set", "db"], &schedule[..]].concat())
        .succeeds();
    site.await_output("vm status db", "T20:45:00Z");
    assert_eq!(
        site.json("backup list")[0]["point"]["volumes"][0]["serial"],
        "data"
    );

    let chunks = crate::disk_model::files(&folder.join("chunks"));
    fs::write(&chunks[0], "damaged").unwrap();
    site.ok("vm set db --verify-every weekly");
    site.await_output("vm status db", "1 backup is damaged");
    site.await_output("doctor", "verification of the backups of VM db has failed");

    // The next backup repairs the chunk, and the restored disk has the content of the image.
    site.back_up("db");
    site.ok("backup restore db");
    let exported = site.0.env.path("db.qcow2");
    site.ok(&format!("vm export-disk db {}", as_text(&exported)));
    let compared = std::process::Command::new("qemu-img")
        .args(["compare", "-q", "-F", "raw"])
        .args([exported, site.0.env.path("disk.raw")])
        .status();
    assert!(compared.unwrap().success());
    site.await_output("cluster log", "export disk vm=db");

    let names_vm = |site: &Site| site.0.http(1, "/metrics").unwrap().body.contains("\"db\"");
    assert!(names_vm(&site));
    site.0.kill(&[1]);
    site.0
        .spawn_with(1, &[], &[("BLIXARD_METRICS_NAME_VMS", "false")]);
    site.0.wait_ready(1);
    assert!(!names_vm(&site));
}

#[test]
fn removed_secrets_leave_the_raft_files_of_every_node() {
    // The third node is away, and learns of the removal from a snapshot.
    let mut site = Site(Cluster::start(Plan::fake(3)));
    eventually("a journal on each node", || {
        let has_journal = |node| site.0.data_dir(node).join("raft/log.journal").exists();
        (1..=3).all(has_journal).then_some(())
    });
    // The journal begins anew at each purge. These entries keep the secrets away from its first pages.
    for copies in 1..=3 {
        site.ok(&format!("cluster set --copies {copies}"));
    }
    let [kept, gone] = ["kept", "gone"].map(|name| {
        let (folder, _) = site.add_target(name);
        let file = fs::read_to_string(folder.with_extension("key")).unwrap();
        file.lines().last().unwrap().to_owned()
    });
    // A secret may be split between two sectors of the journal.
    let has = |site: &Site, node: usize, key: &str| {
        let files = fs::read_dir(site.0.data_dir(node).join("raft")).unwrap();
        let mut contents = files.filter_map(|file| fs::read(file.unwrap().path()).ok());
        contents.any(|content| {
            let text = String::from_utf8_lossy(&content);
            text.contains(&key[16..40]) || text.contains(&key[40..])
        })
    };
    site.0.agreed_digest();
    eventually("the key in the files of each node", || {
        (1..=3).all(|node| has(&site, node, &gone)).then_some(())
    });
    site.0.kill(&[3]);

    site.ok("backup target remove gone");
    let await_erasure = |site: &Site, node: usize| {
        eventually("the erasure", || {
            let log = site.0.log(node);
            log.contains("erased any removed secrets").then_some(())
        });
        assert!(
            !has(site, node, &gone) && has(site, node, &kept),
            "node {node}"
        );
    };
    await_erasure(&site, 1);
    await_erasure(&site, 2);
    site.0.spawn(3);
    await_erasure(&site, 3);

    // The new files take later entries, and outlast a crash.
    site.add_target("later");
    site.0.kill(&[1, 2, 3]);
    (1..=3).for_each(|node| site.0.spawn(node));
    site.0.wait_complete();
    site.0.agreed_digest();
    assert_eq!(site.ok("backup target list -o name"), "kept\nlater\n");
}

#[test]
fn a_full_disk_delays_the_erasure_and_does_not_stop_the_node() {
    let mut site = Site(Cluster::planned(Plan::fake(1)));
    let disk = SmallDisk::mount(&site.0.data_dir(1));
    site.0.spawn(1);
    site.0.wait_ready(1);
    // With its journal, the log needs no further space.
    eventually("the journal", || {
        let journal = site.0.data_dir(1).join("raft/log.journal");
        journal.exists().then_some(())
    });
    site.add_target("gone");
    let await_log = |text: &str| eventually(text, || site.0.log(1).contains(text).then_some(()));

    disk.fill(0);
    site.ok("backup target remove gone");
    await_log("of free space in the data directory");
    assert_eq!(site.ok("backup target list -o name"), "");

    disk.delete_filler();
    await_log("erased any removed secrets");
}

/// Sends a request to the socket of `blixard api proxy`, and returns the whole answer.
fn ask(socket: &Path, line: &str, body: &str) -> String {
    let mut stream = eventually("the proxy", || UnixStream::connect(socket).ok());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers = "host: test\r\nconnection: close\r\ncontent-type: application/json";
    let length = body.len();
    let request = format!("{line} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

#[test]
fn projects_keep_the_image_that_an_admin_makes_of_their_vm() {
    let site = Site::with_vm();
    for project in ["shop", "lab"] {
        site.ok(&format!("project create {project}"));
    }
    site.create("db.shop");
    // The first start makes the disk.
    site.ok("vm start db.shop");
    site.ok("vm stop db.shop --force");

    site.ok("image import --from-vm db.shop --name golden");
    let images_of = |project| site.ok(&format!("image list -o name --project {project}"));
    assert_eq!(images_of("shop"), "golden\nplain\n");
    assert_eq!(images_of("lab"), "plain\n");
}

#[test]
fn projects_that_share_a_target_see_only_their_own_backups() {
    const BACKUPS: &str = "/v1/targets/nas/backups";
    let site = Site::with_vm();
    site.add_target("nas");
    site.add_target("vault");
    for project in ["shop", "lab"] {
        site.ok(&format!("project create {project} --target nas"));
    }
    site.create("db.shop");
    site.create("secret.lab");
    let own = site.back_up("db.shop --target nas");
    let foreign = site.back_up("secret.lab --target nas");
    let shared = site.back_up("db --target nas");

    let key = site.ok("client create ci --role operator --project shop");
    let job = TestEnv::new();
    let in_job = |line: &str| {
        let mut command = job.command(&Vec::from_iter(line.split(' ')));
        command.env("BLIXARD_KEY", key.trim());
        CommandResult::of(command.output().unwrap())
    };
    assert_eq!(in_job("backup list -o name").stdout, format!("{own}\n"));
    let targets = in_job("backup target list -o name").succeeds();
    assert_eq!(targets.stdout, "nas\n");

    let mut command = job.command(&["api", "proxy", "--socket", "api.sock"]);
    command.env("BLIXARD_KEY", key.trim());
    let _proxy = KillOnDrop(command.stderr(std::process::Stdio::null()).spawn().unwrap());
    let socket = job.path("api.sock");
    for id in [&foreign, &shared] {
        for line in [
            format!("backup restore {id} --name stolen --yes"),
            format!("backup restore {id} --yes"),
            format!("backup show {id}"),
            format!("backup delete {id} --yes --force"),
        ] {
            let refused = in_job(&line).ends_with(Exit::NotFound);
            assert!(!refused.stderr.contains("secret"), "{refused:?}");
        }

        // The command line lists the backups first, but another client need not.
        for (line, body) in [
            (
                format!("POST {BACKUPS}/{id}/restore"),
                r#"{"name":"stolen"}"#,
            ),
            (format!("POST {BACKUPS}/{id}/image"), "{}"),
        ] {
            let answer = ask(&socket, &line, body);
            let is_hidden = answer.starts_with("HTTP/1.1 404") && !answer.contains("secret");
            assert!(is_hidden, "{line}: {answer}");
        }
    }
    let deletion = ask(&socket, &format!("DELETE {BACKUPS}/{foreign}"), "");
    assert!(deletion.starts_with("HTTP/1.1 403"), "{deletion}");
    assert!(!in_job("backup create db --target vault").is_success());
    assert!(!in_job("backup target export-key nas").is_success());

    in_job(&format!("backup restore {own} --name copy")).succeeds();
    assert_eq!(in_job("vm list -o name").stdout, "copy.shop\ndb.shop\n");
    assert_eq!(site.ok("backup list -o name").lines().count(), 3);
}

#[test]
fn the_limit_of_a_target_holds_a_backup_back_until_it_is_removed() {
    const MIB: usize = 48;
    let site = Site::start();
    let mut disk = vec![0; MIB << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut disk);
    disk[446..510].fill(0);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let file = site.0.env.write("disk.raw", disk);
    site.ok(&format!("image import --name plain {file}"));
    site.create("db");
    let (folder, access) = site.add_target("nas");

    for (flags, advice) in [
        ("", "give --limit or --hours"),
        ("--hours 08:00-23:00", "--limit 2MiB/s"),
        ("--limit 1KiB/s", "at least 128KiB/s"),
        ("--limit 2MiB/s --hours 8-23", "such as 08:00-23:00"),
    ] {
        let refused = site.run(&format!("backup target set nas {flags}"));
        let refusal = refused.ends_with(Exit::Usage).stderr;
        assert!(refusal.contains(advice), "{refusal}");
    }

    // Each flag changes only its part, and new credentials change neither.
    site.ok(&format!(
        "backup target add nas {access} --limit 2MiB/s --hours 22:00-06:00"
    ));
    site.ok("backup target set nas --limit 128KiB/s");
    site.ok(&format!("backup target add nas {access}"));
    let list = site.ok("backup target list");
    assert!(list.contains("128 KiB/s, 22:00-06:00 UTC"), "{list}");
    let limit = &site.json("backup target set nas --hours always")["limit"];
    assert_eq!(*limit, serde_json::json!({ "bytes_per_s": 128 << 10 }));

    // Under this limit, the first chunk takes 8 seconds, and the backup 6 minutes.
    let begun = std::time::Instant::now();
    site.ok("backup create db --no-wait");
    eventually("the first chunk", || {
        folder.join("chunks").exists().then_some(())
    });
    assert!(begun.elapsed().as_secs() >= 4);
    site.ok("backup target set nas --limit none");
    site.await_output("backup list", "complete");
}
