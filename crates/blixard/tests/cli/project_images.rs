//! What belongs to a project stays there, and one project cannot block another.

use crate::test_node::{CommandResult, Exit, Node, TestEnv, eventually};

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&Vec::from_iter(line.split(' ')))
}

/// The key of an operator in one project.
struct Team {
    key: String,
}

impl Team {
    fn new(env: &TestEnv, project: &str) -> Self {
        eventually("the feature level of projects", || {
            run(env, &format!("project create {project}"))
                .is_success()
                .then_some(())
        });
        let line = format!("client create {project} --role operator --project {project} --ttl 1h");
        let key = run(env, &line).succeeds().stdout.trim().to_owned();
        Self { key }
    }

    fn run(&self, env: &TestEnv, line: &str) -> CommandResult {
        let mut command = env.command(&Vec::from_iter(line.split(' ')));
        CommandResult::of(command.env("BLIXARD_KEY", &self.key).output().unwrap())
    }

    fn images(&self, env: &TestEnv) -> String {
        self.run(env, "image list -o name")
            .succeeds()
            .stdout
            .replace('\n', " ")
    }

    fn id_of(&self, env: &TestEnv, image: &str) -> serde_json::Value {
        self.run(env, &format!("image show {image} -o json"))
            .succeeds()
            .json()["id"]
            .clone()
    }
}

fn two_teams(env: &TestEnv) -> (Node, Team, Team) {
    let node = env.node();
    for (name, seed) in [("one.raw", 1), ("two.raw", 2), ("three.raw", 3)] {
        env.disk(name, seed);
    }
    (node, Team::new(env, "shop"), Team::new(env, "lab"))
}

#[test]
fn each_project_has_its_own_names_for_images() {
    let env = TestEnv::new();
    let (_node, shop, lab) = two_teams(&env);

    shop.run(&env, "image import --name app one.raw").succeeds();
    lab.run(&env, "image import --name app two.raw").succeeds();
    lab.run(&env, "image import --name mine one.raw").succeeds();
    assert_eq!(
        (shop.images(&env), lab.images(&env)),
        ("app ".into(), "app mine ".into())
    );
    assert_ne!(shop.id_of(&env, "app"), lab.id_of(&env, "app"));
    assert_eq!(shop.id_of(&env, "app"), lab.id_of(&env, "mine"));
    assert_eq!(run(&env, "image list -o name").stdout.lines().count(), 2);

    // A VM has the name that its project has, also through an export and its apply.
    lab.run(&env, "vm create web --image mine --memory 64M")
        .succeeds();
    lab.run(&env, "vm create db --image app --memory 64M")
        .succeeds();
    let exported = lab.run(&env, "export").succeeds().stdout;
    assert!(
        exported.contains("image: mine\n") && exported.contains("image: app\n"),
        "{exported}"
    );
    env.write("lab.yaml", &exported);
    let applied = lab.run(&env, "apply -f lab.yaml").succeeds().stdout;
    assert!(applied.contains("2 unchanged"), "{applied}");

    // The VM of one project does not keep another from deleting its name.
    shop.run(&env, "image delete app --yes").succeeds();
    assert_eq!(
        (shop.images(&env), lab.images(&env)),
        (String::new(), "app mine ".into())
    );

    // No project keeps an admin from sharing a name, and each keeps what it has.
    let own = lab.id_of(&env, "app");
    run(&env, "image import --name app three.raw").succeeds();
    assert_eq!(lab.id_of(&env, "app"), own);
    let shared = shop.id_of(&env, "app");
    assert_ne!(shared, own);

    // The shared image then has another name in that project, which a restore of a backup relies on.
    let names = lab.images(&env);
    let other_name = names
        .split(' ')
        .find(|name| name.starts_with("app-"))
        .unwrap();
    assert_eq!(lab.id_of(&env, other_name), shared);

    // An admin's export has the images of each VM's own project.
    env.write("all.yaml", run(&env, "export").succeeds().stdout);
    let applied = run(&env, "apply -f all.yaml").succeeds().stdout;
    assert!(applied.contains("2 unchanged"), "{applied}");
}

#[test]
fn an_image_that_an_admin_imports_for_a_project_stays_there() {
    let env = TestEnv::new();
    let (_node, shop, lab) = two_teams(&env);
    env.write(
        "lab.yaml",
        "images: [{ name: secret, from: one.raw }]\nvms: [{ name: app.lab, image: secret, memory: 64M }]\n",
    );
    run(&env, "apply -f lab.yaml").succeeds();
    env.write(
        "old.vmx",
        "virtualHW.version = \"19\"\ndisplayName = \"old\"\nmemsize = \"64\"\nide0:0.present = \"TRUE\"\nide0:0.fileName = \"two.raw\"\n",
    );
    run(&env, "vm import old.vmx --name old.lab").succeeds();

    assert_eq!(lab.images(&env).split_whitespace().count(), 2);
    assert_eq!(shop.images(&env), "");
    shop.run(&env, "image export secret -o copy.raw")
        .ends_with(Exit::NotFound);
    let applied = run(&env, "apply -f lab.yaml").succeeds().stdout;
    assert!(applied.contains("1 unchanged"), "{applied}");
}

#[test]
fn a_granted_pool_takes_no_disks_of_other_projects() {
    let env = TestEnv::new();
    let (_node, shop, lab) = two_teams(&env);
    run(&env, "image import --name base one.raw").succeeds();
    run(
        &env,
        &format!("pool add fast {} --host 1", env.path("fast").display()),
    )
    .succeeds();
    shop.run(&env, "volume create early --size 8M --pool fast")
        .succeeds();
    shop.run(&env, "volume create data --size 8M").succeeds();
    shop.run(&env, "vm create db --image base --memory 64M --no-start")
        .succeeds();

    run(&env, "project set lab --pool fast").succeeds();
    env.write(
        "shop.yaml",
        "volumes: [{ name: late, size: 8M, pool: fast }]\n",
    );
    for line in [
        "volume create late --size 8M --pool fast",
        "volume move data --pool fast",
        "vm create web --image base --memory 64M --pool fast",
        "vm set db --pool fast",
        "apply -f shop.yaml --dry-run",
    ] {
        let refused = shop.run(&env, line);
        let has_next_step = refused
            .stderr
            .contains("blixard project set shop --pool fast");
        assert!(
            !refused.is_success() && has_next_step,
            "{line}: {refused:?}"
        );
    }
    shop.run(&env, "volume set early --size 16M").succeeds();
    lab.run(&env, "volume create late --size 8M --pool fast")
        .succeeds();
}
