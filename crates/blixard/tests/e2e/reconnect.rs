//! Streams and requests of a user while a node dies: they continue where possible, and otherwise end with a clear
//! error.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use tokio::io::AsyncWriteExt;

use crate::cluster::{Cluster, Plan};
use crate::program::session::Session;
use crate::program::{Exit, TIMEOUT, eventually, eventually_within};

/// Time limit for the end of a command that lost its node. The command itself retries for 30 seconds.
const GIVE_UP_TIMEOUT: Duration = TIMEOUT.saturating_mul(3);

/// Command that follows a log, with its output in files.
pub(crate) struct FollowedLog {
    child: Child,
    output: PathBuf,
    errors: PathBuf,
}

impl FollowedLog {
    /// Starts `vm logs -f web`.
    pub(crate) fn start(cluster: &Cluster, through: usize, more: &[&str]) -> Self {
        Self::start_command(
            cluster,
            through,
            &[&["vm", "logs", "-f", "web"], more].concat(),
        )
    }

    pub(crate) fn start_command(cluster: &Cluster, through: usize, arguments: &[&str]) -> Self {
        let registry = cluster.registry(through);
        let output = cluster.env.path("followed");
        let errors = cluster.env.path("errors");
        let verb = [arguments, &["--addr", &registry]].concat();
        let mut command = cluster.env.command(&verb);
        command
            .stdout(File::create(&output).unwrap())
            .stderr(File::create(&errors).unwrap());
        Self {
            child: command.spawn().unwrap(),
            output,
            errors,
        }
    }

    pub(crate) fn content(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, text: &str) {
        eventually(&format!("{text:?} in the log"), || {
            self.content().contains(text).then_some(())
        });
    }

    #[track_caller]
    pub(crate) fn assert_no_errors(&self) {
        assert_eq!(fs::read_to_string(&self.errors).unwrap(), "");
    }

    #[track_caller]
    pub(crate) fn wait_for_error(&self, text: &str) {
        let errors = || fs::read_to_string(&self.errors).unwrap();
        eventually_within(
            GIVE_UP_TIMEOUT,
            &format!("{text:?} on standard error"),
            || errors().contains(text).then_some(()),
        );
    }

    #[track_caller]
    fn ends_with(&mut self, exit: Exit) {
        let ended = eventually_within(GIVE_UP_TIMEOUT, "the end of a followed log", || {
            self.child.try_wait().unwrap()
        });
        assert_eq!(
            Exit::of(ended),
            Some(exit),
            "{}",
            fs::read_to_string(&self.errors).unwrap()
        );
    }
}

impl Drop for FollowedLog {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
        if std::thread::panicking() {
            println!(
                "errors of the followed log: {}",
                fs::read_to_string(&self.errors).unwrap_or_default()
            );
        }
    }
}

/// Writes text to the console of vm `web`. The fake guest echoes its input.
pub(crate) fn write_to_console(cluster: &Cluster, through: usize, text: &str) {
    let (runtime, client) = cluster.client(through);
    let name = "web".parse().unwrap();
    // A node drops the unread input of a console that is closed.
    let console = eventually(&format!("{text:?} on the console"), || {
        runtime.block_on(async {
            let mut console = client.vm_console(&name).await.ok()?;
            console.write_all(text.as_bytes()).await.ok()?;
            console.flush().await.ok().map(|()| console)
        })
    });
    eventually("the text in the log", || {
        cluster
            .run(through, &["vm", "logs", "web"])
            .stdout
            .contains(text)
            .then_some(())
    });
    drop(console);
    runtime.block_on(client.close());
}

#[test]
fn followed_log_resumes_through_another_node_without_loss_or_repetition() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    cluster
        .run(
            1,
            &["vm", "create", "web", "--image", "disk", "--node", "3"],
        )
        .succeeds();
    write_to_console(&cluster, 1, "half a li");
    let mut followed = FollowedLog::start(&cluster, 2, &[]);
    followed.wait_for("half a li");

    // The node that forwards the log dies, and the guest writes more.
    cluster.kill(&[2]);
    write_to_console(&cluster, 1, "ne, written while node 2 was dead\n");
    followed.wait_for("while node 2 was dead");
    cluster.spawn(2);
    cluster.wait_complete();

    // The node that stores the log dies, and restarts.
    cluster.kill(&[3]);
    followed.wait_for_error("node 3, which has VM web, is unreachable");
    cluster.spawn(3);
    cluster.wait_complete();
    write_to_console(&cluster, 1, "written after node 3 was dead\n");
    followed.wait_for("after node 3 was dead");

    // The leader dies.
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    cluster.kill(&[leader]);
    cluster.spawn(leader);
    cluster.wait_complete();
    write_to_console(&cluster, 1, "written after the leader was dead\n");
    followed.wait_for("after the leader was dead");
    assert_eq!(
        followed.content(),
        cluster.run(1, &["vm", "logs", "web"]).stdout
    );

    cluster.run(1, &["vm", "delete", "web"]).succeeds();
    followed.ends_with(Exit::NotFound);
    followed.wait_for_error("the log of VM web ends here: there is no vm named web");
}

#[test]
fn followed_logs_and_consoles_wait_for_an_unreachable_node() {
    let mut cluster = Cluster::with_disk(Plan::fake(2));
    cluster
        .run(
            1,
            &["vm", "create", "web", "--image", "disk", "--node", "2"],
        )
        .succeeds();
    cluster.kill(&[2]);
    let registry = cluster.registry(1);
    let followed = FollowedLog::start(&cluster, 1, &["--tail", "1"]);
    let mut console = Session::start(&cluster.env, &["vm", "console", "web", "--addr", &registry]);
    followed
        .wait_for_error("waiting for the log of VM web: node 2, which has VM web, is unreachable");
    console.sees("waiting for the console of VM web");
    cluster.spawn(2);
    followed.wait_for("ready");
    console.sees("fake guest web");
    // Without -f the program does not wait. With -f it does not wait for a vm that does not exist.
    cluster.kill(&[2]);
    cluster
        .run(1, &["vm", "logs", "web"])
        .ends_with(Exit::Unreachable);
    cluster
        .run(1, &["vm", "logs", "-f", "other"])
        .ends_with(Exit::NotFound);
}

#[test]
fn consoles_survive_other_nodes_and_report_the_loss_of_their_own() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    let others: Vec<usize> = (1..=3).filter(|id| *id != leader).collect();
    let proxy = others[0];
    let host = others[1];
    let host_text = host.to_string();
    cluster
        .run(
            proxy,
            &[
                "vm", "create", "web", "--image", "disk", "--node", &host_text,
            ],
        )
        .succeeds();
    let registry = cluster.registry(proxy);
    let mut console = Session::start(&cluster.env, &["vm", "console", "web", "--addr", &registry]);
    console.sees("ready");
    cluster.kill(&[leader]);
    eventually("another leader", || {
        cluster
            .leader_seen_by(proxy)
            .filter(|other| *other != leader)
    });
    console.press(b"still here\r");
    console.sees("still here");
    cluster.spawn(leader);
    cluster.wait_complete();

    cluster.kill(&[proxy]);
    console.press(b"through another node\r");
    console.sees("through another node");
    cluster.spawn(proxy);
    cluster.wait_complete();

    let mut followed = FollowedLog::start(&cluster, proxy, &["--tail", "1"]);
    followed.wait_for("here");
    assert!(
        !followed.content().contains("ready"),
        "the log has more than its last line"
    );
    cluster.kill(&[host]);
    // The program retries for 30 seconds before it gives up, so this wait is longer than others.
    followed.ends_with(Exit::Unreachable);
    followed.wait_for_error(&format!(
        "no host returned the rest within 30s: node {host}, which has VM web, is unreachable"
    ));
    followed.wait_for_error("start the VM's host again");
    console.sees("the console of VM web was closed");
    console.sees(&format!("node {host}"));
    console.ends_with(Exit::Unreachable);
    // The vm is unchanged when its node is back.
    cluster.spawn(host);
    cluster.wait_complete();
    eventually("the vm's log", || {
        cluster
            .run(proxy, &["vm", "logs", "web"])
            .stdout
            .contains("ready")
            .then_some(())
    });
}
