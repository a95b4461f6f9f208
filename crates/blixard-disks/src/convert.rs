//! Converts disks of other hypervisors to qcow2, with `qemu-img`.
//!
//! A disk can name other files, which `qemu-img` would copy into the result. So the header is checked here first, and
//! the tool never guesses a format or opens a backing file.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use serde_json::{Value, json};

use super::extents;
use super::kind::{Kind, SECTOR_BYTES, VHD_MARK};
use super::qcow2::Flaw;
use super::scratch::{Scratch, damaged, needs_other_files};
use crate::DISK_BYTES_MAX;
use crate::tool::{Converter, INPUT, OUTPUT};

/// Time between two checks of the progress.
const POLL: Duration = Duration::from_millis(20);
/// Minimum total size of the holes for which a raw disk is converted. A smaller amount of zeros is uploaded in a second
/// or two.
const HOLES_BYTES_MIN: u64 = 128 << 20;
const CONVERTING: &str = "converting to qcow2";
/// Offset of the last byte of a VHD's type, and its values.
const VHD_TYPE_AT: usize = 63;
const VHD_FIXED: u8 = 2;
const VHD_DYNAMIC: u8 = 3;

/// Returns the options with which `qemu-img` reads a disk, or `None` when the disk is not converted. A raw disk is
/// converted only if it was unpacked or has large holes: most of such a disk is zeros, which need not be sent.
pub(super) fn options(
    kind: Option<Kind>,
    head: &[u8],
    file: &File,
    is_unpacked: bool,
) -> Result<Option<Value>, Flaw> {
    let bytes = file.metadata()?.len();
    let holes_bytes = bytes.saturating_sub(file.metadata()?.blocks() * SECTOR_BYTES);
    // A node can use a sparse disk as it is, so the tool is not required for it.
    let is_sparse = holes_bytes >= HOLES_BYTES_MIN.max(bytes / 2)
        && crate::tool::search_path("qemu-img".as_ref()).is_some();
    let Some(before_last) = bytes.checked_sub(SECTOR_BYTES) else {
        return Ok(None);
    };
    let mut last = [0; SECTOR_BYTES as usize];
    file.read_exact_at(&mut last, before_last)?;
    let vhd_type = last.starts_with(VHD_MARK).then_some(last[VHD_TYPE_AT]);
    let number = |at: usize| {
        head[at..at + 4]
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | u64::from(*byte))
    };
    let has = |text: &str| {
        head.windows(text.len())
            .any(|window| window.eq_ignore_ascii_case(text.as_bytes()))
    };
    Ok(Some(match kind {
        // A fixed VHD is a raw disk with a footer of one sector, which `size` cuts off.
        Some(Kind::Raw) if vhd_type == Some(VHD_FIXED) => {
            json!({ "driver": "raw", "size": before_last })
        }
        Some(Kind::Raw) if (is_unpacked || is_sparse) && bytes.is_multiple_of(SECTOR_BYTES) => {
            json!({ "driver": "raw" })
        }
        Some(Kind::Vhd) if vhd_type.is_none() => return Err(damaged("its last sector is missing")),
        Some(Kind::Vhd) if head[VHD_TYPE_AT] != VHD_DYNAMIC => return Err(needs_other_files()),
        // The size that follows from the geometry can be smaller, which would cut off the end of the disk.
        Some(Kind::Vhd) => json!({ "driver": "vpc", "force_size_calc": "current_size" }),
        Some(Kind::Vhdx) => json!({ "driver": "vhdx" }),
        // The three fields of the VDI header are the offset of the first block, the block size and the number of
        // allocated blocks. The tool would read missing blocks as zeros.
        Some(Kind::Vdi) if number(344) + number(376) * number(388) > bytes => {
            return Err(damaged("blocks are missing"));
        }
        Some(Kind::Vdi) => json!({ "driver": "vdi" }),
        Some(Kind::Vmdk) => {
            // Without a capacity in the header, the tool would open the files that the descriptor lists.
            let has_capacity = number(12) != 0 || number(16) != 0;
            let is_one_file = has("\"monolithicSparse\"") || has("\"streamOptimized\"");
            if !has_capacity || !is_one_file || has("parentFileNameHint") {
                return Err(needs_other_files());
            }
            json!({ "driver": "vmdk", "backing": null })
        }
        _ => return Ok(None),
    }))
}

/// Converts a disk that `qemu-img` reads with these options.
pub(super) fn to_qcow2(disk: File, options: Value, scratch: &Scratch) -> Result<File, Flaw> {
    let is_vmdk = options["driver"] == "vmdk";
    if is_vmdk {
        extents::check_grains(&disk)?;
    }

    let input = Input::new(disk, options, scratch)?;
    if is_vmdk {
        // The conversion would read missing grains as zeros.
        input.run(CONVERTING, &["check", &input.source], scratch)?;
    }
    input.run(
        CONVERTING,
        &["convert", "-q", "-O", "qcow2", &input.source, OUTPUT],
        scratch,
    )
}

/// Converts a checked qcow2 image to a sparse file with the disk's bytes.
pub(super) fn to_raw(disk: File, scratch: &Scratch) -> Result<File, Flaw> {
    let input = Input::new(disk, json!({ "driver": "qcow2", "backing": null }), scratch)?;
    input.run(
        "reading the image",
        &["convert", "-q", "-O", "raw", &input.source, OUTPUT],
        scratch,
    )
}

/// Decompresses all clusters of a checked qcow2 image, if the tool is installed. Damage that `qemu-img check` misses
/// would otherwise show as read errors in a guest.
pub(super) fn read_clusters(disk: &File, scratch: &Scratch) -> Result<(), Flaw> {
    if crate::tool::search_path("qemu-img".as_ref()).is_none() {
        return Ok(());
    }

    let input = Input::new(
        disk.try_clone()?,
        json!({ "driver": "qcow2", "backing": null }),
        scratch,
    )?;
    let nowhere = format!("driver=null-co,size={DISK_BYTES_MAX}");
    let arguments = [
        "convert",
        "-q",
        "-n",
        "-W",
        "--target-is-zero",
        &input.source,
        "--target-image-opts",
        &nowhere,
    ];
    input.run("checking", &arguments, scratch).map(drop)
}

/// Disk that `qemu-img` gets as its standard input.
struct Input {
    disk: File,
    /// Name of the disk in the tool's arguments.
    source: String,
}

impl Input {
    fn new(mut disk: File, mut options: Value, scratch: &Scratch) -> Result<Self, Flaw> {
        if Converter::changes_user() && disk.metadata()?.mode() & 0o004 == 0 {
            // The tool opens its input again, and its user may not read this file.
            disk = scratch.copy("copying", disk)?;
        }
        options["file"] = json!({ "driver": "file", "filename": INPUT });
        Ok(Self {
            disk,
            source: format!("json:{options}"),
        })
    }

    /// Runs the tool, and returns its standard output.
    fn run(&self, step: &str, arguments: &[&str], scratch: &Scratch) -> Result<File, Flaw> {
        let output = scratch.file()?;
        let mut tool = Converter::start(
            "qemu-img",
            arguments,
            self.disk.try_clone()?,
            output.try_clone()?.into(),
        )?;
        while tool.is_running()? {
            scratch.advance(step, output.metadata()?.len())?;
            std::thread::sleep(POLL);
        }

        tool.finish()?
            .map_err(|reason| damaged(reason.replace(&self.source, "the disk")))?;
        Ok(output)
    }
}
