//! Measures the import of nginx from a registry, its first answer as a VM, and the traffic of its update.
//!
//! Each run has a new cluster of two hosts. The first also runs the client, the registry and the peers, so only the
//! traffic between the nodes crosses a link. An import before the first run fills the client's cache with the runtime.
//!
//! QEMU accepts a connection to a published port before its guest listens, and then retries only after seconds. So the
//! request starts at the console line with which nginx reports its start.

use super::Request;
use super::boot::{OutputReader, Qemu, USER_NETWORK, VM};
use super::internet::far_apart;
use super::samples::{Goal, Results, Samples};
use super::transfer::start_daemon;
use super::update::wait_for_copy;
use super::usage::{Usage, age_seconds, cpu_seconds_of_commands, parent_of};
use crate::cluster::{self, Cluster};
use crate::cross::Architecture;
use crate::process::{self, KillOnDrop};
use crate::scenarios::containers::{IMAGES, root_with};
use crate::{guest, setup};
use anyhow::{Context, Result, ensure};
use blixard_lab::{Link, browser};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

/// Addresses on the first host, which has no other programs.
const REGISTRY: &str = "127.0.0.1:5000";
const REGISTRY_PORT: u16 = 5000;
const MIRROR_PORT: u16 = 8000;
const PUBLISHED: &str = "127.0.0.1:8080";
/// Most CPU time of an import, as a multiple of that of skopeo and umoci.
const IMPORT_GOAL: f64 = 1.5;
/// Longest time that a cluster may add until the first answer.
const DELAY_GOAL_S: f64 = 0.2;
/// Most traffic for an update that adds 5 MiB.
const UPDATE_GOAL_MIB: f64 = 10.0;
const MIB: f64 = (1 << 20) as f64;

/// Elapsed time and CPU time of one step.
struct Cost {
    seconds: f64,
    cpu_seconds: f64,
}

/// Costs of a step in all runs.
struct Costs {
    time: Samples,
    cpu: Samples,
}

impl Costs {
    fn of(what: &str) -> Self {
        Self {
            time: Samples::of(what, "s"),
            cpu: Samples::of(&format!("{what}, CPU time"), "s"),
        }
    }

    fn add(&mut self, cost: &Cost) {
        self.time.add(cost.seconds);
        self.cpu.add(cost.cpu_seconds);
    }
}

/// A boot through a node, until the first answer.
struct Boot {
    /// Time until the answer, with the CPU time of QEMU.
    guest: Cost,
    /// Time until `vm create` returns, with the CPU time of that command, the node and the guard until the answer.
    control: Cost,
    /// Time until the process of QEMU begins. The speed of the emulated guest has no effect on it.
    launch_seconds: f64,
    qemu: Qemu,
}

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(setup::CONTAINERS)?;
    let archive = guest::archive::provide(Architecture::AMD64)?;
    let nginx = root_with(&["nginx"])?;
    let folder = tempfile::tempdir().context("make a temporary folder")?;
    let folder = folder.path();

    let mut imported = Costs::of("import");
    let mut unpacked = Costs::of("skopeo and umoci");
    let mut answered = Costs::of("first answer after `vm create`");
    let mut bare = Costs::of("first answer with bare QEMU");
    let mut control = Costs::of("command, node and guard");
    let mut delay = Samples::of("`vm create` minus bare QEMU", "s");
    let mut launch = Samples::of("start of QEMU after `vm create`", "s");
    let mut first = Samples::of("sent for the first version", "MiB");
    let mut update = Samples::of("sent for the update", "MiB");
    for run in 0..=request.runs {
        let (lab, hosts, mut cluster) = far_apart(request, Link::default(), "qemu")?;
        cluster.wait_for("the second node", |it| it.ask(2, &["vm", "list"]))?;
        let received_mib = || lab.received_bytes(hosts[1]).map(|bytes| bytes as f64 / MIB);

        lab.on(hosts[0], || -> Result<()> {
            let _servers = start_servers(&cluster, folder, &archive)?;
            if run == 0 {
                push_images(folder, &nginx)?;
                return import(&cluster, folder, 1).map(drop);
            }

            imported.add(&import(&cluster, folder, 1)?);
            unpacked.add(&unpack(cluster.dir())?);

            let boot = boot(request, &cluster)?;
            let bare_boot = boot_bare(request, &boot.qemu)?;
            answered.add(&boot.guest);
            control.add(&boot.control);
            launch.add(boot.launch_seconds);
            bare.add(&bare_boot);
            delay.add(boot.guest.seconds - bare_boot.seconds);

            let at_start = received_mib()?;
            fetch(&mut cluster, "nginx-1")?;
            let before_update = received_mib()?;
            first.add(before_update - at_start);
            import(&cluster, folder, 2)?;
            fetch(&mut cluster, "nginx-2")?;
            update.add(received_mib()? - before_update);

            let shown = [&imported.cpu, &unpacked.cpu, &launch, &delay, &update];
            println!("bench: run {run}: {}", Samples::newest_values(&shown));
            Ok(())
        })??;
        cluster.shut_down()?;
    }

    let import_ratio = imported.cpu.ratio(&unpacked.cpu);
    let goals = [
        Goal::at_most(
            "CPU time of the import, over its peers'",
            import_ratio,
            IMPORT_GOAL,
        ),
        Goal::at_most(
            "delay of the first answer, median",
            delay.median(),
            DELAY_GOAL_S,
        ),
        Goal::at_most(
            "sent for the update, at most",
            update.max(),
            UPDATE_GOAL_MIB,
        ),
    ];
    let costs = [imported, unpacked, answered, bare, control].map(|it| [it.time, it.cpu]);
    Ok(Results {
        all: costs
            .into_iter()
            .flatten()
            .chain([launch, delay, first, update])
            .collect(),
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Starts the registry and a mirror of Debian, and tells the cluster's client about the mirror.
fn start_servers(cluster: &Cluster, folder: &Path, archive: &Path) -> Result<[KillOnDrop; 2]> {
    let settings = format!(
        "{{version: 0.1, http: {{addr: '{REGISTRY}'}}, storage: {{filesystem: {{rootdirectory: '{}'}}}}}}",
        folder.join("stored").display()
    );
    let file = folder.join("registry.yaml");
    fs::write(&file, settings).context("write the settings of the registry")?;
    let mut registry = Command::new("docker-registry");
    registry.arg("serve").arg(file);

    let line = format!("debian_mirror = 'http://127.0.0.1:{MIRROR_PORT}'");
    fs::write(cluster.state_dir().join("images.toml"), line).context("write images.toml")?;
    let mut mirror = Command::new("python3");
    mirror.args([
        "-m",
        "http.server",
        "--bind",
        "127.0.0.1",
        &MIRROR_PORT.to_string(),
    ]);
    mirror.current_dir(archive);

    let start = |mut server: Command, port| {
        start_daemon(server.stdout(Stdio::null()).stderr(Stdio::null()), port)
    };
    Ok([start(registry, REGISTRY_PORT)?, start(mirror, MIRROR_PORT)?])
}

fn push_images(folder: &Path, nginx: &Path) -> Result<()> {
    let mut shell = Command::new("sh");
    shell.args(["-euc", &[IMAGES, include_str!("container.sh")].concat()]);
    shell.env("NGINX", nginx).env("REGISTRY", REGISTRY);
    process::output(shell.current_dir(folder)).context("build the images")?;
    Ok(())
}

/// Runs a command, and returns its cost.
fn cost_of(command: &mut Command) -> Result<Cost> {
    let before = cpu_seconds_of_commands()?;
    let started = Instant::now();
    process::output(command)?;
    Ok(Cost {
        seconds: started.elapsed().as_secs_f64(),
        cpu_seconds: cpu_seconds_of_commands()? - before,
    })
}

/// Imports a version of nginx, and returns the cost for client and node.
fn import(cluster: &Cluster, folder: &Path, version: u32) -> Result<Cost> {
    let reference = format!("{REGISTRY}/nginx:{version}");
    let mut command = cluster.command_to(1, &["image", "import", &reference]);
    command.env("XDG_CACHE_HOME", folder.join("cache"));

    let before = Usage::of(cluster.pid(1)?)?;
    let mut cost = cost_of(&mut command)?;
    cost.cpu_seconds += Usage::of(cluster.pid(1)?)?.cpu_seconds_since(&before);
    Ok(cost)
}

/// Copies an image to the second node.
fn fetch(cluster: &mut Cluster, image: &str) -> Result<()> {
    cluster.ask(1, &["image", "fetch", image, "--host", "2"])?;
    wait_for_copy(cluster, image)
}

/// Pulls the first version with skopeo, and unpacks it with umoci.
fn unpack(folder: &Path) -> Result<Cost> {
    let line = format!(
        "skopeo --insecure-policy copy --src-tls-verify=false docker://{REGISTRY}/nginx:1 oci:pulled:1 && \
         umoci unpack --image pulled:1 bundle"
    );
    cost_of(Command::new("sh").args(["-c", &line]).current_dir(folder))
}

/// Creates a VM, waits for its first answer, and deletes it.
fn boot(request: &Request, cluster: &Cluster) -> Result<Boot> {
    let ports = format!("{PUBLISHED}:80");
    let mut create = cluster.command_to(1, &["vm", "create", VM, "--image", "nginx-1"]);
    create.args(["--host", "1", "--memory", "256M", "--publish", &ports]);
    create.args(USER_NETWORK);

    let node_before = Usage::of(cluster.pid(1)?)?;
    let started = Instant::now();
    let mut control = cost_of(&mut create)?;
    let view = cluster.ask_json(1, &["vm", "status", VM])?;
    let pid = cluster::unsigned(&view, "/live/pid")?.try_into()?;
    let launch_seconds = started.elapsed().as_secs_f64() - age_seconds(pid)?;
    let mut console = OutputReader::start(cluster.command_to(1, &["vm", "logs", "-f", VM]))?;
    let guest = first_answer(request, &mut console, pid, started)?;
    control.cpu_seconds += Usage::of(cluster.pid(1)?)?.cpu_seconds_since(&node_before);
    control.cpu_seconds += Usage::of(parent_of(pid)?)?.cpu_seconds;

    let qemu = Qemu::of(cluster)?;
    cluster.ask(1, &["vm", "delete", VM])?;
    Ok(Boot {
        guest,
        control,
        launch_seconds,
        qemu,
    })
}

fn boot_bare(request: &Request, qemu: &Qemu) -> Result<Cost> {
    let started = Instant::now();
    let mut console = OutputReader::start(qemu.command())?;
    let pid = console.pid();
    first_answer(request, &mut console, pid, started)
}

/// Waits for nginx, and requests its page. Returns the time since `started`, with the CPU time of QEMU.
fn first_answer(
    request: &Request,
    console: &mut OutputReader,
    qemu_pid: u32,
    started: Instant,
) -> Result<Cost> {
    console.wait_for("the start of nginx", request, |line| {
        line.ends_with("start worker processes")
    })?;
    let response = browser::request(browser::connect(PUBLISHED)?, "GET /", &["Host: nginx"], "")?;
    let seconds = started.elapsed().as_secs_f64();

    ensure!(response.body == "first\n", "nginx answered {response:?}");
    Ok(Cost {
        seconds,
        cpu_seconds: Usage::of(qemu_pid)?.cpu_seconds,
    })
}
