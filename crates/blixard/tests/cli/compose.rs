//! `apply` with references to registries, local config files and Compose files. The fake driver has neither volumes nor
//! snapshots, so `e2e/compose.rs` has the whole update of a running container.

use serde_json::{Value, json};

use crate::node_pulls::{answer, host_of, start_node};
use crate::program::registry::{Registry, digest_of};
use crate::test_node::{CommandResult, Exit, Node, TestEnv};
use crate::web_server::WebServer;

const SECRET: &str = "Vk9yq27TbnW4";

/// A node, and a registry with `app-1`, `app-2`, and `db`, which declares a volume. The cluster has each of them as
/// `pulled-NAME`, because a real pull would download a kernel.
struct Bench {
    _node: Node,
    server: WebServer,
    env: TestEnv,
}

impl Bench {
    fn start() -> Self {
        let env = TestEnv::new();
        let mut registry = Registry::default();
        let mut cmdlines = Vec::new();
        for (name, volumes) in [
            ("app-1", &[][..]),
            ("app-2", &[]),
            ("db", &["/var/db".to_owned()]),
        ] {
            let declared = Value::from_iter(volumes.iter().map(|folder| (folder, json!({}))));
            registry.push(
                name,
                &json!({ "Cmd": [name], "Volumes": declared }),
                &[Vec::new()],
            );
            let prefix = format!("/v2/{name}/blobs/");
            let mut blobs = registry.0.iter();
            let config = blobs
                .find(|(path, content)| path.starts_with(&prefix) && content.starts_with(b"{"));
            let id = digest_of(config.unwrap().1);
            cmdlines.push((name, blixard_images::container::cmdline(&id, volumes)));
        }
        let server = WebServer::start(&env, move |request, _| answer(&registry, request));
        let _node = start_node(&env, &server, 5, &[]);

        // The header of a bzImage, whose version and flags then say that it has 64 bits.
        let mut kernel = vec![0xff; 4096];
        kernel[510..518].copy_from_slice(b"\x55\xaa\0\0HdrS");
        let kernel = env.write("kernel", kernel);
        let root = env.disk("root.raw", 2);
        for (name, cmdline) in cmdlines {
            let name = format!("pulled-{name}");
            let files = ["--kernel", &kernel, "--root", &root, "--cmdline", &cmdline];
            env.run(&[&["image", "import", "--name", &name][..], &files].concat())
                .succeeds();
        }
        env.shell("mkdir shop");
        Self { _node, server, env }
    }

    /// Writes a file whose `HOST` stands for the registry.
    fn write(&self, name: &str, text: &str) {
        self.env
            .write(name, text.replace("HOST", host_of(&self.server)));
    }

    fn run(&self, line: &str) -> CommandResult {
        self.server.run(&self.env, line)
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).succeeds().stdout.clone()
    }

    #[track_caller]
    fn vm(&self, name: &str) -> Value {
        self.run(&format!("vm show {name} -o json"))
            .succeeds()
            .json()
    }
}

#[track_caller]
fn has_all(text: &str, pieces: &[&str]) {
    for piece in pieces {
        assert!(text.contains(piece), "no {piece:?} in:\n{text}");
    }
}

#[test]
fn a_file_names_references_and_another_tag_is_an_update() {
    let bench = Bench::start();
    let describe = |version: u8| {
        let file = format!(
            "images: [{{name: app, from: 'HOST/app-{version}'}}]\nvms:\n\
             - {{name: named, image: app, memory: 64M}}\n\
             - {{name: direct, image: 'HOST/app-{version}', memory: 64M}}\n\
             - {{name: other, image: 'HOST/app-1', memory: 64M}}\n"
        );
        bench.write("vms.yaml", &file);
    };
    describe(1);
    assert!(
        bench
            .ok("apply -f vms.yaml --no-start")
            .ends_with("VMs: 3 created\n")
    );
    assert_eq!(bench.vm("direct")["image"], "pulled-app-1");
    assert!(bench.vm("direct")["disk_mib"].as_u64().unwrap() > 1024);

    // An unchanged file needs no registry, unless it is to follow its tags.
    let requests = bench.server.requests().len();
    assert_eq!(bench.ok("apply -f vms.yaml"), "VMs: 3 unchanged\n");
    assert_eq!(bench.server.requests().len(), requests);
    assert_eq!(bench.ok("apply -f vms.yaml --pull"), "VMs: 3 unchanged\n");
    assert!(bench.server.requests().len() > requests);

    describe(2);
    let updated = bench.ok("apply -f vms.yaml");
    has_all(
        &updated,
        &[
            "image: pulled-app-1 -> pulled-app-2",
            "2 changed, 1 unchanged",
        ],
    );
    assert_eq!(bench.vm("named")["image"], "pulled-app-2");
    assert_eq!(bench.ok("apply -f vms.yaml"), "VMs: 3 unchanged\n");

    // This driver fails each snapshot, so the old version has to return.
    bench.ok("vm start direct");
    describe(1);
    has_all(
        &bench.ok("apply -f vms.yaml --dry-run"),
        &["stops for a snapshot"],
    );
    let failed = bench.run("apply -f vms.yaml").ends_with(Exit::WaitFailed);
    has_all(
        &failed.stderr,
        &["VM direct", "the VM starts again", "snapshot"],
    );
    let vm = bench.vm("direct");
    assert_eq!(
        [&vm["image"], &vm["desired"]["power"]],
        ["pulled-app-2", "on"]
    );

    // An update that would lose data is refused before the VM stops.
    bench.write(
        "db.yaml",
        "vms: [{name: db, image: 'HOST/db', memory: 64M}]",
    );
    bench.ok("apply -f db.yaml");
    bench.write(
        "db.yaml",
        "vms: [{name: db, image: 'HOST/app-1', memory: 64M}]",
    );
    let refused = bench.run("apply -f db.yaml").ends_with(Exit::Conflict);
    has_all(
        &refused.stderr,
        &["db.yaml:1:7", "/var/db is on the root disk"],
    );
    assert_eq!(bench.vm("db")["desired"]["run"], 1);
}

#[test]
fn a_config_file_follows_its_document_or_its_local_file() {
    let bench = Bench::start();
    bench.write("shop/local.conf", SECRET);
    bench.ok("doc set config app shop/local.conf");
    let flags = "--config-file /etc/doc.conf=doc:config/app --config-file /etc/local.conf=./shop/local.conf";
    bench.ok(&format!(
        "vm create app --image pulled-app-1 --memory 64M {flags}"
    ));
    has_all(
        &bench.ok(&format!("vm set app {flags}")),
        &["has these values already"],
    );

    bench.write("shop/local.conf", "second");
    bench.ok("doc set config app shop/local.conf");
    // Another change leaves the content as it is.
    bench.ok("vm set app --priority 1");
    assert_eq!(bench.vm("app")["config_files"][0]["changed"], true);
    let changed = bench.ok(&format!("vm set app {flags}"));
    has_all(
        &changed,
        &[
            "first_boot.files: /etc/doc.conf",
            "first_boot.inline_files: 1 file",
        ],
    );
    assert_eq!(
        changed.matches("applies at the next start").count(),
        2,
        "{changed}"
    );
    assert_eq!(bench.vm("app")["config_files"][0]["changed"], false);

    let file = "vms:\n- name: app\n  image: pulled-app-1\n  memory: 64M\n  priority: 1\n  \
        first_boot: {files: [/etc/doc.conf=doc:config/app, /etc/local.conf=./local.conf]}\n";
    bench.write("shop/vms.yaml", file);
    assert_eq!(bench.ok("apply -f shop/vms.yaml"), "VMs: 1 unchanged\n");
    bench.write("shop/local.conf", SECRET);
    bench.ok("doc set config app shop/local.conf");
    let applied = bench.ok("apply -f shop/vms.yaml");
    has_all(&applied, &["first_boot.files", "first_boot.inline_files"]);
    assert!(!applied.contains(SECRET), "{applied}");
    has_all(&bench.ok("export app"), &[SECRET]);

    let key = bench.ok("client create val --role viewer --ttl 1h");
    let as_viewer = |line| {
        bench
            .server
            .run_with(&bench.env, line, &[("BLIXARD_KEY", key.trim())])
    };
    as_viewer("export app").ends_with(Exit::Refused);
    for line in ["vm show app", "vm show app -o json", "events -o json"] {
        let shown = as_viewer(line).succeeds();
        assert!(!shown.stdout.contains(SECRET), "{shown:?}");
    }
}

#[test]
fn a_compose_project_is_applied_changed_and_pruned_without_showing_a_secret() {
    let bench = Bench::start();
    let file = "x-blixard: {memory: 64M, disk: 16M}\nservices:\n  \
        web:\n    image: HOST/app-1\n    command: serve --password ${PASSWORD}\n    depends_on: [cache]\n  \
        cache:\n    image: HOST/app-2\n    environment: [PASSWORD]\n    expose: [6379]\n  \
        tools:\n    image: HOST/app-2\n    profiles: [debug]\n";
    bench.write("shop/compose.yaml", file);
    bench.write("shop/.env", &format!("PASSWORD={SECRET}1"));
    let plan = bench.ok("apply -f shop/compose.yaml --dry-run");
    has_all(
        &plan,
        &[
            "service web: VM web from 127.0.0.1",
            "memory 64M, CPUs 1, root disk 16M, restart never",
        ],
    );
    has_all(
        &plan,
        &[
            "starts when cache runs",
            "reserve 128M",
            "note: shop/compose.yaml:10: `expose` is ignored",
        ],
    );
    assert_eq!(bench.ok("vm list -o name"), "");

    let mut printed = plan + &bench.ok("apply -f shop/compose.yaml --profile debug");
    assert!(bench.vm("web")["created_at"].as_u64() >= bench.vm("cache")["since"].as_u64());
    assert!(
        bench
            .ok("apply -f shop/compose.yaml --prune")
            .ends_with("VMs: 2 unchanged\n")
    );
    assert_eq!(bench.ok("vm list -o name"), "cache\ntools\nweb\n");

    // A changed service restarts, and no other does.
    bench.write("other.env", &format!("PASSWORD={SECRET}2"));
    for flags in [" --dry-run", " --dry-run -o json", ""] {
        printed += &bench.ok(&format!(
            "apply -f shop/compose.yaml --env-file other.env --profile debug{flags}"
        ));
    }
    let runs = ["cache", "tools", "web"].map(|name| bench.vm(name)["observed_run"].take());
    assert_eq!(runs, [2, 1, 2]);
    has_all(&printed, &["container.command: old value -> new value"]);
    printed += &std::fs::read_to_string(bench.env.log_path("data")).unwrap();
    assert!(!printed.contains(SECRET), "{printed}");

    // Only a folder brings the override file.
    bench.write(
        "shop/compose.override.yaml",
        "services: {tools: !reset null}",
    );
    has_all(
        &bench.ok("apply -f shop/compose.yaml --dry-run"),
        &["compose.override.yaml is not read"],
    );
    has_all(&bench.ok("apply -f shop --prune"), &["VM tools: deleted"]);

    // Another Compose project does not get these VMs.
    bench.write("shop/renamed.yaml", "name: blog");
    let other = "apply -f shop/compose.yaml -f shop/renamed.yaml";
    let refused = bench.run(other).ends_with(Exit::Conflict).stderr;
    has_all(
        &refused,
        &[
            "compose.yaml:3: the VM web exists",
            "compose.yaml:7: the VM cache",
            "--project",
        ],
    );
    bench.ok("project create blog");
    has_all(
        &bench.ok(&format!("{other} --project blog")),
        &["VM web.blog: created"],
    );
}

#[test]
fn the_volumes_of_a_service_outlast_it_and_a_refused_file_changes_nothing() {
    let bench = Bench::start();
    let file = "services:\n  db:\n    image: HOST/db\n    volumes: [files:/files]\n    \
        x-blixard: {memory: 64M, disk: 16M, volume_size: 4M}\nvolumes: {files: }\n";
    bench.write(
        "shop/compose.yaml",
        &file.replace("image:", "pid: host\n    ports: [80]\n    image:"),
    );
    let refused = bench.run("apply -f shop").ends_with(Exit::Usage).stderr;
    has_all(
        &refused,
        &[
            "compose.yaml:3: `pid`",
            "compose.yaml:4: ",
            "blixard run debian",
        ],
    );
    assert_eq!(bench.ok("volume list -o name"), "");

    bench.write("shop/compose.yaml", file);
    let plan = bench.ok("apply -f shop --dry-run");
    has_all(
        &plan,
        &["volume shop-files of 4M at /files", " of 4M at /var/db"],
    );
    bench.ok("apply -f shop --no-start");
    let volumes = bench.ok("volume list -o name");
    assert_eq!(volumes.lines().count(), 2, "{volumes}");

    // A volume that a user has enlarged stays so, and an image without VOLUME keeps the volume of the earlier one.
    bench.ok("volume set shop-files --size 8M");
    bench.write("shop/compose.yaml", &file.replace("/db", "/app-1"));
    let updated = bench.ok("apply -f shop");
    assert!(
        updated.contains("pulled-app-1") && !updated.contains("volume"),
        "{updated}"
    );
    has_all(
        &bench.ok("apply -f shop"),
        &["it is stopped", "VMs: 1 unchanged"],
    );

    bench.write("shop/compose.yaml", "services: {}");
    has_all(&bench.ok("apply -f shop --prune"), &["VM db: deleted"]);
    assert_eq!(bench.ok("volume list -o name"), volumes);
}

#[test]
fn a_service_gets_and_loses_its_domain() {
    let bench = Bench::start();
    bench.ok("host label 1 name=cloud");
    let describe = |domains: &str| {
        let file = format!(
            "services:\n  web:\n    image: HOST/app-1\n    x-blixard:\n      \
            memory: 64M\n      disk: 16M\n      domains: [{domains}]\n"
        );
        bench.write("shop/compose.yaml", &file);
    };
    let apply = "apply -f shop/compose.yaml --no-start";

    describe("'Shop.example.org:3000@cloud'");
    let plan = bench.ok(&format!("{apply} --dry-run"));
    has_all(&plan, &["domains Shop.example.org:3000@cloud"]);
    bench.ok(apply);
    let domains = || bench.vm("web")["options"]["network"]["domains"].take();
    assert_eq!(domains(), json!(["shop.example.org:3000@1"]));
    assert!(bench.ok(apply).ends_with("VMs: 1 unchanged\n"));

    describe("shop.example.org");
    let refused = bench.run(apply).ends_with(Exit::Usage);
    has_all(
        &refused.stderr,
        &["compose.yaml:7", "names no public hosts"],
    );

    describe("");
    bench.ok(apply);
    assert_eq!(domains(), Value::Null);
}
