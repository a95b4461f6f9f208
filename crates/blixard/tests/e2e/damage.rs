//! Damaged or lost files of a node. After a start, the node must name the file and the remedy, or repair the file from
//! the cluster where that is safe. It must never ignore the damage.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_node::transport::SecretKey;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::program::{Exit, eventually};
use crate::random::Random;
use crate::swarm::data_file;

/// Number of random bits flipped in each file of the log and the state, in addition to those at known data.
const FLIPS: u64 = 4;

/// Name of the vm. It is unlikely to occur elsewhere in the files.
const VM: &str = "web-under-test";

/// Names of two clients, for the same reason.
const FIRST: &str = "first-under-test";
const LAST: &str = "last-under-test";

/// Kind of damage to a file.
#[derive(Debug, Clone, Copy)]
enum Damage {
    Missing,
    Empty,
    Truncated,
    Zeroed,
    FirstBytes,
}

const ALL_DAMAGES: &[Damage] = &[
    Damage::Missing,
    Damage::Empty,
    Damage::Truncated,
    Damage::Zeroed,
    Damage::FirstBytes,
];

fn apply_damage(path: &Path, damage: Damage) {
    let content = fs::read(path).unwrap();
    let damaged = match damage {
        Damage::Missing => return fs::remove_file(path).unwrap(),
        Damage::Empty => Vec::new(),
        Damage::Truncated => content[..content.len() / 2].to_vec(),
        Damage::Zeroed => vec![0; content.len()],
        Damage::FirstBytes => content
            .iter()
            .enumerate()
            .map(|(at, byte)| if at < 4 { !byte } else { *byte })
            .collect(),
    };
    fs::write(path, damaged).unwrap();
}

fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(from)
            .arg(to)
            .status()
            .unwrap()
            .success()
    );
}

/// Returns the files in a folder of a data directory.
fn files(data_dir: &Path, below: &str) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(data_dir.join(below))
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    found.sort();
    found
}

/// Starts a node after a bit of `file` was flipped at byte `at`. Returns true if the node ended and named the damage,
/// and false if it became ready.
#[track_caller]
fn reports_damage(cluster: &mut Cluster, id: usize, file: &str, at: usize) -> bool {
    let before = cluster.log(id).len();
    cluster.spawn(id);
    let ended = eventually("the node to end or to be ready", || {
        let ready = cluster
            .http(id, "/readyz")
            .filter(|answer| answer.status == 200)
            .map(|_| None);
        cluster.has_ended(id).map(Some).or(ready)
    });
    let Some(code) = ended else { return false };
    let log = &cluster.log(id)[before..];
    assert!(
        code == Some(Exit::Damaged) && log.contains(file),
        "byte {at} of {file}: {log}"
    );
    cluster.ends(id);
    true
}

/// Three nodes that all have an image. The third also has a vm, is stopped, and has a copy of its intact data
/// directory.
struct StoppedNode {
    cluster: Cluster,
    good: PathBuf,
}

impl StoppedNode {
    fn new() -> Self {
        let mut cluster = Cluster::with_disk(Plan::fake(3));
        cluster
            .run(1, &["vm", "create", VM, "--image", "disk", "--node", "3"])
            .succeeds();
        cluster.agreed_digest();
        cluster.signal(3, Signal::SIGTERM);
        assert_eq!(cluster.ends(3), Some(Exit::Success));
        let good = cluster.env.path("good");
        copy(&cluster.data_dir(3), &good);
        Self { cluster, good }
    }

    fn data_dir(&self) -> PathBuf {
        self.cluster.data_dir(3)
    }

    fn restore(&self) {
        copy(&self.good, &self.data_dir());
    }

    /// Starts the third node, asserts that it ends with this exit code, and returns its log.
    #[track_caller]
    fn fails_to_start(&mut self, arguments: &[&str], exit: Exit) -> String {
        let before = self.cluster.log(3).len();
        self.cluster.spawn_with(3, arguments, &[]);
        let ended = self.cluster.ends(3);
        let log = self.cluster.log(3)[before..].to_owned();
        assert_eq!(ended, Some(exit), "{log}");
        log
    }

    /// Starts the third node, asserts that the cluster is complete, and kills the node again.
    #[track_caller]
    fn restarts(&mut self) {
        self.cluster.spawn(3);
        self.cluster.wait_complete();
        self.cluster.agreed_digest();
        self.cluster.kill(&[3]);
    }
}

#[test]
fn damaged_files_are_reported_with_a_remedy() {
    let mut node = StoppedNode::new();
    let mut cases: Vec<(PathBuf, Damage, &str)> = Vec::new();
    let of = |path: PathBuf, advice: &'static str| {
        ALL_DAMAGES
            .iter()
            .map(move |damage| (path.clone(), *damage, advice))
    };
    for file in files(&node.data_dir(), "raft") {
        cases.extend(of(file, "host remove"));
    }
    cases.extend(of(node.data_dir().join("node.key"), "restore the key"));
    // A missing `node.json` is restored by the node. Another test covers that.
    cases.extend(
        of(node.data_dir().join("node.json"), "remove it")
            .filter(|case| !matches!(case.1, Damage::Missing)),
    );
    cases.extend(of(
        node.data_dir().join("images/names.json"),
        "move the folder",
    ));
    for (path, damage, advice) in &cases {
        apply_damage(path, *damage);
        let log = node.fails_to_start(&[], Exit::Damaged);
        let name = path.file_name().unwrap().to_str().unwrap();
        let error = log
            .lines()
            .find(|line| line.starts_with("error: "))
            .unwrap_or_default();
        assert!(
            error.contains(name) && (error.contains("damaged") || error.contains("missing")),
            "{damage:?}: {log}"
        );
        assert!(
            log.lines()
                .any(|line| line.starts_with("next: ") && line.contains(advice)),
            "{name} {damage:?}: {log}"
        );
        // The second start reports the same, so the first did not replace the file.
        node.fails_to_start(&[], Exit::Damaged);
        node.restore();
    }
    println!("{} cases of damage were reported", cases.len());
    node.cluster
        .run(1, &["cluster", "token", "create"])
        .succeeds();
    node.restarts();
}

#[test]
fn flipped_bits_in_log_and_state_are_reported_or_harmless() {
    let mut node = StoppedNode::new();
    let mut random = Random::seeded(1);
    let mut reported = 0;
    for file in files(&node.data_dir(), "raft") {
        let content = fs::read(&file).unwrap();
        let written: Vec<usize> = (0..content.len()).filter(|at| content[*at] != 0).collect();
        let anywhere: Vec<usize> = (0..FLIPS)
            .map(|_| written[random.below(written.len() as u64) as usize])
            .collect();
        // The vm's name occurs in the log entry, and perhaps in free pages with older data.
        let named = (0..content.len()).filter(|at| content[*at..].starts_with(VM.as_bytes()));
        for at in named.chain(anywhere) {
            let mut flipped = content.clone();
            flipped[at] ^= 1 << random.below(8);
            fs::write(&file, flipped).unwrap();
            if reports_damage(&mut node.cluster, 3, "raft/", at) {
                reported += 1;
            } else {
                // Nothing refers to the flipped bit: the state equals that of the other nodes.
                node.cluster.agreed_digest();
                node.cluster.kill(&[3]);
            }
            node.restore();
        }
    }
    assert!(
        reported > 0,
        "no flipped bit was reported, not even one in a log entry"
    );
    println!("{reported} flipped bits were reported, the others were in unused data");
}

#[test]
fn flipped_bits_in_the_last_write_are_reported() {
    let plan = Plan {
        environment: &[("BLIXARD_RAFT_SNAPSHOT_ENTRIES", "10")],
        ..Plan::fake(1)
    };
    let mut cluster = Cluster::start(plan);
    let grant = |cluster: &Cluster, name: &str| {
        let key = SecretKey::generate().id().to_string();
        cluster
            .run(
                1,
                &["cluster", "grant", &key, "--role", "viewer", "--name", name],
            )
            .succeeds();
    };
    let snapshots = |cluster: &Cluster| cluster.log(1).matches("snapshot written").count();
    grant(&cluster, FIRST);
    let before = snapshots(&cluster);
    eventually("a snapshot with the first client", || {
        cluster.run(1, &["cluster", "token", "create"]).succeeds();
        // The next snapshot may have been begun before the client was added.
        (snapshots(&cluster) >= before + 2).then_some(())
    });
    eventually("the journal", || {
        fs::metadata(cluster.data_dir(1).join("raft/log.journal")).ok()
    });
    grant(&cluster, LAST);
    cluster.kill(&[1]);
    let data_dir = cluster.data_dir(1);
    let good = cluster.env.path("good");
    copy(&data_dir, &good);
    // The first command has the version of the node, and is always written before the journal exists.
    let version = env!("CARGO_PKG_VERSION");
    for (file, name) in [
        ("raft/log.journal", LAST),
        ("raft/log.redb", version),
        ("raft/state.redb", FIRST),
    ] {
        let content = fs::read(data_dir.join(file)).unwrap();
        let mut named = (0..content.len()).filter(|at| content[*at..].starts_with(name.as_bytes()));
        let is_reported = named.any(|at| {
            let mut flipped = content.clone();
            flipped[at] ^= 1;
            fs::write(data_dir.join(file), flipped).unwrap();
            let is_reported = reports_damage(&mut cluster, 1, file, at);
            if !is_reported {
                // The bit was in a free page with older data, so nothing is lost.
                let clients = cluster.run(1, &["cluster", "clients"]).succeeds().stdout;
                assert!(
                    clients.contains(FIRST) && clients.contains(LAST),
                    "byte {at} of {file}: {clients}"
                );
                cluster.kill(&[1]);
            }
            copy(&good, &data_dir);
            is_reported
        });
        assert!(is_reported, "no flipped bit of {file} was reported");
    }
}

#[test]
fn lost_files_are_restored_from_the_cluster() {
    let mut node = StoppedNode::new();
    let data_dir = node.data_dir();
    // Files that the node writes at each start.
    fs::write(data_dir.join("node-3-registry.json"), "damaged").unwrap();
    fs::write(data_dir.join("bootstrap.json"), "damaged").unwrap();
    let unreadable = node
        .cluster
        .run(3, &["cluster", "status"])
        .ends_with(Exit::Unreachable);
    assert!(
        unreadable.stderr.contains("node-3-registry.json")
            && unreadable.stderr.contains("restart the node"),
        "{unreadable:?}"
    );
    node.restarts();

    // The identity of the node. The other nodes know it by its key, and its log has its number.
    fs::remove_file(data_dir.join("node.json")).unwrap();
    let log = node.fails_to_start(&["--id", "7"], Exit::ForeignData);
    assert!(log.contains("--id 3"), "{log}");
    node.restarts();

    // Images. The cluster learns that these copies are lost, and the node fetches the one that its vm needs again.
    let held_by = |cluster: &Cluster, holders: Value| {
        eventually("the holders of the image", || {
            let image = cluster.ask(1, &["image", "show", "unused"])?;
            (image["holders"] == holders).then_some(())
        });
    };
    node.cluster.spawn(3);
    node.cluster.wait_complete();
    node.cluster
        .run(1, &["cluster", "set", "--copies", "1"])
        .succeeds();
    let mut unused = vec![1; 1 << 20];
    unused[510..512].copy_from_slice(&[0x55, 0xaa]);
    let unused = node.cluster.env.write("unused.raw", unused);
    node.cluster
        .run(1, &["image", "import", "--name", "unused", &unused])
        .succeeds();
    node.cluster
        .run(1, &["image", "fetch", "unused", "--node", "3"])
        .succeeds();
    held_by(&node.cluster, json!([1, 3]));
    node.cluster.agreed_digest();
    node.cluster.kill(&[3]);
    let moved = node.cluster.env.path("images-away");
    fs::rename(data_dir.join("images"), &moved).unwrap();
    node.cluster.spawn(3);
    node.cluster.wait_complete();
    let names = files(&moved, "data");
    let contents: Vec<&PathBuf> = names
        .iter()
        .filter(|path| path.extension().is_some_and(|kind| kind == "data"))
        .collect();
    assert_eq!(
        contents.len(),
        4,
        "a disk and its index of chunks for each image: {names:?}"
    );
    held_by(&node.cluster, json!([1]));
    eventually("the vm's image to be fetched again", || {
        let is_back = |path: &&&PathBuf| {
            let now = fs::read(data_dir.join("images/data").join(path.file_name().unwrap()));
            now.is_ok_and(|now| now == fs::read(path).unwrap())
        };
        let image = node.cluster.ask(1, &["image", "show", "disk"])?;
        (contents.iter().filter(is_back).count() == 2 && image["holders"] == json!([1, 2, 3]))
            .then_some(())
    });
    node.cluster
        .run(1, &["vm", "restart", VM, "--force"])
        .succeeds();
    node.cluster.agreed_digest();
    node.cluster.kill(&[3]);

    // A vm cannot be repaired: its record says to which run and placement its disk belongs.
    let vm = node.cluster.vm(1, VM).unwrap();
    let spec = node.cluster.vm_dir(3, &vm).join("spec.json");
    apply_damage(&spec, Damage::Truncated);
    node.cluster.spawn(3);
    node.cluster.wait_complete();
    let failed = node
        .cluster
        .wait_for_vm(1, VM, "failed", |vm| vm["phase"] == "failed");
    assert!(
        failed["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("spec.json")),
        "{failed}"
    );
    node.cluster.kill(&[3]);

    // A voter without its log. It must not return as if it had never voted, no matter which other files are lost.
    fs::remove_dir_all(data_dir.join("raft")).unwrap();
    node.fails_to_start(&[], Exit::Damaged);
    fs::remove_file(data_dir.join("node.json")).unwrap();
    let log = node.fails_to_start(&[], Exit::JoinRefused);
    assert!(
        log.contains("without its log") && log.contains("host remove"),
        "{log}"
    );

    // The advice in the error works.
    node.cluster
        .run(1, &["cluster", "remove", "3", "--force"])
        .succeeds();
    fs::remove_dir_all(&data_dir).unwrap();
    eventually("a new node 3", || {
        node.cluster.spawn(3);
        node.cluster.wait_ready(3);
        Some(())
    });
    node.cluster.wait_complete();
    node.cluster.agreed_digest();
}

#[test]
fn damaged_only_copy_is_reported_until_it_is_imported_again() {
    let mut cluster = Cluster::with_disk(Plan::fake(1));
    let assert_reported = |cluster: &Cluster| {
        for arguments in [
            &["image", "verify", "disk"][..],
            &["image", "verify", "disk", "--node", "1"],
        ] {
            let ran = cluster.run(1, arguments).ends_with(Exit::Damaged);
            assert!(ran.stderr.contains("import the same file again"), "{ran:?}");
        }
    };
    for damage in [Damage::FirstBytes, Damage::Missing] {
        let path = data_file(&cluster, 1, 1 << 20).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        apply_damage(&path, damage);
        assert_reported(&cluster);
        cluster.kill(&[1]);
        cluster.spawn(1);
        cluster.wait_complete();
        assert_reported(&cluster);
        cluster.import_disk();
        eventually("an intact copy", || {
            cluster
                .run(1, &["image", "verify", "disk"])
                .is_success()
                .then_some(())
        });
    }
}

#[test]
fn node_with_a_reverted_disk_does_not_stop_the_cluster() {
    let mut node = StoppedNode::new();
    node.cluster.spawn(3);
    node.cluster.wait_complete();
    let leader = node.cluster.status(1).unwrap()["leader"].clone();
    for _ in 0..20 {
        node.cluster
            .run(3, &["cluster", "token", "create"])
            .succeeds();
    }
    node.cluster.agreed_digest();
    node.cluster.kill(&[3]);
    node.restore();
    node.cluster.spawn(3);
    node.cluster.wait_complete();
    node.cluster
        .run(1, &["cluster", "token", "create"])
        .succeeds();
    node.cluster.agreed_digest();
    let status = node.cluster.status(1).unwrap();
    if status["leader"] == leader && leader != 3 {
        let log = node.cluster.log(leader.as_u64().unwrap() as usize);
        assert!(
            log.contains("follower log is reverted"),
            "the leader did not report the reverted log: {log}"
        );
    }
}

#[test]
fn damaged_user_files_are_reported() {
    let mut cluster = Cluster::start(Plan::fake(2));
    let tickets = files(&cluster.env.path("state"), "clusters");
    assert_eq!(tickets.len(), 1);
    fs::write(&tickets[0], "damaged").unwrap();
    cluster.kill(&[2]);
    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    cluster
        .run(1, &["cluster", "remove", "2", "--force"])
        .succeeds();
    cluster.spawn(2);
    assert_eq!(cluster.ends(2), Some(Exit::JoinRefused));
    let log = cluster.log(2);
    assert!(
        log.contains(".ticket") && log.contains("cannot be read") && log.contains("needs a ticket"),
        "{log}"
    );

    let key = cluster.env.path("state/client.key");
    let whole = fs::read(&key).unwrap();
    for damage in [
        Damage::Empty,
        Damage::Truncated,
        Damage::Zeroed,
        Damage::FirstBytes,
    ] {
        apply_damage(&key, damage);
        let ran = cluster
            .run(1, &["cluster", "status"])
            .ends_with(Exit::Damaged);
        assert!(
            ran.stderr.contains("client.key is damaged")
                && ran.stderr.contains("next:  restore the key"),
            "{ran:?}"
        );
        fs::write(&key, &whole).unwrap();
    }
    cluster.run(1, &["cluster", "status"]).succeeds();
}
