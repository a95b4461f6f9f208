//! Applies a layer to the tree of the layers below it.
//!
//! A whiteout, `.wh.NAME`, removes a file of a lower layer, and `.wh..wh..opq` removes all that lower layers have put
//! into its folder. Whiteouts may stand anywhere in their archive, so all of them are applied before the files of their
//! layer.

use std::io::{self, Read};

use anyhow::{Context, ensure};
use blixard_core::ErrorCode;
use blixard_images::ImageError;
use blixard_images::registry::Digest;
use sha2::{Digest as _, Sha256};

use crate::archive::{self, Archive, Entry, EntryKind};
use crate::spool::{Extent, Spool};
use crate::tree::{self, Inode, Kind, Tree};
use crate::unusable;

const WHITEOUT: &str = ".wh.";
const OPAQUE: &str = ".wh..wh..opq";
/// Prefix of the bookkeeping of AUFS, which old layers contain.
const OF_AUFS: &str = ".wh..wh.";
/// Most bytes after the end of an archive. Some programs pad it to a full record.
const TRAILER_BYTES_MAX: u64 = 16 << 20;

/// Receiver of a file's content and size.
pub(crate) type Store<'a> = &'a mut dyn FnMut(&mut dyn Read, u64) -> anyhow::Result<Extent>;

/// Reader that computes the digest of its content.
struct Hashed<R> {
    input: R,
    hasher: Sha256,
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.input.read(buffer)?;
        self.hasher.update(&buffer[..bytes]);
        Ok(bytes)
    }
}

/// Applies a layer that may be compressed. Its archive must have the digest.
pub(crate) fn apply_verified(
    file: impl Read,
    digest: &Digest,
    tree: &mut Tree,
    spool: &mut Spool,
) -> anyhow::Result<()> {
    let hashed = Hashed {
        input: archive::decompressed(file)?,
        hasher: Sha256::new(),
    };
    // Decompressors are slow for reads of single headers.
    let mut input = io::BufReader::with_capacity(128 << 10, hashed);
    apply(&mut input, tree, &mut |content, bytes| {
        spool.add(content, bytes)
    })?;

    let mut trailer = input.by_ref().take(TRAILER_BYTES_MAX);
    let trailer_bytes = io::copy(&mut trailer, &mut io::sink()).map_err(unusable)?;
    ensure!(
        trailer_bytes < TRAILER_BYTES_MAX,
        unusable("other data follows the archive")
    );

    let found = Digest::finish(input.into_inner().hasher);
    let message = format!("its archive has the digest {found}, and the image lists {digest}");
    ensure!(
        found == *digest,
        ImageError::new(ErrorCode::Damaged, message).next_step("push the image again")
    );
    Ok(())
}

/// Applies an archive that is not compressed.
pub(crate) fn apply(input: impl Read, tree: &mut Tree, store: Store<'_>) -> anyhow::Result<()> {
    let mut archive = Archive::new(input);
    let mut files = Vec::new();
    while let Some(entry) = archive
        .next_entry()
        .map_err(|error| unusable(format!("{error:#}")))?
    {
        tree.count(size_of_names(&entry))?;
        let mut names = tree::names_of(&entry.path);
        if names.iter().any(|name| name.starts_with(WHITEOUT)) {
            ensure!(
                !matches!(entry.kind, EntryKind::File { bytes: 1.. }),
                unusable(format!("the whiteout {:?} has content", entry.path))
            );
            match names.pop().unwrap_or_default() {
                OPAQUE => tree.empty(&names),
                name if name.starts_with(OF_AUFS) => {}
                name => {
                    if let Some(hidden) = name.strip_prefix(WHITEOUT) {
                        tree.remove(&names, hidden);
                    }
                }
            }
            continue;
        }

        let extent = match entry.kind {
            EntryKind::File { bytes } => store(&mut archive, bytes)?,
            _ => Extent::default(),
        };
        files.push((entry, extent));
    }

    for (entry, extent) in files {
        let Entry {
            path,
            metadata,
            kind,
        } = entry;
        let kind = match kind {
            EntryKind::Folder => Kind::empty_folder(),
            EntryKind::File { .. } => Kind::File(extent),
            EntryKind::Link(target) => Kind::Link(target),
            EntryKind::Special(kind) => Kind::Special(kind),
            EntryKind::HardLink(target) => {
                tree.add_hard_link(&path, &target)
                    .with_context(|| format!("{path:?}"))?;
                continue;
            }
        };
        tree.add(&path, Inode { metadata, kind })
            .with_context(|| format!("{path:?}"))?;
    }
    Ok(())
}

/// Returns the bytes of memory that the path, link target and attributes of an entry take.
fn size_of_names(entry: &Entry) -> usize {
    /// Memory that the map takes for one attribute. The first attribute allocates a whole node of the map.
    const ATTRIBUTE_BYTES: usize = 512;
    let target_bytes = match &entry.kind {
        EntryKind::Link(target) | EntryKind::HardLink(target) => target.len(),
        _ => 0,
    };
    let attributes = entry.metadata.attributes.iter();
    let attribute_bytes: usize = attributes
        .map(|(name, value)| ATTRIBUTE_BYTES + name.len() + value.len())
        .sum();
    entry.path.len() + target_bytes + attribute_bytes
}

#[cfg(test)]
mod tests;
