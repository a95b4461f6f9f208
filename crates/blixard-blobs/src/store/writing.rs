//! Writes verified content of a blob to its files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Write};
use std::sync::Arc;

use bao_tree::BaoTree;
use bao_tree::io::BaoContentItem;
use blixard_core::Part;
use iroh_blobs::protocol::ChunkRanges;
use nix::errno::Errno;
use nix::sys::uio::pwritev;
use tokio::sync::watch;

use super::ranges::{Verified, boot_id, encode, truncate_incomplete};
use super::{Held, Store};
use crate::tree::{GROUP, PAIR_BYTES, union};
use blixard_runtime::tasks::blocking;

/// Maximum number of buffers that the kernel takes in one call, `IOV_MAX` of Linux.
const SLICES_MAX: usize = 1024;

/// Bytes written before the kernel is asked to start flushing them to disk. Sealing the blob has to wait for the rest.
pub(crate) const WRITE_OUT_BYTES: u64 = 16 << 20;

/// Writer for one blob. Several may write to the same blob at once.
#[derive(Debug)]
pub(crate) struct Writer {
    store: Store,
    blob: Part,
    /// Opened at the first write.
    files: Option<Files>,
}

impl Writer {
    pub(crate) fn new(store: &Store, blob: Part) -> Self {
        Self {
            store: store.clone(),
            blob,
            files: None,
        }
    }

    /// Writes items that were checked against the blob's hash. A write that has begun is completed even if this is
    /// dropped.
    ///
    /// # Errors
    /// When the disk is full or fails, or the node is being stopped.
    pub(crate) async fn write(&mut self, items: Vec<BaoContentItem>) -> io::Result<()> {
        let store = self.store.clone();
        let blob = self.blob;
        let files = self.files.take();
        let written = blocking(move || {
            let mut files = match files {
                Some(files) => files,
                None => match store.files(blob)? {
                    Some(files) => files,
                    // The blob is complete, so the items contain nothing new.
                    None => return Ok(None),
                },
            };
            files.write(&items)?;
            io::Result::Ok(Some(files))
        });
        self.files = written.await??;
        Ok(())
    }
}

#[derive(Debug)]
struct Files {
    held: Arc<watch::Sender<Held>>,
    layout: BaoTree,
    content: File,
    tree: File,
    ranges: File,
    /// Content that the kernel was not yet asked to flush to disk.
    lingering_bytes: u64,
}

impl Store {
    /// Opens the files of a blob, or creates them. Returns `None` if the blob is complete.
    fn files(&self, blob: Part) -> io::Result<Option<Files>> {
        // Dropped after the table is unlocked, because removing a large file takes time.
        let mut gone = Vec::new();
        let mut table = self.table();
        self.check_open()?;
        let mut held = table
            .blobs
            .entry(blob.hash)
            .or_insert_with(|| Self::new_record(blob))
            .clone();
        let known = held.borrow().clone();
        if known.is_whole() {
            return Ok(None);
        }

        let ranges = self.ranges_path(blob.hash);
        if known.bytes != blob.bytes || !ranges.exists() {
            // The table and this function have one reference each to `held`. Any other reference belongs to a writer,
            // which would continue to write with the old length.
            if Arc::strong_count(&held) > 2 {
                return Err(io::Error::other("it is being fetched with another length"));
            }
            // Either the file of ranges is missing, or the two lengths differ and one of them is wrong. Discard any
            // partial content, and start again.
            gone.extend(self.move_to_temp(blob.hash)?);
            let nothing = Verified {
                bytes: blob.bytes,
                ranges: ChunkRanges::empty(),
            };
            let mark = self.temp();
            // Write the file that marks the blob as partial before the others.
            nothing.write(&mark, boot_id())?;
            fs::rename(mark.path(), &ranges)?;
            mark.forget();
            if known.bytes != blob.bytes {
                held = Self::new_record(blob);
                table.blobs.insert(blob.hash, held.clone());
            } else {
                held.send_replace(Held {
                    bytes: blob.bytes,
                    ..Held::default()
                });
            }
        }

        let ranges = OpenOptions::new().append(true).open(ranges)?;
        truncate_incomplete(&ranges)?;
        Ok(Some(Files {
            held,
            layout: BaoTree::new(blob.bytes, GROUP),
            tree: open_for_writing(&self.tree_path(blob.hash))?,
            content: open_for_writing(&self.data_path(blob.hash))?,
            ranges,
            lingering_bytes: 0,
        }))
    }
}

impl Files {
    fn write(&mut self, items: &[BaoContentItem]) -> io::Result<()> {
        let mut content = Vec::new();
        let mut pairs = Vec::new();
        for item in items {
            match item {
                BaoContentItem::Parent(parent) => {
                    // The store does not keep hashes of nodes within a group.
                    let Some(place) = self.layout.pre_order_offset(parent.node) else {
                        continue;
                    };
                    let pair = [*parent.pair.0.as_bytes(), *parent.pair.1.as_bytes()].concat();
                    pairs.push((place * PAIR_BYTES as u64, pair));
                }
                BaoContentItem::Leaf(leaf) => content.push((leaf.offset, leaf.data.as_ref())),
            }
        }
        write_all_at(
            &self.tree,
            pairs
                .iter()
                .map(|(at, pair)| (*at, pair.as_slice()))
                .collect(),
        )?;
        let written_ranges: Vec<_> = content
            .iter()
            .map(|(at, data)| *at..at + data.len() as u64)
            .collect();
        write_all_at(&self.content, content)?;
        self.lingering_bytes += written_ranges
            .iter()
            .map(|range| range.end - range.start)
            .sum::<u64>();
        let written_ranges = union(&written_ranges);
        (&self.ranges).write_all(&encode(&written_ranges))?;
        self.held.send_modify(|held| held.ranges |= written_ranges);
        // The write-out comes last because it can block on a busy disk, and a guest may be waiting for the ranges that
        // were just announced.
        if self.lingering_bytes >= WRITE_OUT_BYTES {
            begin_write_out(&self.content);
            self.lingering_bytes = 0;
        }
        Ok(())
    }
}

/// Opens a file without truncating it, or creates it.
fn open_for_writing(path: &std::path::Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
}

/// Writes each piece to its offset, and adjacent pieces with one call. Each call costs the file system work that does
/// not depend on the length.
fn write_all_at(file: &File, mut pieces: Vec<(u64, &[u8])>) -> io::Result<()> {
    pieces.sort_unstable_by_key(|(at, _)| *at);
    let runs = pieces.chunk_by(|(at, piece), (next, _)| at + piece.len() as u64 == *next);
    for run in runs.flat_map(|run| run.chunks(SLICES_MAX)) {
        let mut at = run[0].0;
        let mut slices: Vec<_> = run.iter().map(|(_, piece)| IoSlice::new(piece)).collect();
        let mut left = slices.as_mut_slice();
        while !left.is_empty() {
            match pwritev(file, left, i64::try_from(at).map_err(io::Error::other)?) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    at += written as u64;
                    IoSlice::advance_slices(&mut left, written);
                }
                Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Tells the kernel to start flushing a file to disk while the rest is still arriving. On its own, it starts when a
/// tenth of the memory is dirty, or after half a minute, and sealing the file would wait for all of that.
pub(crate) fn begin_write_out(file: &File) {
    if let Err(error) = crate::file_calls::start_writeback(file) {
        // Ignore the error: sealing the file finds out whether its content reaches the disk.
        tracing::debug!(%error, "failed to start writing a file to disk early");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn pieces_are_written_at_their_offsets_in_any_order() {
        // More adjacent pieces than one call takes, a gap, and a few pieces behind it.
        let offsets = (0..SLICES_MAX as u64 * 2 + 5).chain(3000..3003);
        let mut bytes: Vec<_> = offsets
            .map(|at| (at * 3, (at as u32).to_le_bytes()[..3].to_vec()))
            .collect();
        let mut expected = vec![0; 3003 * 3];
        for (at, piece) in &bytes {
            expected[*at as usize..][..3].copy_from_slice(piece);
        }
        bytes.reverse();
        bytes.rotate_left(1000);
        let mut file = tempfile::tempfile().unwrap();
        write_all_at(
            &file,
            bytes
                .iter()
                .map(|(at, piece)| (*at, piece.as_slice()))
                .collect(),
        )
        .unwrap();
        let mut written = Vec::new();
        file.read_to_end(&mut written).unwrap();
        assert_eq!(written, expected);
    }
}
