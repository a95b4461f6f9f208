//! A node pulls a container, and builds its runtime from Debian's packages.

use serde_json::json;

use crate::cluster::{Cluster, Plan};
use crate::containers::serve;
use crate::program::registry::{Registry, layer_of};
use crate::program::{CommandResult, eventually};

#[test]
fn a_node_makes_the_same_image_as_the_command_and_keeps_only_the_runtime() {
    let mut cluster = Cluster::planned(Plan::fake(1));
    std::fs::create_dir_all(cluster.env.path("layer")).unwrap();
    cluster.env.write("layer/program", "text");
    let mut registry = Registry::default();
    let layers = [layer_of(&cluster.env.path("layer"))];
    registry.push("app", &json!({ "Cmd": ["/program"] }), &layers);
    let address = serve(registry);
    let mirror = format!("http://{address}/debian");

    let settings = [
        ("BLIXARD_DOWNLOADS_ALLOW", address.as_str()),
        ("BLIXARD_DOWNLOADS_DEBIAN_MIRROR", &mirror),
        ("NO_PROXY", "127.0.0.1"),
    ];
    cluster.spawn_with(1, &[], &settings);
    cluster.wait_ready(1);
    let operations = || cluster.ask(1, &["operation", "list"]);
    eventually("the feature level of operations", operations);

    let import = || {
        let mut command =
            cluster
                .env
                .command(&["image", "import", &format!("{address}/app"), "-o", "json"]);
        for name in ["http_proxy", "https_proxy", "all_proxy"] {
            command.env_remove(name).env_remove(name.to_uppercase());
        }
        let output = command
            .env("BLIXARD_NODE_ADDR", cluster.registry(1))
            .output();
        CommandResult::of(output.unwrap()).succeeds().json()
    };
    let of_node = import();
    assert_eq!(of_node["is_container"], true);
    let downloads = cluster.data_dir(1).join("downloads");
    assert!(downloads.join("runtimes/amd64/kernel").exists());
    eventually("the removal of the other files", || {
        (downloads.read_dir().unwrap().count() == 1).then_some(())
    });

    // A user with an own mirror pulls without the node.
    std::fs::create_dir_all(cluster.env.path("config")).unwrap();
    cluster
        .env
        .write("config/images.toml", format!("debian_mirror = '{mirror}'"));
    assert_eq!(import()["id"], of_node["id"]);
    let operations = operations().unwrap();
    let states = Vec::from_iter(
        operations
            .as_array()
            .unwrap()
            .iter()
            .map(|operation| &operation["state"]),
    );
    assert_eq!(states, ["succeeded"]);
}
