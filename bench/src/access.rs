//! Measures access to a guest through a node that does not run it, compared with OpenSSH to a published port of the same
//! guest. Also measures `vm list`, on loopback and to a distant node.

use super::Request;
use super::latency::{self, LatencyRows};
use super::samples::{Goal, Results, Samples};
use anyhow::Result;
use blixard_lab::{Family, Lab, Link};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xtask::cluster::{Cluster, JoinMode};
use xtask::{guest, process};

const FILE_MIB: usize = 32;
const KEYSTROKE_EVERY: Duration = Duration::from_millis(50);
/// Round trip to the distant node.
const ROUND_TRIP: Duration = Duration::from_millis(400);
const PORT: u16 = 7001;

/// OpenSSH with a key of its own, to a published port.
pub(super) struct PlainSsh {
    pub(super) port: u16,
    key: String,
    public_key: String,
    publish: String,
}

impl PlainSsh {
    pub(super) fn new(cluster: &mut Cluster) -> Result<Self> {
        let port = cluster.free_port()?;
        let key = cluster.dir().join("key").display().to_string();
        process::output(
            Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]),
        )?;
        Ok(Self {
            port,
            public_key: format!("{key}.pub"),
            key,
            publish: format!("127.0.0.1:{port}:22"),
        })
    }

    /// Returns the flags that a vm needs for it.
    pub(super) fn flags(&self) -> [&str; 4] {
        ["--publish", &self.publish, "--ssh-key", &self.public_key]
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.args([
            "-F",
            "/dev/null",
            "-oStrictHostKeyChecking=no",
            "-oUserKnownHostsFile=/dev/null",
        ]);
        command
            .arg(format!("-oPort={}", self.port))
            .args(["-i", &self.key])
            .stdin(Stdio::null());
        command
    }

    /// Returns a server on loopback that accepts only this key. The key is also its own.
    pub(super) fn server(&self, sshd: &std::path::Path) -> Command {
        let mut command = Command::new(sshd);
        command.args([
            "-D",
            "-f",
            "/dev/null",
            "-h",
            &self.key,
            "-oStrictModes=no",
            "-oPidFile=none",
        ]);
        command.args([
            "-oAuthenticationMethods=publickey",
            &format!("-oAuthorizedKeysFile={}", self.public_key),
        ]);
        command
            .arg(format!("-oListenAddress=127.0.0.1:{}", self.port))
            .stdin(Stdio::null());
        command
    }

    /// Returns the command line of `ssh`, for rsync.
    pub(super) fn shell(&self) -> String {
        process::shown(&self.command("ssh"))
    }

    /// Returns a command that runs a program in the guest.
    pub(super) fn exec(&self, program: &str) -> Command {
        let mut command = self.command("ssh");
        command.args(["root@127.0.0.1", program]);
        command
    }
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.start(2, &JoinMode::Peer(1))?;
    cluster.wait_for("node 2", |cluster| cluster.ask(2, &["cluster", "status"]))?;
    cluster.import_guest(2, "tiny", guest::LOGIN_INITRD)?;
    let ssh = PlainSsh::new(&mut cluster)?;
    let file = cluster.dir().join("file");
    std::fs::write(&file, vec![7; FILE_MIB << 20])?;
    cluster.ask(
        1,
        &[
            &["run", "tiny", "--node", "2"],
            &ssh.flags()[..],
            &["--", "true"],
        ]
        .concat(),
    )?;
    let mut all = Vec::new();
    let own_cat = cluster.command_to(1, &["vm", "exec", "tiny", "--", "cat"]);
    for (what, mut cat) in [("`vm exec`", own_cat), ("ssh", ssh.exec("cat"))] {
        request.interrupt.check()?;
        let mut times = LatencyRows::of(&format!("keystroke, {what}"));
        times.add(latency::of_echo(
            &mut cat,
            KEYSTROKE_EVERY,
            request.paced_time,
        )?)?;
        all.extend(times.into_rows());
    }
    let mut list = Samples::of("`vm list`", "ms");
    let [mut copy_own, mut copy_plain] = ["`vm cp`", "scp"].map(|what| Samples::of(what, "MiB/s"));
    for _ in 0..request.runs {
        request.interrupt.check()?;
        copy_own.add(
            FILE_MIB as f64
                / seconds(
                    cluster
                        .command_to(1, &["vm", "cp"])
                        .arg(&file)
                        .arg("tiny:/tmp/own"),
                )?,
        );
        copy_plain.add(
            FILE_MIB as f64
                / seconds(
                    ssh.command("scp")
                        .arg(&file)
                        .arg("root@127.0.0.1:/tmp/plain"),
                )?,
        );
        list.add(1000.0 * seconds(&mut cluster.command_to(1, &["vm", "list"]))?);
    }
    cluster.ask(1, &["vm", "delete", "tiny"])?;
    cluster.shut_down()?;
    let distant = distant_list(request)?;
    let goals = [
        Goal::at_least(
            "`vm cp` compared with scp",
            copy_own.ratio(&copy_plain),
            1.0,
        ),
        Goal::at_most("`vm list`, median", list.median(), 50.0),
        Goal::at_most(
            "`vm list` to a distant node, whole round trips",
            distant.median().map(f64::round),
            2.0,
        ),
    ];
    all.extend([copy_own, copy_plain, list, distant]);
    Ok(Results {
        all,
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Measures how much longer `vm list` takes on a distant host than on the node's own.
fn distant_list(request: &Request) -> Result<Samples> {
    let mut lab = Lab::new()?;
    let internet = lab.segment(Family::V4)?;
    let server = lab.host(internet, Link::default())?;
    let laptop = lab.host(
        internet,
        Link {
            delay: ROUND_TRIP / 2,
            ..Link::default()
        },
    )?;
    let lab = Arc::new(lab);
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    cluster.assign_host(1, &lab, server, PORT)?;
    // Number 2 is only a host for commands.
    cluster.assign_host(2, &lab, laptop, PORT)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    let registry = cluster.registry(1);
    let list = |host| {
        seconds(
            cluster
                .command_to(host, &["vm", "list"])
                .env("BLIXARD_NODE_ADDR", &registry),
        )
    };
    // The first packet waits for ARP.
    list(2)?;
    let mut round_trips = Samples::of("`vm list` to a distant node", "round trips");
    for _ in 0..request.runs {
        round_trips.add((list(2)? - list(1)?) / ROUND_TRIP.as_secs_f64());
    }
    cluster.shut_down()?;
    Ok(round_trips)
}

fn seconds(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    process::output(command)?;
    Ok(started.elapsed().as_secs_f64())
}
