//! Tests of points under QEMU, against a model of the disk in memory, and against what `qemu-img` reads.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Command;

use blixard_hypervisor::control::{DiskControl, GuestControl, RunControl};
use blixard_hypervisor::{
    Disk, GuestActivity, GuestError, Launch, Piece, Tracking, VmDriver, VmState, Volume, flatten,
};

use crate::Case;
use crate::bench::{
    Bench, QemuBench, READY, await_log, eventually, raw_image, state, with_empty_disk,
};
use crate::idle_guests::every_kind_of_write_is_announced;
use crate::qemu::type_line;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The disk is larger than its image, has more chunks than one query covers, and ends within a chunk.
const IMAGE_BYTES: usize = 6 * MIB;
const DISK_BYTES: usize = 258 * MIB + 12 * KIB;

/// Guest agent that prints when it freezes and thaws. It is the first bytes of the image.
const AGENT: &str = r#"exec 3<> "$(ls /dev/vport*)"
while true; do
    read -r request <&3 || { usleep 50000; continue; }
    case "$request" in
        *guest-sync-delimited*) answer=${request##*:}; answer=${answer%??} ;;
        *fsfreeze-freeze*) answer=1; echo "agent: freeze" ;;
        *fsfreeze-thaw*) answer=1; thaws=$((thaws + 1)); echo "agent: thaw $thaws" ;;
        *guest-network-get-interfaces*) answer='[]' ;;
        *) echo '{"error": {"desc": "unknown command"}}' >&3; continue ;;
    esac
    echo "{\"return\": $answer}" >&3
done
"#;

type Check = fn(&QemuBench);

const CHECKS: &[(&str, Check)] = &[
    (
        "a_point_keeps_its_instant_and_is_restored",
        keeps_its_instant_and_is_restored,
    ),
    (
        "a_point_has_only_the_changes_since_an_earlier_one",
        has_only_the_changes,
    ),
    (
        "points_overlap_and_have_the_volumes",
        overlap_and_have_the_volumes,
    ),
    ("a_point_has_the_uefi_variables", has_the_uefi_variables),
];

pub(crate) fn cases() -> Vec<Case> {
    let mut cases: Vec<Case> = Vec::new();
    for &(name, check) in CHECKS {
        cases.push((
            format!("qemu::{name}"),
            Box::new(move || check(&QemuBench::new())),
        ));
        cases.push((
            format!("qemu_7_2::{name}"),
            Box::new(move || check(&QemuBench::with_qemu_7_2())),
        ));
    }
    cases.push((
        "qemu_7_2::a_point_spares_a_guest_of_release_0_3_0".to_owned(),
        Box::new(|| spares_a_guest_with_an_io_thread(&QemuBench::with_qemu_7_2())),
    ));
    cases
}

/// A running guest, and what its disk must contain.
struct Guest<'a> {
    driver: &'a dyn VmDriver,
    launch: Launch,
    model: Vec<u8>,
    writes: u32,
}

impl Guest<'_> {
    /// Fills a range of the disk with one byte. Both numbers are in KiB, and multiples of 4.
    fn fill(&mut self, start: usize, length: usize, byte: u8) {
        self.model[start * KIB..][..length * KIB].fill(byte);
        self.writes += 1;
        let seek = start / 4;
        let bytes = length * KIB;
        let number = self.writes;
        let line = format!(
            "head -c {bytes} /dev/zero | tr '\\0' '\\{byte:o}' | dd of=/dev/vda obs=4k seek={seek} conv=fsync; echo ':'wrote {number}."
        );
        type_line(
            self.driver,
            &self.launch.vm,
            &line,
            &format!(":wrote {number}."),
        );
    }
}

/// Returns the disk that pieces describe on top of an image.
fn disk_of(pieces: &[Piece], image: &[u8]) -> Vec<u8> {
    let mut disk = image.to_vec();
    for piece in pieces {
        match piece {
            Piece::Disk { bytes, .. } => disk.resize(*bytes as usize, 0),
            Piece::Data(chunk, content) => {
                disk[*chunk as usize * MIB..][..content.len()].copy_from_slice(content)
            }
            Piece::Zeros(chunk) => disk.chunks_mut(MIB).nth(*chunk as usize).unwrap().fill(0),
            Piece::Part(start, content) => {
                disk[*start as usize..][..content.len()].copy_from_slice(content)
            }
            other => panic!("{other:?}"),
        }
    }
    disk
}

/// Reads a point, and calls `meanwhile` before its first piece.
pub(crate) fn read(
    driver: &dyn VmDriver,
    launch: &Launch,
    meanwhile: impl FnOnce(),
) -> (Vec<Piece>, GuestActivity) {
    let mut pieces = Vec::new();
    let mut meanwhile = Some(meanwhile);
    let activity = driver.read_point(launch, None, &mut |piece| {
        meanwhile.take().into_iter().for_each(|act| act());
        pieces.push(piece);
        Ok(())
    });
    (pieces, activity.unwrap())
}

pub(crate) fn read_by_qemu_img(disk: &Path) -> Vec<u8> {
    assert!(
        Command::new("qemu-img")
            .args(["check", "-q"])
            .arg(disk)
            .status()
            .unwrap()
            .success()
    );
    let raw = disk.with_extension("raw");
    assert!(
        Command::new("qemu-img")
            .args(["convert", "-O", "raw"])
            .args([disk, &raw])
            .status()
            .unwrap()
            .success()
    );
    std::fs::read(raw).unwrap()
}

fn keeps_its_instant_and_is_restored(bench: &QemuBench) {
    let driver = bench.driver();
    let image_path = bench.scratch().join("image");
    let mut image: Vec<u8> = (0..IMAGE_BYTES).map(|at| (at / 509) as u8 | 1).collect();
    image[..AGENT.len()].copy_from_slice(AGENT.as_bytes());
    std::fs::write(&image_path, &image).unwrap();
    let mut launch = bench.responsive();
    launch.disks.push(Disk::new(
        Some(raw_image(image_path)),
        Some(DISK_BYTES as u64),
    ));
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);

    let model = [&image[..], &vec![0; DISK_BYTES - IMAGE_BYTES]].concat();
    let mut guest = Guest {
        driver: &driver,
        launch: launch.clone(),
        model,
        writes: 0,
    };
    // A write across two chunks of the image, zeros over the image, and the end of the disk.
    guest.fill(2 * 1024 - 4, 8, b'a');
    guest.fill(4 * 1024, 1024, 0);
    guest.fill(258 * 1024 + 8, 4, b'b');
    let at_the_point = guest.model.clone();

    let (first, activity) = read(&driver, &launch, || {
        // Own data, the image, zeros, and a range that was never written.
        for start in [2 * 1024, 3 * 1024, 4 * 1024, 100 * 1024] {
            guest.fill(start, 4, b'c');
        }
        guest.fill(258 * 1024, 12, 0);
    });
    assert_eq!(activity, GuestActivity::Running);
    assert!(
        disk_of(&first, &image) == at_the_point,
        "the point differs from the disk at its instant"
    );
    assert!(
        first.len() <= 8,
        "{} pieces for 4 changed chunks",
        first.len()
    );

    failures_leave_nothing_behind(bench, &driver, &launch);
    let start_agent = format!(
        "head -c {} /dev/vda > /agent; sh /agent & echo ':'started",
        AGENT.len()
    );
    type_line(&driver, &launch.vm, &start_agent, ":started");
    let second = eventually("a point of a frozen guest", || {
        Some(read(&driver, &launch, || ()))
            .filter(|(_, activity)| *activity == GuestActivity::Frozen)
    });
    assert!(
        disk_of(&second.0, &image) == guest.model,
        "the second point differs"
    );

    // This is the folder after the death of a node that has frozen the guest.
    let folder = bench.root().join(&launch.vm);
    let thaws = || {
        crate::bench::log_text(&driver, &launch.vm)
            .matches("agent: thaw")
            .count()
    };
    let before = thaws();
    std::fs::write(folder.join("frozen"), "").unwrap();
    eventually("the guard to thaw the guest", || {
        (thaws() > before && !folder.join("frozen").exists()).then_some(())
    });

    let restore =
        |pieces: Vec<io::Result<Piece>>| driver.restore_point(&launch, &mut pieces.into_iter());
    let whole = || first.iter().cloned().map(Ok).collect::<Vec<_>>();
    assert!(
        restore(whole())
            .unwrap_err()
            .to_string()
            .contains("still runs")
    );
    driver.kill(&launch.vm).unwrap();
    let (stopped, activity) = read(&driver, &launch, || ());
    assert!(
        activity == GuestActivity::Stopped && disk_of(&stopped, &image) == guest.model,
        "{activity:?}"
    );

    let disk = folder.join("disk.qcow2");
    let damaged = whole()
        .into_iter()
        .take(3)
        .chain([Err(io::Error::other("damaged"))])
        .collect();
    assert_eq!(restore(damaged).unwrap_err().to_string(), "damaged");
    assert!(read_by_qemu_img(&disk) == guest.model && !folder.join("restored.qcow2").exists());
    restore(whole()).unwrap();
    assert!(
        read_by_qemu_img(&disk) == at_the_point,
        "the restored disk differs"
    );

    let flat = bench.scratch().join("flat.qcow2");
    let image = File::open(bench.scratch().join("image")).unwrap();
    let output = File::create(&flat).unwrap();
    flatten(Some(&image), &mut whole().into_iter(), &output).unwrap();
    assert!(
        read_by_qemu_img(&flat) == at_the_point,
        "the exported disk differs"
    );
}

/// A receiver with its copy of the disk.
#[derive(Default)]
struct Receiver {
    copy: Vec<u8>,
    mark: Option<String>,
    attempts: u32,
}

impl Receiver {
    fn tracking(&mut self) -> Tracking {
        self.attempts += 1;
        let mut tracking = Tracking::new("test", self.attempts.to_string());
        tracking
            .since
            .extend(self.mark.clone().map(|mark| (None, mark)));
        tracking
    }

    /// Reads a point, and compares the result with the model. Returns the chunks of an incremental one.
    #[track_caller]
    fn update(&mut self, guest: &mut Guest<'_>, meanwhile: fn(&mut Guest<'_>)) -> Option<u64> {
        let tracking = self.tracking();
        let expected = guest.model.clone();
        let mut pieces = Vec::new();
        let driver = guest.driver;
        let launch = guest.launch.clone();
        let read = driver.read_point(&launch, Some(&tracking), &mut |piece| {
            if pieces.is_empty() {
                meanwhile(guest);
            }
            pieces.push(piece);
            Ok(())
        });
        read.unwrap();

        let Piece::Disk {
            chunks,
            is_incremental,
            ..
        } = pieces[0]
        else {
            panic!("{:?}", pieces[0])
        };
        assert_eq!(chunks, pieces.len() as u64 - 1);
        self.copy = disk_of(&pieces, if is_incremental { &self.copy } else { &[] });
        self.mark = Some(tracking.mark);
        assert!(self.copy == expected, "the copy differs from the disk");
        is_incremental.then_some(chunks)
    }
}

fn has_only_the_changes(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.responsive();
    launch.disks.push(Disk::new(None, Some(16 * MIB as u64)));
    let vm = launch.vm.clone();
    let mut boots = 0;
    let mut boot = |guest: &mut Guest<'_>| {
        boots += 1;
        guest.launch.run = boots as u64;
        driver.start(&guest.launch).unwrap();
        eventually("a boot", || {
            (crate::bench::log_text(&driver, &vm).matches(READY).count() == boots).then_some(())
        });
    };
    let mut guest = Guest {
        driver: &driver,
        launch,
        model: vec![0; 16 * MIB],
        writes: 0,
    };
    let mut receiver = Receiver::default();
    boot(&mut guest);
    guest.fill(0, 3 * 1024, b'a');
    assert_eq!(receiver.update(&mut guest, |_| ()), None);

    // A write during a point belongs to the next one, and a point that fails loses no change.
    guest.fill(1024, 4, b'b');
    assert_eq!(
        receiver.update(&mut guest, |guest| guest.fill(1024 + 8, 4, b'c')),
        Some(1)
    );
    guest.fill(2 * 1024, 1024, 0);
    driver
        .read_point(&guest.launch, Some(&receiver.tracking()), &mut |_| {
            Err(io::Error::other("full"))
        })
        .unwrap_err();
    assert_eq!(receiver.update(&mut guest, |_| ()), Some(2));

    // The record survives growth, a shutdown, a point of the stopped VM, and the next start.
    let grow = |guest: &mut Guest<'_>| {
        guest.model.resize(guest.model.len() + 4 * MIB, 0);
        guest.launch.disks[0].bytes = Some(guest.model.len() as u64);
    };
    grow(&mut guest);
    driver
        .adjust(&vm, &[], guest.launch.disks[0].bytes)
        .unwrap();
    guest.fill(5 * 1024, 4, b'd');
    driver.stop(&vm, crate::bench::WAIT_TIMEOUT).unwrap();
    let has_ended = || {
        driver
            .list()
            .unwrap()
            .iter()
            .all(|found| matches!(found.state, VmState::Exited { .. }))
    };
    eventually("the shutdown", || has_ended().then_some(()));
    // On a busy host, the guard still holds the folder for a while.
    let slow_guard = File::open(bench.root().join(&vm).join("lock")).unwrap();
    slow_guard.lock().unwrap();
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        drop(slow_guard);
    });
    assert_eq!(receiver.update(&mut guest, |_| ()), Some(1));
    boot(&mut guest);
    guest.fill(19 * 1024, 4, b'e');
    assert_eq!(receiver.update(&mut guest, |_| ()), Some(1));

    // A killed QEMU leaves a record that must not be used, and must not keep the disk from growing.
    guest.fill(7 * 1024, 4, b'f');
    let pid = nix::unistd::Pid::from_raw(hypervisor_pid(bench, &vm));
    nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL).unwrap();
    eventually("the end of QEMU", || has_ended().then_some(()));
    grow(&mut guest);
    boot(&mut guest);
    assert_eq!(receiver.update(&mut guest, |_| ()), None);
}

fn overlap_and_have_the_volumes(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.responsive();
    let image_path = bench.scratch().join("image");
    let image = vec![b'i'; 8 * MIB];
    std::fs::write(&image_path, &image).unwrap();
    launch
        .disks
        .push(Disk::new(Some(raw_image(image_path)), None));
    launch.volumes.push(Volume::new(
        "0a",
        "a-serial-number-of-36-characters-abc",
        2 * MIB as u64,
    ));
    assert!(
        driver
            .start(&launch)
            .unwrap_err()
            .to_string()
            .contains("disk.qcow2"),
        "a launch creates no volume"
    );
    driver.create_volume(&launch.volumes[0]).unwrap();
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    let mut guest = Guest {
        driver: &driver,
        launch: launch.clone(),
        model: image.clone(),
        writes: 0,
    };
    guest.fill(1024, 4, b'a');

    // Each read returns the pieces of the VM's own disk. The empty volume has only one.
    let read = |mark: &str, since: Option<&str>, meanwhile: &mut dyn FnMut()| {
        let mut tracking = Tracking::new("replica1", mark.to_owned());
        let mut pieces = Vec::new();
        tracking.is_replica = true;
        tracking
            .since
            .extend(since.map(|since| (None, since.to_owned())));
        let mut sink = |piece| {
            pieces.is_empty().then(&mut *meanwhile);
            pieces.push(piece);
            Ok(())
        };
        driver
            .read_point(&launch, Some(&tracking), &mut sink)
            .unwrap();
        assert!(matches!(
            pieces.pop(),
            Some(Piece::Disk {
                volume: Some(_),
                chunks: 0,
                ..
            })
        ));
        pieces
    };

    // A slow point sees two others begin and end, with writes before, during and between them.
    let at_the_slow_point = guest.model.clone();
    let (slow, _) = self::read(&driver, &launch, || {
        guest.fill(2 * 1024, 4, b'b');
        let expected = guest.model.clone();
        let first = disk_of(
            &read("1", None, &mut || guest.fill(3 * 1024 - 4, 8, b'c')),
            &image,
        );
        assert!(
            first == expected,
            "the first point within the slow one differs"
        );

        guest.fill(1024 + 16, 4, b'd');
        assert_eq!(
            driver.changed_bytes(&launch.vm, "replica1", "1"),
            Some(12 * KIB as u64)
        );
        let second = read("2", Some("1"), &mut || ());
        assert!(
            second[1..]
                .iter()
                .all(|piece| matches!(piece, Piece::Part(_, content) if content.len() == 4 * KIB))
        );
        assert!(
            second.len() == 4 && disk_of(&second, &first) == guest.model,
            "the second one differs"
        );
    });
    assert!(
        disk_of(&slow[..slow.len() - 1], &image) == at_the_slow_point,
        "the slow point differs"
    );

    a_stuck_point_blocks_no_later_one(bench, &driver, &launch);

    // A deep run reads 5,000 points.
    let rounds =
        std::env::var("BLIXARD_E2E_ROUNDS").map_or(5, |rounds| 50 * rounds.parse::<u32>().unwrap());
    let usage = || {
        let descriptors =
            std::fs::read_dir(format!("/proc/{}/fd", hypervisor_pid(bench, &launch.vm))).unwrap();
        let files = descriptors
            .flat_map(|fd| fd.unwrap().path().read_link())
            .filter(|link| link.is_absolute());
        (
            files.count(),
            bench
                .root()
                .join(&launch.vm)
                .join("disk.qcow2")
                .metadata()
                .unwrap()
                .len(),
        )
    };
    let before = usage();
    for mark in 3..3 + rounds {
        assert_eq!(
            read(&mark.to_string(), Some(&(mark - 1).to_string()), &mut || ()).len(),
            1
        );
    }
    assert_eq!(usage(), before);
    an_idle_guest_needs_no_export(bench, &mut guest);

    // QEMU closes the file of a volume that it has had from its start, so that another one can open it.
    let pid = hypervisor_pid(bench, &launch.vm);
    let volume = bench.root().join("volumes/0a/disk.qcow2");
    let is_open = || {
        std::fs::read_dir(format!("/proc/{pid}/fd"))
            .unwrap()
            .flat_map(|fd| fd.unwrap().path().read_link())
            .any(|target| target == volume)
    };
    assert!(is_open() && driver.volume_mounts(&launch.vm, "0a").unwrap().is_none());
    driver.unplug_volume(&launch.vm, "0a").unwrap();
    assert!(!is_open() && read_by_qemu_img(&volume) == vec![0; 2 * MIB]);
    let (mut last, _) = read_for_replica(bench, &driver, &launch, 7);
    let volume = unchanged_disk(launch.volumes.first(), 2 * MIB);
    assert_eq!(last.pop(), Some(volume));
    read_for_replica(bench, &driver, &launch, 8);
    assert!(
        !driver.is_unchanged(&launch.vm, "replica2", "8"),
        "the guest may get the volume back"
    );

    launch.volumes.clear();
    every_kind_of_write_is_announced(bench, &driver, &launch);
}

/// Reads the point of a replica that has the one before. Returns its pieces, and true if QEMU has kept and exported it.
pub(crate) fn read_for_replica(
    bench: &QemuBench,
    driver: &dyn VmDriver,
    launch: &Launch,
    mark: u32,
) -> (Vec<Piece>, bool) {
    let mut tracking = Tracking::new("replica2", mark.to_string());
    tracking.is_replica = true;
    let volumes = launch
        .volumes
        .iter()
        .map(|volume| Some(volume.serial.clone()));
    for disk in volumes.chain([None]) {
        tracking.since.insert(disk, (mark - 1).to_string());
    }
    let mut pieces = Vec::new();
    let mut is_kept = false;
    let read = driver.read_point(launch, Some(&tracking), &mut |piece| {
        is_kept |= bench.root().join(&launch.vm).join("point").exists();
        pieces.push(piece);
        Ok(())
    });
    read.unwrap();
    (pieces, is_kept)
}

fn unchanged_disk(volume: Option<&Volume>, bytes: usize) -> Piece {
    Piece::Disk {
        volume: volume.map(|volume| volume.serial.clone()),
        bytes: bytes as u64,
        chunks: 0,
        is_incremental: true,
    }
}

fn an_idle_guest_needs_no_export(bench: &QemuBench, guest: &mut Guest<'_>) {
    let driver = guest.driver;
    let launch = guest.launch.clone();
    let read = |mark| read_for_replica(bench, driver, &launch, mark);
    let disk = unchanged_disk(None, guest.model.len());
    let volume = unchanged_disk(launch.volumes.first(), 2 * MIB);
    let nothing = (vec![disk, volume], false);
    assert!(read(1).1, "a replica without a record gets all");
    assert_eq!(read(2), nothing);
    let changed = || driver.wait_change(std::time::Duration::ZERO);
    driver.find(&launch.vm).unwrap();
    changed();
    assert_eq!(read(3), nothing);
    assert!(changed().is_empty(), "the point wakes the agent");
    let has_record = |mark| driver.changed_bytes(&launch.vm, "replica2", mark).is_some();
    assert_eq!(["1", "2", "3"].map(has_record), [false, true, true]);

    let is_unchanged = |mark| driver.is_unchanged(&launch.vm, "replica2", mark);
    assert_eq!(["2", "3"].map(is_unchanged), [false, true]);

    guest.fill(512, 4, b'e');
    assert!(!is_unchanged("3"));
    let written = Piece::Part(512 * KIB as u64, vec![b'e'; 4 * KIB]);
    assert_eq!(read(4).0[1], written);
    assert_eq!(read(5), nothing);
    assert_eq!(["3", "4", "5"].map(is_unchanged), [false, false, true]);

    let line = "load-volumes; until [ -b /dev/sda ]; do sleep 0.1; done; \
        dd if=/dev/zero of=/dev/sda bs=4k count=1 conv=fsync; echo ':'zeroed.";
    type_line(driver, &launch.vm, line, ":zeroed.");
    assert!(!is_unchanged("5"));
    assert_eq!(read(6).0.pop(), Some(Piece::Part(0, vec![0; 4 * KIB])));
}

pub(crate) fn hypervisor_pid(bench: &QemuBench, vm: &str) -> i32 {
    let guard = std::fs::read(bench.root().join(vm).join("guard.json")).unwrap();
    serde_json::from_slice::<serde_json::Value>(&guard).unwrap()["hypervisor"]["pid"]
        .as_i64()
        .unwrap() as i32
}

fn failures_leave_nothing_behind(bench: &QemuBench, driver: &dyn VmDriver, launch: &Launch) {
    let pid = hypervisor_pid(bench, &launch.vm);
    let open_scratch_files = || {
        let links = std::fs::read_dir(format!("/proc/{pid}/fd"))
            .unwrap()
            .flat_map(|fd| fd.unwrap().path().read_link());
        links
            .filter(|link| link.to_string_lossy().contains("scratch.qcow2"))
            .count()
    };

    let failed = driver.read_point(launch, None, &mut |_| {
        assert!(open_scratch_files() > 0);
        Err(io::Error::other("no space"))
    });
    assert_eq!(failed.unwrap_err().to_string(), "no space");
    assert_eq!(open_scratch_files(), 0);

    // The guard cancels the job like this when the host's disk is full.
    let mut is_cancelled = false;
    let cancelled = driver.read_point(launch, None, &mut |_| {
        if !std::mem::replace(&mut is_cancelled, true) {
            let cancel = r#"{"execute": "job-cancel", "arguments": {"id": "point0-0"}}"#;
            command_monitor(bench, launch, cancel, "\"null\"");
        }
        Ok(())
    });
    assert!(
        cancelled
            .unwrap_err()
            .to_string()
            .contains("stopped keeping the old content")
    );
    assert_eq!(open_scratch_files(), 0);
}

/// QEMU keeps a part of one point, while another point is being read.
fn a_stuck_point_blocks_no_later_one(bench: &QemuBench, driver: &dyn VmDriver, launch: &Launch) {
    let hold_node = r#"{"execute": "block-export-add", "id": "held",
        "arguments": {"type": "nbd", "id": "other", "name": "other", "node-name": "point1-0"}}"#;
    let mut is_first_piece = true;
    let slow = driver.read_point(launch, None, &mut |_| {
        if std::mem::take(&mut is_first_piece) {
            read(driver, launch, || {
                command_monitor(bench, launch, hold_node, "held");
            });
            read(driver, launch, || ());
        }
        Ok(())
    });
    assert!(slow.is_err(), "the slow point has lost its job unnoticed");
}

/// Sends a command to QEMU, and returns the first line that has a text.
pub(crate) fn command_monitor(
    bench: &QemuBench,
    launch: &Launch,
    command: &str,
    awaited: &str,
) -> String {
    use std::io::{BufRead, Write};
    use std::os::fd::AsRawFd;

    let folder = File::open(bench.root().join(&launch.vm)).unwrap();
    let socket = format!("/proc/self/fd/{}/monitor.sock", folder.as_raw_fd());
    let mut monitor = std::os::unix::net::UnixStream::connect(socket).unwrap();
    monitor
        .set_read_timeout(Some(crate::bench::WAIT_TIMEOUT))
        .unwrap();
    let commands = format!(r#"{{"execute": "qmp_capabilities"}} {command}"#);
    monitor.write_all(commands.as_bytes()).unwrap();
    io::BufReader::new(monitor)
        .lines()
        .find(|line| line.as_ref().unwrap().contains(awaited))
        .unwrap()
        .unwrap()
}

fn spares_a_guest_with_an_io_thread(bench: &QemuBench) {
    let mut launch = with_empty_disk(bench.unresponsive());
    // A screen needs the PC, on which that release gave each guest the thread.
    launch.screen = true;
    let driver = bench.driver();
    driver.start(&launch).unwrap();
    driver.kill(&launch.vm).unwrap();

    let features = bench.root().join("qemu.json");
    let text = std::fs::read_to_string(&features).unwrap();
    std::fs::write(
        &features,
        text.replace(r#"io_thread": false"#, r#"io_thread": true"#),
    )
    .unwrap();
    let driver = bench.driver();
    launch.run = 2;
    driver.start(&launch).unwrap();
    std::fs::write(&features, text).unwrap();

    let driver = bench.driver();
    let refused = driver.read_point(&launch, None, &mut |_| Ok(()));
    assert!(
        matches!(refused, Err(GuestError::NeedsRestart(_))),
        "{refused:?}"
    );
    assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));

    // The restart that the error asks for is enough.
    driver.kill(&launch.vm).unwrap();
    launch.run = 3;
    driver.start(&launch).unwrap();
    assert_eq!(read(&driver, &launch, || ()).1, GuestActivity::Running);
    assert!(matches!(state(&driver, &launch.vm), VmState::Running(_)));
}

fn has_the_uefi_variables(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.responsive();
    launch.uefi = true;
    launch.disks.push(Disk::new(None, Some(MIB as u64)));
    driver.start(&launch).unwrap();
    let file = bench.root().join(&launch.vm).join("uefi-vars.fd");

    // The firmware writes its variables at some moments of its start.
    let pieces = eventually("a point with the variables of the file", || {
        let pieces = read(&driver, &launch, || ()).0;
        (pieces
            == [
                Piece::Firmware(
                    blixard_hypervisor::FirmwareFile::Variables,
                    std::fs::read(&file).unwrap(),
                ),
                Piece::Disk {
                    volume: None,
                    bytes: MIB as u64,
                    chunks: 0,
                    is_incremental: false,
                },
            ])
        .then_some(pieces)
    });
    let mut mark = 0;
    eventually("a point of the idle guest with these variables", || {
        mark += 1;
        let (pieces, is_kept) = read_for_replica(bench, &driver, &launch, mark);
        let variables = Piece::Firmware(
            blixard_hypervisor::FirmwareFile::Variables,
            std::fs::read(&file).unwrap(),
        );
        (pieces == [variables, unchanged_disk(None, MIB)] && !is_kept).then_some(())
    });
    driver.kill(&launch.vm).unwrap();
    std::fs::write(&file, "overwritten").unwrap();
    driver
        .restore_point(&launch, &mut pieces.iter().cloned().map(Ok))
        .unwrap();
    assert_eq!(read(&driver, &launch, || ()).0, pieces);
}
