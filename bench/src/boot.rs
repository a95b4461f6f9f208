//! Measures the time from `vm create` to the guest's ready line, compared with the same QEMU without a cluster.
//!
//! The bare run uses the same arguments with which the node started QEMU, with two changes. The console goes to
//! standard output instead of the guard's socket, and file paths replace the descriptors that the guard passes. The
//! node has the image before the first run, so nothing is fetched.

use super::Request;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode, TIMEOUT};
use xtask::{guest, process};

const IMAGE: &str = "tiny";
pub(super) const VM: &str = "probe";
/// Flags for a network that the bare run can have too. The private one needs a node's router.
pub(super) const USER_NETWORK: [&str; 2] = ["--net", "user"];
/// Longest time that a cluster may add to the boot of QEMU itself, in milliseconds.
const GOAL_MS: f64 = 100.0;
/// Guard's sockets in QEMU's arguments, and their replacements in the bare run.
const CHARDEVS: &[(&str, &str)] = &[
    ("id=monitor0", "null,id=monitor0"),
    ("id=serial0", "stdio,id=serial0,signal=off"),
    ("id=monitor1", "null,id=monitor1"),
    ("id=monitor2", "null,id=monitor2"),
    ("id=events0", "null,id=events0"),
    ("id=agent0", "null,id=agent0"),
];
/// Prefixes of descriptors in QEMU's arguments: for a file that QEMU opens again, and for the file of a disk.
const DESCRIPTORS: [&str; 2] = ["/proc/self/fd/", "/dev/fdset/"];
/// Option that passes a descriptor to QEMU. The set has the same number as the descriptor.
const ADD_FD: &str = "-add-fd";
/// File that is deleted with the vm, so it is copied.
pub(super) const SEED: &str = "seed.img";
/// File with the guest's writes to its image. The bare run gets an empty one, so that it is a first boot too.
const DISK: &str = "disk.qcow2";
/// File with the guard's instructions. It lists the passed files in the order of their descriptors.
const PLAN: &str = "plan.json";
const FIRST_FILE_FD: usize = 100;
const POLL: Duration = Duration::from_millis(50);

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut created = Samples::of("`vm create` returns", "ms");
    let mut ready = Samples::of("guest ready after `vm create`", "ms");
    let mut bare = Samples::of("guest ready with bare QEMU", "ms");
    let mut over = Samples::of("`vm create` compared with bare QEMU", "ms");
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    cluster.import_guest(1, IMAGE, guest::INITRD)?;
    for run in 1..=request.runs {
        let started = Instant::now();
        let elapsed_ms = || started.elapsed().as_secs_f64() * 1000.0;
        let create = ["vm", "create", VM, "--image", IMAGE, "--memory", "256M"];
        cluster.ask(1, &[&create[..], &USER_NETWORK].concat())?;
        let created_ms = elapsed_ms();
        let logs = cluster.command_to(1, &["vm", "logs", "-f", VM]);
        OutputReader::start(logs)?.wait_for_ready(request)?;
        let ready_ms = elapsed_ms();
        let words = Qemu::of(&cluster)?;
        cluster.ask(1, &["vm", "delete", VM])?;

        let started = Instant::now();
        OutputReader::start(words.command())?.wait_for_ready(request)?;
        let bare_ms = started.elapsed().as_secs_f64() * 1000.0;
        println!(
            "bench: run {run}: running after {created_ms:.0} ms, ready after {ready_ms:.0} ms; bare QEMU {bare_ms:.0} ms"
        );
        created.add(created_ms);
        ready.add(ready_ms);
        bare.add(bare_ms);
        over.add(ready_ms - bare_ms);
    }
    cluster.shut_down()?;
    let goals = Goal::at_most("extra time of `vm create`, median", over.median(), GOAL_MS)
        .into_iter()
        .collect();
    Ok(Results {
        all: vec![created, ready, bare, over],
        goals,
    })
}

/// Arguments with which a node runs QEMU.
pub(super) struct Qemu {
    words: Vec<String>,
}

impl Qemu {
    /// Reads the arguments from the vm's process, and replaces the files that are deleted with the vm.
    pub(super) fn of(cluster: &Cluster) -> Result<Self> {
        let view = cluster.ask_json(1, &["vm", "status", VM])?;
        let pid = cluster::unsigned(&view, "/live/pid")?;
        let line = fs::read(format!("/proc/{pid}/cmdline")).context("read QEMU's command line")?;
        let line = String::from_utf8(line).context("read QEMU's command line")?;
        let folder = cluster
            .data_dir(1)
            .join("vms")
            .join(cluster::text(&view, "/id")?);
        let plan = fs::read(folder.join(PLAN)).context("read the guard's plan")?;
        let plan = serde_json::from_slice(&plan).context("read the guard's plan")?;
        let files = passed_files(&plan).context("the guard's plan has an unknown format")?;

        let mut paths = Vec::new();
        for file in files {
            let own = cluster.dir().join(&file);
            if file == Path::new(SEED) {
                fs::copy(folder.join(SEED), &own).context("copy the seed")?;
                paths.push(own);
            } else if file == Path::new(DISK) {
                create_overlay(&own, cluster::unsigned(&view, "/disk_mib")?)?;
                paths.push(own);
            } else {
                paths.push(folder.join(file));
            }
        }
        Ok(Self {
            words: bare_arguments(line.split_terminator('\0'), &paths)?,
        })
    }

    /// Returns the value of an option, or an empty text.
    pub(super) fn option(&self, name: &str) -> &str {
        self.words
            .windows(2)
            .find(|pair| pair[0] == name)
            .map_or("", |pair| &pair[1])
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]);
        command
    }
}

/// Creates an empty disk with the options of a node. QEMU's arguments name its backing file.
fn create_overlay(path: &Path, size_mib: u64) -> Result<()> {
    let mut create = Command::new("qemu-img");
    create.args(["create", "-f", "qcow2", "-o", "extended_l2=on"]);
    process::output(create.arg(path).arg(format!("{size_mib}M"))).map(drop)
}

/// Returns the files that the guard passes to QEMU.
fn passed_files(plan: &Value) -> Option<Vec<PathBuf>> {
    plan["files"]
        .as_array()?
        .iter()
        .map(|file| Some(PathBuf::from(file["path"].as_str()?)))
        .collect()
}

/// Rewrites QEMU's arguments: the console goes to standard output, and paths replace descriptors.
fn bare_arguments<'a>(
    words: impl Iterator<Item = &'a str>,
    files: &[PathBuf],
) -> Result<Vec<String>> {
    let mut replaced = 0;
    let mut arguments: Vec<String> = Vec::new();
    for word in words {
        if arguments.last().is_some_and(|last| last == ADD_FD) {
            arguments.pop();
            continue;
        }
        let chardev = CHARDEVS
            .iter()
            .find(|(id, _)| word.starts_with("socket,") && word.contains(id));
        replaced += usize::from(chardev.is_some());
        let mut word = chardev.map_or(word, |(_, new)| new).to_owned();
        for (number, file) in (FIRST_FILE_FD..).zip(files) {
            for descriptor in DESCRIPTORS {
                word = word.replace(
                    &format!("{descriptor}{number}"),
                    &file.display().to_string(),
                );
            }
        }
        arguments.push(word);
    }
    ensure!(
        replaced == CHARDEVS.len() && !arguments.is_empty(),
        "QEMU's command line has an unknown format: {arguments:?}"
    );
    Ok(arguments)
}

/// A program whose output is read until the guest is ready. It is killed when this is dropped.
pub(super) struct OutputReader {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl OutputReader {
    pub(super) fn start(mut command: Command) -> Result<Self> {
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command
            .spawn()
            .with_context(|| format!("start {:?}", command.get_program()))?;
        let stdout = child.stdout.take().expect("stdout was piped just now");
        let (send, lines) = mpsc::channel();
        thread::spawn(move || {
            let mut reader = BufReader::new(stdout);
            let mut line = Vec::new();
            // This loop ends when the output ends or the receiver is dropped.
            while reader
                .read_until(b'\n', &mut line)
                .is_ok_and(|count| count > 0)
            {
                if send
                    .send(String::from_utf8_lossy(&line).trim().to_owned())
                    .is_err()
                {
                    return;
                }
                line.clear();
            }
        });
        Ok(Self { child, lines })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Reads the output until the guest is ready.
    pub(super) fn wait_for_ready(mut self, request: &Request) -> Result<()> {
        self.wait_for("the guest's ready line", request, |line| {
            line == guest::READY
        })
    }

    /// Reads the output until `is_it` returns true for a line.
    pub(super) fn wait_for(
        &mut self,
        what: &str,
        request: &Request,
        is_it: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let mut seen = Vec::new();
        loop {
            match self.lines.recv_timeout(POLL) {
                Ok(line) if is_it(&line) => return Ok(()),
                Ok(line) => seen.push(line),
                Err(RecvTimeoutError::Timeout) => request.interrupt.check()?,
                Err(RecvTimeoutError::Disconnected) => {
                    let mut errors = String::new();
                    let stderr = self.child.stderr.as_mut().expect("stderr was piped");
                    stderr
                        .take(4096)
                        .read_to_string(&mut errors)
                        .context("read the error output")?;
                    bail!(
                        "the output ended before {what}: {}\n{}",
                        errors.trim(),
                        seen.join("\n")
                    );
                }
            }
            ensure!(
                Instant::now() < deadline,
                "timeout after {TIMEOUT:?} while waiting for {what}:\n{}",
                seen.join("\n")
            );
        }
    }
}

impl Drop for OutputReader {
    fn drop(&mut self) {
        // This fails when the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_descriptors_and_sockets_of_the_guard_are_replaced() {
        let line = "qemu -m 256M -kernel /proc/self/fd/100 -add-fd fd=101,set=101 -blockdev {/dev/fdset/101} -chardev socket,id=monitor0,fd=0 -chardev socket,id=serial0,fd=1 -chardev socket,id=monitor1,fd=102 -chardev socket,id=agent0,fd=103 -chardev socket,id=monitor2,fd=104 -chardev socket,id=events0,fd=105";
        let files = ["/vmlinuz".into(), "/seed".into()];
        let words = bare_arguments(line.split(' '), &files).unwrap().join(" ");
        let expected = "qemu -m 256M -kernel /vmlinuz -blockdev {/seed} -chardev null,id=monitor0 -chardev stdio,id=serial0,signal=off -chardev null,id=monitor1 -chardev null,id=agent0 -chardev null,id=monitor2 -chardev null,id=events0";
        assert_eq!(words, expected);
        assert!(bare_arguments("qemu -serial stdio".split(' '), &[]).is_err());
        assert!(bare_arguments(std::iter::empty(), &[]).is_err());
    }
}
