//! Projects, quotas and the keys of CI jobs, as an admin and a team use them.

use serde_json::json;

use crate::test_node::{CommandResult, Exit, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

/// Runs a command in an environment that has nothing but a key.
fn run_with_key(job: &TestEnv, key: &str, line: &str) -> CommandResult {
    let mut command = job.command(&Vec::from_iter(line.split(' ')));
    CommandResult::of(command.env("BLIXARD_KEY", key).output().unwrap())
}

fn create_shop(env: &TestEnv, limits: &str) {
    let line = format!("project create shop --outbound all {limits}");
    eventually("the feature level of projects", || {
        run(env, line.trim()).is_success().then_some(())
    });
    let disk = env.disk("base.raw", 1);
    run(env, &format!("image import --name base {disk}")).succeeds();
}

#[test]
fn a_job_works_within_its_project_and_quota() {
    let env = TestEnv::new();
    let _node = env.node();
    create_shop(&env, "--vms 2 --memory 192M");
    run(&env, "vm create web --image base --memory 64M").succeeds();
    let created = run(
        &env,
        "client create ci --role operator --project shop --ttl 1h",
    );
    let key = created.succeeds().stdout;

    let job = TestEnv::new();
    let in_job = |line: &str| run_with_key(&job, key.trim(), line);
    in_job("vm create web --image base --memory 64M").succeeds();
    let refused = in_job("vm create big --image base --memory 256M");
    assert!(
        !refused.is_success() && refused.stderr.contains("blixard project set shop --memory"),
        "{refused:?}"
    );
    job.write(
        "shop.yaml",
        "vms:\n- {name: db, image: base, memory: 64M}\n",
    );
    in_job("apply -f shop.yaml").succeeds();
    assert_eq!(in_job("vm list -o name").stdout, "db.shop\nweb.shop\n");
    assert!(!in_job("project set shop --vms 9").is_success());

    let disk = job.disk("own.raw", 2);
    in_job(&format!("image import --name own {disk}")).succeeds();
    in_job("vm list --project default").ends_with(Exit::Refused);
    in_job("doctor").ends_with(Exit::Refused);

    let projects = in_job("project list -o json").succeeds().json();
    assert_eq!(projects.as_array().unwrap().len(), 1, "{projects}");
    assert_eq!(projects[0]["used"]["vms"], json!(2));
    assert_eq!(projects[0]["used"]["memory_mib"], json!(128));

    // The project's `web` is another VM than the admin's.
    in_job("vm delete web --yes").succeeds();
    run(&env, "vm status web").succeeds();
    let refused = run(&env, "project delete shop");
    assert!(
        !refused.is_success() && refused.stderr.contains("shop"),
        "{refused:?}"
    );

    run(&env, "client revoke ci").succeeds();
    let refused = in_job("vm list").ends_with(Exit::Refused);
    assert!(
        refused.stderr.contains("blixard client create"),
        "{refused:?}"
    );
}

#[test]
fn a_file_declares_projects_grants_and_their_vms() {
    let env = TestEnv::new();
    let _node = env.node();
    create_shop(&env, "");
    let key = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";
    env.write(
        "team.yaml",
        format!(
            "projects:\n- {{name: lab, vms: 1, outbound: all}}\n\
             grants:\n- {{client: {key}, role: viewer, project: lab, name: val}}\n\
             vms:\n- {{name: web.lab, image: base, memory: 64M}}\n"
        ),
    );
    run(&env, "apply -f team.yaml --dry-run").succeeds();
    assert!(!run(&env, "project show lab").is_success());

    run(&env, "apply -f team.yaml").succeeds();
    let lab = run(&env, "project show lab -o json").succeeds().json();
    assert_eq!(lab["definition"]["vms"], json!(1));
    assert_eq!(lab["used"]["vms"], json!(1));
    assert!(run(&env, "client list").stdout.contains("val"));
    assert_eq!(run(&env, "vm list -o name --project shop").stdout, "");

    let second = run(&env, "apply -f team.yaml").succeeds();
    assert!(!second.stdout.contains("create"), "{second:?}");
}
