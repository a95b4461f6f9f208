//! Writes the root disk: one ext4 file system with the runtime, and with the container's files in `/workload`.
//!
//! Files are written in sorted order, with a fixed id of the file system and no time of this host. Their content begins
//! at a block, so the chunk index of an image finds it again in the next version, wherever it has moved.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use anyhow::Context;
use mkext4::{FsBuilder, InodeCount, InodeHandle, Layout, Meta, Options, RegionSink};

use crate::archive::Metadata;
use crate::spool::{Extent, Spool};
use crate::tree::{InodeId, Kind, ROOT, Step, Tree};
use crate::unusable;

const WORKLOAD_FOLDER: &str = "workload";
const UUID: [u8; 16] = *b"blixard workload";
/// Time of the file system's creation: the beginning of 2020. Older versions of `e2fsck` take 0 for a missing time.
const CREATED_S: i64 = 1_577_836_800;
const BLOCK_BYTES: u64 = 4096;
const GROUP_BYTES: u64 = 128 << 20;
const INODE_BYTES: u64 = 256;
/// The usual ratio of ext4. The groups that a larger disk adds get the same.
const BYTES_PER_INODE: u64 = 16 << 10;
const JOURNAL_BLOCKS: u32 = 8192;
/// Space for the workload on a disk of the image's own size. An upload to another host sends it as zeros.
const FREE_BYTES: u64 = 256 << 20;
/// Longest target of a link that fits into its inode.
const SHORT_LINK_BYTES_MAX: usize = 59;

/// The positions of all files, and the content that they still need.
pub(crate) struct Plan {
    layout: Layout,
    files: Vec<(InodeHandle, Extent)>,
    /// Upper bound of the bytes that are not zeros.
    used_bytes: u64,
}

/// Upper bounds of what the files take of a file system.
#[derive(Default)]
struct Usage {
    inodes: u64,
    bytes: u64,
}

impl Usage {
    fn add(&mut self, tree: &Tree) {
        let mut counted = BTreeSet::new();
        for step in tree.walk() {
            // A directory entry takes its name and at most 12 more bytes. It counts twice, because the blocks of a
            // large folder may be half empty.
            self.bytes += 2 * (step.name.len() as u64 + 12);
            // Hard links share an inode, which counts once. The image of busybox has one program with 400 names.
            if !counted.insert(step.id) {
                continue;
            }

            self.inodes += 1;
            self.bytes += INODE_BYTES;
            self.bytes += match &step.inode.kind {
                Kind::File(extent) => extent.bytes.next_multiple_of(BLOCK_BYTES),
                Kind::Link(target) if target.len() <= SHORT_LINK_BYTES_MAX => 0,
                Kind::Special(_) => 0,
                Kind::Link(_) | Kind::Folder(_) => BLOCK_BYTES,
            };
            if !step.inode.metadata.attributes.is_empty() {
                self.bytes += BLOCK_BYTES;
            }
        }
    }
}

/// Sparse file of its final size.
struct Disk<'a>(&'a File);

impl RegionSink for Disk<'_> {
    fn data(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn zeros(&mut self, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a temporary file with the disk.
pub(crate) fn write(system: &Tree, workload: &Tree, spool: &Spool) -> anyhow::Result<File> {
    let plan = plan(system, workload)?;
    let disk = spool.further_file(plan.used_bytes)?;
    fill(&disk, plan, spool).context("write the root disk")?;
    Ok(disk)
}

fn fill(disk: &File, plan: Plan, spool: &Spool) -> anyhow::Result<()> {
    disk.set_len(plan.layout.image_len())?;
    let mut writer = plan.layout.writer(Disk(disk))?;
    for (handle, extent) in plan.files {
        writer.fill(handle, &mut spool.read(extent))?;
    }
    writer.finish()?;
    Ok(())
}

pub(crate) fn plan(system: &Tree, workload: &Tree) -> anyhow::Result<Plan> {
    let mut usage = Usage::default();
    usage.add(system);
    usage.add(workload);
    let used_bytes = usage.bytes;

    let mut builder = FsBuilder::new(options(used_bytes, usage.inodes))?;
    let mut files = Vec::new();
    declare(&mut builder, mkext4::ROOT, system, &mut files)?;
    let metadata = &workload.inode(ROOT).metadata;
    let folder = builder.mkdir(mkext4::ROOT, WORKLOAD_FOLDER, meta_of(metadata))?;
    set_attributes(&mut builder, folder, metadata).map_err(unusable)?;
    declare(&mut builder, folder, workload, &mut files)?;
    Ok(Plan {
        layout: builder.seal().map_err(unusable)?,
        files,
        used_bytes,
    })
}

fn options(used_bytes: u64, used_inodes: u64) -> Options {
    let inodes = used_inodes + FREE_BYTES / BYTES_PER_INODE;
    // A sixteenth covers the unused inodes and the bitmaps. A group has at most one inode for each of its blocks.
    let bytes = used_bytes + used_bytes / 16 + u64::from(JOURNAL_BLOCKS) * BLOCK_BYTES + FREE_BYTES;
    let bytes = bytes
        .max(inodes * BLOCK_BYTES)
        .next_multiple_of(GROUP_BYTES);

    let mut options = Options::new(bytes, UUID, CREATED_S);
    let inodes = inodes.max(bytes / BYTES_PER_INODE);
    options.inodes = InodeCount::Exact(u32::try_from(inodes).unwrap_or(u32::MAX));
    options.journal_blocks = Some(JOURNAL_BLOCKS);
    // The workload may run as any user.
    options.reserved_percent = 0;
    options
}

/// Adds the content of a tree to a folder.
fn declare(
    builder: &mut FsBuilder,
    folder: InodeHandle,
    tree: &Tree,
    files: &mut Vec<(InodeHandle, Extent)>,
) -> anyhow::Result<()> {
    let mut handles = BTreeMap::from([(ROOT, folder)]);
    for step in tree.walk() {
        declare_name(builder, &step, &mut handles, files).map_err(|error| {
            unusable(format!(
                "ext4 cannot hold the file {:?}: {error}",
                step.name
            ))
        })?;
    }
    Ok(())
}

/// Adds one name: a new inode, or a hard link to an inode in `handles`.
fn declare_name(
    builder: &mut FsBuilder,
    step: &Step<'_>,
    handles: &mut BTreeMap<InodeId, InodeHandle>,
    files: &mut Vec<(InodeHandle, Extent)>,
) -> mkext4::Result<()> {
    let parent = handles[&step.parent];
    let name = step.name;
    if let Some(handle) = handles.get(&step.id) {
        return builder.hardlink(parent, name, *handle);
    }

    let meta = meta_of(&step.inode.metadata);
    let handle = match &step.inode.kind {
        Kind::Folder(_) => builder.mkdir(parent, name, meta)?,
        Kind::Link(target) => {
            let meta = Meta {
                mode: 0o777,
                ..meta
            };
            builder.symlink(parent, name, target, meta)?
        }
        Kind::Special(kind) => builder.mknod(parent, name, meta, *kind)?,
        Kind::File(extent) => {
            let handle = builder.file(parent, name, meta, extent.bytes)?;
            if extent.bytes > 0 {
                files.push((handle, *extent));
            }
            handle
        }
    };
    handles.insert(step.id, handle);
    set_attributes(builder, handle, &step.inode.metadata)
}

fn meta_of(metadata: &Metadata) -> Meta {
    Meta::new(metadata.mode, metadata.uid, metadata.gid, metadata.mtime)
}

fn set_attributes(
    builder: &mut FsBuilder,
    file: InodeHandle,
    metadata: &Metadata,
) -> mkext4::Result<()> {
    for (name, value) in &metadata.attributes {
        match name.split_once('.') {
            // These describe the host that has built the image.
            Some(("security", "selinux")) => {}
            Some((_, rest)) if rest.starts_with("overlay.") => {}
            Some(("system", "posix_acl_access" | "posix_acl_default")) => {
                builder.set_xattr(file, name, &stored_acl(value))?;
            }
            Some(("user" | "trusted" | "security", _)) => builder.set_xattr(file, name, value)?,
            // Linux has no other kinds. Archives from macOS have some.
            _ => {}
        }
    }
    Ok(())
}

/// Converts an access control list from the form of system calls. ext4 stores an id only for named users and groups.
fn stored_acl(value: &[u8]) -> Vec<u8> {
    const NAMED_USER: u8 = 0x02;
    const NAMED_GROUP: u8 = 0x08;
    let mut stored = 1_u32.to_le_bytes().to_vec();
    let (entries, _) = value.get(4..).unwrap_or_default().as_chunks::<8>();
    for entry in entries {
        let has_id = matches!(entry[0], NAMED_USER | NAMED_GROUP);
        stored.extend(if has_id { entry } else { &entry[..4] });
    }
    stored
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::tree::Inode;

    #[test]
    fn further_names_of_a_file_do_not_enlarge_the_disk() {
        let mut spool = Spool::create(&std::env::temp_dir()).unwrap();
        let extent = spool
            .add(&mut io::repeat(1).take(1 << 20), 1 << 20)
            .unwrap();
        let mut tree = Tree::default();
        let program = Inode {
            metadata: Metadata::default(),
            kind: Kind::File(extent),
        };
        tree.add("program", program).unwrap();
        for number in 0..400 {
            tree.add_hard_link(&number.to_string(), "program").unwrap();
        }
        let disk = write(&Tree::default(), &tree, &spool).unwrap();
        assert_eq!(disk.metadata().unwrap().len(), 3 * GROUP_BYTES);
    }
}
