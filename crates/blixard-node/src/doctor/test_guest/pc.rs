//! The test guest for x86-64: a boot sector.

use std::time::Duration;

use super::{BOOTED, DISK_BYTES, SECTOR_BYTES, WRITTEN};

pub(super) const MEMORY_MIB: u64 = 64;
/// Time limit for each wait for the guest, which takes less than a second.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// Position of the count on the disk.
pub(super) const COUNT_AT: usize = SECTOR_BYTES;
/// Code of the guest. It ends after ten minutes, in case that this process is killed.
const BOOT_CODE: &[&[u8]] = &[
    &[0x31, 0xc0],                            // xor ax, ax
    &[0x8e, 0xd8, 0x8e, 0xc0],                // mov ds, ax; mov es, ax
    &[0x8e, 0xd0, 0xbc, 0x00, 0x7c],          // mov ss, ax; mov sp, 0x7c00
    &[0xa3, 0x00, 0x7e],                      // mov [count], ax
    &[0xba, 0xf8, 0x03, 0xb0, BOOTED, 0xee],  // print
    &[0xff, 0x06, 0x00, 0x7e],                // next: inc word [count]
    &[0xb8, 0x01, 0x03, 0xbb, 0x00, 0x7e],    // mov ax, write one sector; mov bx, count
    &[0xb9, 0x02, 0x00, 0xba, 0x80, 0x00],    // mov cx, sector 1; mov dx, first disk
    &[0xcd, 0x13],                            // int 0x13
    &[0xba, 0xf8, 0x03, 0xb0, WRITTEN, 0xee], // print
    &[0xfb, 0xf4, 0xf4],                      // sti; wait for two ticks
    &[0x81, 0x3e, 0x00, 0x7e, 0x54, 0x15],    // cmp word [count], 5460
    &[0x72, 0xdd],                            // jb next
    &[0xb0, 0xfe, 0xe6, 0x64, 0xf4],          // reset the machine; hlt
];

pub(super) fn image() -> Vec<u8> {
    let mut image = BOOT_CODE.concat();
    image.resize(DISK_BYTES, 0);
    image[SECTOR_BYTES - 2..SECTOR_BYTES].copy_from_slice(&[0x55, 0xaa]);
    image
}
