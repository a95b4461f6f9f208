//! Creates and grows the disk of a vm: a qcow2 image, alone or on top of a base. A new image has only a few clusters, so
//! no external tool is needed for it.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use super::qcow2::{BACKING_NAME_BYTES_MAX, FEATURE_EXTENDED_L2, MAGIC};
use crate::BaseDisk;
use crate::tool::{self, INPUT, OUTPUT};

const CLUSTER_BITS: u32 = 16;
pub(super) const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
/// Bytes that one level-one entry maps: a cluster of 8-byte level-two entries, each of which maps one cluster.
pub(super) const L1_ENTRY_BYTES: u64 = CLUSTER_BYTES / 8 * CLUSTER_BYTES;
const HEADER_BYTES: u32 = 104;
/// Position of the offset and length of the base's name in the header.
const BACKING_AT: usize = 8;
const BACKING_FORMAT_EXTENSION: u32 = 0xe279_2aca;
const SECTOR_BYTES: u64 = 512;
/// Time limit for growing an image, which writes one table.
const GROW_TIMEOUT: Duration = Duration::from_secs(60);

/// Grows an image that is not in use. Its base is not opened, because the file may be incomplete.
pub fn grow(path: &Path, disk_bytes: u64) -> io::Result<()> {
    let file = serde_json::json!({ "driver": "file", "filename": path.to_string_lossy() });
    let image = format!(
        "json:{}",
        serde_json::json!({ "driver": "qcow2", "backing": null, "file": file })
    );

    // A bitmap that a killed QEMU has not stored would prevent the growth.
    let facts: serde_json::Value =
        serde_json::from_slice(&qemu_img(&["info", "--output=json", &image])?)?;
    for bitmap in facts["format-specific"]["data"]["bitmaps"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let is_lost = bitmap["flags"]
            .as_array()
            .is_some_and(|flags| flags.iter().any(|flag| flag == "in-use"));
        if let Some(name) = bitmap["name"].as_str().filter(|_| is_lost) {
            qemu_img(&["bitmap", "--remove", "--", &image, name])?;
        }
    }
    qemu_img(&[
        "resize",
        "-q",
        "-f",
        "qcow2",
        &image,
        &disk_bytes.to_string(),
    ])
    .map(drop)
}

/// Copies the content of an image into an empty one that is at least as large, and flushes it.
pub fn fill(path: &Path, image: &BaseDisk) -> io::Result<()> {
    let file = serde_json::json!({ "driver": "file", "filename": INPUT });
    let mut source = serde_json::json!({ "driver": image.format.qemu_name(), "file": file });
    if image.format == crate::DiskFormat::Qcow2 {
        source["backing"] = serde_json::Value::Null;
    }
    let source = format!("json:{source}");
    let arguments = [
        "convert",
        "-q",
        "-n",
        "--target-is-zero",
        "-O",
        "qcow2",
        &source,
        OUTPUT,
    ];

    // `qemu-img` may run as another user, and opens the file again, so the file must be writable by all for now. The
    // mode of the folder keeps other users out.
    let output = OpenOptions::new().read(true).write(true).open(path)?;
    output.set_permissions(Permissions::from_mode(0o666))?;
    let tool = tool::Converter::start(
        "qemu-img",
        &arguments,
        File::open(&image.path)?,
        output.try_clone()?.into(),
    )?;
    tool.finish()?.map_err(io::Error::other)?;
    output.set_permissions(Permissions::from_mode(0o600))?;
    output.sync_all()
}

fn qemu_img(arguments: &[&str]) -> io::Result<Vec<u8>> {
    let command: Vec<_> = ["qemu-img"]
        .iter()
        .chain(arguments)
        .map(Into::into)
        .collect();
    let ran = tool::run_tool(&command, &[], GROW_TIMEOUT);
    let ran =
        ran.map_err(|error| io::Error::new(error.kind(), format!("run qemu-img: {error}")))?;
    if ran.status.success() {
        Ok(ran.stdout)
    } else {
        Err(io::Error::other(ran.stderr))
    }
}

/// Size of an image, and the positions of its tables in the file.
pub(super) struct Layout {
    /// True if each cluster has 32 parts that are allocated one by one. The first write to a part then copies nothing else
    /// from the base.
    has_subclusters: bool,
    pub(super) disk_bytes: u64,
    pub(super) l1_entries: u32,
    pub(super) l1_at: u64,
    pub(super) refcount_table_at: u64,
    pub(super) refcount_table_clusters: u32,
}

impl Layout {
    /// Returns the layout of an empty image. The size is rounded up to whole sectors.
    pub(super) fn empty(disk_bytes: u64, has_subclusters: bool) -> io::Result<Self> {
        let too_large = |_| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("a disk of {disk_bytes} bytes is too large"),
            )
        };
        // With subclusters, a level-two entry has twice the length.
        let l1_entry_bytes = L1_ENTRY_BYTES >> u32::from(has_subclusters);
        Ok(Self {
            has_subclusters,
            l1_entries: u32::try_from(disk_bytes.div_ceil(l1_entry_bytes)).map_err(too_large)?,
            disk_bytes: disk_bytes.next_multiple_of(SECTOR_BYTES),
            l1_at: 3 * CLUSTER_BYTES,
            refcount_table_at: CLUSTER_BYTES,
            refcount_table_clusters: 1,
        })
    }

    /// Returns the header, up to its extensions.
    pub(super) fn header(&self) -> Vec<u8> {
        let incompatible = if self.has_subclusters {
            FEATURE_EXTENDED_L2
        } else {
            0
        };
        let fields: [&[u8]; 15] = [
            &MAGIC.to_be_bytes(),
            &3_u32.to_be_bytes(),
            &[0; 12], // name of the base
            &CLUSTER_BITS.to_be_bytes(),
            &self.disk_bytes.to_be_bytes(),
            &[0; 4], // no encryption
            &self.l1_entries.to_be_bytes(),
            &self.l1_at.to_be_bytes(),
            &self.refcount_table_at.to_be_bytes(),
            &self.refcount_table_clusters.to_be_bytes(),
            &[0; 12], // no snapshots
            &incompatible.to_be_bytes(),
            &[0; 16],             // no other features
            &4_u32.to_be_bytes(), // reference counts of 16 bits
            &HEADER_BYTES.to_be_bytes(),
        ];
        fields.concat()
    }
}

/// Creates an empty qcow2 image of `disk_bytes` (rounded up to whole sectors) at `path`, backed by `base` if there is
/// one. The file appears complete or not at all.
pub fn create(path: &Path, disk_bytes: u64, base: Option<&BaseDisk>) -> io::Result<()> {
    let invalid = |detail: String| io::Error::new(io::ErrorKind::InvalidInput, detail);
    let layout = Layout::empty(disk_bytes, true)?;
    let l1_clusters = (u64::from(layout.l1_entries) * 8)
        .div_ceil(CLUSTER_BYTES)
        .max(1);

    let mut header = layout.header();
    if let Some(base) = base {
        let format = base.format.qemu_name().as_bytes();
        header.extend_from_slice(&BACKING_FORMAT_EXTENSION.to_be_bytes());
        header.extend_from_slice(&(format.len() as u32).to_be_bytes());
        header.extend_from_slice(format);
        header.resize(header.len().next_multiple_of(8), 0);
    }
    header.extend_from_slice(&[0; 8]); // end of extensions
    if let Some(base) = base {
        let name = base.path.as_os_str().as_encoded_bytes();
        if name.len() > BACKING_NAME_BYTES_MAX {
            return Err(invalid(format!(
                "the path of the base has more than {BACKING_NAME_BYTES_MAX} bytes"
            )));
        }
        let offset = header.len() as u64;
        let bytes = name.len() as u32;
        header[BACKING_AT..BACKING_AT + 8].copy_from_slice(&offset.to_be_bytes());
        header[BACKING_AT + 8..BACKING_AT + 12].copy_from_slice(&bytes.to_be_bytes());
        header.extend_from_slice(name);
    }

    let mut image = vec![0; (3 * CLUSTER_BYTES) as usize];
    image[..header.len()].copy_from_slice(&header);
    // The reference count table points to a single block, which counts each cluster of this file once.
    image[CLUSTER_BYTES as usize..][..8].copy_from_slice(&(2 * CLUSTER_BYTES).to_be_bytes());
    for cluster in 0..(3 + l1_clusters) as usize {
        image[2 * CLUSTER_BYTES as usize + cluster * 2..][..2]
            .copy_from_slice(&1_u16.to_be_bytes());
    }

    let temporary = path.with_extension("new");
    let mut file = OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(&image)?;
    file.set_len((3 + l1_clusters) * CLUSTER_BYTES)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    // The disk counts as made from now on, so a power loss must not take its name away.
    path.parent()
        .map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}
