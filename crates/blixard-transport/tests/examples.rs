//! Runs the example program. `cargo test -p blixard-transport` builds it, but `--test examples` alone does not: then
//! run `cargo build -p blixard-transport --examples` before.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// Time limit of the example. It is far longer than needed, because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test]
async fn a_client_connects_with_a_ticket() {
    // Cargo puts the examples into the folder of the profile, and this test somewhere below that.
    let test = std::env::current_exe().unwrap();
    let mut paths = test
        .ancestors()
        .map(|folder| folder.join("examples/connect_with_ticket"));
    let program = paths
        .find(|path| path.is_file())
        .expect("cargo has not built the example");
    let mut example = Command::new(program);
    let output = timeout(TIMEOUT, example.kill_on_drop(true).output())
        .await
        .expect("it did not end in time")
        .unwrap();
    let shown = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && shown.contains("\nanswer: hello from "),
        "{output:?}"
    );
}
