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
    // Cargo puts this test into `deps/`, and examples into the folder beside that.
    let examples = std::env::current_exe()
        .unwrap()
        .ancestors()
        .nth(2)
        .unwrap()
        .join("examples");
    let mut example = Command::new(examples.join("connect_with_ticket"));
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
