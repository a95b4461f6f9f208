//! The common grammar at work. The tests beside `commands/mod.rs` check that each command has it.

use blixard_core::ErrorCode;

use crate::named_cluster::NamedCluster;
use crate::program::Exit;

#[test]
fn things_are_listed_shown_and_selected_in_one_way() {
    let cluster = NamedCluster::founded();
    for name in ["web-10", "web-2"] {
        cluster.create(&format!("{name} --label team=shop"));
    }
    cluster.create("db --locked");
    assert_eq!(cluster.ok("vm list -o name"), "db\nweb-2\nweb-10\n");

    let vm = cluster.run("vm show db -o json").json();
    let shown = cluster.ok("vm show db");
    for (field, is_listed) in [("mac", false), ("address", true)] {
        let value = vm["options"][field].as_str();
        let value = value.or(vm["options"]["network"][field].as_str()).unwrap();
        assert!(shown.contains(value), "no {value} in {shown}");
        assert_eq!(cluster.ok("vm list").contains(value), is_listed);
    }
    let keys = shown.lines().map(|line| line.split("  ").next().unwrap());
    assert!(keys.into_iter().all(|key| !key.contains('_')), "{shown}");
    let refused = cluster
        .run("vm delete db --yes -o json")
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::Protected);
    assert!(refused.stderr.contains("locked"), "{refused:?}");

    let stopped = cluster.ok("vm stop --label team=shop -o name");
    assert_eq!(stopped, "web-2\nweb-10\n");
    cluster
        .run("vm stop --label team=none")
        .ends_with(Exit::NotFound);
    cluster.ok("volume create a --size 1M");
    cluster.ok("volume create b --size 1M");
    cluster.ok("doc create notes");
    cluster.env.write("motd", "hello");
    cluster.ok("doc set notes motd motd");
    for (kind, name, text) in [("volume", "a", "detached"), ("doc", "notes", "motd")] {
        let shown = cluster.ok(&format!("{kind} show {name} -o json"));
        assert!(shown.contains(text), "{shown}");
        cluster
            .run(&format!("{kind} show {name}x"))
            .ends_with(Exit::NotFound);
    }
    cluster.ok("volume delete a b --yes");
    assert_eq!(cluster.ok("volume list -o name"), "");
    cluster.ok("vm delete --label team --yes");
    assert_eq!(cluster.ok("vm list -o name"), "db\n");

    let confused = cluster
        .run("vm create app --image debian --cpu 2")
        .ends_with(Exit::Usage);
    assert!(confused.stderr.contains("--vcpus 2"), "{confused:?}");
}
