//! The start and the end of the provider, its schemas and its settings. These tests need no node.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use blixard_lab::KillOnDrop;
use nix::sys::signal::Signal;
use serde_json::json;

use super::plugin::Message;
use super::tofu::Provider;
use super::values::{Schema, Type, UNKNOWN};
use crate::program::{PROGRAM, signal};
use crate::test_node::{Exit, TestEnv, eventually, free_address};

/// Status codes of gRPC.
const INVALID_ARGUMENT: u32 = 3;
const UNIMPLEMENTED: u32 = 12;

#[track_caller]
fn assert_ends_cleanly(process: &mut KillOnDrop, socket: &Path) {
    let status = eventually("the end of the provider", || process.0.try_wait().unwrap());
    assert_eq!(Exit::of(status), Some(Exit::Success));
    assert!(!socket.parent().unwrap().exists());
}

#[test]
fn the_installed_plugin_serves_until_its_shutdown() {
    let env = TestEnv::new();
    let refused = env.run(&["provider", "serve"]).ends_with(Exit::Usage);
    assert_eq!(refused.stdout, "");
    assert!(refused.stderr.contains("provider install"), "{refused:?}");

    let installed = env.run(&["provider", "install", "--dir", "plugins", "-o", "json"]);
    let script = env.path(installed.succeeds().json()["path"].as_str().unwrap());
    assert!(script.starts_with(env.path("plugins/localhost/blixard/blixard")));
    assert!(script.ends_with("terraform-provider-blixard"));
    let mut command = env.command_of(script.to_str().unwrap(), &[]);
    command.env("PATH", Path::new(PROGRAM).parent().unwrap());
    let mut provider = Provider::start_command(&env, command);

    // Only the folder keeps other users from the socket, and so from the key.
    let folder = provider.plugin.socket.parent().unwrap();
    assert_eq!(
        folder.metadata().unwrap().permissions().mode() & 0o777,
        0o700
    );

    // OpenTofu tries optional methods, and goes on if a provider lacks them.
    let empty = Message::default();
    for path in [
        "/plugin.GRPCStdio/StreamStdio",
        "/tfplugin6.Provider/GetResourceIdentitySchemas",
    ] {
        assert_eq!(
            provider.plugin.call(path, &empty).unwrap_err(),
            UNIMPLEMENTED
        );
    }
    let unknown_kind = Message::default().with(1, "blixard_other");
    let refused = provider
        .plugin
        .call("/tfplugin6.Provider/ReadResource", &unknown_kind);
    assert_eq!(refused.unwrap_err(), INVALID_ARGUMENT);

    // After Ctrl-C, OpenTofu asks the provider to stop, and still needs the results of its calls.
    signal(&provider.plugin.process.0, Signal::SIGINT);
    assert_eq!(provider.call("StopProvider", &empty).text(1), "");
    provider.call("GetProviderSchema", &empty);

    let plugin = &mut provider.plugin;
    plugin
        .call("/plugin.GRPCController/Shutdown", &empty)
        .unwrap();
    assert_ends_cleanly(&mut plugin.process, &plugin.socket);
}

#[test]
fn bad_settings_are_errors_and_a_lost_connection_ends_the_provider() {
    let env = TestEnv::new();
    let provider = Provider::start(&env);
    for (settings, reason) in [
        (json!({ "addr": free_address() }), "Connection refused"),
        (json!({ "addr": UNKNOWN }), "must be known"),
        (json!({ "context": "missing" }), "missing"),
        (json!({ "project": "Not a name" }), "project: "),
    ] {
        let error = provider.configure(&settings).unwrap_err();
        assert!(error.summary.contains(reason), "{settings}: {error:?}");
    }

    // A killed OpenTofu sends no request to shut down.
    let mut plugin = provider.plugin;
    drop(plugin.runtime);
    assert_ends_cleanly(&mut plugin.process, &plugin.socket);
}

/// Returns the names of the arguments, with `*` after each that is required.
fn arguments(schema: &Schema) -> String {
    let mut names = Vec::new();
    for (name, attribute) in &schema.0 {
        if attribute.is_required {
            names.push(format!("{name}*"));
        } else if attribute.is_optional {
            names.push(name.clone());
        }
    }
    names.join(" ")
}

/// Returns the paths of the attributes that a plan hides.
fn sensitive_paths(schema: &Schema) -> Vec<String> {
    let mut paths = Vec::new();
    for (name, attribute) in &schema.0 {
        if attribute.is_sensitive {
            paths.push(name.clone());
        } else if let Type::Object(inner) = &attribute.value_type {
            let inner = sensitive_paths(inner);
            paths.extend(inner.iter().map(|path| format!("{name}.{path}")));
        }
    }
    paths
}

#[test]
fn the_schemas_have_the_documented_arguments_and_hide_secrets() {
    let env = TestEnv::new();
    let provider = Provider::start(&env);
    assert_eq!(arguments(&provider.settings), "addr context project");

    for (kind, expected) in [
        ("blixard_attachment", "point* to*"),
        ("blixard_device", "host* name* pci port serial usb"),
        ("blixard_grant", "client* name project role* ttl_s"),
        ("blixard_image", "checksum data from* name* project"),
        ("blixard_network", "bridge* name* vlan"),
        (
            "blixard_policy",
            "backup ha labels* name* replicas rpo snapshots",
        ),
        ("blixard_pool", "host* name* path*"),
        (
            "blixard_project",
            "devices disk domains lans memory name* outbound pools ports targets vcpus vms",
        ),
        ("blixard_volume", "image name* pool replicas size*"),
    ] {
        let arguments = arguments(&provider.resources[kind]);
        assert_eq!(arguments.replace(" timeouts", ""), expected, "{kind}");
        assert!(arguments.contains(" timeouts"), "{kind}");
    }
    for (kind, expected) in [
        ("blixard_image", "name*"),
        ("blixard_nodes", ""),
        ("blixard_vm", "name*"),
    ] {
        assert_eq!(arguments(&provider.data_sources[kind]), expected, "{kind}");
    }
    for schemas in [&provider.resources, &provider.data_sources] {
        let paths = sensitive_paths(&schemas["blixard_vm"]);
        let expected = [
            "container.env",
            "container.shares",
            "first_boot.inline_files",
            "first_boot.user_data",
        ];
        assert_eq!(paths, expected);
    }

    let Type::Object(container) = &provider.resources["blixard_vm"].0["container"].value_type
    else {
        panic!("a container is an object");
    };
    let shares = &container.0["shares"].value_type;
    let Type::Map(share) = shares else {
        panic!("{shares:?}");
    };
    assert!(
        matches!(&**share, Type::Object(share) if arguments(share) == "options source*"),
        "{share:?}"
    );

    // The state file of another release has other attributes.
    let stored = json!({ "name": "data", "size": "8M", "removed": true });
    let state = provider.upgrade("blixard_volume", &stored);
    assert_eq!(state["size"], "8M");
    assert_eq!(state["pool"], "default");
}
