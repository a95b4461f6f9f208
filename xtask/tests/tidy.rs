//! Checks that every rule of tidy finds a planted violation and accepts similar valid code, and that the real tree has
//! no findings.
//!
//! Long because it is a list of independent cases.

#![allow(clippy::unwrap_used)]

#[path = "tidy/casts.rs"]
mod casts;
#[path = "tidy/features.rs"]
mod features;
#[path = "tidy/protocols.rs"]
mod protocols;
#[path = "tidy/topics.rs"]
mod topics;
#[path = "tidy/tuples.rs"]
mod tuples;
#[path = "tidy/vocabulary.rs"]
mod vocabulary;

use std::fs;
use std::path::Path;
use xtask::tidy::{self, Finding};
use xtask::workspace_root;

/// Files of a tree without violations. Tests add files or replace some of them.
const CLEAN: &[(&str, &str)] = &[
    (
        "README.md",
        "Read `crates/blixard/src/commands/mod.rs` and `transfers/`.\n",
    ),
    (
        "crates/blixard-core/Cargo.toml",
        "[package]\nname = 'blixard-core'\n[dependencies]\nserde = '1'\n",
    ),
    (
        "crates/blixard-core/src/lib.rs",
        "//! Decides.\nuse std::collections::BTreeMap;\n",
    ),
    (
        "crates/blixard-hypervisor/Cargo.toml",
        "[package]\nname = 'blixard-hypervisor'\n[dependencies]\nblixard-core.workspace = true\n[dev-dependencies]\ntokio = '1'\n",
    ),
    (
        "crates/blixard-hypervisor/src/lib.rs",
        "//! Runs.\nmod process;\n",
    ),
    (
        "crates/blixard-hypervisor/src/process.rs",
        "use std::process::Command;\n",
    ),
    (
        "crates/blixard-node/Cargo.toml",
        "[package]\nname = 'blixard-node'\n[dependencies]\nblixard-core.workspace = true\niroh-blobs = '1'\n",
    ),
    (
        "crates/blixard-node/src/lib.rs",
        "//! Waits.\npub mod node;\npub use crate::node::Node;\n",
    ),
    (
        "crates/blixard-node/src/node.rs",
        "use crate::{agent::Agent, transfers::Transfers};\n",
    ),
    ("crates/blixard-node/src/config.rs", "pub struct Limits;\n"),
    (
        "crates/blixard-node/src/transfers/mod.rs",
        "//! Queues.\nuse std::fmt;\nuse crate::config::Limits;\n",
    ),
    (
        "crates/blixard-node/src/agent/mod.rs",
        "//! Acts.\nuse super::transfers::Transfers;\nmod log;\n",
    ),
    (
        "crates/blixard-node/src/agent/log.rs",
        "use super::Agent;\npub(crate) struct Log(pub(super) u8);\n",
    ),
    (
        "crates/blixard-transport/Cargo.toml",
        "[package]\nname = 'blixard-transport'\n[dependencies]\nblixard-core.workspace = true\niroh = '1'\n",
    ),
    (
        "crates/blixard-transport/src/lib.rs",
        "//! Carries.\nuse iroh::Endpoint;\n",
    ),
    (
        "crates/blixard-consensus/Cargo.toml",
        "[package]\nname = 'blixard-consensus'\n[dependencies]\nblixard-transport.workspace = true\nopenraft = '0'\n",
    ),
    (
        "crates/blixard-consensus/src/lib.rs",
        "//! Agrees.\nuse openraft::Raft;\n",
    ),
    (
        "crates/blixard/Cargo.toml",
        "[package]\nname = 'blixard'\n[dependencies]\nblixard-node.workspace = true\n",
    ),
    ("crates/blixard/src/main.rs", "//! Speaks.\nmod cli;\n"),
    (
        "crates/blixard/src/commands/mod.rs",
        "//! Prints.\nfn f() { println!(\"x\"); }\n",
    ),
    (
        "crates/blixard/tests/cluster.rs",
        "use std::process::Command;\nfn f() { println!(\"x\"); }\n",
    ),
];

/// Returns the findings in the clean tree with these files added.
fn findings(planted: &[(&str, &str)]) -> Vec<Finding> {
    let root = tempfile::tempdir().unwrap();
    for (path, text) in CLEAN.iter().chain(planted) {
        let file = root.path().join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
    tidy::check(root.path()).unwrap()
}

/// Checks that one file, added to the clean tree, breaks only this rule, exactly at these lines.
#[track_caller]
fn assert_found(path: &str, text: &str, rule: &str, lines: &[usize]) {
    let found = findings(&[(path, text)]);
    let at: Vec<usize> = found
        .iter()
        .filter(|finding| finding.file == path)
        .map(|finding| finding.line)
        .collect();
    assert_eq!(at, lines, "{path}: {text}\nfound {found:#?}");
    assert!(
        found.iter().all(|finding| finding.rule == rule),
        "only {rule} is broken, found {found:#?}"
    );
}

#[track_caller]
fn assert_allowed(path: &str, text: &str) {
    assert_eq!(findings(&[(path, text)]), [], "{path}: {text}");
}

/// Joins lines of code.
fn lines(lines: &[&str]) -> String {
    lines.join("\n")
}

#[test]
fn this_repository_has_no_findings() {
    let found = tidy::check(&workspace_root()).unwrap();
    assert!(
        found.is_empty(),
        "{}",
        found
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    );
}

#[test]
fn packages_of_this_repository_are_allowed() {
    let found = tidy::check_packages(&workspace_root()).unwrap();
    assert!(
        found.is_empty(),
        "{}",
        found
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    );
}

#[test]
fn a_clean_tree_passes() {
    assert_eq!(findings(&[]), []);
}

#[test]
fn missing_root_is_an_error() {
    assert!(tidy::check(Path::new("/no/such/folder")).is_err());
}

#[test]
fn crates_depend_in_one_direction() {
    let manifest =
        "[package]\nname = 'blixard-core'\n[dependencies]\nblixard-hypervisor.workspace = true\n";
    assert_found("crates/blixard-core/Cargo.toml", manifest, "crates", &[0]);
    let for_a_platform =
        "[package]\nname = 'blixard-core'\n[target.'cfg(unix)'.dependencies]\nblixard-node = '0'\n";
    assert_found(
        "crates/blixard-core/Cargo.toml",
        for_a_platform,
        "crates",
        &[0],
    );
    let renamed = "[package]\nname = 'xtask'\n[dependencies]\nours = { package = 'blixard-core', path = '.' }\n";
    assert_found("xtask/Cargo.toml", renamed, "crates", &[0]);
    let for_tests = "[package]\nname = 'blixard-hypervisor'\n[dev-dependencies]\nblixard-node.workspace = true\n";
    assert_found(
        "crates/blixard-hypervisor/Cargo.toml",
        for_tests,
        "crates",
        &[0],
    );
    let shipped = "[package]\nname = 'blixard'\n[dependencies]\nblixard-lab.workspace = true\n";
    assert_found("crates/blixard/Cargo.toml", shipped, "crates", &[0]);
    assert_allowed(
        "crates/blixard/Cargo.toml",
        &shipped.replace("dependencies", "dev-dependencies"),
    );
    assert_allowed("xtask/Cargo.toml", &shipped.replace("'blixard'", "'xtask'"));
}

#[test]
fn core_and_hypervisor_do_not_use_async_packages() {
    let manifest =
        "[package]\nname = 'blixard-core'\n[dependencies]\nrand = '1'\ntokio.workspace = true\n";
    assert_found(
        "crates/blixard-core/Cargo.toml",
        manifest,
        "crates",
        &[0, 0],
    );
    let manifest =
        "[package]\nname = 'blixard-hypervisor'\n[build-dependencies]\niroh-base = '1'\n";
    assert_found(
        "crates/blixard-hypervisor/Cargo.toml",
        manifest,
        "crates",
        &[0],
    );
}

#[test]
fn unlisted_crates_are_found() {
    assert_found(
        "crates/blixard-new/Cargo.toml",
        "[package]\nname = 'blixard-new'\n",
        "crates",
        &[0],
    );
    assert_found(
        "crates/other/Cargo.toml",
        "[package]\nname = 'blixard-core'\n",
        "crates",
        &[0],
    );
}

#[test]
fn modules_use_only_allowed_modules() {
    let text = lines(&[
        "use crate::agent::Agent;",
        "use crate::{config::Limits, api::{Api, Fault}};",
        "use super::agent::Agent;",
        "fn f() -> super::super::shares::T { crate::http::serve::<crate::agent::A>() }",
    ]);
    // The fourth line also has a path through the crate's root to its own module, which is allowed.
    assert_found(
        "crates/blixard-node/src/shares/router.rs",
        &text,
        "modules",
        &[1, 2, 2, 4, 4],
    );
}

#[test]
fn super_is_resolved_relative_to_its_module() {
    // In agent/log.rs, `super` is agent and `super::super` the root. In an inline module, one more `super` is needed.
    let text = lines(&[
        "use super::super::api::Api;",
        "mod inner {",
        "    use super::super::api::Own;",
        "    use super::super::super::api::Api;",
        "}",
        "use self::super::super::http::Http;",
    ]);
    assert_found(
        "crates/blixard-node/src/agent/log.rs",
        &text,
        "modules",
        &[1, 4, 6],
    );
    // In agent/mod.rs, `super` is the root.
    assert_found(
        "crates/blixard-node/src/agent/mod.rs",
        "//! Acts.\nuse super::api::Api;\n",
        "modules",
        &[2],
    );
    assert_found(
        "crates/blixard-node/src/doctor.rs",
        "use super::transfers::Transfers;\n",
        "modules",
        &[1],
    );
}

#[test]
fn paths_name_the_modules_they_use() {
    assert_found(
        "crates/blixard-node/src/doctor.rs",
        "use crate::*;\nuse crate::Node;\n",
        "modules",
        &[1, 2],
    );
    assert_found(
        "crates/blixard-node/src/doctor.rs",
        "use crate::node::Node;\n",
        "modules",
        &[1],
    );
    assert_found(
        "crates/blixard-node/src/shed/mod.rs",
        "//! A shed.\n",
        "modules",
        &[0],
    );
    assert_found(
        "crates/blixard-node/src/config.rs",
        "use crate::shares::Ticket;\n",
        "modules",
        &[1],
    );
}

#[test]
fn allowed_modules_and_plain_text_pass() {
    let text = lines(&[
        "//! Acts, and says crate::http in a comment.",
        "use crate::transfers::{self, Transfers};",
        "use crate::config::Limits;",
        "const TEXT: &str = \"crate::api::Api\";",
        "pub(crate) fn f() {}",
        "pub(in crate::agent) fn g() {}",
    ]);
    assert_allowed("crates/blixard-node/src/agent/mod.rs", &text);
    assert_allowed(
        "crates/blixard-node/src/api/mod.rs",
        "//! Serves.\nuse crate::catalogs::Catalogs;\nuse crate::doctor::Finding;\n",
    );
}

#[test]
fn modules_import_each_other_without_cycles() {
    let modules = |plan: &str, score: &str, root: &str| {
        let found = findings(&[
            (
                "crates/blixard-hypervisor/src/fetch/mod.rs",
                "//! Fetches.\nuse crate::plan::Plan;\nuse super::plan::Step;\n",
            ),
            ("crates/blixard-hypervisor/src/plan.rs", plan),
            ("crates/blixard-hypervisor/src/score.rs", score),
            ("crates/blixard-hypervisor/src/lib.rs", root),
        ]);
        let shown = |finding: &Finding| {
            finding
                .to_string()
                .split(": move")
                .next()
                .unwrap()
                .to_owned()
        };
        found.iter().map(shown).collect::<Vec<_>>()
    };
    let root = "//! Decides.\npub use fetch::{Fetch, queue::Queue};\nfn f() { fetch::start() }\n";
    let closes = |place: &str, path: &str, cycle: &str| {
        format!("crates/blixard-hypervisor/src/{place}: `{path}` closes the import cycle {cycle}")
    };

    let direct = closes("plan.rs:2", "crate::fetch::Fetch", "plan -> fetch -> plan");
    assert_eq!(
        modules(
            "use crate::score::S;\nuse crate::fetch::Fetch;\nuse super::fetch::F;\n",
            "",
            root
        ),
        [direct]
    );
    let long = closes(
        "score.rs:1",
        "super::Queue",
        "score -> fetch -> plan -> score",
    );
    assert_eq!(
        modules("use crate::score::S;\n", "use super::Queue;\n", root),
        [long]
    );
    let two = [
        closes("plan.rs:1", "crate::Fetch", "plan -> fetch -> plan"),
        closes("score.rs:1", "crate::plan::Plan", "score -> plan -> score"),
    ];
    assert_eq!(
        modules(
            "use crate::{Fetch, score::S};\n",
            "use crate::plan::Plan;\n",
            root
        ),
        two
    );

    // Tests, the module's own paths, other crates and the root's own items close no cycle.
    let plan = "#[cfg(test)]\nmod tests { use crate::fetch::Fetch; }\nuse self::fetch::F;\nuse fetch::G;\n";
    let score = "use crate::plan::Plan;\nuse crate::start;\n";
    assert!(modules(plan, score, root).is_empty());
}

#[test]
fn only_transport_uses_the_endpoint() {
    let text = lines(&[
        "use iroh::{EndpointId, endpoint::{Connection, Endpoint}};",
        "use iroh::endpoint::Connection;",
        "fn f(endpoint: &iroh::Endpoint) {}",
        "use iroh::*;",
        "#[cfg(test)]",
        "use iroh::Endpoint;",
    ]);
    assert_found(
        "crates/blixard-node/src/transfers/fetch.rs",
        &text,
        "endpoint",
        &[1, 3, 4],
    );
    assert_found(
        "crates/blixard/src/commands/vm.rs",
        "use iroh::endpoint::Builder;\n",
        "endpoint",
        &[1],
    );
}

#[test]
fn only_consensus_uses_openraft_and_only_blobs_uses_iroh_blobs() {
    assert_found(
        "crates/blixard-node/src/agent/mod.rs",
        "//! Acts.\nuse openraft::Raft;\n",
        "consensus",
        &[2],
    );
    assert_found(
        "crates/blixard-node/src/node.rs",
        "fn f() { openraft::Config::default() }\n",
        "consensus",
        &[1],
    );
    assert_found(
        "crates/blixard-node/src/transfers/mod.rs",
        "//! Queues.\nuse iroh_blobs::Hash;\n",
        "blobs",
        &[2],
    );
    assert_allowed(
        "crates/blixard-sharing/src/documents/mod.rs",
        "//! Keeps.\nuse iroh_blobs::Hash;\n",
    );
}

#[test]
fn only_one_file_starts_programs() {
    assert_found(
        "crates/blixard-node/src/agent/mod.rs",
        "//! Acts.\nuse tokio::process::Command;\n",
        "processes",
        &[2],
    );
    assert_found(
        "crates/blixard/src/commands/vm.rs",
        "fn f() { std::process::Command::new(\"ls\"); }\n",
        "processes",
        &[1],
    );
    assert_allowed(
        "crates/blixard/src/commands/vm.rs",
        "fn f() -> std::process::ExitCode { std::process::exit(1) }\n",
    );
    assert_allowed(
        "crates/blixard-hypervisor/src/qemu.rs",
        "#[cfg(test)]\nmod tests { use std::process::Command; }\n",
    );
    let found = findings(&[(
        "crates/blixard-hypervisor/src/qemu.rs",
        "use std::process;\nfn f() { process::Command::new(\"qemu\"); }",
    )]);
    let files: Vec<&str> = found.iter().map(|finding| finding.file.as_str()).collect();
    assert_eq!(
        files,
        [
            "crates/blixard-hypervisor/src/process.rs",
            "crates/blixard-hypervisor/src/qemu.rs"
        ]
    );
}

#[test]
fn only_the_simulator_plants_bugs() {
    let text = "use blixard_core::steps::PlantedBug;\n";
    assert_found("crates/blixard-node/src/doctor.rs", text, "planted", &[1]);
}

#[test]
fn only_the_command_line_prints() {
    let text = lines(&[
        "fn f() { println!(\"x\"); std::eprintln!(\"y\"); }",
        "fn g() { let out = String::new(); }",
        "// println!(\"in a comment\")",
        "const TEXT: &str = \"println!()\";",
        "#[cfg(test)]",
        "mod tests { fn t() { println!(\"x\"); } }",
        "#[cfg(not(test))]",
        "fn h() { dbg!(1); }",
    ]);
    assert_found(
        "crates/blixard-node/src/agent/loop.rs",
        &text,
        "terminal",
        &[1, 1, 8],
    );
    assert_found(
        "crates/blixard/src/main.rs",
        "//! Speaks.\nfn main() { eprintln!(\"x\"); }\n",
        "terminal",
        &[2],
    );
}

#[test]
fn only_the_command_line_and_separate_processes_use_standard_streams() {
    let text = "fn f() { let out = std::io::stdout(); }\nuse std::io::{self, stderr};\n";
    assert_found(
        "crates/blixard-node/src/agent/loop.rs",
        text,
        "streams",
        &[1, 2],
    );
    assert_allowed("crates/blixard/src/commands/vm.rs", text);
    assert_allowed("crates/blixard-hypervisor/src/guard.rs", text);
    assert_found(
        "crates/blixard-hypervisor/src/guard.rs",
        "fn f() { println!(\"x\"); }\n",
        "terminal",
        &[1],
    );
}

#[test]
fn files_declared_for_tests_are_test_code() {
    let found = findings(&[
        (
            "crates/blixard-node/src/agent/mod.rs",
            "//! Acts.\n#[cfg(test)]\nmod checks;\nmod real;\n",
        ),
        (
            "crates/blixard-node/src/agent/checks.rs",
            "fn t() { println!(\"x\"); }\n",
        ),
        (
            "crates/blixard-node/src/agent/real.rs",
            "fn r() { println!(\"x\"); }\n",
        ),
    ]);
    let files: Vec<&str> = found.iter().map(|finding| finding.file.as_str()).collect();
    assert_eq!(files, ["crates/blixard-node/src/agent/real.rs"]);
}

#[test]
fn core_is_deterministic() {
    let impure = [
        "use std::collections::HashMap;",
        "use std::collections::{BTreeMap, HashSet};",
        "fn f() { std::time::Instant::now(); }",
        "use std::time::{Duration, SystemTime};",
        "fn f(share: f64) {}",
        "const SHARE: u64 = (10 as u64) * 1.5;",
        "async fn f() {}",
        "use std::fs;",
        "use std::net::TcpStream;",
        "use std::thread::spawn;",
        "fn f() { rand::random() }",
        "fn f() { let x = 1e9; }",
    ];
    for line in impure {
        assert_found(
            "crates/blixard-core/src/state.rs",
            &format!("// One line above.\n{line}\n"),
            "purity",
            &[2],
        );
    }
    let pure = [
        "use std::net::{IpAddr, SocketAddr};",
        "use std::time::Duration;",
        "// HashMap, f64, 1.5, Instant::now()",
        "const HEX: u32 = 0x1e9;",
        "fn f(pair: ((u8, u8), u8)) -> u8 { pair.0.1 }",
        "#[cfg(test)]\nmod tests { use std::collections::HashMap; }",
    ];
    for line in pure {
        assert_allowed("crates/blixard-core/src/state.rs", line);
    }
}

#[test]
fn long_files_need_a_reason() {
    let body = "fn f() {}\n".repeat(801);
    assert_found(
        "crates/blixard-node/src/agent/long.rs",
        &body,
        "length",
        &[0],
    );
    assert_allowed(
        "crates/blixard-node/src/agent/long.rs",
        &format!("//! Acts.\n//! Long because it is a table.\n{body}"),
    );
    assert_found(
        "crates/blixard-node/src/agent/long.rs",
        &format!("{body}//! Long because\n"),
        "length",
        &[0],
    );
    assert_allowed(
        "crates/blixard-node/src/agent/short.rs",
        &"fn f() {}\n".repeat(800),
    );
}

#[test]
fn module_roots_need_documentation() {
    assert_found(
        "crates/blixard-node/src/agent/mod.rs",
        "mod observe;\n",
        "head",
        &[0],
    );
    assert_found(
        "crates/blixard-node/src/agent/mod.rs",
        "//!\nmod observe;\n",
        "head",
        &[0],
    );
    assert_found(
        "crates/blixard-core/src/lib.rs",
        "// Not a document.\n",
        "head",
        &[0],
    );
    assert_allowed("crates/blixard-node/src/agent/observe.rs", "fn f() {}\n");
}

#[test]
fn simulated_code_uses_biased_selects() {
    let select = |first: &str| {
        format!(
            "fn f() {{\n    tokio::select! {{\n        {first}\n        _ = a => {{}}\n    }}\n}}\n"
        )
    };
    assert_found(
        "crates/blixard-consensus/src/log.rs",
        &select("_ = b => {}"),
        "chance",
        &[2],
    );
    assert_allowed("crates/blixard-consensus/src/log.rs", &select("biased;"));
    assert_allowed("crates/blixard-node/src/node.rs", &select("_ = b => {}"));
    let test = format!("#[cfg(test)]\nmod tests {{\n{}}}\n", select("_ = b => {}"));
    assert_allowed("crates/blixard-consensus/src/log.rs", &test);
}

#[test]
fn vague_module_names_are_found() {
    assert_found(
        "crates/blixard-core/src/lib.rs",
        "//! Decides.\npub mod utils;\n",
        "names",
        &[2],
    );
    assert_found(
        "crates/blixard/tests/common/mod.rs",
        "//! Shared.\nmod helpers {}\n",
        "names",
        &[2],
    );
    assert_found(
        "crates/blixard-core/src/types.rs",
        "struct S;\n",
        "names",
        &[0],
    );
    assert_allowed(
        "crates/blixard-core/src/lib.rs",
        "//! Decides.\nmod common_sense;\nuse a::types;\n",
    );
}

#[test]
fn unfinished_code_is_found() {
    let word = concat!("todo", "!()");
    assert_found(
        "crates/blixard-core/src/state.rs",
        &format!("fn f() {{ {word} }}\n"),
        "unfinished",
        &[1],
    );
    assert_found(
        "docs/guide.md",
        &format!(
            "One.\nThis is Not {} done: not implemented {}.\n",
            "yet", "yet"
        ),
        "unfinished",
        &[2],
    );
}

#[test]
fn files_named_in_documents_exist() {
    let text = lines(&[
        "See `crates/blixard-core/src/lib.rs`, `commands/mod.rs`, `transfers/`, `log.rs` and `README.md`.",
        "Not `crates/blixard-core/src/gone.rs`, `commands/gone.rs`, `garage/` nor `gone.md`.",
        "Yours: `/etc/blixard.toml`, `./data1`, `config.toml`, `target/guest/guest.json`, `a / b`, `blixard/api/1`.",
        "```",
        "`commands/gone.rs`",
        "```",
    ]);
    assert_found("ARCHITECTURE.md", &text, "documents", &[2, 2, 2, 2]);
}

#[test]
fn tests_named_in_documents_exist() {
    let text = lines(&[
        "Held by `agent/log.rs::holds` and `crates/blixard-node/src/agent/log.rs::holds`; `Node::start` is no test.",
        "Not by `agent/log.rs::gone`, nor by `log.rs::hold`, nor by `agent/gone.rs::holds`.",
    ]);
    let test = (
        "crates/blixard-node/src/agent/log.rs",
        "#[cfg(test)]\nmod tests { fn holds() {} }\n",
    );
    let found = findings(&[test, ("ARCHITECTURE.md", &text)]);
    let at: Vec<(&str, usize)> = found
        .iter()
        .map(|finding| (finding.file.as_str(), finding.line))
        .collect();
    assert_eq!(at, [("ARCHITECTURE.md", 2); 3], "{found:#?}");
}

#[test]
fn link_targets_exist() {
    let text = lines(&[
        "[a](../README.md), [b](../README.md#a-heading), [c](#here), [d](https://example.org/x), [e](deeper/)",
        "[f](README.md) and [g](../gone.md)",
    ]);
    let found = findings(&[
        ("docs/guide.md", &text),
        ("docs/deeper/page.md", "[h](../guide.md)\n"),
    ]);
    let at: Vec<(&str, usize)> = found
        .iter()
        .map(|finding| (finding.file.as_str(), finding.line))
        .collect();
    assert_eq!(at, [("docs/guide.md", 2); 2], "{found:#?}");
}

#[test]
fn steps_named_in_documents_exist() {
    let text = "`ci --only qemu-7.2,boot`, `ci --only STEP`\nIt is tested with X (`ci --only boot,gone`).\n";
    let found = findings(&[("README.md", text)]);
    let lines: Vec<usize> = found.iter().map(|finding| finding.line).collect();
    assert_eq!(lines, [2], "{found:#?}");
}

#[test]
fn tasks_named_in_documents_exist() {
    let program = "//! Tasks.\nenum Task {\n    /// One.\n    #[command(name = \"x\")]\n    Guest { refresh: bool, check: bool },\n    BootCheck,\n}\n";
    let text = "`cargo xtask guest --check`, `cargo xtask`\n```\ncargo xtask boot-check  # x\ncargo xtask refresh\n```\n";
    let found = findings(&[("xtask/src/main.rs", program), ("README.md", text)]);
    let at: Vec<(&str, usize)> = found
        .iter()
        .map(|finding| (finding.file.as_str(), finding.line))
        .collect();
    assert_eq!(at, [("README.md", 4)], "{found:#?}");
}

#[test]
fn architecture_page_has_a_maximum_length() {
    assert_found(
        "ARCHITECTURE.md",
        &"Words.\n".repeat(301),
        "documents",
        &[0],
    );
    assert_allowed("ARCHITECTURE.md", &"Words.\n".repeat(300));
}

#[test]
fn changed_formats_are_found() {
    let files = |definition: &str| -> Vec<String> {
        let record = (
            "xtask/formats.toml",
            "types = ['enum Order{Stop{timeout_ms: u64}, Kill}']",
        );
        let code = format!(
            "#[derive(Debug, serde::Deserialize)]\n{definition}\n#[derive(Debug)]\nstruct Other;\n"
        );
        let found = findings(&[record, ("crates/blixard-hypervisor/src/order.rs", &code)]);
        found
            .into_iter()
            .map(|finding| format!("{} {}", finding.rule, finding.file))
            .collect()
    };
    assert!(
        files("pub(crate) enum Order {\n/// Stops.\nStop { timeout_ms: u64, }, #[default] Kill, }")
            .is_empty()
    );
    for changed in [
        "enum Order { Kill, Stop { timeout_ms: u64 } }",
        "enum Order { Stop { timeout_ms: u32 }, Kill }",
        "enum Order { Stop { timeout_ms: u64, force: bool }, Kill }",
        "enum Order { Stop { timeout_ms: u64 }, Kill, Pause }",
        "#[serde(rename_all = \"snake_case\")] enum Order { Stop { timeout_ms: u64 }, Kill }",
    ] {
        assert_eq!(
            files(changed),
            [
                "formats crates/blixard-hypervisor/src/order.rs",
                "formats xtask/formats.toml"
            ]
        );
    }
}

#[test]
fn only_the_trash_removes_disks() {
    let removals =
        "//! Acts.\nfn f() {\n    files.driver.remove(vm);\n    fs::remove_dir_all(folder);\n}\n";
    assert_found(
        "crates/blixard-node/src/agent/mod.rs",
        removals,
        "trash",
        &[3, 4],
    );
    assert_allowed("crates/blixard-node/src/trash/mod.rs", removals);
}
