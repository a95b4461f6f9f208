//! The first minutes of a new user: nodes without numbers, several vms at once, requests that cannot succeed.

use blixard_core::ErrorCode;

use crate::test_node::{Exit, Node, TestEnv, eventually, fake_node, free_address};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Starts a node without a number.
fn start(env: &TestEnv, data_dir: &str, peer: Option<&Node>) -> Node {
    let address = free_address();
    let mut flags = fake_node(&address, data_dir);
    if let Some(peer) = peer {
        flags = flags.peer(&peer.address);
    }
    Node {
        child: env.spawn_logged(env.node_command(&flags, &[]), data_dir),
        address,
        registry: env.log_path(data_dir),
    }
}

/// Returns the number with which a node has said that it is ready.
fn number(env: &TestEnv, data_dir: &str, node: &Node) -> u64 {
    eventually("a node to be ready", || {
        let log = std::fs::read_to_string(env.path(&format!("{data_dir}.log"))).unwrap();
        let ready = format!(" is ready at {}.", node.address);
        log.lines().find_map(|line| {
            line.strip_prefix("Node ")?
                .strip_suffix(&ready)?
                .parse()
                .ok()
        })
    })
}

#[test]
fn nodes_without_a_number_take_the_next_free_one() {
    let env = TestEnv::new();
    let first = start(&env, "a", None);
    assert_eq!(number(&env, "a", &first), 1);
    let mut others =
        ["b", "c", "d"].map(|data_dir| (data_dir, start(&env, data_dir, Some(&first))));
    let mut numbers = others
        .each_ref()
        .map(|(data_dir, node)| number(&env, data_dir, node));
    assert_eq!(others[0].1.stop(), Some(Exit::Success));
    assert_eq!(
        number(&env, "b", &start(&env, "b", None)),
        numbers[0],
        "a data directory keeps its number"
    );
    numbers.sort_unstable();
    assert_eq!(numbers, [2, 3, 4]);
}

#[test]
fn vms_are_created_together_and_changed_later() {
    let env = TestEnv::new();
    let _node = env.node();
    let run = |line: &str| env.run(&words(line));
    env.disk("Tiny.raw", 1);
    run("image import Tiny.raw").succeeds();
    let created =
        run("vm create web --image tiny --memory 64M --count 2 --label team=shop -o name")
            .succeeds();
    assert_eq!(created.stdout, "web-1\nweb-2\n");
    let set = run(
        "vm set web-1 --memory 128M --remove-label team --label a=b --description sells -o json",
    )
    .succeeds()
    .json();
    assert_eq!(
        (set["at_next_start"].to_string(), set["now"].to_string()),
        (r#"["memory"]"#.into(), r#"["labels","description"]"#.into())
    );
    assert_eq!(
        (
            &set["memory_mib"],
            &set["options"]["size_until_restart"]["memory_mib"]
        ),
        (&128.into(), &64.into())
    );
    assert_eq!(set["options"]["labels"].to_string(), r#"{"a":"b"}"#);
    run("vm set web-1").ends_with(Exit::Usage);
    run("vm rename web-1 web-2 -o json")
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::NameTaken);
    run(&format!(
        "vm create refused --image tiny --description {}",
        "a".repeat(256)
    ))
    .ends_with(Exit::Conflict);
    run("vm status refused -o json")
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::VmNotFound);

    let too_large = run("vm create huge --image tiny --memory 9000G")
        .ends_with(Exit::WaitFailed)
        .stderr;
    assert!(
        too_large.contains("needs 9216000 MiB memory") && !too_large.contains("after 5m"),
        "{too_large}"
    );
    run("vm set huge --memory 64M").succeeds();
    run("vm start huge").succeeds();

    let names = |line: &str| env.run(&["names", line]);
    assert_eq!(
        names("blixard vm stop web-1 w").succeeds().stdout,
        "huge\nweb-1\nweb-2\n"
    );
    assert_eq!(
        names("blixard vm create db --image ").succeeds().stdout,
        "tiny\n"
    );
    for other in [
        "blixard vm create ",
        "blixard vm stop --",
        "blixard vm stop web --timeout ",
        "blixard",
        "",
    ] {
        names(other).ends_with(Exit::Failure);
    }
}

#[test]
fn the_holes_of_a_sparse_disk_are_not_sent() {
    let env = TestEnv::new();
    let _node = env.node();
    let disk = std::fs::File::options()
        .write(true)
        .open(env.disk("sparse.raw", 1))
        .unwrap();
    disk.set_len(5 << 30).unwrap();
    let image = env
        .run(&words("image import sparse.raw -o json"))
        .succeeds()
        .json();
    assert!(image["bytes"].as_u64().unwrap() < 4 << 20, "{image}");
    assert!(
        image["manifest"]
            .to_string()
            .contains(&format!(r#""virtual_bytes":{}"#, 5_u64 << 30)),
        "{image}"
    );
}

#[test]
fn the_program_alone_shows_its_first_commands() {
    let env = TestEnv::new();
    let shown = env.run(&[]).ends_with(Exit::Usage).stderr;
    assert!(
        shown.lines().count() <= 24 && shown.contains("blixard run debian"),
        "{shown}"
    );
    assert_eq!(
        env.run(&["version"]).succeeds().stdout,
        env.run(&["--version"]).stdout
    );
}
