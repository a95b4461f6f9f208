//! `cargo xtask tutorial`: runs the commands of `docs/tutorial.md` as they stand there, and compares their output.
//!
//! Three hosts share a segment of the lab, and a laptop reaches them from behind a NAT. `host.sh` gives each its own
//! files, processes and firewall. Two things are substituted: `systemctl.sh` starts the service in place of systemd, and
//! the tiny guest takes the place of Debian's image.

mod page;

use crate::cluster::{self, Profile};
use crate::interrupt::Interrupt;
use crate::process::{self, KillOnDrop};
use crate::{dist, guest, setup, workspace_root};
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::{Family, Lab, Link, Nat};
use page::Step;
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const PAGE: &str = "docs/tutorial.md";
const SERVERS: [&str; 3] = ["host1", "host2", "host3"];
const LAPTOP: &str = "laptop";
/// Words that the reader replaces, each with the command that has printed its value.
const PLACEHOLDERS: [(&str, &str); 2] = [
    ("TICKET", "blixard cluster token create"),
    ("CLIENT", "blixard client id"),
];
/// Command that would download an image. The tiny guest is imported under that name before it.
const DOWNLOAD: &str = "blixard run debian";
const PATH: &str = "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Time limit of one command, in the form of `timeout`. It is above the five minutes that `blixard run` waits.
const COMMAND_TIME_MAX: &str = "10m";
/// Time for which a command is repeated until it prints the page's lines. A cluster takes seconds to add a voter or to
/// notice a lost node.
const OUTPUT_WAIT_MAX: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_secs(1);

/// Runs the tutorial with a package of `program`, or of a development build.
pub fn run(program: Option<PathBuf>) -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "this task makes namespaces, which needs root"
    );
    ensure!(
        !Path::new("/etc/blixard").exists(),
        "the hosts would inherit /etc/blixard: use a machine without it"
    );
    let page = read_page()?;
    let steps = page::steps(&page).with_context(|| format!("read {PAGE}"))?;

    setup::install_missing(setup::TUTORIAL)?;
    guest::run(false, false)?;
    let program = program.map_or_else(|| cluster::blixard(Profile::Dev), Ok)?;
    let folder = tempfile::Builder::new()
        .prefix("blixard-")
        .tempdir()
        .context("make a temporary folder")?;
    write_files(folder.path(), &program)?;

    let started = Instant::now();
    let interrupt = Interrupt::listen()?;
    let mut lab = Lab::new()?;
    let hosts = start_hosts(&mut lab, folder.path())?;
    let result = follow(&steps, &hosts, &interrupt);
    if result.is_err() {
        print_logs(&hosts);
    }
    result?;
    println!(
        "tutorial: {} commands passed in {} s",
        steps.len(),
        started.elapsed().as_secs()
    );
    Ok(())
}

fn read_page() -> Result<String> {
    fs::read_to_string(workspace_root().join(PAGE)).with_context(|| format!("read {PAGE}"))
}

/// Writes the files that `host.sh` expects.
fn write_files(folder: &Path, program: &Path) -> Result<()> {
    dist::package::build(&workspace_root(), program, folder, dist::UNCOMPRESSED)?;
    fs::write(folder.join("systemctl"), include_str!("systemctl.sh")).context("write systemctl")?;
    for name in [guest::KERNEL, guest::LOGIN_INITRD] {
        fs::copy(guest::folder().join(name), folder.join(name))
            .with_context(|| format!("copy {name}"))?;
    }
    Ok(())
}

fn start_hosts(lab: &mut Lab, folder: &Path) -> Result<BTreeMap<&'static str, Host>> {
    let internet = lab.segment(Family::V4)?;
    let home = lab.home(internet, Nat::PortDependent)?;
    let mut hosts = BTreeMap::new();
    for (name, segment) in SERVERS
        .map(|name| (name, internet))
        .into_iter()
        .chain([(LAPTOP, home.inside)])
    {
        let network = lab.host(segment, Link::default())?;
        hosts.insert(
            name,
            Host::start(lab.command(network, Path::new("unshare")), name, folder)?,
        );
    }
    Ok(hosts)
}

/// Takes the steps as a reader does, who copies tickets and ids from one terminal to another.
fn follow(steps: &[Step], hosts: &BTreeMap<&str, Host>, interrupt: &Interrupt) -> Result<()> {
    let mut values: BTreeMap<&str, String> = BTreeMap::new();
    for step in steps {
        interrupt.check()?;
        println!("{}@{}: {}", step.user, step.host, step.command);
        let host = hosts
            .get(step.host)
            .with_context(|| format!("the test has no host {}", step.host))?;
        let command = values
            .iter()
            .fold(step.command.to_owned(), |command, (name, value)| {
                command.replace(name, value)
            });
        if command.starts_with(DOWNLOAD) {
            let parts = format!(
                "--kernel /mnt/{} --initrd /mnt/{}",
                guest::KERNEL,
                guest::LOGIN_INITRD
            );
            host.run(
                step.user,
                &format!(
                    "blixard image import --name debian {parts} --cmdline 'console=ttyS0 quiet'"
                ),
            )?;
        }

        let output = run_until_shown(host, step, &command, interrupt)?;
        if let Some((name, _)) = PLACEHOLDERS
            .iter()
            .find(|(_, source)| command.starts_with(source))
        {
            values.insert(name, output.trim().to_owned());
        }
    }
    Ok(())
}

/// Repeats a command until it prints the lines that the page shows, and returns its standard output. A command that
/// fails is not repeated.
fn run_until_shown(
    host: &Host,
    step: &Step,
    command: &str,
    interrupt: &Interrupt,
) -> Result<String> {
    let deadline = Instant::now() + OUTPUT_WAIT_MAX;
    loop {
        let output = host.run(step.user, command)?;
        match step.missing_line(&output) {
            None => return Ok(output),
            Some(line) if Instant::now() > deadline => {
                bail!("{PAGE} shows `{line}`, but the output is:\n{output}")
            }
            Some(_) => interrupt.wait(POLL)?,
        }
    }
}

fn print_logs(hosts: &BTreeMap<&str, Host>) {
    for (name, host) in hosts {
        // A host whose node was never started has no log.
        if let Ok(log) = host.run("root", "tail -n 20 /run/blixard.log") {
            println!("log of {name}:\n{log}");
        }
    }
}

/// Namespaces of one host. All its processes end when this value is dropped, or when this program ends.
struct Host {
    unshare: KillOnDrop,
}

impl Host {
    /// Starts `host.sh` with a command that runs `unshare` in the host's network.
    fn start(mut unshare: Command, name: &str, folder: &Path) -> Result<Self> {
        unshare.args(["--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]);
        unshare
            .args(["sh", "-euc", include_str!("host.sh"), name])
            .current_dir(folder)
            .env_clear()
            .env("PATH", PATH);
        let mut unshare = KillOnDrop(
            unshare
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .context("start ip")?,
        );

        let output = BufReader::new(unshare.0.stdout.take().expect("the output is piped"));
        ensure!(
            output
                .lines()
                .map_while(Result::ok)
                .any(|line| line == "ready"),
            "{name} could not be prepared"
        );
        Ok(Self { unshare })
    }

    /// Runs a line of shell in a user's home folder, and returns its standard output.
    fn run(&self, user: &str, line: &str) -> Result<String> {
        let process = self.unshare.0.id();
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &process.to_string(),
            "--mount",
            "--uts",
            "--net",
        ]);
        // `unshare` itself stays outside the namespace of processes that it has made.
        command.arg(format!("--pid=/proc/{process}/ns/pid_for_children"));
        command.args([
            "runuser",
            "--user",
            user,
            "--",
            "timeout",
            COMMAND_TIME_MAX,
            "sh",
            "-ec",
        ]);
        process::text(
            command
                .arg(format!("cd; {line}"))
                .env_clear()
                .env("PATH", PATH),
        )
    }
}
