//! Tests that the stream of a guest's writes rebuilds its disk, as `qemu-img` reads that disk.

use std::io::Read;

use blixard_core::StreamId;
use blixard_core::stream::{Entry, EntryKind, HEADER_BYTES};
use blixard_hypervisor::Disk;
use blixard_hypervisor::control::{DiskControl, RunControl};
use blixard_hypervisor::write_log::OpenStream;

use crate::Case;
use crate::bench::{Bench, QemuBench, READY, WAIT_TIMEOUT, await_log};
use crate::points::{read, read_by_qemu_img};
use crate::qemu::type_line;

const MIB: usize = 1 << 20;
const DISK_BYTES: usize = 4 * MIB;

pub(crate) fn cases() -> Vec<Case> {
    let name = "a_stream_has_only_the_discards_that_the_disk_has";
    vec![
        (
            format!("qemu::{name}"),
            Box::new(|| has_only_real_discards(&QemuBench::new())),
        ),
        (
            format!("qemu_7_2::{name}"),
            Box::new(|| has_only_real_discards(&QemuBench::with_qemu_7_2())),
        ),
    ]
}

/// Applies entries to a copy of the disk, until its last MiB is full of this letter. The guest may write the parts of
/// that MiB in any order.
fn replay_until(stream: &mut OpenStream, copy: &mut [u8], letter: u8) {
    let expected = vec![letter; MIB];
    stream.socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    while !copy.ends_with(&expected) {
        let mut header = [0; HEADER_BYTES];
        stream.socket.read_exact(&mut header).unwrap();
        let entry = Entry::decode(header).unwrap();

        let range = &mut copy[entry.offset as usize..][..entry.length as usize];
        match entry.kind {
            EntryKind::Write => stream.socket.read_exact(range).unwrap(),
            EntryKind::Zeros => range.fill(0),
            EntryKind::Marker => panic!("nobody has asked for a marker"),
        }
    }
}

/// QEMU drops the discards of a guest while a point is being read.
fn has_only_real_discards(bench: &QemuBench) {
    let driver = bench.driver();
    let mut launch = bench.responsive();
    launch.disks.push(Disk::new(None, Some(DISK_BYTES as u64)));
    driver.start(&launch).unwrap();
    await_log(&driver, &launch.vm, READY);
    let run = |command: String, name: String| {
        let line = format!("{command} && echo ':'{name}.");
        type_line(&driver, &launch.vm, &line, &format!(":{name}."));
    };
    let fill = |mib: usize, letter: char| {
        let source = format!("head -c {MIB} /dev/zero | tr '\\0' {letter}");
        let command = format!("{source} | dd of=/dev/vda obs=1M seek={mib} conv=fsync");
        run(command, format!("wrote {letter}"));
    };
    let discard = |mib: usize| {
        let command = format!("blkdiscard -o {} -l {MIB} /dev/vda", mib * MIB);
        run(command, format!("discarded {mib}"));
    };

    let [first_id, second_id] = [1, 2].map(|byte| StreamId([byte; 8]));
    let mut copy = vec![0; DISK_BYTES];
    let mut stream = driver.open_stream(&launch, first_id).unwrap();
    for (mib, letter) in ('a'..='c').enumerate() {
        fill(mib, letter);
    }
    discard(0);
    fill(3, 'd');
    replay_until(&mut stream, &mut copy, b'd');

    read(&driver, &launch, || {
        // A replica that returns must not wait for a backup, nor does the end of one point end the other.
        driver.release_stream(&launch.vm, first_id).unwrap();
        stream = driver.open_stream(&launch, second_id).unwrap();
        read(&driver, &launch, || ());
        discard(1);
    });
    discard(2);
    fill(3, 'e');
    replay_until(&mut stream, &mut copy, b'e');

    driver.kill(&launch.vm).unwrap();
    let disk = read_by_qemu_img(&bench.root().join(&launch.vm).join("disk.qcow2"));
    let first_bytes = |disk: &[u8]| Vec::from_iter(disk.iter().step_by(MIB).copied());
    assert_eq!(first_bytes(&disk), b"\0b\0e");
    assert_eq!(first_bytes(&copy), b"\0b\0e");
    assert!(copy == disk, "the stream has other content than the disk");
}
