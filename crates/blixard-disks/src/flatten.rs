//! Merges the disk of a point with its base image into one qcow2 file that needs no other file.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::convert;
use super::overlay::{CLUSTER_BYTES, L1_ENTRY_BYTES, Layout};
use super::qcow2::{self, Flaw};
use super::scratch::Scratch;
use crate::{CHUNK_BYTES, FirmwareFile, FirmwareFiles, Piece, is_zeros};
use crate::{DISK_BYTES_MAX, DiskFormat};

/// Flag of a table's entry whose cluster has one reference.
const IS_ONLY_REFERENCE: u64 = 1 << 63;
/// Clusters that one block of reference counts covers.
const BLOCK_CLUSTERS: u64 = CLUSTER_BYTES / 2;

/// Returns a file with the bytes that a guest reads from an image. A qcow2 image is converted by `qemu-img`, into a
/// temporary file in `folder`. It blocks.
pub fn raw_image(mut image: File, format: DiskFormat, folder: &Path) -> io::Result<File> {
    if format == DiskFormat::Raw {
        return Ok(image);
    }

    image.rewind()?;
    let bytes = image.metadata()?.len();
    let checked = qcow2::check(&mut image, bytes).and_then(|_| Ok(image.rewind()?));
    checked
        .and_then(|()| convert::to_raw(image, &Scratch::new(folder, &|_, _| ())))
        .map_err(|flaw| match flaw {
            Flaw::Read(error) => error,
            Flaw::Refused(reason) => {
                io::Error::other(format!("the image cannot be used: {reason}"))
            }
        })
}

/// Writes the one disk of a point to the empty file `output`, on top of the result of [`raw_image`]. Returns the
/// point's firmware files. It blocks.
pub fn flatten(
    image: Option<&File>,
    pieces: &mut dyn Iterator<Item = io::Result<Piece>>,
    output: &File,
) -> io::Result<FirmwareFiles> {
    let misplaced = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "the pieces do not describe a disk",
        )
    };
    let (firmware, first) = FirmwareFile::take_all(&mut || pieces.next().transpose())?;
    let Some(Piece::Disk {
        bytes: disk_bytes @ ..=DISK_BYTES_MAX,
        is_incremental: false,
        ..
    }) = first
    else {
        return Err(misplaced());
    };
    let image_bytes = image
        .map_or(Ok(0), |image| image.metadata().map(|facts| facts.len()))?
        .min(disk_bytes);
    let mut writer = Writer::new(output, disk_bytes)?;
    let mut next = 0;
    loop {
        let (chunk, content) = match pieces.next().transpose()? {
            Some(Piece::Data(chunk, content)) => (chunk, Some(content)),
            Some(Piece::Zeros(chunk)) => (chunk, Some(Vec::new())),
            Some(_) => return Err(misplaced()),
            None => (u64::MAX, None),
        };
        // The point omits the chunks from `next` up to `chunk`, so they come from the image. After the last piece,
        // `chunk` is `u64::MAX`, and this copies the rest of the image.
        if let Some(image) = image {
            for start in (next..chunk.min(image_bytes.div_ceil(CHUNK_BYTES)))
                .map(|chunk| chunk * CHUNK_BYTES)
            {
                let mut content = vec![0; CHUNK_BYTES.min(image_bytes - start) as usize];
                image.read_exact_at(&mut content, start)?;
                writer.write(start, &content)?;
            }
        }

        let Some(content) = content else {
            return writer.finish().map(|()| firmware);
        };
        let room = disk_bytes
            .saturating_sub(chunk.saturating_mul(CHUNK_BYTES))
            .min(CHUNK_BYTES);
        if chunk < next || room == 0 || content.len() as u64 > room {
            return Err(misplaced());
        }
        writer.write(chunk * CHUNK_BYTES, &content)?;
        next = chunk + 1;
    }
}

/// Writer of a qcow2 file that gets the disk's clusters in ascending order, and appends each.
struct Writer<'a> {
    file: &'a File,
    layout: Layout,
    /// Position of the next cluster in the file.
    end: u64,
    l1: Vec<u8>,
    /// Number and entries of the level-two table that is being filled.
    l2: Option<(u64, Vec<u8>)>,
}

impl<'a> Writer<'a> {
    fn new(file: &'a File, disk_bytes: u64) -> io::Result<Self> {
        let layout = Layout::empty(disk_bytes, false)?;
        Ok(Self {
            file,
            l1: vec![0; layout.l1_entries as usize * 8],
            layout,
            end: CLUSTER_BYTES,
            l2: None,
        })
    }

    /// Writes content that begins at a cluster. Clusters of zeros take no space.
    fn write(&mut self, start: u64, content: &[u8]) -> io::Result<()> {
        let clusters = (start..)
            .step_by(CLUSTER_BYTES as usize)
            .zip(content.chunks(CLUSTER_BYTES as usize));
        for (position, cluster) in clusters.filter(|(_, cluster)| !is_zeros(cluster)) {
            let table = position / L1_ENTRY_BYTES;
            if self.l2.as_ref().is_some_and(|(open, _)| *open != table) {
                self.close_l2()?;
            }
            let at = self.append(cluster)?;
            let (_, entries) = self
                .l2
                .get_or_insert_with(|| (table, vec![0; CLUSTER_BYTES as usize]));
            set_entry(
                entries,
                position % L1_ENTRY_BYTES / CLUSTER_BYTES,
                at | IS_ONLY_REFERENCE,
            );
        }
        Ok(())
    }

    fn close_l2(&mut self) -> io::Result<()> {
        if let Some((table, entries)) = self.l2.take() {
            let at = self.append(&entries)?;
            set_entry(&mut self.l1, table, at | IS_ONLY_REFERENCE);
        }
        Ok(())
    }

    /// Appends content as whole clusters. Returns its position.
    fn append(&mut self, content: &[u8]) -> io::Result<u64> {
        let at = self.end;
        self.file.write_all_at(content, at)?;
        self.end += (content.len() as u64).next_multiple_of(CLUSTER_BYTES);
        Ok(at)
    }

    fn finish(mut self) -> io::Result<()> {
        self.close_l2()?;
        let l1 = std::mem::take(&mut self.l1);
        self.layout.l1_at = self.append(&l1)?;

        // The reference counts also cover their own blocks and table.
        let table_clusters = |blocks: u64| (blocks * 8).div_ceil(CLUSTER_BYTES);
        let used = self.end / CLUSTER_BYTES;
        let mut blocks = used.div_ceil(BLOCK_CLUSTERS);
        while blocks * BLOCK_CLUSTERS < used + blocks + table_clusters(blocks) {
            blocks += 1;
        }
        let clusters = used + blocks + table_clusters(blocks);
        let mut table = vec![0; blocks as usize * 8];
        for block in 0..blocks {
            let counted = clusters
                .saturating_sub(block * BLOCK_CLUSTERS)
                .min(BLOCK_CLUSTERS);
            let mut counts = 1_u16.to_be_bytes().repeat(counted as usize);
            counts.resize(CLUSTER_BYTES as usize, 0);
            set_entry(&mut table, block, self.append(&counts)?);
        }
        self.layout.refcount_table_at = self.append(&table)?;
        self.layout.refcount_table_clusters = table_clusters(blocks) as u32;

        self.file.set_len(self.end)?;
        self.file.write_all_at(&self.layout.header(), 0)?;
        self.file.sync_all()
    }
}

fn set_entry(table: &mut [u8], index: u64, value: u64) {
    table[index as usize * 8..][..8].copy_from_slice(&value.to_be_bytes());
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn disk(bytes: u64) -> Piece {
        Piece::Disk {
            volume: None,
            bytes,
            chunks: 0,
            is_incremental: false,
        }
    }

    #[test]
    fn a_file_with_several_tables_and_blocks_passes_the_check_of_qemu_img() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = Writer::new(file.as_file(), 5 << 40).unwrap();
        writer.write(0, b"first").unwrap();
        writer.write(4 << 40, b"far").unwrap();
        // The hole stands for 2 GiB of data. With it, the reference counts end just behind their first block.
        let hole = BLOCK_CLUSTERS - 9;
        writer.end += hole * CLUSTER_BYTES;
        writer.finish().unwrap();

        let command = [
            "qemu-img".as_ref(),
            "check".as_ref(),
            "--output=json".as_ref(),
            file.path().as_os_str(),
        ];
        let ran = crate::tool::run_tool(
            &command.map(std::ffi::OsStr::to_owned),
            &[],
            std::time::Duration::from_secs(60),
        );
        let report: serde_json::Value = serde_json::from_slice(&ran.unwrap().stdout).unwrap();
        assert_eq!(
            (&report["leaks"], &report["allocated-clusters"]),
            (&hole.into(), &2.into()),
            "{report}"
        );
        assert!(
            report["corruptions"].is_null() && report["check-errors"] == 0,
            "{report}"
        );
    }

    #[test]
    fn pieces_out_of_order_or_outside_of_the_disk_are_refused() {
        let data = |chunk, bytes| Piece::Data(chunk, vec![1; bytes]);
        for pieces in [
            vec![data(0, 1)],
            vec![disk(u64::MAX)],
            vec![disk(2 << 20), data(1, 1), data(0, 1)],
            vec![disk(2 << 20), data(u64::MAX, 1)],
            vec![disk(512), data(0, 513)],
        ] {
            let refused = flatten(
                None,
                &mut pieces.into_iter().map(Ok),
                &tempfile::tempfile().unwrap(),
            );
            assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
