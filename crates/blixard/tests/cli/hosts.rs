//! Names and labels of hosts, in commands, ports and files.

use serde_json::json;

use crate::named_cluster::NamedCluster;
use crate::test_node::{Exit, free_address};

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn commands_accept_and_print_the_names_of_hosts() {
    let cluster = NamedCluster::founded().grown();
    assert_eq!(cluster.ok("host list -o name"), "attic\ncloud\nrack\n");
    cluster.ok("host label attic disk=ssd");
    assert_eq!(cluster.ok("host list --label disk -o name"), "attic\n");

    let address = free_address();
    let port = address.rsplit(':').next().unwrap();
    let created = cluster.create(&format!("web --require disk=ssd --publish {port}:80@cloud"));
    assert_has(&created, &["on attic"]);
    assert_has(&cluster.ok("host show attic"), &["disk=ssd", "web"]);
    cluster.ok("vm set web --unset require");
    assert_has(&cluster.ok("vm move web --to rack"), &["rack"]);
    let vm = cluster.run("vm show web -o json").json();
    assert_eq!(vm["node"], 1, "programs get numbers");
    assert_has(&cluster.ok("vm list"), &["HOST", "rack", "@cloud"]);

    for line in [
        "cluster status",
        "cluster voters",
        "cluster what-if --lose rack",
        "host drain rack --dry-run",
        "image show debian",
        "peer list --host attic",
        "vm explain web",
        "vm show web",
        "events",
    ] {
        let text = cluster.ok(line);
        assert_has(&text, &["rack"]);
        let has_number = (1..=3).any(|id| text.contains(&format!("node {id}")));
        assert!(!has_number, "{line} prints a number:\n{text}");
    }

    let unknown = cluster
        .run("vm migrate web --to attik")
        .ends_with(Exit::NotFound);
    assert_has(&unknown.stderr, &["attik", "attic"]);
    let taken = cluster
        .run("host label cloud name=rack")
        .ends_with(Exit::Conflict);
    assert_has(&taken.stderr, &["rack"]);
    cluster
        .run("host label cloud name=Rack")
        .ends_with(Exit::Conflict);
    files_have_names(&cluster, port);
}

fn files_have_names(cluster: &NamedCluster, port: &str) {
    let file =
        "vms: [{name: db, image: debian, memory: 64M, locked: true, placement: {host: attic}}]";
    cluster.env.write("db.yaml", file);
    cluster.ok("apply -f db.yaml");
    cluster.wait_for("host show attic", "db");

    // The cluster stores numbers, so a pin and a port follow a new name.
    cluster.ok("host label attic name=cellar");
    let exported = cluster.ok("export");
    let published = format!("{port}:80/tcp@cloud");
    assert_has(&exported, &["host: \"cellar\"", "locked: true", &published]);
    cluster.env.write("all.yaml", exported);
    let plan = cluster.run("apply -f all.yaml --dry-run -o json");
    let plan = plan.succeeds().json();
    let actions = plan["vms"].as_array().unwrap().iter();
    let actions = Vec::from_iter(actions.map(|vm| &vm["action"]));
    assert_eq!(json!(actions), json!(["none", "none"]), "{plan}");
    let stale = cluster.run("apply -f db.yaml");
    assert!(!stale.is_success());
    assert_has(&stale.stderr, &["attic", "cellar"]);
}
