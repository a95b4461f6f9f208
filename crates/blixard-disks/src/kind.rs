//! Recognises disks, archives and compressed files by their first bytes.

use std::fmt;
use std::io::{self, Read};

/// Bytes that are read to recognise a file. The btrfs signature has the highest offset, 64 KiB.
pub(super) const HEAD_BYTES: u64 = 68 * 1024;
pub(super) const SECTOR_BYTES: u64 = 512;
/// Signature of a VHD image. A fixed one has it only in its last sector.
pub(super) const VHD_MARK: &[u8] = b"conectix";

/// Kind of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Qcow2,
    /// A disk with a boot sector, which a partition table also has, or a file system.
    Raw,
    Vmdk,
    Vdi,
    Vhd,
    Vhdx,
    /// The text file that lists the other files of a VMDK.
    VmdkDescriptor,
    /// A disk that is not converted, with its description.
    Unsupported(&'static str),
    /// An archive or compressed file that is not unpacked, with its description.
    UnsupportedArchive(&'static str),
    /// A page that was saved in place of a download.
    WebPage,
    /// A file that the named program decompresses.
    Compressed(&'static str),
    Tar,
    Zip,
}

/// Offset, signature and kind. The first match counts, so raw disks with their short signatures come last.
pub(super) const SIGNATURES: &[(usize, &[u8], Kind)] = &[
    (0, &super::qcow2::MAGIC.to_be_bytes(), Kind::Qcow2),
    (0, b"KDMV", Kind::Vmdk),
    (0, b"vhdxfile", Kind::Vhdx),
    (0, VHD_MARK, Kind::Vhd),
    (64, &[0x7f, 0x10, 0xda, 0xbe], Kind::Vdi),
    (0, b"# Disk DescriptorFile", Kind::VmdkDescriptor),
    (0, b"QED\0", Kind::Unsupported("a QED image")),
    (
        0,
        b"WithoutFreeSpace",
        Kind::Unsupported("a Parallels image"),
    ),
    (0, b"LUKS\xba\xbe", Kind::Unsupported("encrypted with LUKS")),
    (0, &[0x1f, 0x8b], Kind::Compressed("gzip")),
    (0, b"\xfd7zXZ\0", Kind::Compressed("xz")),
    (0, &[0x28, 0xb5, 0x2f, 0xfd], Kind::Compressed("zstd")),
    (0, &[0x50, 0x2a, 0x4d, 0x18], Kind::Compressed("zstd")), // The parallel pzstd begins with a skippable frame.
    (0, b"BZh", Kind::Compressed("bzip2")),
    (0, b"PK\x03\x04", Kind::Zip),
    (257, b"ustar", Kind::Tar),
    (
        0,
        b"7z\xbc\xaf\x27\x1c",
        Kind::UnsupportedArchive("a 7z archive"),
    ),
    (
        0,
        b"Rar!\x1a\x07",
        Kind::UnsupportedArchive("a RAR archive"),
    ),
    (
        0,
        &[0x04, 0x22, 0x4d, 0x18],
        Kind::UnsupportedArchive("compressed with lz4"),
    ),
    (
        0,
        b"PK\x07\x08",
        Kind::UnsupportedArchive("a part of a split zip archive"),
    ),
    (510, &[0x55, 0xaa], Kind::Raw),
    (1080, &[0x53, 0xef], Kind::Raw),             // ext2, ext3, ext4
    (0, b"XFSB", Kind::Raw),                      // xfs
    (65_600, b"_BHRfS_M", Kind::Raw),             // btrfs
    (0, b"hsqs", Kind::Raw),                      // squashfs
    (1024, &[0xe2, 0xe1, 0xf5, 0xe0], Kind::Raw), // erofs
    (32_769, b"CD001", Kind::Raw),                // ISO 9660
];

/// Reads the bytes that [`Kind::of`] needs.
pub(super) fn read_head(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

impl Kind {
    pub(super) fn of(head: &[u8]) -> Option<Self> {
        let found = SIGNATURES
            .iter()
            .find(|(at, mark, _)| head.get(*at..).is_some_and(|rest| rest.starts_with(mark)));
        let is_page = || {
            head.windows(5)
                .take(1024)
                .any(|tag| tag.eq_ignore_ascii_case(b"<html"))
        };
        found
            .map(|(.., kind)| *kind)
            .or_else(|| is_page().then_some(Self::WebPage))
    }
}

/// Returns true for an ISO 9660 image, which may also have a boot sector.
pub(super) fn is_cd(head: &[u8]) -> bool {
    head.get(32_769..)
        .is_some_and(|rest| rest.starts_with(b"CD001"))
}

/// Meaning of a file in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A disk in a format with a header of its own.
    Image,
    /// A raw disk, or a file that is named like a disk.
    Disk,
    /// A CD, or a file whose name is used for disks and for other things.
    Medium,
    /// A floppy or a lone boot sector.
    Fragment,
    /// The descriptor of a VMDK.
    Descriptor,
    /// An archive or a compressed file.
    Packed,
    Other,
}

impl Role {
    pub(super) fn of(name: &str, head: &[u8]) -> Self {
        let name = name.to_lowercase();
        let mut endings = name.rsplit('.').take(name.matches('.').count());
        let ending = endings
            .find(|ending| !matches!(*ending, "gz" | "xz" | "zst" | "bz2" | "lz4" | "7z" | "rar"));
        match (Kind::of(head), ending.unwrap_or_default()) {
            (Some(Kind::Compressed(_) | Kind::Tar | Kind::Zip), _) => Self::Packed,
            (Some(Kind::VmdkDescriptor), _) => Self::Descriptor,
            // A Linux kernel begins with a boot sector.
            (Some(Kind::Raw), _) if head.get(0x202..0x206) == Some(b"HdrS") => Self::Other,
            (Some(Kind::Raw), _) if is_cd(head) => Self::Medium,
            (Some(Kind::Raw), "flp" | "vfd") => Self::Fragment,
            (Some(Kind::Raw), _) if (head.len() as u64) < HEAD_BYTES => Self::Fragment,
            (Some(Kind::Raw), _) => Self::Disk,
            (
                Some(
                    Kind::Qcow2
                    | Kind::Vmdk
                    | Kind::Vdi
                    | Kind::Vhd
                    | Kind::Vhdx
                    | Kind::Unsupported(_),
                ),
                _,
            ) => Self::Image,
            // A damaged disk has lost its signature, but must not be overlooked.
            (_, "qcow2" | "raw" | "vmdk" | "vdi" | "vhd" | "vhdx") => Self::Disk,
            (_, "img") => Self::Medium,
            _ => Self::Other,
        }
    }

    pub(super) fn is_disk(self) -> bool {
        matches!(self, Self::Image | Self::Disk)
    }

    /// Returns the priority with which a file is taken for the disk of its archive, or `None` if it never is.
    pub(super) fn rank(self) -> Option<u8> {
        match self {
            Self::Image | Self::Disk | Self::Descriptor => Some(2),
            Self::Medium => Some(1),
            Self::Fragment => Some(0),
            Self::Packed | Self::Other => None,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Qcow2 => "a qcow2 image",
            Self::Raw => "a raw disk",
            Self::Vmdk => "a VMDK image",
            Self::Vdi => "a VDI image",
            Self::Vhd => "a VHD image",
            Self::Vhdx => "a VHDX image",
            Self::VmdkDescriptor => "a VMDK descriptor, whose disk is in other files",
            Self::Unsupported(description) | Self::UnsupportedArchive(description) => description,
            Self::WebPage => "a web page",
            Self::Compressed(program) => return write!(f, "compressed with {program}"),
            Self::Tar => "a tar archive",
            Self::Zip => "a zip archive",
        })
    }
}
