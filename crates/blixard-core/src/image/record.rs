//! Images: a name, a manifest, and the blobs that the manifest lists. Also the records of their prefetches and starts.

use std::collections::BTreeSet;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{BlobHash, ImageId, ImageName, NodeId, UnixMs};

/// One blob of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct Part {
    /// Hash of the blob.
    pub hash: BlobHash,
    /// Length of the blob, in bytes.
    pub bytes: u64,
}

/// Format of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskFormat {
    /// The disk's bytes as they are.
    Raw,
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
}

/// A disk of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub struct DiskPart {
    /// Blob that holds the disk.
    pub part: Part,
    /// Format of that blob.
    pub format: DiskFormat,
    /// Size of the disk that the guest sees, in bytes.
    pub virtual_bytes: u64,
    /// Blob with the [chunk index](crate::chunks::ChunkIndex) of the disk; none when the disk is too large for one.
    pub chunks: Option<Part>,
}

/// Content of an image. The hash of the manifest is the image's id, so a manifest never changes.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Manifest {
    /// A disk that the guest's firmware boots.
    Disk(DiskPart),
    /// A Linux kernel started directly.
    Kernel {
        /// The kernel.
        kernel: Part,
        /// The initial ramdisk, if any.
        initrd: Option<Part>,
        /// The root disk, if any.
        root: Option<DiskPart>,
        /// The kernel's command line.
        cmdline: String,
    },
}

/// Kind of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImageKind {
    /// See [`Manifest::Disk`].
    Disk,
    /// See [`Manifest::Kernel`].
    Kernel,
}

impl Manifest {
    /// Longest kernel command line, in bytes. Linux itself accepts at most 2048 on x86.
    pub const CMDLINE_BYTES_MAX: usize = 2048;

    /// First argument of the kernel in an image that was made from a container.
    #[doc(hidden)]
    pub const CONTAINER_MARK: &str = "blixard.container=";

    /// Returns true for an image that was made from a container.
    pub fn is_container(&self) -> bool {
        matches!(self, Self::Kernel { cmdline, .. } if cmdline.starts_with(Self::CONTAINER_MARK))
    }

    /// Argument of the kernel that lists the folders of `VOLUME`, as a JSON list in hexadecimal digits.
    const VOLUMES_MARK: &str = "blixard.volumes=";

    /// Returns the argument of the kernel from which [`Self::container_volumes`] reads these folders.
    #[doc(hidden)]
    pub fn volumes_argument(folders: &[String]) -> String {
        let list = serde_json::json!(folders).to_string();
        format!(
            "{}{}",
            Self::VOLUMES_MARK,
            data_encoding::HEXLOWER.encode(list.as_bytes())
        )
    }

    fn listed_volumes(&self) -> Option<Vec<String>> {
        let Self::Kernel { cmdline, .. } = self else {
            return None;
        };
        let digits = cmdline
            .split(' ')
            .find_map(|word| word.strip_prefix(Self::VOLUMES_MARK))?;
        serde_json::from_slice(&data_encoding::HEXLOWER.decode(digits.as_bytes()).ok()?).ok()
    }

    /// Returns the folders that the image of a container declares as `VOLUME`.
    #[doc(hidden)]
    pub fn container_volumes(&self) -> Vec<String> {
        self.listed_volumes().unwrap_or_default()
    }

    /// Returns false for a container that release 0.4.0 has imported, whose folders of `VOLUME` are unknown.
    #[doc(hidden)]
    pub fn lists_container_volumes(&self) -> bool {
        self.listed_volumes().is_some()
    }

    /// Returns the kind of the image.
    pub fn kind(&self) -> ImageKind {
        match self {
            Self::Disk(_) => ImageKind::Disk,
            Self::Kernel { .. } => ImageKind::Kernel,
        }
    }

    /// Returns the blobs in the order in which to fetch them. The chunk index is first, because it shows which chunks
    /// of the disk the node already has. Then follow the blobs that a boot reads first.
    pub fn parts(&self) -> Vec<Part> {
        let (kernel, initrd) = match self {
            Self::Disk(_) => (None, None),
            Self::Kernel { kernel, initrd, .. } => (Some(*kernel), *initrd),
        };
        let disk = self.disk();
        let chunks = disk.and_then(|disk| disk.chunks);
        [chunks, kernel, initrd, disk.map(|disk| disk.part)]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns the disk on which a VM's own disk is based, if the image has one.
    pub fn disk(&self) -> Option<DiskPart> {
        match self {
            Self::Disk(disk) => Some(*disk),
            Self::Kernel { root, .. } => *root,
        }
    }

    /// Returns the length of all blobs, in bytes.
    pub fn bytes(&self) -> u64 {
        self.parts()
            .iter()
            .fold(0, |sum, part| sum.saturating_add(part.bytes))
    }

    /// Computes the image's id: the BLAKE3 hash of the manifest's encoding.
    pub fn id(&self) -> ImageId {
        let encoded =
            postcard::to_vec(self).expect("a manifest is plain data, which always encodes");
        ImageId(*blake3::hash(&encoded).as_bytes())
    }
}

/// An image in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Hash of the manifest.
    pub id: ImageId,
    /// Name for use with `--image`.
    pub name: ImageName,
    /// Content of the image.
    pub manifest: Manifest,
    /// Time when it was added.
    pub added_at: UnixMs,
    /// Nodes that reported a complete, verified copy.
    pub holders: BTreeSet<NodeId>,
    /// Nodes that are to fetch a copy and have not reported one yet.
    pub wanted: BTreeSet<NodeId>,
}

/// Reason for a prefetch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrefetchReason {
    /// A node that holds a copy does not answer, and may not come back.
    Failing(NodeId),
    /// Vms of the image are often started at a site.
    Site(String),
}

impl fmt::Display for PrefetchReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failing(node) => write!(f, "node {node}, which holds it, does not answer"),
            Self::Site(site) => write!(f, "often started at site {site}"),
        }
    }
}

/// Prefetch of an image by a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefetch {
    /// Reason for the prefetch.
    pub reason: PrefetchReason,
    /// Time of the decision or, if the node refused it, of the refusal.
    pub at: UnixMs,
    /// True if the node refused it, because it lacks disk space.
    pub is_refused: bool,
}

/// Recent starts of VMs of an image at a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Starts {
    /// Begin of the present period.
    pub since: UnixMs,
    /// Starts in the present period.
    pub recent: u32,
    /// Starts in the period before.
    pub before: u32,
}

impl Image {
    /// Returns the least size of a disk on top of this image.
    pub(crate) fn disk_mib(&self) -> u64 {
        let disk = self.manifest.disk();
        disk.map_or(0, |disk| disk.virtual_bytes.div_ceil(1 << 20))
    }
}
