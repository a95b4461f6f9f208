//! Finds out from its boot records how a disk image boots.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use blixard_core::Architecture;

use super::InspectError;
use super::efi::{self, number};
use super::kind::{HEAD_BYTES, Kind};
use super::qcow2::Flaw;
use crate::DiskFormat;
use crate::tool::{self, search_path};

/// Size of a sector of a CD, and the unit in which images are read.
const BLOCK_BYTES: usize = 2048;
/// Blocks that hold the partition table of a disk and the first volume descriptors of a CD.
const HEAD_BLOCKS: u64 = 18;
/// Length of the boot code in the first sector.
const CODE_BYTES: usize = 440;
/// Partition types of a GPT, as they are stored: the EFI system partition, and GRUB's partition for a BIOS.
const EFI_PARTITION: &[u8; 16] =
    b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";
const BIOS_PARTITION: &[u8; 16] = b"Hah!IdontNeedEFI";
/// Type of the root partition of a system for ARM64.
const ARM_ROOT_PARTITION: &[u8; 16] =
    b"\x45\xb0\x21\xb9\xf0\x1d\xc3\x41\xaf\x44\x4c\x6f\x28\x0d\x3f\xae";
const SECTOR_BYTES: u64 = 512;
/// Type of the EFI system partition in an MBR, and the platform of a CD for UEFI.
const EFI: u8 = 0xef;
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Needs of a disk image. The default is a hard disk that a BIOS boots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct BootNeeds {
    /// True when only UEFI firmware boots it.
    pub uefi: bool,
    /// True when it boots only as a CD.
    pub cdrom: bool,
    /// Architecture of its boot loaders.
    pub architecture: Architecture,
}

/// Returns the needs of an image that [`inspect_disk`](crate::inspect_disk) has accepted, and refuses one that cannot
/// boot. Reading a qcow2 image takes `qemu_img`; without that tool the result is the default.
pub fn inspect_boot(
    path: &Path,
    format: DiskFormat,
    qemu_img: &Path,
) -> Result<BootNeeds, InspectError> {
    let found = File::open(path).map_err(Flaw::from).and_then(|disk| {
        match (format, search_path(qemu_img)) {
            (DiskFormat::Raw, _) => needs(&|first, count| read_blocks(&disk, first, count)),
            (DiskFormat::Qcow2, Some(tool)) => {
                needs(&|first, count| read_qcow2(&tool, &disk, first, count))
            }
            (DiskFormat::Qcow2, None) => Ok(BootNeeds::default()),
        }
    });
    found.map_err(|flaw| InspectError::new(path, flaw))
}

/// Reads blocks of a disk, given the number of the first block and their count. Blocks beyond the end are zeros.
type ReadBlocks<'a> = &'a dyn Fn(u64, u64) -> io::Result<Vec<u8>>;

fn needs(read: ReadBlocks<'_>) -> Result<BootNeeds, Flaw> {
    let head = read(0, HEAD_BLOCKS)?;
    let mut needs = firmware_needs(read, &head)?;
    // Only x86-64 has a BIOS.
    if needs.uefi {
        needs.architecture = architecture(read, &head, needs.cdrom)?;
    }
    Ok(needs)
}

/// Returns the El Torito boot catalog of a CD. The boot record in block 17 has the number of its block.
fn catalog(read: ReadBlocks<'_>, head: &[u8]) -> io::Result<Vec<u8>> {
    read(number(&head[17 * BLOCK_BYTES + 71..][..4]), 1)
}

fn mbr_entries(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    head[446..510].chunks(16)
}

fn gpt_entries(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    let table = if head[512..].starts_with(b"EFI PART") {
        &head[1024..1024 + 128 * 128]
    } else {
        &[]
    };
    table.chunks(128)
}

/// Finds the architecture of a disk or CD for UEFI.
fn architecture(read: ReadBlocks<'_>, head: &[u8], is_cd: bool) -> io::Result<Architecture> {
    // `start` is the position of the FAT file system with the loaders: the boot image of a CD, or the EFI system
    // partition of a disk.
    let start = if is_cd {
        number(&catalog(read, head)?[40..44]) * BLOCK_BYTES as u64
    } else {
        let in_gpt = gpt_entries(head).find(|entry| entry.starts_with(EFI_PARTITION));
        let in_mbr = mbr_entries(head).find(|entry| entry[4] == EFI);
        // No disk needs more than 40 bits for the number of a sector.
        let sector = match (in_gpt, in_mbr) {
            (Some(entry), _) => number(&entry[32..37]),
            (None, Some(entry)) => number(&entry[8..12]),
            (None, None) => 0,
        };
        sector * SECTOR_BYTES
    };

    if let Some(by_loaders) = efi::architecture(&|at, bytes| read_bytes(read, at, bytes), start)? {
        return Ok(by_loaders);
    }
    if gpt_entries(head).any(|entry| entry.starts_with(ARM_ROOT_PARTITION)) {
        return Ok(Architecture::Arm64);
    }
    Ok(Architecture::default())
}

/// Reads bytes at any position of a disk. Beyond the end of the largest disk they are zeros.
fn read_bytes(read: ReadBlocks<'_>, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
    if at > crate::DISK_BYTES_MAX {
        return Ok(vec![0; bytes]);
    }
    let skipped = at as usize % BLOCK_BYTES;
    let blocks = read(
        at / BLOCK_BYTES as u64,
        (skipped + bytes).div_ceil(BLOCK_BYTES) as u64,
    )?;
    Ok(blocks[skipped..][..bytes].to_vec())
}

fn cannot_boot(reason: &str, advice: &str) -> Flaw {
    Flaw::Refused(format!("it cannot boot: {reason}; {advice}"))
}

/// Returns true if an entry of a GPT is GRUB's partition for a BIOS, or is marked as bootable by a BIOS.
fn is_for_bios(entry: &[u8]) -> bool {
    entry.starts_with(BIOS_PARTITION) || entry[48] & 0b100 != 0
}

fn firmware_needs(read: ReadBlocks<'_>, head: &[u8]) -> Result<BootNeeds, Flaw> {
    let has_table = head[510..].starts_with(&[0x55, 0xaa]);
    let has_code = has_table && head[..CODE_BYTES].iter().any(|&byte| byte != 0);
    let with_kernel = "a root disk needs `blixard image import --kernel FILE --root DISK`";

    // An ISO 9660 image. One with boot code in its first sector is a hybrid image, and boots as a hard disk.
    if head[16 * BLOCK_BYTES + 1..].starts_with(b"CD001") {
        if has_code {
            return Ok(BootNeeds::default());
        }
        if !head[17 * BLOCK_BYTES..].starts_with(b"\0CD001\x01EL TORITO") {
            return Err(cannot_boot(
                "it is a CD without a boot record",
                "`blixard image import --data` adds it for a CD drive",
            ));
        }
        return Ok(BootNeeds {
            uefi: catalog(read, head)?[1] == EFI,
            cdrom: true,
            ..BootNeeds::default()
        });
    }

    if head[512..].starts_with(b"EFI PART") {
        if gpt_entries(head).any(|entry| entry.starts_with(EFI_PARTITION)) {
            // Partitioning tools write boot code whether or not it has anything to start.
            let boots_by_bios = has_code && gpt_entries(head).any(is_for_bios);
            return Ok(BootNeeds {
                uefi: !boots_by_bios,
                ..BootNeeds::default()
            });
        }
        if has_code {
            return Ok(BootNeeds::default());
        }
        return Err(cannot_boot(
            "it has neither boot code nor an EFI system partition",
            with_kernel,
        ));
    }

    // An empty disk is accepted: a BIOS shows that it cannot boot, and users create such images to try Blixard.
    if !has_table && head.iter().any(|&byte| byte != 0) {
        return Err(cannot_boot("it has no boot sector", with_kernel));
    }
    Ok(BootNeeds {
        uefi: !has_code && mbr_entries(head).any(|entry| entry[4] == EFI),
        ..BootNeeds::default()
    })
}

/// Signs that a disk has an operating system, the weakest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BootSigns {
    None,
    /// Boot code, which partitioning tools also write to disks for data.
    Code,
    /// A boot loader, an active partition with boot code, or an EFI system partition.
    System,
}

/// Reads the boot records of a raw disk or a checked qcow2 image.
pub(super) fn boot_signs(disk: &File) -> io::Result<BootSigns> {
    // The caller keeps its position in the file.
    let mut disk = disk;
    let position = disk.stream_position()?;
    let mut head = read_blocks(disk, 0, HEAD_BLOCKS)?;
    disk.seek(SeekFrom::Start(position))?;
    if Kind::of(&head) == Some(Kind::Qcow2) {
        let tool = search_path("qemu-img".as_ref());
        let tool = tool.ok_or_else(|| io::Error::other("qemu-img is not installed"))?;
        head = read_qcow2(&tool, disk, 0, HEAD_BLOCKS)?;
    }

    if !head[510..].starts_with(&[0x55, 0xaa]) {
        return Ok(BootSigns::None);
    }
    let code = &head[..CODE_BYTES];
    let has_code = code.iter().any(|byte| *byte != 0);
    let has_loader = code.windows(4).any(|word| word == b"GRUB");
    let has_active = mbr_entries(&head).any(|entry| entry[0] == 0x80);
    let has_efi = mbr_entries(&head).any(|entry| entry[4] == EFI)
        || gpt_entries(&head).any(|entry| entry.starts_with(EFI_PARTITION));
    if has_loader || has_efi || (has_code && has_active) {
        return Ok(BootSigns::System);
    }
    Ok(if has_code {
        BootSigns::Code
    } else {
        BootSigns::None
    })
}

/// Parses the boot records of a raw disk in memory, and drops the result. It is the entry point for fuzzing.
pub(crate) fn decode(disk: &[u8]) {
    let _ = needs(&|first, count| read_blocks(io::Cursor::new(disk), first, count));
}

fn read_blocks(mut file: impl Read + Seek, first: u64, count: u64) -> io::Result<Vec<u8>> {
    file.seek(SeekFrom::Start(first * BLOCK_BYTES as u64))?;
    let mut bytes = vec![];
    file.chain(io::repeat(0))
        .take(count * BLOCK_BYTES as u64)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads the first bytes of the disk in a qcow2 image.
pub(super) fn qcow2_head(tool: &Path, path: &Path) -> io::Result<Vec<u8>> {
    read_qcow2(tool, &File::open(path)?, 0, HEAD_BYTES / BLOCK_BYTES as u64)
}

fn operand(name: &str, path: &Path) -> OsString {
    let mut operand = OsString::from(name);
    operand.push(path);
    operand
}

fn read_qcow2(tool: &Path, disk: &File, first: u64, count: u64) -> io::Result<Vec<u8>> {
    let part = tempfile::NamedTempFile::new()?;
    let mut command: Vec<OsString> = vec![tool.into()];
    command.extend(["dd", "-U", "-f", "qcow2", "-O", "raw"].map(OsString::from));
    // The count includes the skipped blocks.
    command.extend(
        [
            format!("bs={BLOCK_BYTES}"),
            format!("skip={first}"),
            format!("count={}", first + count),
        ]
        .map(Into::into),
    );
    command.extend([
        operand("if=", tool::INPUT.as_ref()),
        operand("of=", part.path()),
    ]);
    let ran = tool::run_tool_on(&command, disk, READ_TIMEOUT)?;
    if ran.status.success() {
        read_blocks(File::open(part.path())?, 0, count)
    } else {
        Err(io::Error::other(ran.stderr))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Inspects a disk with these bytes at these offsets, as a raw and as a compressed qcow2 image.
    fn inspect(parts: &[&[(usize, &[u8])]]) -> Result<(bool, bool), String> {
        let dir = tempfile::tempdir().unwrap();
        let raw = dir.path().join("raw");
        let qcow2 = dir.path().join("qcow2");
        let mut disk = vec![0; 1 << 20];
        for (at, bytes) in parts.concat() {
            disk[at..at + bytes.len()].copy_from_slice(bytes);
        }
        std::fs::write(&raw, disk).unwrap();
        let mut convert = std::process::Command::new("qemu-img");
        assert!(
            convert
                .args(["convert", "-c", "-f", "raw", "-O", "qcow2"])
                .args([&raw, &qcow2])
                .status()
                .unwrap()
                .success()
        );
        let [raw, qcow2] =
            [(raw, DiskFormat::Raw), (qcow2, DiskFormat::Qcow2)].map(|(path, format)| {
                match inspect_boot(&path, format, Path::new("qemu-img")) {
                    Ok(needs) => Ok((needs.uefi, needs.cdrom)),
                    Err(InspectError::Refused { reason, .. }) => Err(reason),
                    Err(error) => panic!("{error:?}"),
                }
            });
        assert_eq!(raw, qcow2);
        raw
    }

    const TABLE: &[(usize, &[u8])] = &[(510, &[0x55, 0xaa])];
    const CODE: &[(usize, &[u8])] = &[(0, &[0xeb, 0x63]), (510, &[0x55, 0xaa])];

    #[test]
    fn only_disks_that_no_bios_boots_get_uefi() {
        let gpt: &[(usize, &[u8])] = &[(512, b"EFI PART")];
        let efi: &[(usize, &[u8])] = &[(1024, EFI_PARTITION)];
        assert_eq!(inspect(&[CODE]), Ok((false, false)));
        assert_eq!(inspect(&[TABLE, &[(450, &[EFI])]]), Ok((true, false)));
        assert_eq!(inspect(&[TABLE, gpt, efi]), Ok((true, false)));
        assert_eq!(inspect(&[CODE, gpt, efi]), Ok((true, false)));
        assert_eq!(
            inspect(&[CODE, gpt, efi, &[(1024 + 13 * 128, BIOS_PARTITION)]]),
            Ok((false, false))
        );
        assert!(inspect(&[TABLE, gpt]).unwrap_err().contains("--kernel"));
        assert!(
            inspect(&[&[(1080, &[0x53, 0xef])]])
                .unwrap_err()
                .contains("no boot sector")
        );
    }

    /// Returns a file system of this size with these empty files.
    fn file_system(mib: usize, kind: fatfs::FatType, files: &[&str]) -> Vec<u8> {
        let mut content = io::Cursor::new(vec![0; mib << 20]);
        let options = fatfs::FormatVolumeOptions::new()
            .fat_type(kind)
            .bytes_per_cluster(512);
        fatfs::format_volume(&mut content, options).unwrap();
        let system = fatfs::FileSystem::new(&mut content, fatfs::FsOptions::new()).unwrap();
        assert_eq!(system.fat_type(), kind);
        for path in files {
            let (folder, name) = path.split_once('/').unwrap();
            let efi = system.root_dir().create_dir("efi").unwrap();
            efi.create_dir(folder).unwrap().create_file(name).unwrap();
        }
        system.unmount().unwrap();
        content.into_inner()
    }

    #[test]
    fn the_boot_loaders_tell_the_architecture() {
        use Architecture::{Amd64, Arm64};
        use fatfs::FatType::{Fat12, Fat16, Fat32};
        let architecture = |parts: &[&[(usize, &[u8])]], system: &[u8]| {
            let mut disk = [&[0; 201 * BLOCK_BYTES], system].concat();
            for (at, bytes) in parts.concat() {
                disk[at..at + bytes.len()].copy_from_slice(bytes);
            }
            let read = |first, count| read_blocks(io::Cursor::new(&disk), first, count);
            needs(&read).unwrap().architecture
        };
        let sector = &804_u32.to_le_bytes()[..];
        let gpt: &[(usize, &[u8])] = &[(512, b"EFI PART"), (1152, EFI_PARTITION), (1184, sector)];
        let mbr: &[(usize, &[u8])] = &[(466, &[EFI]), (470, sector)];
        let cd: &[(usize, &[u8])] = &[
            (32_769, b"CD001"),
            (34_816, b"\0CD001\x01EL TORITO"),
            (34_887, &[200]),
            (200 * BLOCK_BYTES, &[1, EFI]),
            (200 * BLOCK_BYTES + 40, &[201]),
        ];
        for (mib, kind, files, expected) in [
            (1, Fat12, &["BOOT/BOOTAA64.EFI"][..], Arm64),
            (8, Fat16, &["debian/grub.cfg", "debian/shimaa64.efi"], Arm64),
            (40, Fat32, &["tools/shell.efi", "boot/bootaa64.efi"], Arm64),
            (40, Fat32, &["boot/bootaa64.efi", "boot/bootx64.efi"], Amd64),
            (1, Fat12, &["BOOT/AA64.TXT"], Amd64),
        ] {
            let system = file_system(mib, kind, files);
            for table in [gpt, mbr, cd] {
                assert_eq!(
                    architecture(&[TABLE, table], &system),
                    expected,
                    "{files:?}"
                );
            }
        }
        assert_eq!(
            architecture(&[TABLE, gpt, &[(1024, ARM_ROOT_PARTITION)]], &[]),
            Arm64
        );
    }

    #[test]
    fn a_cd_boots_as_its_catalog_says() {
        let cd: &[(usize, &[u8])] = &[(32_769, b"CD001")];
        let record: &[(usize, &[u8])] = &[(34_816, b"\0CD001\x01EL TORITO"), (34_887, &[200])];
        assert_eq!(inspect(&[cd, record]), Ok((false, true)));
        assert_eq!(
            inspect(&[cd, record, &[(200 * BLOCK_BYTES, &[1, EFI])]]),
            Ok((true, true))
        );
        assert_eq!(
            inspect(&[CODE, cd, record]),
            Ok((false, false)),
            "a hybrid image also boots as a disk"
        );
        assert!(
            inspect(&[cd])
                .unwrap_err()
                .contains("without a boot record")
        );
    }
}
