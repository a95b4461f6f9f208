//! An apply does what its plan has shown, and nothing else.

use serde_json::{Value, json};

use super::resources::{assert_fails, assert_includes, edited, run, start_node};
use super::tofu::{Action, Tofu};
use super::values::UNKNOWN;
use crate::test_node::TestEnv;

const VM: &str = "blixard_vm";
const IMAGE: &str = "blixard_image";

#[test]
fn an_apply_keeps_the_attributes_that_its_plan_has_ignored() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({}));

    for (kind, config, by_hand, ignored, edit, show) in [
        (
            VM,
            json!({ "name": "db", "image": "base", "start": false, "memory": "64M" }),
            "vm set db --memory 128M --label by=hand",
            json!({ "memory": "128M", "labels": { "by": "hand" } }),
            json!({ "description": "Orders" }),
            "vm show db -o json",
        ),
        (
            "blixard_project",
            json!({ "name": "lab", "vms": 5 }),
            "project set lab --vms 9",
            json!({ "vms": 9 }),
            json!({ "vcpus": 4 }),
            "project show lab -o json",
        ),
    ] {
        tofu.converge(kind, &config);
        run(&env, by_hand);
        let config = edited(&config, &edit);
        let plan = tofu.plan(kind, &edited(&config, &ignored)).unwrap();
        tofu.apply_ignoring(&plan, &config).unwrap();

        let present = tofu.planner.refresh(kind, &tofu.state[kind]).unwrap();
        assert_includes(&present, &edited(&ignored, &edit));
        let shown = run(&env, show).json();
        let has_kept = shown["memory_mib"] == 128 || shown["definition"]["vms"] == 9;
        assert!(has_kept, "{shown}");
    }
}

#[test]
fn an_unknown_label_leaves_the_other_attributes_known() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({}));
    let config =
        json!({ "name": "db", "image": "base", "start": false, "timeouts": { "create": "1h30m" } });
    tofu.converge(VM, &config);

    let mut plan = tofu
        .plan(
            VM,
            &edited(&config, &json!({ "labels": { "run": UNKNOWN } })),
        )
        .unwrap();
    let attributes = plan.planned.as_object().unwrap().iter();
    let changed = attributes.filter(|(name, value)| plan.prior[*name] != **value);
    let changed = Vec::from_iter(changed.map(|(name, _)| name.as_str()));
    assert_eq!(changed, ["labels", "node", "phase", "revision"]);
    plan.config = edited(&config, &json!({ "labels": { "run": "7" } }));
    tofu.apply(&plan).unwrap();

    let bad_limit = edited(&config, &json!({ "timeouts": { "delete": "soon" } }));
    assert_fails(tofu.plan(VM, &bad_limit), "timeouts.delete");
}

#[test]
fn an_image_is_only_what_its_resource_has_imported() {
    let env = TestEnv::new();
    let _node = start_node(&env);
    let mut tofu = Tofu::start(&env, &json!({}));

    // The same content under the same name would be no error for `image import`.
    let file = env.disk("theirs.raw", 2);
    run(&env, &format!("image import --name theirs {file}"));
    let error = assert_fails(
        tofu.plan(IMAGE, &json!({ "name": "theirs", "from": file })),
        "exists already",
    );
    assert!(error.detail.contains("tofu import"), "{error:?}");

    let config = json!({ "name": "os", "from": env.disk("os.raw", 3) });
    tofu.converge(IMAGE, &config);
    let first = tofu.state[IMAGE]["id"].clone();

    // With `create_before_destroy`, the deletion that follows would take the only image.
    let successor = tofu.planner.plan(IMAGE, &Value::Null, &config).unwrap();
    let state = tofu.state.clone();
    assert_fails(tofu.apply(&successor), "exists already");
    tofu.state = state;

    env.disk("os.raw", 4);
    assert_eq!(
        tofu.converge(IMAGE, &config),
        Action::Replace("file_hash".to_owned())
    );
    assert_ne!(tofu.state[IMAGE]["id"], first);

    let mistyped = edited(&config, &json!({ "from": "./missing.raw" }));
    assert_fails(tofu.plan(IMAGE, &mistyped), "open ./missing.raw");
}
