//! Runs the example programs. `cargo test -p blixard-node` builds them, but `--test examples` alone does not: then run
//! `cargo build -p blixard-node --examples` before.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// Time limit of an example. It is far longer than needed, because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs an example, which has to succeed, and returns its output.
async fn run(name: &str) -> String {
    // Cargo puts the examples into the folder of the profile, and this test somewhere below that.
    let test = std::env::current_exe().unwrap();
    let mut paths = test
        .ancestors()
        .map(|folder| folder.join("examples").join(name));
    let program = paths
        .find(|path| path.is_file())
        .expect("cargo has not built the example");
    let ran = timeout(TIMEOUT, Command::new(&program).kill_on_drop(true).output()).await;
    let output = ran.expect("the example did not end in time");
    let output = output.unwrap_or_else(|error| panic!("start {}: {error}", program.display()));
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn an_example_embeds_a_node() {
    let shown = run("embed_node").await;
    assert!(shown.contains("node 1: "), "{shown}");
}

#[tokio::test]
async fn an_example_lists_the_vms() {
    assert_eq!(
        run("list_vms").await,
        "web: running, 64 MiB of memory, image empty\n"
    );
}

#[tokio::test]
async fn an_example_fetches_an_image_from_two_nodes() {
    let shown = run("fetch_from_two_nodes").await;
    let sources = shown
        .lines()
        .last()
        .and_then(|line| line.strip_prefix("node 3 has "))
        .unwrap()
        .split(", ");
    assert_eq!(
        sources
            .filter(|source| !source.starts_with("0 KiB"))
            .count(),
        2,
        "{shown}"
    );
}

#[tokio::test]
async fn an_example_shares_a_document_with_another_cluster() {
    let shown = run("share_document").await;
    assert!(shown.ends_with("\nweb/motd: hello\n"), "{shown}");
}
