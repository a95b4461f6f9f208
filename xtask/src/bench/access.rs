//! Measures access to a Debian guest through a node that does not run it, compared with OpenSSH to a published port of
//! the same guest.

use super::Request;
use super::samples::{Goal, Results, Samples};
use crate::{access, guest, process};
use anyhow::{Context, Result};
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::Instant;

const FILE_MIB: usize = 32;
const KEYSTROKES: usize = 200;

pub(super) fn run(request: &Request) -> Result<Results> {
    let mut cluster = access::start_cluster(request.binary, &guest::cloud::image()?, request.interrupt)?;
    let (port, file, key) = (cluster.free_port()?, cluster.dir().join("file"), cluster.dir().join("key"));
    std::fs::write(&file, vec![7; FILE_MIB << 20])?;
    process::output(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&key))?;
    let (publish, public) = (format!("127.0.0.1:{port}:22"), format!("{}.pub", key.display()));
    let create = ["run", "debian", "--node", "2", "--memory", "1G", "--publish", &publish, "--ssh-key", &public];
    process::output(&mut cluster.command_to(1, &[&create[..], &["--", "cloud-init", "status", "--wait"]].concat()))?;
    let plain = |program: &str| {
        let mut command = Command::new(program);
        command.args(["-F", "/dev/null", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]);
        command.arg(format!("-oPort={port}")).arg("-i").arg(&key);
        command
    };
    let [mut key_own, mut key_plain, mut list] =
        ["keystroke, `vm exec`", "keystroke, ssh", "`vm list`"].map(|what| Samples::of(what, "ms"));
    let [mut copy_own, mut copy_plain] = ["`vm cp`", "scp"].map(|what| Samples::of(what, "MiB/s"));
    for _ in 0..request.runs {
        request.interrupt.check()?;
        key_own.add(keystroke_ms(&mut cluster.command_to(1, &["vm", "exec", "debian", "--", "cat"]))?);
        key_plain.add(keystroke_ms(plain("ssh").args(["debian@127.0.0.1", "cat"]))?);
        copy_own
            .add(FILE_MIB as f64 / seconds(cluster.command_to(1, &["vm", "cp"]).arg(&file).arg("debian:/tmp/own"))?);
        copy_plain.add(FILE_MIB as f64 / seconds(plain("scp").arg(&file).arg("debian@127.0.0.1:/tmp/plain"))?);
        list.add(1000.0 * seconds(&mut cluster.command_to(1, &["vm", "list"]))?);
    }
    process::output(&mut cluster.command_to(1, &["vm", "delete", "debian"]))?;
    cluster.shut_down()?;
    let goals = [
        Goal::at_least("`vm cp` compared with scp", copy_own.ratio(&copy_plain), 1.0),
        Goal::at_most("`vm list`, median", list.median(), 50.0),
    ];
    Ok(Results {
        all: vec![key_own, key_plain, copy_own, copy_plain, list],
        goals: goals.into_iter().flatten().collect(),
    })
}

fn seconds(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    process::output(command)?;
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the median time in which `cat` in the guest returns one byte.
fn keystroke_ms(cat: &mut Command) -> Result<f64> {
    let mut child = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let (mut input, mut output) = child.stdin.take().zip(child.stdout.take()).expect("both were piped just now");
    let mut times = Samples::of("keystroke", "ms");
    for _ in 0..KEYSTROKES {
        let started = Instant::now();
        input.write_all(b"a").and_then(|()| output.read_exact(&mut [0])).context("echo a byte in the guest")?;
        times.add(started.elapsed().as_secs_f64() * 1000.0);
    }
    drop(input);
    child.wait()?;
    times.median().context("no keystroke was measured")
}
