//! Recognises disks, archives and compressed files by their first bytes.

use std::fmt;
use std::io::{self, Read};

/// Bytes that are read to recognise a file. The btrfs signature has the highest offset, 64 KiB.
const HEAD_BYTES: u64 = 68 * 1024;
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
    /// A disk that is not converted, with its description.
    Unsupported(&'static str),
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
    (0, b"# Disk DescriptorFile", Kind::Unsupported("a VMDK descriptor, whose disk is in other files")),
    (0, b"QED\0", Kind::Unsupported("a QED image")),
    (0, b"WithoutFreeSpace", Kind::Unsupported("a Parallels image")),
    (0, b"LUKS\xba\xbe", Kind::Unsupported("encrypted with LUKS")),
    (0, &[0x1f, 0x8b], Kind::Compressed("gzip")),
    (0, b"\xfd7zXZ\0", Kind::Compressed("xz")),
    (0, &[0x28, 0xb5, 0x2f, 0xfd], Kind::Compressed("zstd")),
    (0, b"BZh", Kind::Compressed("bzip2")),
    (0, b"PK\x03\x04", Kind::Zip),
    (257, b"ustar", Kind::Tar),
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
        let found = SIGNATURES.iter().find(|(at, mark, _)| head.get(*at..).is_some_and(|rest| rest.starts_with(mark)));
        found.map(|(.., kind)| *kind)
    }

    /// Returns true for archives and compressed files.
    pub(super) fn is_packed(self) -> bool {
        matches!(self, Self::Compressed(_) | Self::Tar | Self::Zip)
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
            Self::Unsupported(description) => description,
            Self::Compressed(program) => return write!(f, "compressed with {program}"),
            Self::Tar => "a tar archive",
            Self::Zip => "a zip archive",
        })
    }
}
