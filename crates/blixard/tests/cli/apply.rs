//! Definitions as files: `apply`, `export` and `inventory`.

use blixard_core::ErrorCode;
use serde_json::json;

use crate::dashboard_containers::import_container;
use crate::test_node::{CommandResult, Exit, TestEnv, free_address};

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB ada";
const WEB: &str = "images:\n- {name: base, from: base.raw}\nvms:\n- name: web\n  image: base\n  memory: 64M\n  \
                   disks: [{size: 8M}]\n  labels: {team: a shop}\n";
const DB: &str = "- {name: db, image: base, memory: 64M}\n";

fn run(env: &TestEnv, line: &str) -> CommandResult {
    env.run(&line.split(' ').collect::<Vec<_>>())
}

/// Applies a file with this content, whose folder has a bootable disk.
fn apply(env: &TestEnv, content: &str, flags: &str) -> CommandResult {
    let mut disk = vec![0; 1 << 20];
    disk[..2].copy_from_slice(&[0xfa, 0xf4]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    env.write("base.raw", disk);
    env.write("cluster.yaml", content);
    run(env, format!("apply -f cluster.yaml {flags}").trim())
}

fn names(env: &TestEnv) -> String {
    run(env, "vm list -o name")
        .succeeds()
        .stdout
        .replace('\n', " ")
}

#[test]
fn a_file_creates_changes_and_prunes_only_its_own_vms() {
    let env = TestEnv::new();
    let _node = env.node();
    let both = format!("{WEB}{DB}");
    assert!(
        apply(&env, &both, "--dry-run")
            .succeeds()
            .stdout
            .ends_with("VMs: 2 to create\n")
    );
    assert_eq!(run(&env, "image list -o name").stdout, "");
    apply(&env, &both, "").succeeds();
    run(&env, "vm create other --image base --memory 64M").succeeds();

    let writes = || run(&env, "cluster log -n 1000").stdout;
    let before = writes();
    let id = run(&env, "vm status web -o json").json()["id"].clone();
    assert_eq!(
        apply(&env, &both.replace("8M", "8192 kib"), "")
            .succeeds()
            .stdout,
        "VMs: 2 unchanged\n"
    );
    let plan = apply(
        &env,
        &both.replace("memory: 64M\n", "memory: 32M\n"),
        "--dry-run",
    )
    .succeeds()
    .stdout;
    assert!(
        plan.starts_with("VM web: to change\n  memory: 64M -> 32M (applies at the next start)\n"),
        "{plan}"
    );

    // One refusal keeps the whole file from being applied.
    let smaller = both.replace("8M", "4M").replace("db", "new");
    let refusal = apply(&env, &smaller, "--prune")
        .ends_with(Exit::Conflict)
        .stderr;
    assert!(
        refusal.contains("cluster.yaml:4:3: VM web: the disk") && refusal.contains("--replace web"),
        "{refusal}"
    );
    assert_eq!(writes(), before);

    assert!(
        apply(&env, WEB, "")
            .succeeds()
            .stdout
            .contains("VM db: no longer in the file")
    );
    run(&env, "vm set db --protect").succeeds();
    run(&env, "vm delete db -o json")
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::Protected);
    apply(&env, WEB, "--prune").ends_with(Exit::Conflict);
    run(&env, "vm set db --protect=off").succeeds();
    env.write("elsewhere.yaml", "vms: []");
    run(&env, "apply -f elsewhere.yaml --prune").succeeds();
    assert_eq!(names(&env), "db other web ");
    apply(&env, WEB, "--prune").succeeds();
    assert_eq!(names(&env), "other web ");

    assert_eq!(run(&env, "vm status web -o json").json()["id"], id);
    apply(&env, &WEB.replace("8M", "4M"), "--replace web").succeeds();
    assert_ne!(run(&env, "vm status web -o json").json()["id"], id);
}

#[test]
fn the_export_of_a_vm_with_every_flag_changes_nothing_and_makes_it_again() {
    let env = TestEnv::new();
    let _node = env.node();
    apply(&env, WEB, "").succeeds();
    env.write("user.yaml", "packages: [git]\r\n\tno: header \n");
    env.write("key.pub", KEY);
    run(&env, "doc set config motd user.yaml").succeeds();
    let flags = "--vcpus 2 --memory 96M --disk 1G --node 1 --require a=b --anti-affinity g --strategy pack --publish 81:80 \
                 --publish 127.0.0.1:53:53/udp --user-data user.yaml --no-check --ssh-key key.pub --restart on-failure:2 \
                 --config-file /etc/motd=doc:config/motd --no-lazy --no-login --label v=1.10 --description yes \
                 --firmware uefi --screen --protect --no-start --no-wait";
    run(
        &env,
        &format!("vm create all --cdrom base {flags}").replace(" --no-lazy", ""),
    )
    .succeeds();
    run(&env, &format!("vm create disk --image base {flags}")).succeeds();

    let exported = run(&env, "export").succeeds().stdout;
    assert_eq!(
        apply(&env, &exported, "--prune").succeeds().stdout,
        "VMs: 3 unchanged\n"
    );

    run(&env, "vm set all --protect=off").succeeds();
    run(&env, "vm delete all").succeeds();
    assert!(
        apply(&env, &exported, "")
            .ends_with(Exit::Conflict)
            .stderr
            .contains("must be `#cloud-config`")
    );
    apply(&env, &exported, "--no-check --no-start").succeeds();
    assert_eq!(run(&env, "export").stdout, exported);
}

#[test]
fn the_node_refuses_what_a_guest_could_not_use() {
    let env = TestEnv::new();
    let _node = env.node();
    apply(&env, WEB, "").succeeds();
    for (field, reason) in [
        (
            format!("first_boot: {{ssh_keys: [{}]}}", &KEY[..50]),
            "ssh key 1 is not a whole public key",
        ),
        (
            "first_boot: {user_data: \"#cloud-config\\na: b: c\"}".to_owned(),
            "invalid YAML at its line 2",
        ),
        ("vcpus: 241".to_owned(), "vcpus"),
        (
            "network_cards: [{publish: ['[::1]:80:80']}]".to_owned(),
            "IPv4",
        ),
        (
            "network_cards: [{publish: ['0:80']}]".to_owned(),
            "ports are 1 to 65535",
        ),
    ] {
        let refusal = apply(&env, &format!("{WEB}  {field}\n"), "")
            .ends_with(Exit::Conflict)
            .stderr;
        assert!(refusal.contains(reason), "{field}: {refusal}");
    }
}

#[test]
fn labels_select_vms_and_become_groups() {
    let env = TestEnv::new();
    let _node = env.node();
    apply(&env, &format!("{WEB}{DB}"), "").succeeds();
    assert_eq!(
        env.run(&["vm", "list", "--label", "team=a shop", "-o", "name"])
            .stdout,
        "web\n"
    );
    assert!(
        !run(&env, "export --label team")
            .succeeds()
            .stdout
            .contains("name: db")
    );

    let inventory = run(&env, "inventory --list").succeeds().json();
    assert_eq!(inventory["label_team_a_shop"]["hosts"], json!(["web"]));
    assert_eq!(inventory["state_running"]["hosts"], json!(["db", "web"]));
    assert_eq!(
        inventory["_meta"]["hostvars"]["db"]["ansible_host"],
        "db.blixard"
    );
}

#[test]
fn a_cluster_that_cannot_be_reached_is_an_error() {
    let env = TestEnv::new();
    let flags = format!("--prune --addr {}", free_address());
    assert_eq!(
        apply(&env, WEB, &flags).ends_with(Exit::Unreachable).stdout,
        ""
    );
}

#[test]
fn the_update_of_a_container_is_checked_after_the_import_of_its_image() {
    let env = TestEnv::new();
    let _node = env.node();
    import_container(&env, "pg");
    let file = "vms:\n- {name: db, image: pg, memory: 64M}\n";
    apply(&env, file, "--no-start").succeeds();

    let update = format!("images:\n- {{name: base, from: base.raw}}\nvms:\n{DB}");
    let plan = apply(&env, &update, "--dry-run").succeeds().stdout;
    assert!(plan.contains("image base replaces its root disk"), "{plan}");
    let refusal = apply(&env, &update, "").ends_with(Exit::Conflict).stderr;
    assert!(refusal.contains("only a container changes"), "{refusal}");
}
