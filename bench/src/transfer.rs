//! Measures how fast a node fetches an image from one, two and three holders.
//!
//! The cluster is set to keep one more copy, and the time ends when it knows that the node has the image. So the time
//! includes the scheduler, the transfer, the verification of every byte, and the report. All nodes share the disk and
//! the processors of this machine.
//!
//! For a second image, the send rate of each holder is limited, as if the holders were separate hosts. Only that shows
//! the gain from three holders, because without limits they compete for the processors.
//!
//! The peer is a download that does the same work (`https.rs`). The benchmark also measures a bare stream of the same
//! transport, which does not verify or store anything, rsync from a daemon on loopback, which does not encrypt, and
//! rsync over ssh. An import is compared with `cp` and `sync`.

use super::Request;
use super::access::PlainSsh;
use super::https::Https;
use super::idle::usages;
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, bail, ensure};
use blixard_lab::KillOnDrop;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use xtask::cluster::{self, Cluster, JoinMode, TIMEOUT};
use xtask::process;

pub(super) const IMAGE: &str = "bulk";
const IMAGE_MIB: u32 = 1024;
pub(super) const IMAGE_FILE: &str = "bulk.raw";
const COPY_FILE: &str = "bulk.copy";
const SSH_COPY_FILE: &str = "bulk.ssh";
const NODES: u64 = 4;
/// Lowest allowed speed from one holder, as a fraction of the bare stream's speed.
const GOAL_FRACTION: f64 = 0.9;
const LIMITED: &str = "limited";
const LIMITED_MIB: u32 = 256;
/// Send limit of each holder for the second image, in MiB per second. Three times this rate is well below the speed of
/// a single holder.
const LIMIT_MIB: u32 = 30;
/// Lowest allowed speed from three limited holders, as a multiple of the speed from one.
const GOAL_GAIN: f64 = 2.5;
/// Interval between two checks whether a daemon answers.
const POLL: Duration = Duration::from_millis(20);
/// Interval between two checks of the copies. Each starts a command, which takes processor time from the transfer.
const COPIES_POLL: Duration = Duration::from_millis(200);

pub(super) fn run(request: &Request) -> Result<Results> {
    let rsync = process::find("rsync");
    if rsync.is_none() {
        println!("bench: rsync is not on the PATH: measured without it");
    }
    let [
        mut import,
        mut one,
        mut two,
        mut three,
        mut bare,
        mut copied,
        mut limited_one,
        mut limited_three,
    ] = [
        "import into node 1",
        "fetch from one source",
        "fetch from two sources",
        "fetch from three sources",
        "a bare stream",
        "rsync over loopback",
        "fetch from one limited source",
        "fetch from three limited sources",
    ]
    .map(|what| Samples::of(what, "MiB/s"));
    let sshd = process::find("sshd");
    if sshd.is_none() {
        println!("bench: sshd is not on the PATH: measured without rsync over ssh");
    }
    let [mut plain, mut over_ssh] =
        ["cp and sync", "rsync over ssh"].map(|what| Samples::of(what, "MiB/s"));
    let mut cpu = Samples::of(
        "processor time of all nodes for the fetch from one source",
        "s/GiB",
    );
    let https = Https::find();
    if https.is_none() {
        println!(
            "bench: not all of nginx, curl, b3sum and openssl are on the PATH: measured without"
        );
    }
    let mut download = Samples::of("nginx and curl with TLS, b3sum and sync", "MiB/s");
    let mut download_cpu = Samples::of("processor time of that download", "s/GiB");
    for run in 1..=request.runs {
        let mut cluster = Cluster::new(request.binary, request.interrupt)?;
        cluster.set("BLIXARD_CLUSTER_COPIES", "1");
        cluster.set("BLIXARD_HYPERVISOR", "fake");
        cluster.start(1, &JoinMode::NewCluster)?;
        for node in 2..=NODES {
            cluster.start(node, &JoinMode::Peer(1))?;
        }
        cluster.wait_for_voters(1, 3, 3)?;
        let file = cluster.dir().join(IMAGE_FILE);
        write_disk(&file, run, IMAGE_MIB).with_context(|| format!("write {}", file.display()))?;
        let rate_of = |mib: u32, since: Instant| f64::from(mib) / since.elapsed().as_secs_f64();
        let rate = |since: Instant| rate_of(IMAGE_MIB, since);

        // The file is in the page cache and on the disk for both.
        File::open(&file)?.sync_all()?;
        plain.add(with_cp(&file).map(|time| f64::from(IMAGE_MIB) / time.as_secs_f64())?);
        let started = Instant::now();
        cluster.ask(
            1,
            &[
                "image",
                "import",
                "--name",
                IMAGE,
                &file.display().to_string(),
            ],
        )?;
        import.add(rate(started));
        bare.add(request.driver.stream(IMAGE_MIB, false)?);
        let pids = (1..=NODES)
            .map(|node| cluster.pid(node))
            .collect::<Result<Vec<_>>>()?;
        let before = usages(&pids)?;
        one.add(copies(&mut cluster, IMAGE, 2).map(rate)?);
        let seconds: f64 = usages(&pids)?
            .iter()
            .zip(&before)
            .map(|(now, before)| now.cpu_seconds_since(before))
            .sum();
        cpu.add(seconds * 1024.0 / f64::from(IMAGE_MIB));
        if let Some(https) = &https {
            let cost = https.download(&mut cluster, IMAGE_FILE)?;
            download.add(f64::from(IMAGE_MIB) / cost.time.as_secs_f64());
            download_cpu.add(cost.cpu_seconds * 1024.0 / f64::from(IMAGE_MIB));
        }
        if let Some(rsync) = &rsync {
            copied.add(with_rsync(&mut cluster, rsync).map(rate)?);
        }
        if let Some((rsync, sshd)) = rsync.as_ref().zip(sshd.as_ref()) {
            over_ssh.add(with_ssh(&mut cluster, rsync, sshd).map(rate)?);
        }
        // The copies of rsync would otherwise reach the disk during the next fetch.
        for name in [COPY_FILE, SSH_COPY_FILE] {
            let copy = cluster.dir().join(name);
            if copy.exists() {
                fs::remove_file(copy)?;
            }
        }
        two.add(copies(&mut cluster, IMAGE, 3).map(rate)?);
        three.add(copies(&mut cluster, IMAGE, 4).map(rate)?);

        // From here on, each node sends at most at the limited rate. The receive rate is not limited.
        cluster.ask(1, &["cluster", "set", "--copies", "1"])?;
        for node in 1..=NODES {
            let node = node.to_string();
            let limit = format!("{LIMIT_MIB}MiB/s");
            cluster.ask(1, &["transfer", "limit", "--up", &limit, "--node", &node])?;
        }
        write_disk(&file, run + request.runs, LIMITED_MIB)
            .with_context(|| format!("write {}", file.display()))?;
        cluster.ask(
            1,
            &[
                "image",
                "import",
                "--name",
                LIMITED,
                &file.display().to_string(),
            ],
        )?;
        let limited_rate = |since: Instant| rate_of(LIMITED_MIB, since);
        limited_one.add(copies(&mut cluster, LIMITED, 2).map(limited_rate)?);
        copies(&mut cluster, LIMITED, 3)?;
        limited_three.add(copies(&mut cluster, LIMITED, 4).map(limited_rate)?);
        cluster.shut_down()?;
        println!(
            "bench: run {run}: {}",
            Samples::newest_values(&[
                &plain,
                &import,
                &bare,
                &one,
                &cpu,
                &download,
                &download_cpu,
                &copied,
                &over_ssh,
                &two,
                &three,
                &limited_one,
                &limited_three
            ])
        );
    }
    let gain = Goal::at_least(
        "fetch from three limited sources, as a multiple of one",
        limited_three.ratio(&limited_one),
        GOAL_GAIN,
    );
    let goals = [
        Goal::at_least(
            "fetch from one source, as a fraction of the bare stream",
            one.ratio(&bare),
            GOAL_FRACTION,
        ),
        Goal::at_least(
            "fetch from one source, as a multiple of rsync over ssh",
            one.ratio(&over_ssh),
            1.5,
        ),
        Goal::at_most("processor seconds for each GiB of it", cpu.median(), 6.0),
        Goal::at_least(
            "fetch from one source, as a fraction of the download",
            one.ratio(&download),
            1.0,
        ),
        Goal::at_most(
            "its processor time, as a multiple of the download's",
            cpu.ratio(&download_cpu),
            1.2,
        ),
        Goal::at_least(
            "import, as a fraction of cp and sync",
            import.ratio(&plain),
            0.8,
        ),
        gain,
    ];
    let all = vec![
        import,
        plain,
        one,
        cpu,
        download,
        download_cpu,
        two,
        three,
        bare,
        copied,
        over_ssh,
        limited_one,
        limited_three,
    ];
    Ok(Results {
        all,
        goals: goals.into_iter().flatten().collect(),
    })
}

/// Returns the time for a copy of a file that is on the disk.
fn with_cp(file: &Path) -> Result<Duration> {
    let copy = file.with_file_name(COPY_FILE);
    let started = Instant::now();
    process::output(Command::new("cp").args([file, &copy]))?;
    process::output(Command::new("sync").arg(&copy))?;
    let time = started.elapsed();
    Ok(fs::remove_file(copy).map(|()| time)?)
}

/// Copies the image file with rsync from an ssh server on loopback, and returns the time at which that began.
fn with_ssh(cluster: &mut Cluster, rsync: &Path, sshd: &Path) -> Result<Instant> {
    let ssh = PlainSsh::new(cluster)?;
    let dir = cluster.dir().to_owned();
    if nix::unistd::geteuid().is_root() {
        // Debian's sshd needs it under root, and only its service creates it.
        fs::create_dir_all("/run/sshd").context("create /run/sshd")?;
    }
    let _server = start_daemon(&mut ssh.server(sshd), ssh.port).context("start sshd")?;
    let from = format!("127.0.0.1:{}", dir.join(IMAGE_FILE).display());
    let started = Instant::now();
    process::output(
        Command::new(rsync)
            .args(["--whole-file", "-e", &ssh.shell(), &from])
            .arg(dir.join(SSH_COPY_FILE)),
    )?;
    Ok(started)
}

/// Copies the image file with rsync, and returns the time at which that began.
fn with_rsync(cluster: &mut Cluster, rsync: &Path) -> Result<Instant> {
    let dir = cluster.dir().to_owned();
    let (port, _daemon) = rsync_daemon(cluster, rsync, &dir)?;
    let started = Instant::now();
    let from = format!("rsync://127.0.0.1:{port}/bulk/{IMAGE_FILE}");
    let to = dir.join(COPY_FILE);
    process::output(Command::new(rsync).args(["--whole-file", &from]).arg(&to))?;
    if fs::metadata(&to)?.len() != u64::from(IMAGE_MIB) << 20 {
        bail!("rsync copied only a part of the image");
    }
    Ok(started)
}

/// Starts an rsync daemon that serves a folder as `bulk`, and returns its port.
pub(super) fn rsync_daemon(
    cluster: &mut Cluster,
    rsync: &Path,
    dir: &Path,
) -> Result<(u16, KillOnDrop)> {
    let port = cluster.free_port()?;
    let config = cluster.dir().join("rsyncd.conf");
    // Without this, a daemon that root starts would read files as an unprivileged user.
    let identity = if nix::unistd::geteuid().is_root() {
        "uid = root\ngid = root\n"
    } else {
        ""
    };
    fs::write(
        &config,
        format!(
            "use chroot = no\n{identity}[bulk]\npath = {}\n",
            dir.display()
        ),
    )
    .context("write rsync's configuration")?;
    let mut command = Command::new(rsync);
    command.args([
        "--daemon",
        "--no-detach",
        "--address",
        "127.0.0.1",
        "--port",
        &port.to_string(),
        "--config",
    ]);
    command
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    Ok((
        port,
        start_daemon(&mut command, port).context("start rsync's daemon")?,
    ))
}

/// Starts a daemon, and waits until it answers on loopback.
pub(super) fn start_daemon(command: &mut Command, port: u16) -> Result<KillOnDrop> {
    let daemon = KillOnDrop(command.spawn().context("start the daemon")?);
    let deadline = Instant::now() + TIMEOUT;
    while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
        ensure!(
            Instant::now() < deadline,
            "the daemon does not answer on port {port}"
        );
        std::thread::sleep(POLL);
    }
    Ok(daemon)
}

/// Sets the number of copies, and waits until an image has them. Returns the time at which that began.
pub(super) fn copies(cluster: &mut Cluster, image: &str, count: usize) -> Result<Instant> {
    let started = Instant::now();
    cluster.ask(1, &["cluster", "set", "--copies", &count.to_string()])?;
    cluster.wait_for(&format!("{count} copies of image {image}"), |cluster| {
        std::thread::sleep(COPIES_POLL);
        let image = cluster.ask_json(1, &["image", "show", image])?;
        let holders = cluster::array(&image, "/holders")?;
        ensure!(holders.len() >= count, "only the nodes {holders:?} have it");
        Ok(())
    })?;
    Ok(started)
}

/// Imports an image of random bytes through node 1, as [`IMAGE`].
pub(super) fn import_random(cluster: &Cluster, seed: u32, mib: u32) -> Result<()> {
    let file = cluster.dir().join(IMAGE_FILE);
    write_disk(&file, seed, mib).with_context(|| format!("write {}", file.display()))?;
    let path = file.display().to_string();
    let import = ["image", "import", "--name", IMAGE, &path];
    cluster.ask(1, &import).map(drop)
}

/// Writes a raw disk with a boot sector and random bytes, so that compression or deduplication saves nothing.
pub(super) fn write_disk(path: &Path, seed: u32, mib: u32) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut state = u64::from(seed) << 32 | 0x9e37_79b9;
    let mut block = vec![0; 1 << 20];
    for number in 0..mib {
        for word in block.as_chunks_mut().0 {
            // This is xorshift: it is fast, and its period is far longer than any image.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            *word = state.to_le_bytes();
        }
        if number == 0 {
            block[510..512].copy_from_slice(&[0x55, 0xaa]);
        }
        file.write_all(&block)?;
    }
    file.flush()?;
    Ok(())
}
