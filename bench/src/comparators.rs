//! Other ways to send a file from one host to many, for the `swarm` benchmark: rsync, HTTP and BitTorrent.
//!
//! Each runs once, on the same hosts and links, with all receivers at the same time. Each must deliver an identical
//! file.

use super::swarm::{FORMATION, POLL, Swarm};
use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use xtask::process;

const RSYNC_PORT: u16 = 873;
const HTTP_PORT: u16 = 8080;
const TRACKER_PORT: u16 = 6969;
/// Port of all BitTorrent peers.
const PEER_PORT: u16 = 6881;
/// Time for which a BitTorrent peer continues to serve the complete file, in minutes. It is longer than any benchmark.
const SEED_TIME: &str = "--seed-time=100000";

fn spawn(mut command: Command) -> Result<KillOnDrop> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
        .spawn()
        .map(KillOnDrop)
        .with_context(|| format!("start `{}`", process::shown(&command)))
}

/// Finds the programs with these names. When one is missing, prints that and returns `None`.
fn programs<const N: usize>(names: [&str; N]) -> Option<[PathBuf; N]> {
    let found: Vec<PathBuf> = names
        .iter()
        .filter_map(|name| process::find(name))
        .collect();
    if found.len() < N {
        println!(
            "bench: not all of {} are on the PATH: measured without",
            names.join(", ")
        );
    }
    found.try_into().ok()
}

/// Way in which a client reports that it has the whole file.
#[derive(Clone, Copy)]
enum Completion {
    /// The client's process ends.
    ProcessEnd,
    /// The client creates an empty file, named like the copy with `.done` appended, and continues to serve the other
    /// receivers.
    MarkerFile,
}

impl Swarm<'_> {
    /// Measures rsync to all receivers, if it is installed.
    pub(super) fn rsync(&self, file: &Path, timeout: Duration) -> Result<Option<Duration>> {
        let Some([rsync]) = programs(["rsync"]) else {
            return Ok(None);
        };
        let dir = self.dir.path();
        let config = dir.join("rsyncd.conf");
        let text = format!(
            "use chroot = no\nuid = root\ngid = root\n[bulk]\npath = {}\n",
            dir.display()
        );
        fs::write(&config, text).context("write the configuration of rsync")?;
        let address = self.address(1, RSYNC_PORT)?.ip().to_string();
        let mut daemon = self.command(1, &rsync);
        daemon
            .args(["--daemon", "--no-detach", "--address", &address, "--config"])
            .arg(&config);
        let _daemon = self.serve(daemon, RSYNC_PORT)?;
        let get = |host: usize, copy: &Path| {
            let mut command = self.command(host, &rsync);
            command
                .args([
                    "--whole-file",
                    &format!("rsync://{address}/bulk/{}", name(file)),
                ])
                .arg(copy);
            command
        };
        self.receive(file, get, Completion::ProcessEnd, timeout)
            .map(Some)
    }

    /// Measures plain HTTP to all receivers, if nginx and curl are installed.
    pub(super) fn http(&self, file: &Path, timeout: Duration) -> Result<Option<Duration>> {
        let Some([nginx, curl]) = programs(["nginx", "curl"]) else {
            return Ok(None);
        };
        let dir = self.dir.path();
        let config = dir.join("nginx.conf");
        let address = self.address(1, HTTP_PORT)?;
        let text = format!(
            "user root;\ndaemon off;\nmaster_process off;\npid {0}/nginx.pid;\nerror_log stderr;\nevents {{}}\nhttp {{ access_log off; sendfile \
             on; server {{ listen {address}; root {0}; }} }}\n",
            dir.display()
        );
        fs::write(&config, text).context("write the configuration of nginx")?;
        let mut daemon = self.command(1, &nginx);
        daemon.args(["-e", "stderr", "-c"]).arg(&config);
        let _daemon = self.serve(daemon, HTTP_PORT)?;
        let get = |host: usize, copy: &Path| {
            let mut command = self.command(host, &curl);
            let url = format!("http://{address}/{}", name(file));
            command
                .args(["--silent", "--fail", &url, "--output"])
                .arg(copy);
            command
        };
        self.receive(file, get, Completion::ProcessEnd, timeout)
            .map(Some)
    }

    /// Measures BitTorrent to all receivers, if aria2, opentracker and mktorrent are installed. Receivers with the
    /// complete file serve it until all others have it.
    pub(super) fn bittorrent(&self, file: &Path, timeout: Duration) -> Result<Option<Duration>> {
        let Some([aria2, opentracker, mktorrent]) =
            programs(["aria2c", "opentracker", "mktorrent"])
        else {
            return Ok(None);
        };
        let dir = self.dir.path();
        let torrent = dir.join("bulk.torrent");
        let hook = dir.join("mark.sh");
        let tracker = self.address(1, TRACKER_PORT)?;
        let announce = format!("http://{tracker}/announce");
        process::output(
            Command::new(mktorrent)
                .args(["-a", &announce, "-o"])
                .arg(&torrent)
                .arg(file),
        )?;
        fs::write(&hook, "#!/bin/sh\n: > \"$3.done\"\n")
            .context("write the script that creates the marker file")?;
        process::output(Command::new("chmod").arg("755").arg(&hook))?;

        // Debian's opentracker only serves listed torrents, and changes to its own folder and to an unprivileged user.
        let shown = process::text(Command::new(&aria2).arg("--show-files").arg(&torrent))?;
        let hash = shown
            .lines()
            .find_map(|line| line.strip_prefix("Info Hash: "))
            .context("find the torrent's hash")?;
        let folder = dir.join("tracker");
        fs::create_dir(&folder).context("make a folder for the tracker")?;
        fs::write(folder.join("torrents"), format!("{hash}\n"))
            .context("write the tracker's list")?;
        let mut daemon = self.command(1, &opentracker);
        let address = tracker.ip().to_string();
        let port = TRACKER_PORT.to_string();
        daemon
            .args([
                "-i", &address, "-p", &port, "-P", &port, "-w", "torrents", "-d",
            ])
            .arg(&folder);
        daemon.stderr(Stdio::null());
        let _tracker = self.serve(daemon, TRACKER_PORT)?;
        let peer = |host: usize, copy: &Path| {
            let mut command = self.command(host, &aria2);
            command.args([
                "--no-conf",
                "--quiet",
                "--enable-dht=false",
                "--disable-ipv6",
                "--file-allocation=none",
            ]);
            command.args([
                &format!("--listen-port={PEER_PORT}"),
                "--seed-ratio=0",
                SEED_TIME,
            ]);
            command.arg("--on-bt-download-complete").arg(&hook);
            command
                .arg("--dir")
                .arg(copy.parent().unwrap_or(copy))
                .arg("--index-out")
                .arg(format!("1={}", name(copy)));
            command.arg(&torrent);
            command
        };
        let mut source = peer(1, file);
        source.arg("--check-integrity=true");
        let _source = self.serve(source, PEER_PORT)?;
        self.receive(file, peer, Completion::MarkerFile, timeout)
            .map(Some)
    }

    /// Starts a server on the first host, and waits until the other hosts can reach it.
    fn serve(&self, daemon: Command, port: u16) -> Result<KillOnDrop> {
        let daemon = spawn(daemon)?;
        self.wait("the comparator's server", FORMATION, |swarm| {
            let address = swarm.address(1, port)?;
            let probe = format!("exec 3<>/dev/tcp/{}/{}", address.ip(), address.port());
            process::output(swarm.command(2, Path::new("bash")).args(["-c", &probe])).map(drop)
        })?;
        Ok(daemon)
    }

    /// Runs a client on every host except the first, all at once. Returns the time of the slowest one.
    fn receive(
        &self,
        file: &Path,
        client: impl Fn(usize, &Path) -> Command,
        completion: Completion,
        timeout: Duration,
    ) -> Result<Duration> {
        let copies: Vec<PathBuf> = (2..=self.receivers + 1)
            .map(|host| self.dir.path().join(format!("copy-{host}")))
            .collect();
        let started = Instant::now();
        let mut clients = copies
            .iter()
            .zip(2..)
            .map(|(copy, host)| spawn(client(host, copy)))
            .collect::<Result<Vec<KillOnDrop>>>()?;
        for (client, copy) in clients.iter_mut().zip(&copies) {
            let mark = copy.with_extension("done");
            loop {
                let status = client.0.try_wait().context("check a comparator's client")?;
                match (completion, status) {
                    (Completion::ProcessEnd, Some(status)) if status.success() => break,
                    (Completion::MarkerFile, None) if mark.exists() => break,
                    (_, Some(status)) => anyhow::bail!("a comparator's client ended with {status}"),
                    (_, None) => {}
                }
                self.interrupt.check()?;
                ensure!(
                    started.elapsed() < timeout,
                    "a comparator took longer than {timeout:?}"
                );
                std::thread::sleep(POLL / 10);
            }
        }
        let took = started.elapsed();
        drop(clients);
        for copy in &copies {
            process::output(Command::new("cmp").arg("--silent").arg(file).arg(copy))
                .context("compare a comparator's copy with the original")?;
            fs::remove_file(copy).context("remove a copy")?;
        }
        Ok(took)
    }
}

fn name(file: &Path) -> std::borrow::Cow<'_, str> {
    file.file_name().unwrap_or_default().to_string_lossy()
}
