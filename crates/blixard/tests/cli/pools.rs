//! Pools and devices on the command line and in files. No host has the USB ids of these tests.

use blixard_core::ErrorCode;
use serde_json::json;

use crate::test_node::{CommandResult, Exit, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

#[test]
fn a_file_declares_pools_and_devices_with_their_users() {
    let env = TestEnv::new();
    let _node = env.node();
    let disk = env.disk("base.raw", 1);
    run(&env, &format!("image import --name base {disk}")).succeeds();
    eventually("the feature level of pools", || {
        run(&env, "project create lab").is_success().then_some(())
    });
    let folder = env.path("fast disk");
    let folder = folder.display();
    let file = format!(
        "pools: [{{ name: fast, host: 1, path: '{folder}' }}]\n\
         devices: [{{ name: stick, host: 1, usb: 'FFFF:FFFE' }}]\n\
         volumes: [{{ name: data, size: 8M, pool: fast }}]\n\
         vms: [{{ name: db, image: base, memory: 64M, pool: fast, hardware: {{ devices: [stick] }} }}]\n"
    );
    env.write("all.yaml", file);

    let plan = run(&env, "apply -f all.yaml --dry-run").succeeds().stdout;
    assert!(
        plan.contains("pool fast") && plan.contains("device stick"),
        "{plan}"
    );
    assert!(!env.path("fast disk").exists());
    run(&env, "apply -f all.yaml").succeeds();
    let again = run(&env, "apply -f all.yaml").succeeds().stdout;
    assert!(
        !again.contains("pool") && !again.contains("device"),
        "{again}"
    );

    let pool = run(&env, "pool show fast -o json").succeeds().json();
    let disk_mib = run(&env, "vm show db -o json").json()["disk_mib"]
        .as_u64()
        .unwrap();
    assert_eq!(pool[0]["reserved_mib"], disk_mib);
    let device = run(&env, "device show stick -o json").succeeds().json();
    let definition = json!({ "name": "stick", "node": 1, "usb": "ffff:fffe" });
    assert_eq!(device[0]["definition"], definition);
    assert_eq!(device[0]["vm"], "db");

    for (line, code, advice) in [
        (
            "pool add slow relative --host 1",
            ErrorCode::InvalidRequest,
            "no absolute path",
        ),
        (
            "pool add default /mnt --host 1",
            ErrorCode::InvalidRequest,
            "data directory",
        ),
        (
            "pool add fast /mnt --host 1",
            ErrorCode::NameTaken,
            "choose another name",
        ),
        ("pool remove fast --host 1", ErrorCode::InUse, "VM db"),
        (
            "volume move data --pool slow",
            ErrorCode::NotFound,
            "blixard pool add",
        ),
        (
            "device remove stick --host 1",
            ErrorCode::InUse,
            "--unset device",
        ),
        (
            "vm set db --device other",
            ErrorCode::NotFound,
            "blixard device add",
        ),
    ] {
        let rejected = run(&env, &format!("{line} -o json"))
            .ends_with(Exit::Conflict)
            .with_code(code);
        assert!(rejected.stderr.contains(advice), "{line}: {rejected:?}");
    }
    let missing = run(&env, "pool remove slow --host 1 -o json")
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::NotFound);
    assert!(missing.stderr.contains("blixard pool list"), "{missing:?}");

    // The command line or the host refuses these, before the cluster's state sees them.
    for (line, exit, advice) in [
        (
            "pool add slow /nowhere/at/all --host 1",
            Exit::Conflict,
            "/nowhere/at",
        ),
        ("device add other --host 1", Exit::Usage, "--usb"),
        (
            "device add other --host 1 --usb 10c4",
            Exit::Usage,
            "such as 10c4:ea60",
        ),
        (
            "device add other --host 1 --pci ffff:ff:1f.7",
            Exit::Conflict,
            "ffff:ff:1f.7",
        ),
    ] {
        let refused = run(&env, line);
        assert!(
            refused.has_exit(exit) && refused.stderr.contains(advice),
            "{line}: {refused:?}"
        );
    }

    run(&env, "vm set db --unset device --pool default").succeeds();
    run(&env, "volume move data --pool default").succeeds();
    run(&env, "device remove stick --host 1").succeeds();
    eventually("an empty pool", || {
        run(&env, "pool remove fast --host 1")
            .is_success()
            .then_some(())
    });
}
