//! Three Debian hosts that have only sshd, and a laptop that reaches them from behind a NAT.
//!
//! The hosts share a segment of the lab. `host.sh` gives each machine its own files, processes and firewall.
//! `systemctl.sh` runs the service in place of systemd.

use crate::process;
use crate::{dist, guest, setup};
use anyhow::{Context, Result, ensure};
use blixard_lab::{Family, KillOnDrop, Lab, Link, Nat};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const SERVERS: [&str; 3] = ["host1", "host2", "host3"];
pub(super) const LAPTOP: &str = "laptop";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Time limit of one command or script, in the form of `timeout`.
const COMMAND_TIME_MAX: &str = "30m";

/// The running machines. All their processes end when this value is dropped, or when this program ends.
pub(super) struct Machines {
    /// The process that holds the namespaces of each machine.
    holders: BTreeMap<&'static str, KillOnDrop>,
    _lab: Lab,
    _folder: TempDir,
}

impl Machines {
    /// Starts the machines. Each has the test releases of a program in `/mnt`, and the files that `add_files` writes.
    pub(super) fn start(
        program: &Path,
        add_files: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "this task makes namespaces, which needs root"
        );
        ensure!(
            !Path::new("/etc/blixard").exists(),
            "the hosts would inherit /etc/blixard: use a machine without it"
        );
        setup::install_missing(setup::MACHINES)?;
        let folder = tempfile::Builder::new().prefix("blixard-").tempdir();
        let folder = folder.context("make a temporary folder")?;
        let files = folder.path().join("files");
        dist::write_test_releases(program, &files)?;
        add_files(&files)?;

        let mut lab = Lab::new()?;
        let internet = lab.segment(Family::V4)?;
        let home = lab.home(internet, Nat::PortDependent)?;
        let mut networks = vec![(LAPTOP, lab.host(home.inside, Link::default())?)];
        let mut names = String::new();
        for name in SERVERS {
            let network = lab.host(internet, Link::default())?;
            names += &format!("{} {name}\n", lab.ipv4(network)?);
            networks.push((name, network));
        }
        write_files(folder.path(), &names)?;

        let mut holders = BTreeMap::new();
        for (name, network) in networks {
            let unshare = lab.command(network, Path::new("unshare"));
            holders.insert(name, start_machine(unshare, name, folder.path())?);
        }
        Ok(Self {
            holders,
            _lab: lab,
            _folder: folder,
        })
    }

    /// Returns the command that runs a script in a user's home folder.
    pub(super) fn command(&self, user: &str, machine: &str, script: &str) -> Result<Command> {
        let holder = self.holders.get(machine);
        let holder = holder.with_context(|| format!("the test has no host {machine}"))?;
        let process = holder.0.id();
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={process}"));
        command.args(["--mount", "--uts", "--net"]);
        // `unshare` itself stays outside the namespace of processes that it has made.
        command.arg(format!("--pid=/proc/{process}/ns/pid_for_children"));
        command.args(["runuser", "--user", user, "--", "timeout", COMMAND_TIME_MAX]);
        command.args(["sh", "-ec", &format!("cd; {script}")]);
        command.env_clear().env("PATH", PATH);
        Ok(command)
    }

    /// Runs a line of shell, and returns its standard output.
    pub(super) fn run(&self, user: &str, machine: &str, line: &str) -> Result<String> {
        process::text(&mut self.command(user, machine, line)?)
    }

    pub(super) fn print_logs(&self) {
        for name in SERVERS {
            // A host whose node was never started has no log.
            if let Ok(log) = self.run("root", name, "tail -n 20 /run/blixard.log") {
                println!("log of {name}:\n{log}");
            }
        }
    }
}

/// Writes the files that `host.sh` expects.
fn write_files(folder: &Path, names: &str) -> Result<()> {
    fs::write(folder.join("names"), names)?;
    fs::write(folder.join("systemctl"), include_str!("systemctl.sh"))?;
    std::os::unix::fs::symlink(guest::login_packages()?, folder.join("packages"))?;
    for key in ["host-key", "user-key"] {
        let mut generate = Command::new("ssh-keygen");
        generate.args(["-q", "-t", "ed25519", "-N", "", "-f"]);
        process::output(generate.arg(folder.join(key)))?;
    }
    Ok(())
}

/// Starts `host.sh` with a command that runs `unshare` in the machine's network.
fn start_machine(mut unshare: Command, name: &str, folder: &Path) -> Result<KillOnDrop> {
    unshare.args(["--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]);
    unshare.args(["sh", "-euc", include_str!("host.sh"), name]);
    unshare.current_dir(folder).env_clear().env("PATH", PATH);
    unshare.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut unshare = KillOnDrop(unshare.spawn().context("start ip")?);

    let output = BufReader::new(unshare.0.stdout.take().expect("the output is piped"));
    let mut lines = output.lines().map_while(Result::ok);
    ensure!(
        lines.any(|line| line == "ready"),
        "{name} could not be prepared"
    );
    Ok(unshare)
}
