//! Measures the import of nginx from a registry, its first answer as a VM, and the traffic of its update.
//!
//! Each run has a new cluster of two hosts. The first also runs the client, the registry and the peers, so only the
//! traffic between the nodes crosses a link. An import before the first run fills the client's cache with the runtime.
//!
//! QEMU accepts a connection to a published port before its guest listens, and then retries only after seconds. So the
//! request starts at the console line with which nginx reports its start. The guest of the node and the bare one boot at
//! the same time, and so have nearly the same speed.

use super::Request;
use super::boot::{OutputReader, Qemu, USER_NETWORK, VM};
use super::internet::far_apart;
use super::processors;
use super::samples::{Goal, Results, Samples};
use super::transfer::start_daemon;
use super::update::wait_for_copy;
use super::usage::{Usage, age_seconds, cpu_seconds_of_commands, parent_of};
use anyhow::{Context, Result, ensure};
use blixard_lab::{KillOnDrop, Link, browser};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;
use xtask::cluster::{self, Cluster};
use xtask::cross::Architecture;
use xtask::process;
use xtask::scenarios::containers::{IMAGES, root_with};
use xtask::{guest, setup};

/// Addresses on the first host, which has no other programs.
const REGISTRY: &str = "127.0.0.1:5000";
const REGISTRY_PORT: u16 = 5000;
const MIRROR_PORT: u16 = 8000;
const PUBLISHED: &str = "127.0.0.1:8080";
const PUBLISHED_BARE: &str = "127.0.0.1:8081";
/// File in the folder of a VM with the beginning of its console. `vm logs` would take a processor from a guest.
const CONSOLE: &str = "console-00000000000000000000.log";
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

/// A boot through a node and a bare one, until their first answers.
struct Boots {
    /// Time until the answer of the node's guest, with the CPU time of QEMU.
    guest: Cost,
    /// The same for the bare guest.
    bare: Cost,
    /// Time until `vm create` returns, with the CPU time of that command, the node and the guard until the answer.
    control: Cost,
    /// Time until the process of QEMU begins. The speed of the emulated guest has no effect on it.
    launch_seconds: f64,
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
        cluster.wait_for("the second node", |cluster| cluster.ask(2, &["vm", "list"]))?;
        let received_mib = || lab.received_bytes(hosts[1]).map(|bytes| bytes as f64 / MIB);

        lab.on(hosts[0], || -> Result<()> {
            let _servers = start_servers(&cluster, folder, &archive)?;
            if run == 0 {
                push_images(folder, &nginx)?;
                return import(&cluster, folder, 1).map(drop);
            }

            imported.add(&import(&cluster, folder, 1)?);
            unpacked.add(&unpack(cluster.dir())?);

            let boots = boot_both(request, &cluster)?;
            answered.add(&boots.guest);
            control.add(&boots.control);
            launch.add(boots.launch_seconds);
            bare.add(&boots.bare);
            delay.add(boots.guest.seconds - boots.bare.seconds);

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
    let costs = [imported, unpacked, answered, bare, control].map(|cost| [cost.time, cost.cpu]);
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

/// Returns the command that creates the VM, and prints its view.
fn create_command(cluster: &Cluster, published: &str) -> Command {
    let ports = format!("{published}:80");
    let mut create = cluster.command_to(1, &["vm", "create", VM, "--image", "nginx-1"]);
    create.args(["--host", "1", "--memory", "256M", "--publish", &ports]);
    create.args(USER_NETWORK).args(["-o", "json"]);
    create
}

fn delete_vm(cluster: &Cluster) -> Result<()> {
    cluster.ask(1, &["vm", "stop", VM, "--force"])?;
    cluster.ask(1, &["vm", "delete", VM]).map(drop)
}

/// Returns the arguments for the bare guest, from a VM that exists only for this.
fn bare_qemu(cluster: &Cluster) -> Result<Qemu> {
    process::output(&mut create_command(cluster, PUBLISHED_BARE))?;
    let qemu = Qemu::of(cluster)?;
    delete_vm(cluster)?;
    Ok(qemu)
}

/// Starts the bare guest and creates a VM at the same moment, and waits for both answers.
fn boot_both(request: &Request, cluster: &Cluster) -> Result<Boots> {
    let qemu = bare_qemu(cluster)?;
    // The kernel would otherwise write the unpacked image during the boots.
    nix::unistd::sync();

    let node_before = Usage::of(cluster.pid(1)?)?;
    let commands_before = cpu_seconds_of_commands()?;
    let started = Instant::now();
    let mut bare_console = OutputReader::start(qemu.command())?;
    let view = process::output(&mut create_command(cluster, PUBLISHED))?;
    let mut control = Cost {
        seconds: started.elapsed().as_secs_f64(),
        cpu_seconds: cpu_seconds_of_commands()? - commands_before,
    };

    let view = serde_json::from_slice(&view).context("read the view of the VM")?;
    let pid = cluster::unsigned(&view, "/live/pid")?.try_into()?;
    let launch_seconds = started.elapsed().as_secs_f64() - age_seconds(pid)?;
    let folder = cluster.data_dir(1).join("vms");
    let mut tail = Command::new("tail");
    tail.args(["--lines=+1", "--follow"]);
    tail.arg(folder.join(cluster::text(&view, "/id")?).join(CONSOLE));
    let mut console = OutputReader::start(tail)?;

    let bare_pid = bare_console.pid();
    let [guest, bare] = thread::scope(|scope| {
        let answers = [
            scope.spawn(|| first_answer(request, &mut console, PUBLISHED, pid, started)),
            scope.spawn(|| {
                first_answer(
                    request,
                    &mut bare_console,
                    PUBLISHED_BARE,
                    bare_pid,
                    started,
                )
            }),
        ];
        processors::exchange_until([pid, bare_pid], || {
            answers.iter().all(|request| request.is_finished())
        })?;
        anyhow::Ok(answers.map(|request| request.join().expect("a request does not panic")))
    })?;
    control.cpu_seconds += Usage::of(cluster.pid(1)?)?.cpu_seconds_since(&node_before);
    control.cpu_seconds += Usage::of(parent_of(pid)?)?.cpu_seconds;

    delete_vm(cluster)?;
    Ok(Boots {
        guest: guest?,
        bare: bare?,
        control,
        launch_seconds,
    })
}

/// Waits for nginx, and requests its page. Returns the time since `started`, with the CPU time of QEMU.
fn first_answer(
    request: &Request,
    console: &mut OutputReader,
    address: &str,
    qemu_pid: u32,
    started: Instant,
) -> Result<Cost> {
    console.wait_for("the start of nginx", request, |line| {
        line.ends_with("start worker processes")
    })?;
    let response = browser::request(browser::connect(address)?, "GET /", &["Host: nginx"], "")?;
    let seconds = started.elapsed().as_secs_f64();

    ensure!(response.body == "first\n", "nginx answered {response:?}");
    Ok(Cost {
        seconds,
        cpu_seconds: Usage::of(qemu_pid)?.cpu_seconds,
    })
}
