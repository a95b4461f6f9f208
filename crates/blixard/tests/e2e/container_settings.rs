//! What a VM adds to its container: variables, a command, a user, a volume, updates, and `blixard run`.

use std::process::Command;

use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::containers::serve;
use crate::program::registry::{Registry, layer_of};
use crate::program::{CommandResult, Exit, GUEST_TIMEOUT, eventually_within, free_address};

const WORKLOAD: &str = r#"trap exit TERM
echo "$(cat /version) as $(id -u):$(id -g) in $PWD at $HOME with [$SECRET] [$KEPT] and $(cat first /etc/app.conf)"
while :; do sleep 0.2; done"#;
const SECRET: &str = r#"it's "$(false)" \n"#;

pub(crate) struct Bench {
    pub(crate) cluster: Cluster,
    pub(crate) registry: String,
    node: usize,
}

impl Bench {
    fn start() -> Self {
        Self::start_nodes(1)
    }

    pub(crate) fn start_nodes(count: usize) -> Self {
        Self::with_volumes(count, &json!(null))
    }

    /// Starts nodes, and serves the images `app-1` and `app-2`, which name no command and declare these volumes. The
    /// last node gets all commands.
    pub(crate) fn with_volumes(count: usize, volumes: &Value) -> Self {
        let cluster = Cluster::start(Plan::qemu(count));
        let env = &cluster.env;
        let script = "umask 022 && mkdir -p config base/etc base/srv/data 1 2 && mkdir -m 1777 base/tmp && \
            chmod 777 base/srv/data && ln -s /srv/data base/data && echo copied >base/srv/data/first && \
            echo app:x:70:71::/home/app: >base/etc/passwd && echo one >1/version && echo two >2/version";
        CommandResult::of(env.command_of("sh", &["-c", script]).output().unwrap()).succeeds();

        let check = [
            "CMD",
            "/.blixard/bin/sh",
            "-c",
            "[ $(id -u) = 70 ] && [ ! -e /tmp/sick ]",
        ];
        let process = json!({
            "Volumes": volumes,
            "Env": ["SECRET=of the image", "KEPT=kept"],
            "Healthcheck": { "Test": check, "Interval": 1, "StartPeriod": 600_000_000_000_u64, "Retries": 1 },
        });
        let mut registry = Registry::default();
        for version in ["1", "2"] {
            let layers = ["base", version].map(|layer| layer_of(&env.path(layer)));
            registry.push(&format!("app-{version}"), &process, &layers);
        }
        let registry = serve(registry);
        let mirror = format!("debian_mirror = 'http://{registry}/debian'");
        env.write("config/images.toml", mirror);
        Self {
            cluster,
            registry,
            node: count,
        }
    }

    /// Runs a line whose `@` stands for the registry, with further arguments.
    pub(crate) fn run_with(&self, line: &str, more: &[&str]) -> CommandResult {
        let line = line.replace('@', &self.registry);
        let arguments = Vec::from_iter(line.split(' ').chain(more.iter().copied()));
        let mut command: Command = self.cluster.env.command(&arguments);
        command
            .env("BLIXARD_NODE_ADDR", self.cluster.registry(self.node))
            .env("no_proxy", "127.0.0.1");
        CommandResult::of(command.output().unwrap())
    }

    pub(crate) fn run(&self, line: &str) -> CommandResult {
        self.run_with(line, &[])
    }

    #[track_caller]
    pub(crate) fn exec(&self, line: &str) -> String {
        let result = self.run_with("vm exec db --", &[line]);
        result.succeeds().stdout.clone()
    }

    #[track_caller]
    pub(crate) fn has_health(&self, health: &str) {
        eventually_within(GUEST_TIMEOUT, health, || {
            (self.cluster.vm(1, "db")?["options"]["health"] == health).then_some(())
        });
    }
}

#[test]
fn a_container_gets_its_settings_and_keeps_its_volume_in_an_update() {
    let bench = Bench::start();
    let env = &bench.cluster.env;
    env.write("db.env", format!("\u{feff}# login\r\nSECRET={SECRET}\r\n"));
    bench.run("volume create data --size 64M").succeeds();
    bench.run("doc create settings").succeeds();
    env.write("app.conf", "configured");
    bench.run("doc set settings app app.conf").succeeds();
    let create = "vm create db --image @/app-1 --memory 256M --env-file db.env --user 70 --workdir /data \
        --volume data:/data --config-file /etc/app.conf=doc:settings/app --entrypoint /.blixard/bin/sh -- -c";
    bench.run_with(create, &[WORKLOAD]).succeeds();

    bench.has_health("healthy");
    let log = bench.cluster.vm_log(1, "db").replace('\r', "");
    let line = format!(
        "one as 70:71 in /srv/data at /home/app with [{SECRET}] [kept] and copied\nconfigured"
    );
    assert!(log.contains(&line), "{log}");
    assert_eq!(
        bench.exec("printf %s \"$SECRET\"; echo row >rows; : >/tmp/sick"),
        SECRET
    );
    bench.has_health("unhealthy");

    let refusal = bench
        .run("volume detach data")
        .ends_with(Exit::Conflict)
        .stderr;
    assert!(refusal.contains("has volume data mounted at"), "{refusal}");
    bench.run("vm set db --volume data:/data").succeeds();

    bench.run("vm stop db").succeeds();
    let publish = format!("vm set db --publish {}:80", free_address());
    bench.run(&publish).succeeds();
    let old = bench.cluster.vm(1, "db").unwrap();
    assert_eq!(old["options"]["health"], json!(null));
    bench.run("vm set db --image @/app-2").succeeds();
    bench.run("vm start db").succeeds();
    let new = bench.cluster.vm(1, "db").unwrap();
    assert_eq!(new["id"], old["id"]);
    let address = |vm: &Value| {
        vm["options"]["network"]["address"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    assert_eq!(address(&new), address(&old));
    assert_eq!(
        bench.exec("cat /version rows; ls . /tmp"),
        "two\nrow\n.:\nfirst\nrows\n\n/tmp:\n"
    );

    // The updated VM keeps the volume and the port.
    bench.run("trash restore db --name old").succeeds();
    let restored = bench.cluster.vm(1, "old").unwrap();
    assert_eq!(restored["image"], old["image"]);
    assert_eq!(restored["publish"], json!([]));
    bench.run("vm set old --unset mounts").succeeds();
    bench.run("vm start old").succeeds();
    let files = bench.run_with("vm exec old --", &["cat /version; ls /tmp"]);
    assert_eq!(files.succeeds().stdout, "one\nsick\n");
}

#[test]
fn run_prints_the_output_of_a_container_and_ends_with_its_code() {
    let bench = Bench::start();
    let line = "echo \"$A\"; printf 'no end of line' >&2; exit 3";
    let run = "run --rm @/app-1 --memory 256M -e A=b -- /.blixard/bin/sh -c";
    let result = bench.run_with(run, &[line]);
    assert_eq!(result.ends_with(3).stdout, "b\nno end of line");
    assert_eq!(bench.run("vm list -o json").succeeds().stdout.trim(), "[]");

    // The cluster has this image already.
    let result = bench.run("run @/app-1 --memory 256M");
    let stderr = &result.ends_with(Exit::WaitFailed).stderr;
    assert!(
        stderr.contains("names no command") && !stderr.contains("pulling"),
        "{stderr}"
    );
}
