//! Resources and data sources, with a node. The fake driver attaches no snapshots, so attachments have only their errors
//! here. No host has the USB ids of these tests.

use serde_json::{Value, json};

use super::tofu::{Action, Diagnostic, Provider, Tofu};
use super::values::{UNKNOWN, includes};
use crate::test_node::{CommandResult, Node, TestEnv, eventually};

const VM: &str = "blixard_vm";
const VOLUME: &str = "blixard_volume";
const IMAGE: &str = "blixard_image";
const PROJECT: &str = "blixard_project";

#[track_caller]
pub(super) fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' '))).succeeds()
}

/// Returns what the command `list` of a group prints.
#[track_caller]
fn list(env: &TestEnv, group: &str) -> Vec<Value> {
    let listed = run(env, &format!("{group} list -o json")).json();
    serde_json::from_value(listed).unwrap()
}

/// Starts a node that has the project `shop` and the image `base`.
pub(super) fn start_node(env: &TestEnv) -> Node {
    let node = env.node();
    eventually("the feature level of projects", || {
        let created = env.run(&["project", "create", "shop"]);
        created.is_success().then_some(())
    });
    run(
        env,
        &format!("image import --name base {}", env.disk("base.raw", 1)),
    );
    node
}

/// Returns a configuration with some attributes changed. Null removes an attribute.
pub(super) fn edited(config: &Value, edits: &Value) -> Value {
    let mut config = config.clone();
    for (name, value) in edits.as_object().unwrap() {
        config[name] = value.clone();
    }
    config
}

#[track_caller]
pub(super) fn assert_includes(actual: &Value, expected: &Value) {
    assert!(includes(actual, expected), "{actual}\nlacks {expected}");
}

#[track_caller]
pub(super) fn assert_fails<T: std::fmt::Debug>(
    result: Result<T, Diagnostic>,
    reason: &str,
) -> Diagnostic {
    let error = result.unwrap_err();
    assert!(error.summary.contains(reason), "{error:?}");
    error
}

/// Life of one kind of resource.
struct Lifecycle {
    kind: &'static str,
    /// Group of commands that lists the resources of this kind.
    group: &'static str,
    /// Edits of a configuration that is empty at first.
    steps: Vec<Step>,
    /// Text for `tofu import` after the last step.
    import_id: String,
    /// Command that deletes the resource after the last step.
    delete: String,
}

struct Step {
    action: Action,
    edits: Value,
    /// Fields that the resource then has in the list.
    listed: Value,
}

fn step(action: Action, edits: Value, listed: Value) -> Step {
    Step {
        action,
        edits,
        listed,
    }
}

fn replace(attribute: &str) -> Action {
    Action::Replace(attribute.to_owned())
}

impl Lifecycle {
    fn check(self, env: &TestEnv, tofu: &mut Tofu) {
        let kind = self.kind;
        let count_before = list(env, self.group).len();
        let mut config = json!({});
        for step in &self.steps {
            config = edited(&config, &step.edits);
            let prior_id = tofu.state[kind]["id"].clone();
            assert_eq!(tofu.converge(kind, &config), step.action, "{kind} {config}");
            if step.action == Action::Update {
                assert_eq!(tofu.state[kind]["id"], prior_id, "{kind} {config}");
            }

            let listed = list(env, self.group);
            let is_listed = listed.iter().any(|item| includes(item, &step.listed));
            assert!(
                is_listed && listed.len() == count_before + 1,
                "{kind} {config}: {}",
                json!(listed)
            );
        }

        // A resource that another client has deleted is created again, and a destroy does not miss it.
        run(env, &self.delete);
        assert_eq!(
            tofu.plan(kind, &config).unwrap().action,
            Action::Create,
            "{kind}"
        );
        tofu.delete(kind).unwrap();
        tofu.converge(kind, &config);

        // Without its state, an apply names the import, and does not take the resource over. An image with the same
        // content is the exception.
        let lost = tofu.state[kind].take();
        if kind != IMAGE {
            let plan = tofu.plan(kind, &config).unwrap();
            let error = tofu.apply(&plan).unwrap_err();
            let import = format!("`tofu import {kind}.RESOURCE {}`", self.import_id);
            assert!(error.detail.contains(&import), "{kind}: {error:?}");
            assert_eq!(tofu.state[kind], Value::Null);
        }
        tofu.import(kind, &self.import_id).unwrap();
        assert_eq!(tofu.state[kind]["id"], lost["id"]);
        // No node knows the origin of an image, so the first apply stores it.
        let expected = if kind == IMAGE {
            Action::Update
        } else {
            Action::None
        };
        assert_eq!(tofu.converge(kind, &config), expected, "{kind}");

        tofu.delete(kind).unwrap();
        assert_eq!(list(env, self.group).len(), count_before, "{kind}");
        assert_fails(
            tofu.import(kind, &self.import_id),
            &format!("there is no {kind}"),
        );
    }
}

#[test]
fn vms_images_and_pools_are_created_changed_imported_and_destroyed() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({}));

    let vm = Lifecycle {
        kind: VM,
        group: "vm",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "web", "image": "base", "memory": "64M", "vcpus": 2 }),
                json!({ "name": "web", "memory_mib": 64, "vcpus": 2, "phase": "running" }),
            ),
            step(
                Action::Update,
                json!({ "name": "front", "vcpus": null }),
                json!({ "name": "front", "memory_mib": 64, "vcpus": 1 }),
            ),
        ],
        import_id: "front".into(),
        delete: "vm delete front --yes".into(),
    };
    vm.check(&env, &mut tofu);

    let image = Lifecycle {
        kind: IMAGE,
        group: "image",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "os", "from": env.disk("first.raw", 2) }),
                json!({ "name": "os" }),
            ),
            step(
                replace("from"),
                json!({ "from": env.disk("second.raw", 3) }),
                json!({ "name": "os" }),
            ),
        ],
        import_id: "os".into(),
        delete: "image delete os --yes".into(),
    };
    image.check(&env, &mut tofu);

    let pool = Lifecycle {
        kind: "blixard_pool",
        group: "pool",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "fast", "host": "1", "path": env.path("ssd") }),
                json!({ "name": "fast", "node": 1, "path": env.path("ssd") }),
            ),
            step(
                replace("path"),
                json!({ "path": env.path("nvme") }),
                json!({ "path": env.path("nvme") }),
            ),
        ],
        import_id: "1/fast".into(),
        delete: "pool remove fast --host 1".into(),
    };
    pool.check(&env, &mut tofu);
}

#[test]
fn the_other_resources_are_created_changed_imported_and_destroyed() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({ "project": "shop" }));

    let volume = Lifecycle {
        kind: VOLUME,
        group: "volume",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "data", "size": "8M" }),
                json!({ "name": "data.shop", "size_mib": 8 }),
            ),
            step(
                Action::Update,
                json!({ "size": "1024M" }),
                json!({ "size_mib": 1024 }),
            ),
            // Another spelling of the name must not cost the data.
            step(
                Action::None,
                json!({ "name": "data.shop" }),
                json!({ "name": "data.shop" }),
            ),
            step(
                replace("name"),
                json!({ "name": "logs" }),
                json!({ "name": "logs.shop" }),
            ),
        ],
        import_id: "logs".into(),
        delete: "volume delete logs.shop --yes".into(),
    };
    volume.check(&env, &mut tofu);

    let network = Lifecycle {
        kind: "blixard_network",
        group: "net",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "lan", "bridge": "br0", "vlan": 20 }),
                json!({ "name": "lan", "bridge": "br0", "vlan": 20 }),
            ),
            step(
                Action::Update,
                json!({ "vlan": null }),
                json!({ "name": "lan", "vlan": null }),
            ),
            step(
                replace("name"),
                json!({ "name": "dmz" }),
                json!({ "name": "dmz" }),
            ),
        ],
        import_id: "dmz".into(),
        delete: "net delete dmz".into(),
    };
    network.check(&env, &mut tofu);

    let project = Lifecycle {
        kind: PROJECT,
        group: "project",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "lab", "memory": "4096M", "ports": ["9000-9099", "8000"] }),
                json!({ "definition": { "name": "lab", "memory": "4G", "ports": ["8000", "9000-9099"] } }),
            ),
            step(
                Action::Update,
                json!({ "vms": 5 }),
                json!({ "definition": { "vms": 5 } }),
            ),
            step(
                replace("name"),
                json!({ "name": "trial" }),
                json!({ "definition": { "name": "trial" } }),
            ),
        ],
        import_id: "trial".into(),
        delete: "project delete trial".into(),
    };
    project.check(&env, &mut tofu);

    let policy = Lifecycle {
        kind: "blixard_policy",
        group: "policy",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "prod", "labels": { "env": "prod" }, "snapshots": "hourly:24" }),
                json!({ "definition": { "name": "prod.shop", "labels": { "env": "prod" } } }),
            ),
            step(
                Action::Update,
                json!({ "ha": true }),
                json!({ "definition": { "ha": true } }),
            ),
            step(
                replace("name"),
                json!({ "name": "live" }),
                json!({ "definition": { "name": "live.shop" } }),
            ),
        ],
        import_id: "live".into(),
        delete: "policy delete live.shop".into(),
    };
    policy.check(&env, &mut tofu);

    // The project of the provider does not apply to a grant.
    let key = run(&TestEnv::new(), "client id -o name")
        .stdout
        .trim()
        .to_owned();
    let grant = Lifecycle {
        kind: "blixard_grant",
        group: "client",
        steps: vec![
            step(
                Action::Create,
                json!({ "client": key, "name": "ada", "role": "viewer" }),
                json!({ "id": key, "name": "ada", "grants": [{ "role": "viewer", "project": null }] }),
            ),
            step(
                Action::Update,
                json!({ "role": "operator" }),
                json!({ "id": key, "role": "operator" }),
            ),
            step(
                replace("project"),
                json!({ "project": "shop" }),
                json!({ "id": key, "grants": [{ "project": "shop" }] }),
            ),
        ],
        import_id: format!("{key}/shop"),
        delete: format!("client revoke {key}"),
    };
    grant.check(&env, &mut tofu);

    let device = Lifecycle {
        kind: "blixard_device",
        group: "device",
        steps: vec![
            step(
                Action::Create,
                json!({ "name": "stick", "host": "1", "usb": "FFFF:FFFE" }),
                json!({ "definition": { "name": "stick", "node": 1, "usb": "ffff:fffe" } }),
            ),
            step(
                Action::Update,
                json!({ "serial": "A1" }),
                json!({ "definition": { "serial": "A1" } }),
            ),
            step(
                replace("name"),
                json!({ "name": "dongle" }),
                json!({ "definition": { "name": "dongle" } }),
            ),
        ],
        import_id: "1/dongle".into(),
        delete: "device remove dongle --host 1".into(),
    };
    device.check(&env, &mut tofu);
}

#[test]
fn a_vm_keeps_its_identity_through_unknown_values_and_drift() {
    let env = TestEnv::new();
    let node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({ "addr": node.address, "project": "shop" }));
    let config = json!({
        "name": "db",
        "image": "base",
        "start": false,
        "memory": "1024M",
        "priority": -3,
        "labels": { "tier": "data" },
        "network_cards": [{ "isolate": true }],
        "first_boot": { "user_data": "#cloud-config\npassword: old-secret\n" },
    });

    // A value from another resource is unknown until the apply, at any depth.
    let unknown = json!({ "image": UNKNOWN, "labels": { "tier": UNKNOWN } });
    let mut plan = tofu.plan(VM, &edited(&config, &unknown)).unwrap();
    for name in ["image", "id", "address", "vcpus"] {
        assert_eq!(plan.planned[name], UNKNOWN, "{name}");
    }
    assert_eq!(list(&env, "vm").len(), 0);
    plan.config = config.clone();
    tofu.apply(&plan).unwrap();
    let shown = run(&env, "vm show db.shop -o json").json();
    let id = &shown["id"];
    assert_includes(
        &shown,
        &json!({ "memory_mib": 1024, "desired": { "power": "off" } }),
    );
    assert_includes(
        &tofu.state[VM],
        &json!({ "id": id, "full_name": "db.shop", "vcpus": 1 }),
    );

    // The id stays known in an update, so that the resources that use it do not change.
    let mut plan = tofu
        .plan(VM, &edited(&config, &json!({ "description": UNKNOWN })))
        .unwrap();
    assert_eq!(plan.planned["id"], *id);
    let config = edited(&config, &json!({ "description": "Orders" }));
    plan.config = config.clone();
    tofu.apply(&plan).unwrap();

    // Another spelling is no change, also beside an unknown value that turns out to be the stored one.
    let config = edited(&config, &json!({ "memory": "1G" }));
    assert_eq!(tofu.converge(VM, &config), Action::None);
    let mut plan = tofu.plan(VM, &edited(&config, &unknown)).unwrap();
    plan.config = config.clone();
    tofu.apply(&plan).unwrap();

    // An apply undoes the changes of another client, and finds a renamed VM by its id.
    run(&env, "vm set db.shop --memory 64M");
    run(&env, "vm rename db.shop other.shop");
    assert_eq!(tofu.converge(VM, &config), Action::Update);
    let shown = run(&env, "vm show db.shop -o json").json();
    assert_includes(&shown, &json!({ "id": id, "memory_mib": 1024 }));

    let user_data =
        json!({ "first_boot": { "user_data": "#cloud-config\npassword: new-secret\n" } });
    let config = edited(&config, &user_data);
    let plan = tofu.plan(VM, &config).unwrap();
    let warnings = plan.warnings.concat();
    assert!(
        warnings.contains("first boot") && !warnings.contains("secret"),
        "{warnings}"
    );
    tofu.apply(&plan).unwrap();
    let exported = run(&env, "export --project shop").stdout;
    assert!(
        exported.contains("new-secret") && exported.contains("Orders"),
        "{exported}"
    );

    // Only `-replace` may delete the disk of a VM.
    run(
        &env,
        &format!("image import --name other {}", env.disk("other.raw", 2)),
    );
    let plan = tofu
        .plan(VM, &edited(&config, &json!({ "image": "other" })))
        .unwrap();
    assert_eq!(plan.action, Action::Update);
    assert!(plan.warnings.concat().contains("-replace"), "{plan:?}");
    let error = tofu.apply(&plan).unwrap_err();
    assert!(error.detail.contains("-replace"), "{error:?}");
    assert_includes(&tofu.state[VM], &json!({ "id": id, "image": "base" }));

    let provider = &tofu.planner;
    let vm = provider.read_data(VM, &json!({ "name": "db" })).unwrap();
    assert_includes(
        &vm,
        &json!({ "id": id, "name": "db", "memory": "1G", "priority": -3 }),
    );
    let image = provider
        .read_data(IMAGE, &json!({ "name": "base" }))
        .unwrap();
    assert_includes(&run(&env, "image show base -o json").json(), &image);
    let nodes = provider.read_data("blixard_nodes", &json!({})).unwrap();
    assert_includes(
        &nodes["nodes"],
        &json!([{ "id": 1, "labels": { "zone": "here" } }]),
    );
    for kind in [VM, IMAGE] {
        assert_fails(
            provider.read_data(kind, &json!({ "name": "missing" })),
            "missing",
        );
    }
}

#[test]
fn refusals_are_diagnostics_and_the_state_keeps_the_resource() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({}));
    let vm = json!({ "name": "db", "image": "base", "memory": "64M", "start": false });

    for (edits, reason) in [
        (json!({ "memory": "lots" }), "memory: "),
        (json!({ "vcpus": 1.5 }), "vcpus: "),
        (json!({ "vcpus": 0 }), "are not possible"),
        (
            json!({ "network_cards": [{ "publish": ["http"] }] }),
            "network_cards[0].publish",
        ),
        (json!({ "image": "missing" }), "missing"),
    ] {
        assert_fails(tofu.plan(VM, &edited(&vm, &edits)), reason);
    }
    tofu.converge(VM, &vm);
    let attachment = json!({ "point": "db@missing", "to": "db" });
    assert_fails(
        tofu.plan("blixard_attachment", &attachment),
        "no snapshot named missing",
    );

    // Once the plan creates an image, only the apply can tell whether a VM's image is missing.
    tofu.plan(IMAGE, &json!({ "name": "os", "from": "os.raw" }))
        .unwrap();
    let waiting = edited(&vm, &json!({ "name": "web", "image": "os" }));
    tofu.planner.plan(VM, &Value::Null, &waiting).unwrap();
    let mistyped = edited(&waiting, &json!({ "image": "oss" }));
    assert_fails(tofu.planner.plan(VM, &Value::Null, &mistyped), "oss");
    // The node would name only the first of two missing things.
    let mistyped = edited(&waiting, &json!({ "volumes": ["dta"] }));
    assert_fails(tofu.planner.plan(VM, &Value::Null, &mistyped), "dta");

    // An apply does not overwrite what another client has changed since the plan.
    let project = json!({ "name": "lab", "vms": 5 });
    tofu.converge(PROJECT, &project);
    let plan = tofu
        .plan(PROJECT, &edited(&project, &json!({ "vms": 6 })))
        .unwrap();
    run(&env, "project set lab --vms 9");
    assert_fails(tofu.apply(&plan), "changed");
    assert_eq!(
        run(&env, "project show lab -o json").json()["definition"]["vms"],
        9
    );
    let protected = edited(&vm, &json!({ "protect": true }));
    let plan = tofu.plan(VM, &protected).unwrap();
    run(&env, "vm set db --memory 128M");
    assert_fails(tofu.apply(&plan), "changed");

    tofu.converge(VM, &protected);
    assert_fails(tofu.delete(VM), "locked");
    assert_eq!(tofu.state[VM]["id"], list(&env, "vm")[0]["id"]);

    // A node hides the VM from the key of another project. That must not look like a deletion.
    let key = run(
        &env,
        "client create ci --role operator --project shop --ttl 1h",
    )
    .stdout;
    let job = TestEnv::new();
    let mut command = job.command(&["provider", "serve"]);
    command.env("BLIXARD_KEY", key.trim());
    let provider = Provider::start_command(&job, command);
    provider.configure(&json!({})).unwrap();
    assert_fails(provider.refresh(VM, &tofu.state[VM]), "project default");
}

#[test]
fn a_destroy_spares_another_resource_that_has_taken_the_name() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({}));
    env.disk("other.raw", 2);

    for (group, config, create) in [
        (
            "vm",
            json!({ "name": "own", "image": "base", "start": false }),
            "vm create own --image base --no-start",
        ),
        (
            "volume",
            json!({ "name": "own", "size": "8M" }),
            "volume create own --size 8M",
        ),
        (
            "image",
            json!({ "name": "own", "from": env.disk("own.raw", 3) }),
            "image import --name own other.raw",
        ),
    ] {
        let kind = &format!("blixard_{group}");
        tofu.converge(kind, &config);
        run(&env, &format!("{group} delete own --yes"));
        run(&env, create);

        let plan = tofu.plan(kind, &config).unwrap();
        assert_eq!(plan.action, Action::Create, "{kind}");
        assert!(plan.warnings.concat().contains("will fail"), "{plan:?}");
        tofu.delete(kind).unwrap();
        run(&env, &format!("{group} show own"));

        let error = tofu.apply(&plan).unwrap_err();
        assert!(error.detail.contains("tofu import"), "{kind}: {error:?}");
    }
}

#[test]
fn a_vm_has_the_domains_that_its_project_is_granted() {
    let env = TestEnv::new();
    let node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({ "addr": node.address }));
    let project = json!({ "name": "web", "outbound": "all", "domains": ["web.test@all"] });
    assert_eq!(tofu.converge(PROJECT, &project), Action::Create);

    let with_domain = |domain: &str| {
        let cards = json!([{ "domains": [domain] }]);
        json!({ "name": "wiki.web", "image": "base", "start": false, "network_cards": cards })
    };
    // The node writes this name in lower case, and adds the port. The next plan must show no change.
    let first = with_domain("Wiki.web.test@all");
    assert_eq!(tofu.converge(VM, &first), Action::Create);
    let second = with_domain("www.web.test:3000@1");
    assert_eq!(tofu.converge(VM, &second), Action::Update);
    let shown = run(&env, "vm show wiki.web -o json").json();
    let domains = &shown["options"]["network"]["domains"];
    assert_eq!(*domains, json!(["www.web.test:3000@1"]));

    run(&env, "vm set wiki.web --remove-domain www.web.test");
    assert_eq!(tofu.converge(VM, &second), Action::Update);

    // The plan passes, because the same apply could grant the name.
    let plan = tofu.plan(VM, &with_domain("other.test@all")).unwrap();
    assert_fails(tofu.apply(&plan), "other.test");
}
