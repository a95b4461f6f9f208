//! Documents: values are written, read, listed, watched and exported.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use blixard_lab::cluster::{Pace, Wait};

use crate::test_node::{CommandResult, Exit, TIMEOUT, TestEnv, terminate};

#[test]
fn values_are_returned_unchanged() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let file = env.write("app.conf", "level = 3\n");
    let set = env
        .run(&["doc", "set", "config", "web/app.conf", &file])
        .succeeds();
    assert_eq!(set.stdout, "web/app.conf in config is set: 10 B\n");
    let mut piped = env.command(&["doc", "set", "config", "motd", "-", "-o", "json"]);
    let ran = CommandResult::of(
        piped
            .stdin(std::fs::File::open(&file).unwrap())
            .output()
            .unwrap(),
    )
    .succeeds();
    assert_eq!(
        (&ran.json()["key"], &ran.json()["node"]),
        (&"motd".into(), &1.into())
    );

    assert_eq!(
        env.run(&["doc", "get", "config", "motd"]).succeeds().stdout,
        "level = 3\n"
    );
    env.run(&["doc", "get", "config", "motd", "-o", "out"])
        .succeeds();
    assert_eq!(
        std::fs::read_to_string(env.path("out")).unwrap(),
        "level = 3\n"
    );
    assert_eq!(
        env.run(&["doc", "ls", "config", "-o", "name"])
            .succeeds()
            .stdout,
        "motd\nweb/app.conf\n"
    );
    assert_eq!(
        env.run(&["doc", "ls", "config", "--prefix", "web/", "-o", "name"])
            .stdout,
        "web/app.conf\n"
    );
    let list = env.run(&["doc", "ls", "config"]).succeeds().stdout;
    assert!(list.contains("node 1") && list.contains("ready"), "{list}");

    env.run(&["doc", "export", "config", "folder"]).succeeds();
    for exported in ["folder/motd", "folder/web/app.conf"] {
        assert_eq!(
            std::fs::read_to_string(env.path(exported)).unwrap(),
            "level = 3\n",
            "{exported}"
        );
    }

    env.run(&["doc", "delete", "config", "motd"]).succeeds();
    env.run(&["doc", "get", "config", "motd"])
        .ends_with(Exit::NotFound);
    env.run(&["doc", "delete", "config", "motd"])
        .ends_with(Exit::NotFound);
    let all = env.run(&["doc", "ls", "config", "--all"]).succeeds().stdout;
    assert!(all.contains("deleted"), "{all}");

    env.run(&["doc", "set", "web", "a", &file])
        .ends_with(Exit::NotFound);
    env.run(&["doc", "create", "web"]).succeeds();
    env.run(&["doc", "set", "web", "a", &file]).succeeds();
    let documents = env.run(&["doc", "list", "-o", "json"]).succeeds().json();
    assert_eq!(
        (&documents[0]["name"], &documents[1]["name"]),
        (&"config".into(), &"web".into())
    );
    assert_eq!(
        (&documents[1]["keys"], &documents[1]["bytes"]),
        (&1.into(), &10.into())
    );
}

#[test]
fn conflicting_keys_fail_before_anything_is_exported() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let file = env.write("value", "1");
    for key in ["a", "web", "web-old", "web/conf/nginx.conf"] {
        env.run(&["doc", "set", "config", key, &file]).succeeds();
    }
    let refused = env
        .run(&["doc", "export", "config", "folder"])
        .ends_with(Exit::Failure);
    assert!(
        refused
            .stderr
            .contains("web would be a file, and web/conf/nginx.conf"),
        "{refused:?}"
    );
    assert!(
        refused.stderr.contains("--prefix web/") && !env.path("folder").exists(),
        "{refused:?}"
    );
    env.run(&["doc", "export", "config", "folder", "--prefix", "web/"])
        .succeeds();
    assert_eq!(
        std::fs::read_to_string(env.path("folder/web/conf/nginx.conf")).unwrap(),
        "1"
    );
}

#[test]
fn one_ticket_covers_images_that_are_published_later() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    for (name, seed) in [("one", 1), ("two", 2)] {
        let disk = env.disk(&format!("{name}.raw"), seed);
        env.run(&["image", "import", "--name", name, &disk])
            .succeeds();
    }
    let tickets = || {
        env.run(&["doc", "share", "catalog", "--list", "-o", "name"])
            .succeeds()
            .stdout
            .lines()
            .count()
    };
    let publish = |arguments: &[&str]| {
        env.run(&[&["catalog", "publish"][..], arguments].concat())
            .succeeds()
    };
    assert!(publish(&["one"]).stdout.starts_with("blixarddoc"));
    let again = publish(&["two"]);
    assert!(
        again.stdout.is_empty() && again.stderr.contains("`blixard catalog publish`"),
        "{again:?}"
    );
    assert_eq!(
        publish(&["two", "-o", "json"]).json()["ticket"],
        serde_json::Value::Null
    );
    assert_eq!(tickets(), 1);
    let listed = env
        .run(&["catalog", "list", "-o", "name"])
        .succeeds()
        .stdout;
    assert_eq!(listed, "catalog/one\ncatalog/two\n");
    for asked_for in [&["two", "--expires", "1h"][..], &[]] {
        assert!(
            publish(asked_for).stdout.starts_with("blixarddoc"),
            "{asked_for:?}"
        );
    }
    assert_eq!(tickets(), 3);
}

#[test]
fn invalid_values_and_keys_fail_before_a_node_is_contacted() {
    let env = TestEnv::new().with_host_numbers();
    let empty = env.write("empty", "");
    let large = env.write("large", vec![b'x'; (1 << 20) + 1]);
    let set = |key: &str, file: &str| {
        env.run(&["doc", "set", "config", key, file, "--addr", "127.0.0.1:1"])
    };
    let ran = set("a", &empty).ends_with(Exit::Usage);
    assert!(ran.stderr.contains("blixard doc delete"), "{ran:?}");
    let ran = set("a", &large).ends_with(Exit::Usage);
    assert!(ran.stderr.contains("is larger than 1 MiB"), "{ran:?}");
    // The file reports a size of 0, and never ends.
    assert!(
        set("a", "/dev/zero")
            .ends_with(Exit::Usage)
            .stderr
            .contains("is larger than 1 MiB")
    );
    for key in ["../a", "/a", "a//b", ""] {
        let ran = set(key, &large).ends_with(Exit::Usage);
        assert!(ran.stderr.contains("is not a key"), "{ran:?}");
    }
}

#[test]
fn watching_a_document_prints_changes_until_interrupted() {
    let env = TestEnv::new().with_host_numbers();
    let _node = env.node();
    let file = env.write("value", "1");
    env.run(&["doc", "set", "config", "a", &file]).succeeds();
    let mut watching = env
        .command(&["doc", "watch", "config", "-o", "name"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watching.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "a");
    env.run(&["doc", "set", "config", "b", &file]).succeeds();
    assert_eq!(lines.next().unwrap().unwrap(), "b");
    terminate(&watching);
    watching.wait().unwrap();
}

#[test]
fn a_ticket_lets_another_cluster_follow_a_document() {
    let theirs = TestEnv::new();
    let ours = TestEnv::new();
    let _their_node = theirs.node();
    let _our_node = ours.node();
    let file = theirs.write("value", "hello\n");
    theirs
        .run(&["doc", "set", "config", "motd", &file])
        .succeeds();
    let shared = theirs
        .run(&["doc", "share", "config", "--read", "--expires", "1h"])
        .succeeds();
    let ticket = shared.stdout.trim();
    assert!(
        ticket.starts_with("blixarddoc") && shared.stderr.contains("blixard doc join"),
        "{shared:?}"
    );
    assert!(
        theirs
            .run(&["fetch", ticket])
            .ends_with(Exit::Usage)
            .stderr
            .contains("blixard doc join")
    );
    let mistyped = ours
        .run(&["doc", "join", &ticket[..50], "--as", "theirs"])
        .ends_with(Exit::Usage);
    assert!(mistyped.stderr.contains("copy it again"), "{mistyped:?}");
    ours.run(&["doc", "join", ticket]).ends_with(Exit::Conflict);
    ours.run(&["doc", "join", ticket, "--as", "theirs"])
        .succeeds();
    let folder = ours.path("theirs");
    let mut wait = Wait::begin(TIMEOUT, Pace::Sparing);
    while std::fs::read_to_string(folder.join("motd")).ok().as_deref() != Some("hello\n") {
        assert!(wait.pause(), "{:?}", ours.run(&["doc", "list"]));
        ours.run(&["doc", "export", "theirs", folder.to_str().unwrap()]);
    }
    let listed = ours.run(&["doc", "list"]).succeeds().stdout;
    assert!(
        listed.contains("another cluster, read-only") && listed.contains("last contact "),
        "{listed}"
    );
    let refused = ours
        .run(&["doc", "set", "theirs", "motd", &file])
        .ends_with(Exit::Conflict);
    assert!(refused.stderr.contains("reading only"), "{refused:?}");

    let id = theirs
        .run(&["doc", "share", "config", "--list", "-o", "name"])
        .succeeds()
        .stdout;
    theirs
        .run(&["doc", "share", "config", "--stop", id.trim()])
        .succeeds();
    theirs
        .run(&["doc", "share", "config", "--stop", id.trim()])
        .ends_with(Exit::NotFound);
    assert!(
        ours.run(&["doc", "join", ticket, "--as", "more"])
            .ends_with(Exit::Conflict)
            .stderr
            .contains("already has this document")
    );
    ours.run(&["doc", "leave", "theirs"]).succeeds();
    assert!(
        ours.run(&["doc", "join", ticket, "--as", "more"])
            .ends_with(Exit::Conflict)
            .stderr
            .contains("refused")
    );
}
