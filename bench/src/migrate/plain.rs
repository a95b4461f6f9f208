//! The comparator: QEMU mirrors its disk to the NBD server of another QEMU, and then migrates, both over plain TCP.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blixard_lab::{Host, KillOnDrop, Lab};
use serde_json::{Value, json};

use super::{FILL_MEMORY, Figures, MEMORY_MIB};
use xtask::guest::{self, qmp::Qmp};
use xtask::process;

/// Time after which a migration is given up, and counts with that time.
const LIMIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(2);

pub(super) struct Hosts<'a> {
    lab: &'a Lab,
    hosts: [Host; 2],
    disks: [PathBuf; 2],
    disk_mib: u32,
    accelerator: &'a str,
}

/// Returns false if the time is over first.
fn until(begun: Instant, mut holds: impl FnMut() -> Result<bool>) -> Result<bool> {
    while begun.elapsed() < LIMIT {
        if holds()? {
            return Ok(true);
        }
        std::thread::sleep(POLL);
    }
    Ok(false)
}

impl<'a> Hosts<'a> {
    pub(super) fn new(
        lab: &'a Lab,
        hosts: [Host; 2],
        folder: &Path,
        disk_mib: u32,
        accelerator: &'a str,
    ) -> Result<Self> {
        let raw = folder.join("random.raw");
        let disks = ["old.qcow2", "new.qcow2"].map(|name| folder.join(name));
        std::io::copy(
            &mut File::open("/dev/urandom")?.take(u64::from(disk_mib) << 20),
            &mut File::create(&raw)?,
        )?;
        process::output(
            Command::new("qemu-img")
                .args(["convert", "-O", "qcow2"])
                .args([&raw, &disks[0]]),
        )?;
        std::fs::remove_file(raw)?;
        Ok(Self {
            lab,
            hosts,
            disks,
            disk_mib,
            accelerator,
        })
    }

    fn start(&self, side: usize) -> Result<(KillOnDrop, Qmp)> {
        let disk = self.disks[side].display();
        let socket = self.disks[side].with_extension("qmp");
        let mut qemu = self
            .lab
            .command(self.hosts[side], "qemu-system-x86_64".as_ref());
        qemu.args("-M q35 -nodefaults -no-reboot -display none -serial stdio".split(' '));
        qemu.args([
            "-accel",
            self.accelerator,
            "-cpu",
            if self.accelerator == "kvm" {
                "host"
            } else {
                "EPYC"
            },
        ]);
        qemu.args([
            "-m",
            &MEMORY_MIB.to_string(),
            "-append",
            "console=ttyS0 quiet",
            "-device",
            "virtio-blk-pci,drive=disk",
        ]);
        qemu.arg("-kernel")
            .arg(guest::folder().join(guest::KERNEL))
            .arg("-initrd")
            .arg(guest::folder().join(guest::LOGIN_INITRD));
        qemu.args([
            "-blockdev",
            &format!("qcow2,node-name=disk,file.driver=file,file.filename={disk}"),
        ]);
        qemu.args([
            "-qmp",
            &format!("unix:{},server=on,wait=off", socket.display()),
        ]);
        qemu.args(
            (side == 1)
                .then_some(["-incoming", "defer"])
                .into_iter()
                .flatten(),
        );
        let child = KillOnDrop(
            qemu.stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?,
        );
        let mut monitor = None;
        until(Instant::now(), || {
            monitor = Qmp::connect(&socket).ok();
            Ok(monitor.is_some())
        })?;
        Ok((child, monitor.context("QEMU has not started")?))
    }

    /// Boots a guest, lets it run a script, and migrates it.
    pub(super) fn migrate(&self, script: &str) -> Result<Figures> {
        let (mut source, mut old) = self.start(0)?;
        let mut lines =
            BufReader::new(source.0.stdout.take().context("open the console")?).split(b'\n');
        let mut sees = |text: &str| {
            lines.any(|line| line.is_ok_and(|line| String::from_utf8_lossy(&line).contains(text)))
        };
        ensure!(sees(guest::READY), "the guest of plain QEMU has not booted");
        writeln!(
            source.0.stdin.as_ref().context("open the console")?,
            "{FILL_MEMORY}\n{script}\necho fil''led"
        )?;
        ensure!(sees("filled"), "the guest of plain QEMU has ended");
        let size = format!("{}M", self.disk_mib);
        process::output(
            Command::new("qemu-img")
                .args(["create", "-f", "qcow2"])
                .arg(&self.disks[1])
                .arg(size),
        )?;
        rustix::fs::sync();

        let begun = Instant::now();
        let host = self.lab.ipv4(self.hosts[1])?.to_string();
        let (_target, mut new) = self.start(1)?;
        let uri = json!({ "uri": format!("tcp:{host}:4444") });
        let server = json!({ "type": "inet", "host": host, "port": "10809" });
        new.call(
            "nbd-server-start",
            json!({ "addr": { "type": "inet", "data": { "host": host, "port": "10809" } } }),
        )?;
        new.call(
            "block-export-add",
            json!({ "type": "nbd", "id": "disk", "node-name": "disk", "writable": true }),
        )?;
        new.call("migrate-incoming", uri.clone())?;
        old.call(
            "blockdev-add",
            json!({ "driver": "nbd", "node-name": "new", "server": server, "export": "disk" }),
        )?;
        old.call(
            "blockdev-mirror",
            json!({ "job-id": "mirror", "device": "disk", "target": "new", "sync": "full" }),
        )?;
        if !until(begun, || {
            Ok(old.execute("query-block-jobs")?[0]["ready"] == true)
        })? {
            return Ok((LIMIT, None));
        }
        old.call(
            "migrate-set-capabilities",
            json!({ "capabilities": [{ "capability": "pause-before-switchover", "state": true }] }),
        )?;
        old.call(
            "migrate-set-parameters",
            json!({ "max-bandwidth": 1_u64 << 40 }),
        )?;
        old.call("migrate", uri)?;
        if !until(begun, || {
            Ok(old.execute("query-migrate")?["status"] == "pre-switchover")
        })? {
            return Ok((LIMIT, None));
        }
        let paused = Instant::now();
        old.call("block-job-cancel", json!({ "device": "mirror" }))?;
        until(paused, || {
            Ok(old.execute("query-block-jobs")? == Value::Array(Vec::new()))
        })?;
        old.call("migrate-continue", json!({ "state": "pre-switchover" }))?;
        ensure!(
            until(paused, || Ok(
                new.execute("query-status")?["running"] == true
            ))?,
            "plain QEMU has not resumed its guest"
        );
        Ok((begun.elapsed(), Some(paused.elapsed().as_millis() as u64)))
    }
}
