//! Shares: files fetched by users who have no node.

use std::os::unix::fs::PermissionsExt;

use crate::program::signal;
use crate::test_node::{CommandResult, Exit, TestEnv, as_text, eventually, fake_node};

/// Size of the shared file. The rate limit below makes its transfer long enough to kill the fetch before it ends.
const BYTES: usize = 24 << 20;

/// Creates a command of another user, who has no node, no key, and no access to the first user's files.
fn outside(env: &TestEnv, arguments: &[&str]) -> std::process::Command {
    std::fs::create_dir_all(env.path("elsewhere")).unwrap();
    let mut command = crate::program::command(arguments);
    command
        .env("BLIXARD_STATE_DIR", "/nonexistent")
        .env("BLIXARD_CONFIG_DIR", "/nonexistent");
    command.current_dir(env.path("elsewhere"));
    command
}

fn fetch(env: &TestEnv, arguments: &[&str]) -> CommandResult {
    CommandResult::of(
        outside(env, &[&["fetch"][..], arguments].concat())
            .output()
            .unwrap(),
    )
}

#[test]
fn a_shared_folder_is_fetched_without_a_node() {
    let env = TestEnv::new().with_host_numbers();
    let mut node = env.node();
    std::fs::create_dir_all(env.path("trip/deep")).unwrap();
    let tool = env.write("trip/deep/tool", "#!/bin/sh\n");
    std::fs::set_permissions(&tool, std::fs::Permissions::from_mode(0o750)).unwrap();
    env.write("trip/notes", "by the sea\n");
    let shared = env.run(&["share", "trip", "--expires", "7d"]).succeeds();
    let ticket = shared.stdout.trim();
    assert!(ticket.starts_with("blixardshare"), "{shared:?}");
    assert!(
        shared
            .stderr
            .contains("sharing trip, 21 B in 2 files, for 7d"),
        "{shared:?}"
    );

    let fetched = fetch(&env, &[ticket]).succeeds();
    assert_eq!(
        fetched.stdout,
        format!(
            "{} is fetched: 21 B in 2 files\n",
            as_text(&env.path("elsewhere/trip"))
        )
    );
    let at = |name: &str| env.path("elsewhere").join(name);
    assert_eq!(
        std::fs::read_to_string(at("trip/notes")).unwrap(),
        "by the sea\n"
    );
    assert_eq!(
        std::fs::metadata(at("trip/deep/tool"))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o750
    );
    let again = fetch(&env, &[ticket]).ends_with(Exit::Failure);
    assert!(
        again.stderr.contains("exists already") && again.stderr.contains("--force"),
        "{again:?}"
    );
    fetch(&env, &[ticket, "--force"]).succeeds();
    fetch(&env, &[ticket, "-o", "other"]).succeeds();
    assert!(at("other/deep/tool").exists());

    // A share survives a restart of its node.
    assert_eq!(node.stop(), Some(Exit::Success));
    let flags = fake_node(&node.address, "data").id(1);
    node.child = env.spawn_logged(env.node_command(&flags, &[]), "again");
    eventually("the node to be back", || {
        env.run(&["cluster", "status"]).is_success().then_some(())
    });
    let listed = env
        .run(&["share", "--list", "-o", "json"])
        .succeeds()
        .json();
    let share = &listed[0]["shares"][0];
    assert_eq!(
        (&share["name"], &share["state"], &share["files"]),
        (&"trip".into(), &"ready".into(), &2.into())
    );
    assert!(!listed.to_string().contains("secret"), "{listed}");
    let table = env.run(&["share", "--list"]).succeeds().stdout;
    assert!(
        table.contains("trip/") && table.contains("ready"),
        "{table}"
    );
    fetch(&env, &[ticket, "-o", "later"]).succeeds();

    let id = share["id"].as_str().unwrap();
    assert_eq!(
        env.run(&["share", "--stop", id]).succeeds().stdout,
        format!("share {id} is stopped on node 1\n")
    );
    env.run(&["share", "--stop", id]).ends_with(Exit::NotFound);
    let refused = fetch(&env, &[ticket, "-o", "never"]).ends_with(Exit::Refused);
    assert!(refused.stderr.contains("refused the ticket"), "{refused:?}");
    assert!(!at("never").exists());
}

#[test]
fn a_killed_fetch_resumes() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let content: Vec<u8> = (0..BYTES as u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let file = env.write("big", &content);
    let ticket = env
        .run(&["share", &file])
        .succeeds()
        .stdout
        .trim()
        .to_owned();
    env.run(&["transfer", "limit", "--up", "2MiB/s"]).succeeds();
    let received = || {
        let names = std::fs::read_dir(env.path("elsewhere")).ok()?;
        let parts = names
            .map(|entry| entry.unwrap())
            .filter(|entry| as_text(&entry.path()).ends_with(".part"));
        parts.map(|entry| entry.metadata().unwrap().len()).next()
    };
    let mut before = 0;
    for _ in 0..2 {
        let progress = std::fs::File::create(env.path("progress")).unwrap();
        let mut fetching = outside(&env, &["fetch", &ticket])
            .stderr(progress)
            .spawn()
            .unwrap();
        let has_line = || {
            std::fs::read_to_string(env.path("progress"))
                .unwrap()
                .contains("big: ")
                .then_some(())
        };
        eventually("a progress line without a terminal", has_line);
        let enough = before + (2 << 20);
        before = eventually("the next part of the file", || {
            received().filter(|bytes| *bytes >= enough)
        });
        signal(&fetching, nix::sys::signal::Signal::SIGKILL);
        fetching.wait().unwrap();
        assert!(before < BYTES as u64 && !env.path("elsewhere/big").exists());
    }
    env.run(&["transfer", "limit", "--up", "none"]).succeeds();
    let fetched = fetch(&env, &[&ticket]).succeeds();
    let kept: u64 = before >> 20;
    assert!(
        fetched.stdout.contains(&"of which ".to_owned()) && kept >= 4,
        "{fetched:?}"
    );
    assert!(std::fs::read(env.path("elsewhere/big")).unwrap() == content);
    assert_eq!(received(), None);
}

#[test]
fn a_fetch_creates_no_hidden_file_and_replaces_no_folder_by_a_file() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    env.write("notes", "by the sea\n");
    let shared = env
        .run(&["share", "notes", "--name", ".profile"])
        .succeeds();
    let ticket = shared.stdout.trim();
    let at = |name: &str| env.path("elsewhere").join(name);
    let hidden = fetch(&env, &[ticket, "--force"]).ends_with(Exit::Failure);
    assert!(
        hidden.stderr.contains("a PATH after the ticket") && !at(".profile").exists(),
        "{hidden:?}"
    );

    std::fs::create_dir(at("downloads")).unwrap();
    std::fs::write(at("downloads/own"), "kept").unwrap();
    for arguments in [
        vec![ticket, "-o", "downloads/"],
        vec![ticket, "-o", "downloads/", "--force"],
    ] {
        let refused = fetch(&env, &arguments).ends_with(Exit::Failure);
        assert!(
            refused.stderr.contains("is a folder") && !refused.stderr.contains("--force"),
            "{refused:?}"
        );
        assert!(at("downloads/own").exists());
    }
    fetch(&env, &[ticket, "-o", "downloads/.profile"]).succeeds();
    assert_eq!(
        std::fs::read_to_string(at("downloads/.profile")).unwrap(),
        "by the sea\n"
    );
}

#[test]
fn invalid_shares_and_tickets_fail_before_a_node_is_contacted() {
    let env = TestEnv::new().with_host_numbers();
    std::fs::create_dir(env.path("folder")).unwrap();
    std::os::unix::fs::symlink("/etc/passwd", env.path("folder/link")).unwrap();
    let share = |path: &str| env.run(&["share", path, "--addr", "127.0.0.1:1"]);
    assert!(
        share("folder")
            .ends_with(Exit::Usage)
            .stderr
            .contains("folder/link is a link to /etc/passwd")
    );
    assert!(
        share("nothing")
            .ends_with(Exit::Failure)
            .stderr
            .contains("nothing")
    );
    env.run(&["share"]).ends_with(Exit::Usage);
    env.run(&["share", "folder", "--list"])
        .ends_with(Exit::Usage);
    env.run(&["share", "folder", "--expires", "0s"])
        .ends_with(Exit::Usage);
    assert!(
        fetch(&env, &["hello"])
            .ends_with(Exit::Usage)
            .stderr
            .contains("not a ticket")
    );
    assert!(
        fetch(&env, &["blixardshareaaaa"])
            .ends_with(Exit::Usage)
            .stderr
            .contains("copy it again")
    );
    // The ticket of a cluster is refused, with advice on its use.
    let _node = env.node();
    let ticket = env.run(&["cluster", "token", "create"]).succeeds().stdout;
    assert!(
        fetch(&env, &[ticket.trim()])
            .ends_with(Exit::Usage)
            .stderr
            .contains("--join")
    );
}
