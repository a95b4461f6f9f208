//! No command removes or overwrites a file that it has not made, unless it was told to.
//!
//! The test takes each argument that names a path from the help. So a new argument fails until a table has it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use crate::program::free_address;
use crate::program::session::Session;
use crate::test_node::{CommandResult, Exit, Node, TestEnv, eventually};

/// Words in the placeholder of a path.
const PATH_WORDS: &[&str] = &["FILE", "DIR", "FOLDER", "PATH", "DISKFILE", "LOCATION"];

/// Arguments whose files are only read, or are not on this host.
const ONLY_READ: &[&str] = &[
    "--boot-disk",
    "--ca-file",
    "--cdrom",
    "--certificate",
    "--config",
    "--config-file",
    "--device-secret-file",
    "--disks",
    "--env-file",
    "--from",
    "--headers",
    "--identity",
    "--initrd",
    "--kernel",
    "--key",
    "--release",
    "--root",
    "--secret-file",
    "--ssh-key",
    "--tmpfs",
    "--token-file",
    "--user-data",
    "--workdir",
    "apply --file",
    "backup extract --key-file",
    "backup list --key-file",
    "backup verify --key-file",
    "config show --data-dir",
    "doc set FILE",
    "domain set --health",
    "image import DISKFILE",
    "share PATH",
    "vm cd insert NAME|FILE",
    "vm import FILE",
];

/// Each argument through which a command writes, with commands that aim it at a user's files, and their exit codes.
/// `home` is a folder with the files [`USER_FILES`].
const WRITTEN: &[(&str, &[(&str, Exit)])] = &[
    (
        "api proxy --socket",
        &[("api proxy --socket home/notes", Exit::Usage)],
    ),
    // The fake driver makes no backups. The tests with guests show that a folder which exists is refused.
    ("backup extract FOLDER", &[]),
    (
        "backup target add --key-file",
        &[(
            "backup target add other @/other --key-file home/notes",
            Exit::Usage,
        )],
    ),
    (
        "backup target add LOCATION",
        &[(
            "backup target add home @/home --no-encryption",
            Exit::Success,
        )],
    ),
    (
        "backup target export-key --key-file",
        &[(
            "backup target export-key safe --key-file home/notes",
            Exit::Usage,
        )],
    ),
    (
        "cluster join --data-dir",
        &[(
            "cluster join --explain --peers 127.0.0.1:1 --data-dir home",
            Exit::Unreachable,
        )],
    ),
    (
        "doc export FOLDER",
        &[("doc export config home", Exit::Success)],
    ),
    (
        "doc get FILE",
        &[
            ("doc get config new home/new", Exit::Success),
            ("doc get config new home/pipe", Exit::Usage),
        ],
    ),
    (
        "doctor --bundle",
        &[("doctor --bundle home/notes", Exit::Usage)],
    ),
    (
        "doctor --data-dir",
        &[("doctor --data-dir home", Exit::Success)],
    ),
    (
        "fetch PATH",
        &[
            ("fetch TICKET home/notes", Exit::Failure),
            ("fetch TICKET home", Exit::Failure),
        ],
    ),
    (
        "image export FILE",
        &[
            ("image export base home/new", Exit::Success),
            ("image export base home/pipe", Exit::Usage),
        ],
    ),
    (
        "logs export FOLDER",
        &[("logs export home", Exit::Conflict)],
    ),
    (
        "man DIR",
        &[
            ("man home", Exit::Usage),
            ("man --markdown home", Exit::Usage),
        ],
    ),
    (
        "node --data-dir",
        &[(
            "node --id 1 --bind ADDRESS --hypervisor fake --data-dir home",
            Exit::Failure,
        )],
    ),
    (
        "pool add FOLDER",
        &[
            ("pool add home @/home --host 1", Exit::Success),
            ("pool remove home --host 1", Exit::Success),
        ],
    ),
    (
        "provider install --dir",
        &[("provider install --dir home", Exit::Usage)],
    ),
    // As under cp, the target is replaced. The tests with guests show that nothing else is.
    ("vm cp PATH", &[]),
    (
        "vm export-disk FILE",
        &[
            ("vm export-disk db home/notes", Exit::Usage),
            ("vm export-disk db home/disk", Exit::Usage),
        ],
    ),
    (
        "vm ssh-login --folder",
        &[("vm ssh-login db --folder home", Exit::Usage)],
    ),
];

/// Files with the names that commands give to their results and their temporary files.
const USER_FILES: &[&str] = &[
    "all.log",
    "blixard.1",
    "chunks/notes",
    "disk.tpm-state",
    "documents/values/notes",
    "images/temp/notes",
    "index.md",
    "key",
    "localhost/blixard/blixard/1.0.0/linux_amd64/terraform-provider-blixard",
    "localhost/blixard/blixard/1.0.0/linux_arm64/terraform-provider-blixard",
    "new.part",
    "new.part~",
    "notes",
];

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

/// Returns the argument that a line of the help begins with, if that argument is a path.
fn path_argument(line: &str) -> Option<String> {
    // The descriptions are indented further.
    if !line.starts_with("  ") || line.starts_with("       ") {
        return None;
    }
    let mut words = line
        .split_whitespace()
        .skip_while(|word| word.ends_with(','));
    let first = words.next()?;
    let flag = first.starts_with("--").then_some(first);
    let placeholder = if flag.is_some() { words.next()? } else { first };
    let name = placeholder
        .strip_prefix(['<', '['])?
        .trim_end_matches(['>', ']', '.']);
    let is_path = name
        .split(['|', '=', '_'])
        .any(|word| PATH_WORDS.contains(&word));
    is_path.then(|| flag.unwrap_or(name).to_owned())
}

/// Returns each argument that names a path, after the words of its command.
fn path_arguments(env: &TestEnv) -> BTreeSet<String> {
    run(env, "man --markdown reference").succeeds();
    let mut pages = String::new();
    for page in std::fs::read_dir(env.path("reference")).unwrap() {
        pages += &std::fs::read_to_string(page.unwrap().path()).unwrap();
    }
    for hidden in ["man", "vm ssh-login"] {
        let help = run(env, &format!("{hidden} --help")).succeeds().stdout;
        pages += &format!("# blixard {hidden}\n{help}");
    }

    let mut command = "";
    let mut arguments = BTreeSet::new();
    for line in pages.lines() {
        if let Some(name) = line.trim_start_matches('#').strip_prefix(" blixard ") {
            command = name;
        } else if let Some(argument) = path_argument(line) {
            arguments.insert(format!("{command} {argument}"));
        }
    }
    arguments
}

#[test]
fn each_argument_with_a_path_is_known_to_read_or_to_write() {
    let mut arguments = path_arguments(&TestEnv::new());
    for (argument, _) in WRITTEN {
        assert!(arguments.remove(*argument), "no command has `{argument}`");
    }
    arguments.retain(|argument| {
        let flag = argument.rsplit(' ').next().unwrap();
        !ONLY_READ.contains(&argument.as_str()) && !ONLY_READ.contains(&flag)
    });
    assert_eq!(arguments, BTreeSet::new());
}

/// Starts a node that has something for each command to write. Returns the ticket of a share, too.
fn node_with_content(env: &TestEnv) -> (Node, String) {
    let node = env.node();
    let disk = env.disk("base.raw", 1);
    env.write("value", "new value");
    eventually("the newest feature level", || {
        run(env, "project create lab").is_success().then_some(())
    });
    let root = env.path("");
    for target in ["nas", "safe"] {
        std::fs::create_dir(env.path(target)).unwrap();
    }
    for line in [
        &format!("image import --name base {disk}"),
        "vm create db --image base --memory 64M",
        "doc set config new value",
        &format!(
            "backup target add nas {}nas --no-encryption",
            root.display()
        ),
        &format!(
            "backup target add safe {}safe --key-file safe.key",
            root.display()
        ),
    ] {
        run(env, line).succeeds();
    }
    let share = run(env, "share value -o json").succeeds().json();
    (node, share["ticket"].as_str().unwrap().to_owned())
}

fn make_user_files(home: &Path) -> BTreeMap<PathBuf, String> {
    let _ = std::fs::remove_dir_all(home);
    let mut files = BTreeMap::new();
    for name in USER_FILES {
        let path = home.join(name);
        let content = format!("my own {name}");
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &content).unwrap();
        files.insert(path, content);
    }
    nix::unistd::mkfifo(&home.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    files
}

#[test]
fn no_command_changes_the_files_of_its_user() {
    let env = TestEnv::new();
    let (_node, ticket) = node_with_content(&env);
    let root = env.path("").display().to_string();

    let mut faults = Vec::new();
    for (_, commands) in WRITTEN {
        let files = make_user_files(&env.path("home"));
        for (line, exit) in *commands {
            let filled = line.replace("@/", &root).replace("TICKET", &ticket);
            let result = run(&env, &filled.replace("ADDRESS", &free_address()));
            if !result.has_exit(*exit) {
                faults.push(format!("`{line}` ends with {result:?}"));
            }
            for (path, content) in &files {
                if std::fs::read_to_string(path).ok().as_ref() != Some(content) {
                    faults.push(format!("`{line}` has changed {}", path.display()));
                }
            }
            let pipe = env.path("home/pipe").metadata();
            if !pipe.is_ok_and(|pipe| pipe.file_type().is_fifo()) {
                faults.push(format!("`{line}` has replaced the pipe"));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn a_named_result_is_replaced_after_a_question_and_its_link_stays() {
    let env = TestEnv::new();
    let (_node, _) = node_with_content(&env);
    std::fs::create_dir(env.path("out")).unwrap();
    let content = || std::fs::read(env.path("out/new")).unwrap();

    for line in [
        "doc get config new out/new",
        "doc export config out",
        "image export base out/new",
    ] {
        env.write("out/new", "mine");
        let mut session = Session::start(&env, &Vec::from_iter(line.split(' ')));
        session.sees("out/new exists. Replace it?");
        session.press(b"n\n");
        session.ends_with(Exit::Failure);
        assert_eq!(content(), b"mine", "{line}");
    }

    std::os::unix::fs::symlink("out/new", env.path("link")).unwrap();
    run(&env, "doc get config new link").succeeds();
    assert!(env.path("link").is_symlink());
    assert_eq!(content(), b"new value");
}

#[test]
fn commands_replace_their_own_earlier_files() {
    let env = TestEnv::new();
    for line in [
        "man pages",
        "man --markdown pages",
        "provider install --dir plugins",
    ] {
        run(&env, line).succeeds();
        run(&env, line).succeeds();
    }
}
