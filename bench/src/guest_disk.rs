//! Measures the disk of a guest with fio, beside the same guest with the default options of libvirt and of Proxmox VE.
//!
//! An emulated guest is slower than its disk. So `qemu-img bench` also runs similar jobs with the same formats, cache
//! modes and kinds of AIO. Each disk is a new overlay on the same image.

use super::Request;
use super::boot::{OutputReader, VM};
use super::samples::{Goal, Results, Samples};
use anyhow::{Context, Result, ensure};
use std::cell::RefCell;
use std::fs;
use std::process::Command;
use std::time::Instant;
use xtask::cluster::{self, Cluster, JoinMode};
use xtask::{guest, process, setup};

const IMAGE_BYTES: u64 = 1 << 30;
const CMDLINE: &str = "console=ttyS0 quiet mitigations=off";
/// Start of a line with the operations a second of one job.
const RESULT: &str = "fio-result ";

/// Name, options of fio, and options of `qemu-img bench` with the number of its operations. They run in this order, and
/// each write ends with a flush.
const JOBS: [(&str, &str, &str, u32); 6] = [
    (
        "first writes of 4 KiB",
        "--rw=randwrite --bs=4k --iodepth=16 --number_ios=8000",
        "-w -s 4k -S 128k -d 16",
        8000,
    ),
    (
        "sequential writes of 1 MiB",
        "--rw=write --bs=1m --iodepth=4",
        "-w -s 1M -d 4",
        1024,
    ),
    (
        "sequential reads of 1 MiB",
        "--rw=read --bs=1m --iodepth=4",
        "-s 1M -d 4",
        1024,
    ),
    (
        "random writes of 4 KiB",
        "--rw=randwrite --bs=4k --iodepth=16 --number_ios=20000",
        "-w -s 4k -S 52k -d 16",
        20000,
    ),
    (
        "random reads of 4 KiB",
        "--rw=randread --bs=4k --iodepth=16 --number_ios=20000",
        "-s 4k -S 52k -d 16",
        20000,
    ),
    (
        "writes of 4 KiB with fsync",
        "--rw=write --bs=4k --fsync=1 --number_ios=2000",
        "-w -s 4k -d 1",
        2000,
    ),
];

/// Block options of a product.
struct Options {
    /// Options of a new overlay.
    format: String,
    cache: &'static str,
    aio: &'static str,
}

/// Name, cache mode, kind of AIO, further options of the drive, and devices.
const COMPARATORS: [(&str, &str, &str, &str, &str); 2] = [
    (
        "libvirt",
        "writeback",
        "threads",
        "discard=unmap",
        "-device virtio-blk-pci,drive=d",
    ),
    (
        "Proxmox",
        "none",
        "io_uring",
        "detect-zeroes=on",
        "-object iothread,id=t -device virtio-scsi-pci,iothread=t -device scsi-hd,drive=d",
    ),
];

pub(super) fn run(request: &Request) -> Result<Results> {
    setup::install_missing(&[setup::Tool::Fio])?;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    cluster.start(1, &JoinMode::NewCluster)?;
    cluster.wait_for_voters(1, 1, 1)?;
    prepare(&cluster)?;

    let jobs = ["guest", "host"]
        .into_iter()
        .flat_map(|place| JOBS.map(|(job, ..)| format!("{place}, {job}")));
    let names = ["Blixard", COMPARATORS[0].0, COMPARATORS[1].0];
    let mut rows = Vec::from_iter(jobs.map(|job| {
        (
            names.map(|name| Samples::of(&format!("{job}: {name}"), "1/s")),
            job,
        )
    }));
    let mut accelerator = String::new();
    for run in 0..request.runs as usize {
        // The order turns, because a disk is slower after many writes. The first run begins with the product.
        for product in (0..names.len()).map(|turn| (run + turn) % names.len()) {
            let (in_guest, options) = match product.checked_sub(1) {
                None => in_own_guest(&cluster, request, &mut accelerator)?,
                Some(index) => in_bare_guest(&cluster, request, index, &accelerator)?,
            };
            ensure!(
                in_guest.len() == JOBS.len(),
                "fio has failed in the guest of {}",
                names[product]
            );
            let values = [in_guest, without_guest(&cluster, &options)?].concat();
            println!("bench: run {}: {}: {values:.0?}", run + 1, names[product]);
            rows.iter_mut()
                .zip(values)
                .for_each(|((samples, _), value)| samples[product].add(value));
        }
    }
    cluster.shut_down()?;

    let goal = |([own, first, second], job): &([Samples; 3], String)| {
        let ratio = own
            .ratio(first)
            .zip(own.ratio(second))
            .map(|(first, second)| first.min(second));
        Goal::at_least(
            &format!("{job}: over the better one"),
            ratio,
            if job.contains("first") { 1.5 } else { 1.0 },
        )
    };
    let goals = rows.iter().filter_map(goal).collect();
    Ok(Results {
        all: rows.into_iter().flat_map(|(samples, _)| samples).collect(),
        goals,
    })
}

fn tool(cluster: &Cluster, program: &str, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command
        .args(arguments.split_whitespace())
        .current_dir(cluster.dir());
    command
}

/// Makes the image, and the initial ramdisk that runs the jobs.
fn prepare(cluster: &Cluster) -> Result<()> {
    let fio = process::find("fio").context("find fio")?;
    let mut script = "load-volumes; until [ -b /dev/vda ] || [ -b /dev/sda ]; do sleep 1; done\n\
                      disk=/dev/vda; [ ! -b /dev/sda ] || disk=/dev/sda\n"
        .to_owned();
    for (_, options, ..) in JOBS {
        // Fields 8 and 49 are the reads and the writes in a second.
        script += &format!(
            "{} --name=job --filename=$disk --direct=1 --ioengine=libaio --end_fsync=1 --gtod_reduce=1 --minimal \
             {options} | awk -F';' '$1 == 3 {{ print \"{RESULT}\" $8 + $49 }}'\n",
            fio.display()
        );
    }
    let mut initrd = fs::read(guest::folder().join(guest::INITRD))?;
    initrd.resize(initrd.len().next_multiple_of(4), 0);
    fs::write(
        cluster.dir().join("initrd"),
        [initrd, guest::archive_with(&fio, &script)?].concat(),
    )?;
    fs::copy(
        guest::folder().join(guest::KERNEL),
        cluster.dir().join("kernel"),
    )?;

    process::output(&mut tool(
        cluster,
        "qemu-img",
        &format!("create -f qcow2 image.qcow2 {IMAGE_BYTES}"),
    ))?;
    process::output(&mut tool(
        cluster,
        "qemu-img",
        "bench -w --pattern=7 -s 1M -c 1024 image.qcow2",
    ))?;
    let import =
        "image import --name fio --kernel kernel --initrd initrd --root image.qcow2 --cmdline";
    cluster
        .ask(1, &Vec::from_iter(import.split(' ').chain([CMDLINE])))
        .map(drop)
}

fn result(line: &str) -> Option<f64> {
    line.trim().strip_prefix(RESULT)?.parse().ok()
}

/// Returns the results of a VM, and the options that its node has chosen.
fn in_own_guest(
    cluster: &Cluster,
    request: &Request,
    accelerator: &mut String,
) -> Result<(Vec<f64>, Options)> {
    process::output(&mut Command::new("sync"))?;
    cluster.ask(
        1,
        &[
            "vm", "create", VM, "--image", "fio", "--memory", "1G", "--screen",
        ],
    )?;
    let view = cluster.ask_json(1, &["vm", "status", VM])?;
    let folder = cluster
        .data_dir(1)
        .join("vms")
        .join(cluster::text(&view, "/id")?);
    let results = results_of(
        cluster.command_to(1, &["vm", "logs", "--follow", VM]),
        request,
    )?;

    let info = process::text(
        Command::new("qemu-img")
            .args(["info", "-U", "--output=json"])
            .arg(folder.join("disk.qcow2")),
    )?;
    let info: serde_json::Value = serde_json::from_str(&info)?;
    let format = format!(
        "cluster_size={},extended_l2={}",
        info["cluster-size"], info["format-specific"]["data"]["extended-l2"]
    );
    let arguments = fs::read_to_string(format!(
        "/proc/{}/cmdline",
        cluster::unsigned(&view, "/live/pid")?
    ))?;
    let aio = if arguments.contains("io_uring") {
        "io_uring"
    } else {
        "threads"
    };
    *accelerator = cluster::text(&view, "/live/accelerator")?.to_lowercase();
    cluster.ask(1, &["vm", "delete", VM])?;
    Ok((
        results,
        Options {
            format,
            cache: "writeback",
            aio,
        },
    ))
}

fn results_of(console: Command, request: &Request) -> Result<Vec<f64>> {
    let mut console = OutputReader::start(console)?;
    let results = RefCell::new(Vec::new());
    let mut is_ready = false;
    while !is_ready {
        let count = results.borrow().len();
        console.wait_for("the end of a job", request, |line| {
            results.borrow_mut().extend(result(line));
            line == guest::READY || result(line).is_some()
        })?;
        is_ready = results.borrow().len() == count;
    }
    Ok(results.into_inner())
}

fn in_bare_guest(
    cluster: &Cluster,
    request: &Request,
    index: usize,
    accelerator: &str,
) -> Result<(Vec<f64>, Options)> {
    let (_, cache, aio, drive, devices) = COMPARATORS[index];
    let options = Options {
        format: "cluster_size=65536".to_owned(),
        cache,
        aio,
    };
    new_overlay(cluster, &options)?;
    let cpu = if accelerator == "kvm" { "host" } else { "max" };
    let arguments = format!(
        "-M q35 -accel {accelerator} -cpu {cpu} -m 1G -nodefaults -display none -serial stdio -kernel kernel -initrd initrd \
         -drive if=none,id=d,file=overlay.qcow2,format=qcow2,cache={cache},aio={aio},{drive} {devices} -append"
    );
    let mut qemu = tool(cluster, "qemu-system-x86_64", &arguments);
    qemu.arg(CMDLINE);
    Ok((results_of(qemu, request)?, options))
}

fn new_overlay(cluster: &Cluster, options: &Options) -> Result<()> {
    let create = format!(
        "create -f qcow2 -o {} -b image.qcow2 -F qcow2 overlay.qcow2",
        options.format
    );
    process::output(&mut tool(cluster, "qemu-img", &create))?;
    process::output(&mut Command::new("sync")).map(drop)
}

fn without_guest(
    cluster: &Cluster,
    options @ Options { cache, aio, .. }: &Options,
) -> Result<Vec<f64>> {
    new_overlay(cluster, options)?;
    let measure = |(name, _, job, count): (&str, &str, &str, u32)| {
        let flush = if name.contains("fsync") {
            "--flush-interval=1"
        } else {
            ""
        };
        let arguments =
            format!("bench -f qcow2 -t {cache} -i {aio} -c {count} {job} {flush} overlay.qcow2");
        let started = Instant::now();
        process::output(&mut tool(
            cluster,
            "qemu-img",
            &arguments.replace("-w ", "-w --pattern=9 "),
        ))?;
        Ok(f64::from(count) / started.elapsed().as_secs_f64())
    };
    JOBS.into_iter().map(measure).collect()
}
