//! Segments: the journals in which a replica keeps a stream of writes until they are applied. All calls block.
//!
//! ```text
//! the head of a journal, then zeros up to ENTRIES_FROM
//! entry, content, checksum         as often as they have arrived
//! end mark                         once the next segment may begin
//! ```
//!
//! A segment counts from its creation, and grows afterwards. A power loss may damage its last entries, but none that the
//! replica has confirmed. So the entries up to the first wrong checksum are its content.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blixard_core::stream::{Entry, EntryKind, HEADER_BYTES};
use blixard_hypervisor::{CHUNK_BYTES, Piece};

/// Position of the first entry. The first segment of a stream gets its head after its entries, so the head has room.
const ENTRIES_FROM: u64 = 256 << 10;
const CHECKSUM_BYTES: usize = 4;
/// No entry has this header.
const END_MARK: [u8; HEADER_BYTES] = *b"end of a segment";
/// Buffer in which short entries are joined. The content of a long one bypasses it.
const BUFFER_BYTES: usize = 64 << 10;

/// Returns the CRC-32 of an entry. It has to detect only a torn write, and costs much less CPU time than a hash.
fn checksum(header: &[u8], content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(content);
    hasher.update(header);
    hasher.finalize().to_be_bytes()
}

/// Segment that is being written. It is deleted unless it is committed.
pub(crate) struct SegmentWriter {
    file: BufWriter<File>,
    /// Path of the file until its commit.
    partial: Option<PathBuf>,
    bytes: u64,
}

impl SegmentWriter {
    pub(crate) fn create(partial: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        options.create_new(true).write(true).mode(0o600);
        let mut file = options.open(&partial)?;
        file.seek(SeekFrom::Start(ENTRIES_FROM))?;
        Ok(Self {
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            partial: Some(partial),
            bytes: 0,
        })
    }

    /// Returns the bytes of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn append(&mut self, entry: Entry, content: &[u8]) -> io::Result<()> {
        let header = entry.encode();
        for part in [&header, content, &checksum(&header, content)] {
            self.file.write_all(part)?;
            self.bytes += part.len() as u64;
        }
        Ok(())
    }

    /// Makes all entries durable. After an error, the caller must not use the segment again: the kernel may have dropped
    /// pages, and a second call would succeed without them.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_data()
    }

    /// Gives the segment its head, and the name under which it counts.
    pub(crate) fn commit(&mut self, head: &[u8], ready: &Path) -> io::Result<()> {
        let (Some(partial), Some(folder)) = (&self.partial, ready.parent()) else {
            return Err(io::Error::other("the segment has its name already"));
        };
        if head.len() as u64 > ENTRIES_FROM {
            return Err(io::Error::other("the head of a segment is too long"));
        }
        self.file.flush()?;
        self.file.get_ref().write_all_at(head, 0)?;
        self.file.get_ref().sync_all()?;
        fs::rename(partial, ready)?;
        self.partial = None;
        File::open(folder)?.sync_all()
    }

    /// Ends the segment durably, so that another may follow it.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        self.file.write_all(&END_MARK)?;
        self.sync()
    }
}

impl Drop for SegmentWriter {
    fn drop(&mut self) {
        if let Some(partial) = &self.partial {
            // The next start of the node deletes a file that remains.
            let _ = fs::remove_file(partial);
        }
    }
}

/// The intact entries of a segment.
pub(crate) struct Segment {
    file: File,
    /// Each entry with the position of its content in the file.
    entries: Vec<(Entry, u64)>,
    /// True if the end mark follows the last of them.
    pub(crate) is_closed: bool,
}

/// Fills a buffer. Returns false at the end of the file.
fn fill(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(buffer) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

impl Segment {
    /// Reads a segment, and verifies its checksums.
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
        let mut position = reader.seek(SeekFrom::Start(ENTRIES_FROM))?;
        let mut entries = Vec::new();
        let mut header = [0; HEADER_BYTES];
        let mut rest = Vec::new();

        while fill(&mut reader, &mut header)?
            && let Ok(entry) = Entry::decode(header)
        {
            rest.resize(entry.content_bytes() + CHECKSUM_BYTES, 0);
            if !fill(&mut reader, &mut rest)? {
                break;
            }
            let (content, found) = rest.split_at(entry.content_bytes());
            if found != checksum(&header, content) {
                break;
            }
            entries.push((entry, position + HEADER_BYTES as u64));
            position += (HEADER_BYTES + rest.len()) as u64;
        }
        Ok(Self {
            file: reader.into_inner(),
            entries,
            is_closed: header == END_MARK,
        })
    }

    fn content_of(&self, entry: Entry, position: u64) -> io::Result<Vec<u8>> {
        let mut content = vec![0; entry.content_bytes()];
        self.file.read_exact_at(&mut content, position)?;
        Ok(content)
    }

    /// Returns the content of the last marker that has any: the UEFI variables.
    pub(crate) fn variables(&self) -> io::Result<Option<Vec<u8>>> {
        for (entry, position) in self.entries.iter().rev() {
            if entry.kind == EntryKind::Marker && entry.length > 0 {
                return self.content_of(*entry, *position).map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the changes of one disk, in the order in which the guest has made them.
    pub(crate) fn pieces_of(&self, disk: usize) -> impl Iterator<Item = io::Result<Piece>> {
        let own = self.entries.iter().filter(move |(entry, _)| {
            entry.kind != EntryKind::Marker && usize::from(entry.disk) == disk
        });
        own.flat_map(|(entry, position)| self.pieces_of_entry(*entry, *position))
    }

    fn pieces_of_entry(&self, entry: Entry, position: u64) -> Vec<io::Result<Piece>> {
        if entry.kind == EntryKind::Write {
            let content = self.content_of(entry, position);
            return vec![content.map(|content| Piece::Part(entry.offset, content))];
        }

        let mut pieces = Vec::new();
        let mut start = entry.offset;
        let end = start.saturating_add(entry.length.into());
        while start < end {
            let bytes = (CHUNK_BYTES - start % CHUNK_BYTES).min(end - start);
            pieces.push(Ok(match bytes {
                CHUNK_BYTES => Piece::Zeros(start / CHUNK_BYTES),
                _ => Piece::Part(start, vec![0; bytes as usize]),
            }));
            start += bytes;
        }
        pieces
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn entry(kind: EntryKind, disk: u8, offset: u64, length: u32) -> Entry {
        Entry {
            kind,
            disk,
            length,
            offset,
        }
    }

    fn pieces(path: &Path, disk: usize) -> Vec<Piece> {
        let segment = Segment::read(path).unwrap();
        segment.pieces_of(disk).map(Result::unwrap).collect()
    }

    #[test]
    fn a_segment_has_its_entries_up_to_the_first_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ready");
        let mut writer = SegmentWriter::create(dir.path().join("partial")).unwrap();
        let mut ends = Vec::new();
        let entries: [(Entry, &[u8]); 4] = [
            (entry(EntryKind::Write, 0, 512, 3), b"one"),
            (entry(EntryKind::Write, 1, 0, 3), b"two"),
            (Entry::marker(4), b"uefi"),
            (
                entry(EntryKind::Zeros, 0, (1 << 20) - 2, (1 << 20) + 3),
                b"",
            ),
        ];
        for (entry, content) in entries {
            writer.append(entry, content).unwrap();
            ends.push((ENTRIES_FROM + writer.bytes()) as usize);
        }
        writer.commit(b"head", &path).unwrap();
        assert!(!Segment::read(&path).unwrap().is_closed);
        writer.close().unwrap();

        let segment = Segment::read(&path).unwrap();
        assert!(segment.is_closed);
        assert_eq!(segment.variables().unwrap().unwrap(), b"uefi");
        let expected = [
            Piece::Part(512, b"one".into()),
            Piece::Part((1 << 20) - 2, vec![0; 2]),
            Piece::Zeros(1),
            Piece::Part(2 << 20, vec![0]),
        ];
        assert!(pieces(&path, 0) == expected);
        assert!(pieces(&path, 1) == [Piece::Part(0, b"two".into())]);

        // A change of any byte, or a cut at it, hides its entry and all later ones.
        let whole = fs::read(&path).unwrap();
        for at in ENTRIES_FROM as usize..ends[3] {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            for damaged in [&changed[..], &whole[..at]] {
                fs::write(&path, damaged).unwrap();
                let segment = Segment::read(&path).unwrap();
                let intact = ends.iter().filter(|end| **end <= at).count();
                assert_eq!(segment.entries.len(), intact, "byte {at}");
                assert!(!segment.is_closed);
            }
        }
    }

    #[test]
    fn a_segment_without_a_commit_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        drop(SegmentWriter::create(dir.path().join("partial")).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
