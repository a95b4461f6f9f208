//! Checks that each effect has one module: the endpoint, consensus, the blob store, other programs, the terminal,
//! and the removal of disks. It also checks that simulated code does not depend on chance.

use super::Finding;
use super::paths::NamedPath;
use super::tree::{TextFile, Tree};
use anyhow::Result;
use std::collections::BTreeMap;

const HYPERVISOR: &str = "crates/blixard-hypervisor/src/";
/// Folders with code that the simulator runs. There the same seed must give the same run.
const SIMULATED: &[&str] = &[
    "crates/blixard-consensus/src/",
    "crates/blixard-simulator/src/",
];
/// Crates that have a driver.
const WITH_DRIVER: &[&str] = &[
    "crates/blixard-agent/src/",
    "crates/blixard-node/src/",
    "crates/blixard-storage/src/",
];
/// Code that works in the folders of disks.
const WITH_DISKS: &[&str] = &["/src/agent/", "/blixard-storage/src/"];
/// Methods of a driver that remove or replace a disk.
const DRIVER_REMOVALS: &[&str] = &["remove", "remove_to", "restore_point", "promote", "demote"];
const PRINTS: &[&str] = &["print", "println", "eprint", "eprintln", "dbg"];

/// An effect and the folders that may use it.
struct Effect {
    rule: &'static str,
    matches: fn(&NamedPath) -> bool,
    allowed_folders: &'static [&'static str],
    advice: &'static str,
}

const EFFECTS: &[Effect] = &[
    Effect {
        rule: "endpoint",
        matches: names_endpoint,
        allowed_folders: &["crates/blixard-transport/src/"],
        advice: "only blixard-transport uses iroh's endpoint: there is one per node",
    },
    Effect {
        rule: "consensus",
        matches: |path| is_crate(path, &["openraft", "openraft_rt", "openraft_rt_tokio"]),
        // The simulator provides the virtual clock and the tasks on which openraft runs.
        allowed_folders: &[
            "crates/blixard-consensus/src/",
            "crates/blixard-simulator/src/",
        ],
        advice: "only blixard-consensus and the simulator use openraft: use the handle of blixard-consensus",
    },
    Effect {
        rule: "planted",
        matches: |path| path.contains(&["PlantedBug"]),
        allowed_folders: &[
            "crates/blixard-core/src/steps/",
            "crates/blixard-simulator/src/",
        ],
        advice: "only the simulator plants bugs in the steps",
    },
    Effect {
        rule: "blobs",
        matches: |path| is_crate(path, &["iroh_blobs", "bao_tree"]),
        allowed_folders: &[
            "crates/blixard-blobs/src/",
            "crates/blixard-sharing/src/documents/",
        ],
        advice: "only blixard-blobs and documents/ use iroh_blobs: use the functions of blixard-blobs",
    },
    Effect {
        rule: "terminal",
        matches: prints,
        allowed_folders: &[
            "crates/blixard/src/commands/",
            "crates/blixard/src/support/",
            "crates/blixard-simulator/src/main.rs",
        ],
        advice: "only the command line prints: log the text, or return it to the caller",
    },
    Effect {
        rule: "streams",
        matches: |path| path.contains(&["io", "stdout"]) || path.contains(&["io", "stderr"]),
        // The guard, the router and the KVM probe are separate processes, which report to their parent through a pipe.
        allowed_folders: &[
            "crates/blixard/src/commands/",
            "crates/blixard/src/support/",
            "crates/blixard/src/ssh/",
            "crates/blixard/src/top/",
            HYPERVISOR,
            "crates/blixard-router/src/server.rs",
        ],
        advice: "only the command line writes to the terminal: log the text, or return it to the caller",
    },
    Effect {
        rule: "processes",
        matches: spawns,
        // The lab is not part of the product. It creates networks for tests with the system's own tools.
        allowed_folders: &[
            HYPERVISOR,
            "crates/blixard-disks/src/tool",
            "crates/blixard-lab/src/",
            "crates/blixard-proxy/src/control.rs",
            "crates/blixard-router/src/",
            "crates/blixard-telemetry/src/logs/journal.rs",
            "crates/blixard/src/provision/ssh.rs",
            "crates/blixard/src/ssh/mod.rs",
            "crates/blixard/src/top/child.rs",
            "crates/blixard/src/commands/ui.rs",
        ],
        advice: "only hypervisor, router, proxy and the tools for disks start other programs, a node journalctl, and the command line ssh and a browser",
    },
];

pub(super) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in tree
        .rust_below("crates/")
        .filter(|file| is_shipped(&file.path))
    {
        for effect in EFFECTS.iter().filter(|effect| {
            !effect
                .allowed_folders
                .iter()
                .any(|folder| file.path.starts_with(folder))
        }) {
            for path in shipped_paths(file).filter(|path| (effect.matches)(path)) {
                let message = format!("`{}`: {}", path.shown(), effect.advice);
                findings.push(Finding {
                    file: file.path.clone(),
                    line: path.line,
                    rule: effect.rule,
                    message,
                });
            }
        }
    }
    findings.extend(check_spawning_files(tree));
    findings.extend(find_random_selects(tree));
    findings.extend(find_removals_of_disks(tree));
    Ok(findings)
}

/// Returns true for code in a crate's `src`. Tests, benches and examples may use all effects.
fn is_shipped(path: &str) -> bool {
    path.split('/').nth(2) == Some("src")
}

fn shipped_paths(file: &TextFile) -> impl Iterator<Item = &NamedPath> {
    file.paths.iter().filter(|path| !file.in_test(path))
}

/// Checks that only one file of the hypervisor crate starts programs. That file gives each program its session, sandbox
/// and log.
fn check_spawning_files(tree: &Tree) -> Vec<Finding> {
    let mut files: BTreeMap<&str, usize> = BTreeMap::new();
    for file in tree.rust_below(HYPERVISOR) {
        if let Some(path) = shipped_paths(file).find(|path| spawns(path)) {
            files.insert(&file.path, path.line);
        }
    }
    if files.len() <= 1 {
        return Vec::new();
    }
    let all = files.keys().copied().collect::<Vec<_>>().join(", ");
    let message = format!("several files start programs ({all}): start them in one file");
    let finding = |(file, line): (&&str, &usize)| Finding {
        file: (*file).to_owned(),
        line: *line,
        rule: "processes",
        message: message.clone(),
    };
    files.iter().map(finding).collect()
}

/// Finds code of the node, outside its trash, that has a driver remove or replace a disk, or deletes the folder of one.
fn find_removals_of_disks(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    // The guest of `doctor --test` has a driver of its own, and no data of a user.
    let may_remove = |file: &&TextFile| {
        ["/src/trash/", "/src/doctor/test_guest.rs"]
            .iter()
            .any(|path| file.path.contains(path))
    };
    for file in WITH_DRIVER
        .iter()
        .flat_map(|sources| tree.rust_below(sources))
        .filter(|file| !file.is_test && !may_remove(file))
    {
        let has_disks = WITH_DISKS.iter().any(|path| file.path.contains(path));
        for window in file.tokens.windows(3).filter(|window| !window[2].is_test) {
            let is_of_driver = window[0].is_word("driver")
                && window[1].is_mark('.')
                && DRIVER_REMOVALS.iter().any(|name| window[2].is_word(name));
            if is_of_driver || has_disks && window[2].is_word("remove_dir_all") {
                findings.push(Finding {
                    file: file.path.clone(),
                    line: window[2].line,
                    rule: "trash",
                    message: "only trash/ removes or replaces a disk: call the method of `Trash`"
                        .to_owned(),
                });
            }
        }
    }
    findings
}

/// Finds uses of tokio's `select!` without `biased`, which polls its branches in random order.
fn find_random_selects(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in SIMULATED
        .iter()
        .flat_map(|folder| tree.rust_below(folder))
        .filter(|file| !file.is_test)
    {
        for window in file.tokens.windows(4).filter(|window| !window[0].is_test) {
            let is_select =
                window[0].is_word("select") && window[1].is_mark('!') && window[2].is_mark('{');
            if is_select && !window[3].is_word("biased") {
                let message = "`select!` polls its branches in random order, so a seed would not give one history: begin it \
                               with `biased;`";
                let file = file.path.clone();
                let line = window[0].line;
                findings.push(Finding {
                    file,
                    line,
                    rule: "chance",
                    message: message.to_owned(),
                });
            }
        }
    }
    findings
}

fn is_crate(path: &NamedPath, names: &[&str]) -> bool {
    path.parts
        .first()
        .is_some_and(|first| names.contains(&first.as_str()))
}

/// Returns true for `iroh::Endpoint`, its other path `iroh::endpoint::Endpoint`, its builder, and globs that import
/// them.
fn names_endpoint(path: &NamedPath) -> bool {
    let is_glob = path.parts.last().is_some_and(|part| part == "*");
    let is_module = path.parts.get(1).is_some_and(|part| part == "endpoint");
    let is_builder = is_module && path.parts.get(2).is_some_and(|part| part == "Builder");
    is_crate(path, &["iroh"])
        && (path.contains(&["Endpoint"]) || is_builder || (is_glob && path.parts.len() <= 3))
}

fn prints(path: &NamedPath) -> bool {
    path.is_macro
        && path
            .parts
            .last()
            .is_some_and(|name| PRINTS.contains(&name.as_str()))
}

/// Returns true for the `Command` of std and tokio, with a full or shortened path, and for fork and exec of nix.
fn spawns(path: &NamedPath) -> bool {
    let is_exec = path
        .parts
        .last()
        .is_some_and(|name| name == "fork" || name.starts_with("exec"));
    path.contains(&["process", "Command"]) || (path.contains(&["unistd"]) && is_exec)
}
