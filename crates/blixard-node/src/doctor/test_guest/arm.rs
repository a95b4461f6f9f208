//! The test guest for ARM64: a program for UEFI, on a disk without partitions.

use std::io::{self, Cursor, Write};
use std::time::Duration;

use super::{BOOTED, DISK_BYTES, SECTOR_BYTES, WRITTEN};

pub(super) const MEMORY_MIB: u64 = 256;
/// Time limit for each wait for the guest. Its firmware takes ten seconds under emulation, and a minute on a slow host.
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);
/// Position of the count on the disk, right after the file system.
pub(super) const COUNT_AT: usize = 1024 * SECTOR_BYTES;
/// Size of the program's headers, and of its code.
const PAGE_BYTES: u32 = 4096;
/// Code of the guest. The firmware's watchdog ends it after five minutes, in case that this process is killed.
const CODE: &[u32] = &[
    0xd110_03ff, // sub sp, sp, 1024: the sector with the count, and the disk's address
    0xf940_3033, // ldr x19, [x1, 96]: the boot services
    0x1000_0360, // adr x0, BLOCK_IO
    0xd280_0001, // mov x1, 0
    0x9108_03e2, // add x2, sp, 512
    0xf940_a268, // ldr x8, [x19, 320]
    0xd63f_0100, // blr x8: LocateProtocol
    0xf941_03f4, // ldr x20, [sp, 512]: the disk
    0xd2a1_2015, // mov x21, the serial port
    0xf900_03ff, // str xzr, [sp]
    0x5280_0008 | (BOOTED as u32) << 5, // mov w8, BOOTED
    0x3900_02a8, // strb w8, [x21]
    0xf940_03e8, // next: ldr x8, [sp]
    0x9100_0508, // add x8, x8, 1
    0xf900_03e8, // str x8, [sp]
    0xaa14_03e0, // mov x0, x20
    0xf940_0681, // ldr x1, [x20, 8]
    0xb940_0021, // ldr w1, [x1]: the id of the medium
    0xd280_8002, // mov x2, sector 1024
    0xd280_4003, // mov x3, 512
    0x9100_03e4, // mov x4, sp
    0xf940_1288, // ldr x8, [x20, 32]
    0xd63f_0100, // blr x8: WriteBlocks
    0x5280_0008 | (WRITTEN as u32) << 5, // mov w8, WRITTEN
    0x3900_02a8, // strb w8, [x21]
    0xd2a0_0040, // mov x0, 131072 microseconds
    0xf940_7e68, // ldr x8, [x19, 248]
    0xd63f_0100, // blr x8: Stall
    0x17ff_fff0, // b next
];
/// Id of UEFI's protocol for disks, which follows the code.
const BLOCK_IO: [u32; 4] = [0x964e_5b21, 0x11d2_6459, 0xa000_398e, 0x3b72_69c9];
/// Positions and values of the fields of the headers that are not 0, in the format PE32+.
const HEADERS: &[(usize, u32)] = &[
    (0, u32::from_le_bytes(*b"MZ\0\0")),
    (60, 64), // position of the next header
    (64, u32::from_le_bytes(*b"PE\0\0")),
    (68, 0x0001_aa64),     // ARM64, and one section
    (84, 0x0022_00f0),     // length of the next header, and the flags of a program
    (88, 0x020b),          // PE32+
    (104, PAGE_BYTES),     // entry point
    (120, PAGE_BYTES),     // alignment in memory
    (124, PAGE_BYTES),     // alignment in the file
    (144, 2 * PAGE_BYTES), // size in memory
    (148, PAGE_BYTES),     // size of the headers
    (156, 10),             // an application for UEFI
    (196, 16),             // number of the tables, which are empty
    (336, PAGE_BYTES),     // the section: size in memory
    (340, PAGE_BYTES),     // position in memory
    (344, PAGE_BYTES),     // size in the file
    (348, PAGE_BYTES),     // position in the file
    (364, 0x6000_0020),    // readable code
];

fn program() -> Vec<u8> {
    let mut file = vec![0; PAGE_BYTES as usize];
    for (at, value) in HEADERS {
        file[*at..at + 4].copy_from_slice(&value.to_le_bytes());
    }
    file.extend(
        CODE.iter()
            .chain(&BLOCK_IO)
            .flat_map(|word| word.to_le_bytes()),
    );
    file.resize(2 * PAGE_BYTES as usize, 0);
    file
}

pub(super) fn image() -> io::Result<Vec<u8>> {
    let mut disk = Cursor::new(vec![0; COUNT_AT]);
    fatfs::format_volume(&mut disk, fatfs::FormatVolumeOptions::new())?;
    let system = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
    system
        .root_dir()
        .create_dir("EFI")?
        .create_dir("BOOT")?
        .create_file("BOOTAA64.EFI")?
        .write_all(&program())?;
    system.unmount()?;

    let mut image = disk.into_inner();
    image.resize(DISK_BYTES, 0);
    Ok(image)
}
