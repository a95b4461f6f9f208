//! The journal: a file of fixed size to which the log appends records with one flush each.
//!
//! ```text
//! file     record 7 | record 8 | remains of earlier records, or empty sectors
//! record   whole pages of 4 KiB, so that no write touches the page of an acknowledged record
//! sector   512 bytes: checksum (8), number of the record (8), its length (4), position in it (4), content
//! ```
//!
//! A disk writes a sector whole or not at all, and the file is filled with valid sectors when it is created. So a write
//! that was cut short leaves an old sector, with a lower record number, in the space of its record. A record without
//! such a sector was written completely, and may have been acknowledged. An invalid sector in such a record is
//! therefore damage.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use redb::StorageBackend;

/// Size of the journal of a real host: room for 1,024 small records.
pub(super) const JOURNAL_BYTES: u64 = 4 << 20;
const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
const CHECKSUM_BYTES: usize = 8;
const HEADER_BYTES: usize = 24;
const CONTENT_BYTES: usize = SECTOR_BYTES - HEADER_BYTES;

/// Size of a journal, and the number of its first record. The database stores both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct JournalStart {
    bytes: u64,
    number: u64,
}

/// End of the records in a journal.
#[derive(Debug)]
pub(super) struct Journal {
    bytes: u64,
    next_number: u64,
    next_offset: u64,
}

struct Sector<'a> {
    number: u64,
    record_bytes: usize,
    position: usize,
    content: &'a [u8],
}

impl<'a> Sector<'a> {
    fn parse(bytes: &'a [u8; SECTOR_BYTES]) -> Option<Self> {
        let (checksum, rest) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
        if *checksum != checksum_of(rest) {
            return None;
        }
        let (number, rest) = rest.split_first_chunk()?;
        let (record_bytes, rest) = rest.split_first_chunk()?;
        let (position, content) = rest.split_first_chunk()?;
        Some(Self {
            number: u64::from_le_bytes(*number),
            record_bytes: u32::from_le_bytes(*record_bytes) as usize,
            position: u32::from_le_bytes(*position) as usize,
            content,
        })
    }
}

fn checksum_of(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    *blake3::hash(bytes)
        .as_bytes()
        .first_chunk()
        .expect("a hash has 32 bytes")
}

/// Returns the space that a record of this length takes.
fn stored_bytes(record_bytes: usize) -> usize {
    (record_bytes.div_ceil(CONTENT_BYTES).max(1) * SECTOR_BYTES).next_multiple_of(PAGE_BYTES)
}

fn sectors_of(number: u64, record: &[u8]) -> Vec<u8> {
    let mut pages = vec![0; stored_bytes(record.len())];
    let mut pieces = record.chunks(CONTENT_BYTES);
    let (sectors, _) = pages.as_chunks_mut::<SECTOR_BYTES>();
    for (sector, position) in sectors.iter_mut().zip(0_u32..) {
        let piece = pieces.next().unwrap_or_default();
        sector[8..16].copy_from_slice(&number.to_le_bytes());
        sector[16..20].copy_from_slice(&(record.len() as u32).to_le_bytes());
        sector[20..HEADER_BYTES].copy_from_slice(&position.to_le_bytes());
        sector[HEADER_BYTES..][..piece.len()].copy_from_slice(piece);
        let checksum = checksum_of(&sector[CHECKSUM_BYTES..]);
        sector[..CHECKSUM_BYTES].copy_from_slice(&checksum);
    }
    pages
}

fn damaged(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

/// Returns the record with this number at the start of `sectors`, or `None` if its write did not begin or end.
fn record_at(sectors: &[Option<Sector<'_>>], number: u64) -> io::Result<Option<Vec<u8>>> {
    // Any sector of a record has its length, and each record has at least one page.
    let mut first_page = sectors.iter().take(PAGE_BYTES / SECTOR_BYTES).flatten();
    let record_bytes = match first_page.find(|sector| sector.number == number) {
        Some(sector) => sector.record_bytes,
        None => 0,
    };
    let count = stored_bytes(record_bytes) / SECTOR_BYTES;
    let own = sectors
        .get(..count)
        .ok_or_else(|| damaged(format!("record {number} ends after the file")))?;
    if own.iter().flatten().any(|sector| sector.number < number) {
        return Ok(None);
    }

    let mut record = Vec::with_capacity(count * CONTENT_BYTES);
    for (position, sector) in own.iter().enumerate() {
        match sector {
            Some(sector) if sector.number == number && sector.position == position => {
                record.extend_from_slice(sector.content)
            }
            _ => {
                let problem = format!("sector {position} of record {number} is invalid");
                return Err(damaged(problem));
            }
        }
    }
    record.truncate(record_bytes);
    Ok(Some(record))
}

impl Journal {
    /// Fills a file with empty sectors. Later writes then change no metadata, which would need another flush.
    pub(super) fn create(file: &dyn StorageBackend, bytes: u64) -> io::Result<Self> {
        file.set_len(bytes)?;
        let journal = Self {
            bytes,
            next_number: 1,
            next_offset: 0,
        };
        journal.clear(file)?;
        Ok(journal)
    }

    /// Overwrites all sectors with empty ones. The journal must have no record since [`Self::restart`].
    pub(super) fn clear(&self, file: &dyn StorageBackend) -> io::Result<()> {
        let empty = sectors_of(0, &[]);
        (0..self.bytes)
            .step_by(PAGE_BYTES)
            .try_for_each(|offset| file.write(offset, &empty))?;
        file.sync_data()
    }

    /// Reads the complete records. The journal takes no new one before [`Self::restart`].
    ///
    /// # Errors
    /// `InvalidData` when the file is damaged.
    pub(super) fn read(
        file: &dyn StorageBackend,
        start: JournalStart,
    ) -> io::Result<(Self, Vec<Vec<u8>>)> {
        let bytes = file.len()?;
        if bytes != start.bytes {
            return Err(damaged(format!("it has {bytes} of {} bytes", start.bytes)));
        }
        let mut content = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
        file.read(0, &mut content)?;
        let (sectors, _) = content.as_chunks::<SECTOR_BYTES>();
        let sectors: Vec<_> = sectors.iter().map(Sector::parse).collect();

        let mut records = Vec::new();
        let mut rest = sectors.as_slice();
        let mut number = start.number;
        while !rest.is_empty()
            && let Some(record) = record_at(rest, number)?
        {
            rest = &rest[stored_bytes(record.len()) / SECTOR_BYTES..];
            number += 1;
            records.push(record);
        }
        if let Some(later) = rest.iter().flatten().find(|sector| sector.number > number) {
            return Err(damaged(format!(
                "it has record {}, but record {number} is missing",
                later.number
            )));
        }
        // Sectors of an incomplete record may remain, so its number is not used again.
        Ok((
            Self {
                bytes,
                next_number: number + 1,
                next_offset: bytes,
            },
            records,
        ))
    }

    /// Appends a record and flushes it. Returns false, and writes nothing, if it does not fit.
    pub(super) fn append(&mut self, file: &dyn StorageBackend, record: &[u8]) -> io::Result<bool> {
        let end = self.next_offset + stored_bytes(record.len()) as u64;
        if end > self.bytes {
            return Ok(false);
        }
        let number = self.next_number;
        let offset = self.next_offset;
        self.next_number = number + 1;
        self.next_offset = end;
        file.write(offset, &sectors_of(number, record))?;
        file.sync_data()?;
        Ok(true)
    }

    /// Returns the `JournalStart` that the database has to store before [`Self::restart`].
    pub(super) fn next_start(&self) -> JournalStart {
        JournalStart {
            bytes: self.bytes,
            number: self.next_number,
        }
    }

    /// Begins to overwrite the records. The database must have their content, and [`Self::next_start`].
    pub(super) fn restart(&mut self) {
        self.next_offset = 0;
    }
}

/// The journal of a real host. Its file is created by the first change, and counts as empty before.
#[derive(Debug)]
pub(super) struct JournalFile {
    path: PathBuf,
    file: OnceLock<File>,
}

/// Returns the path of the journal of a log.
pub(super) fn path_beside(log: &Path) -> PathBuf {
    log.with_extension("journal")
}

impl JournalFile {
    pub(super) fn beside(log: &Path) -> Self {
        Self {
            path: path_beside(log),
            file: OnceLock::new(),
        }
    }

    fn open(&self, creates: bool) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = File::options()
            .read(true)
            .write(true)
            .create(creates)
            .truncate(false)
            .mode(0o600)
            .open(&self.path)?;
        if creates && let Some(folder) = self.path.parent() {
            File::open(folder)?.sync_all()?;
        }
        Ok(self.file.get_or_init(|| file))
    }
}

impl StorageBackend for JournalFile {
    fn len(&self) -> io::Result<u64> {
        match self.open(false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            file => Ok(file?.metadata()?.len()),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.open(false)?.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.open(true)?.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.open(false)?.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.open(false)?.write_all_at(data, offset)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    const BYTES: usize = 6 * PAGE_BYTES;
    const SECTORS: usize = BYTES / SECTOR_BYTES;

    fn content(file: &InMemoryBackend) -> Vec<u8> {
        let mut content = vec![0; BYTES];
        file.read(0, &mut content).unwrap();
        content
    }

    fn holding(content: &[u8]) -> InMemoryBackend {
        let file = InMemoryBackend::new();
        file.set_len(content.len() as u64)
            .and_then(|()| file.write(0, content))
            .unwrap();
        file
    }

    fn records(content: &[u8], start: JournalStart) -> Option<Vec<Vec<u8>>> {
        Journal::read(&holding(content), start)
            .ok()
            .map(|(_, records)| records)
    }

    /// Returns a journal in its second round, before and after its last record. That has the sectors 8 to 23.
    fn written() -> (JournalStart, [Vec<u8>; 2], [Vec<u8>; 2]) {
        let file = InMemoryBackend::new();
        let mut journal = Journal::create(&file, BYTES as u64).unwrap();
        while journal.append(&file, b"earlier").unwrap() {}
        let start = journal.next_start();
        let first = vec![1; 600];
        let last = vec![2; 5000];
        journal.restart();
        assert!(journal.append(&file, &first).unwrap());
        let before = content(&file);
        assert!(journal.append(&file, &last).unwrap());
        (start, [before, content(&file)], [first, last])
    }

    #[test]
    fn a_record_with_any_unwritten_sector_is_dropped() {
        let (start, [before, after], both) = written();
        assert_eq!(records(&after, start).unwrap(), both);
        for unwritten in (1..=u16::MAX)
            .step_by(251)
            .chain((0..16).map(|sector| 1 << sector))
        {
            let mut torn = after.clone();
            for at in (0..16)
                .filter(|sector| unwritten & 1 << sector != 0)
                .map(|sector| (8 + sector) * SECTOR_BYTES)
            {
                torn[at..][..SECTOR_BYTES].copy_from_slice(&before[at..][..SECTOR_BYTES]);
            }
            assert_eq!(records(&torn, start).unwrap(), both[..1], "{unwritten:b}");
        }
    }

    #[test]
    fn damage_is_reported_in_each_record_and_ignored_after_the_last() {
        let (start, [_, whole], both) = written();
        let flip: fn(&mut [u8]) = |sector| sector[100] ^= 1;
        for (sector, damage) in (0..SECTORS)
            .flat_map(|sector| [flip, |bytes| bytes.fill(0)].map(|damage| (sector, damage)))
        {
            let mut content = whole.clone();
            damage(&mut content[sector * SECTOR_BYTES..][..SECTOR_BYTES]);
            assert_eq!(
                records(&content, start),
                (sector >= 24).then(|| both.to_vec()),
                "sector {sector}"
            );
        }
        assert_eq!(records(&whole[..BYTES - PAGE_BYTES], start), None);

        let mut lost_write = whole.clone();
        lost_write[..PAGE_BYTES].copy_from_slice(&sectors_of(1, b"earlier"));
        assert_eq!(records(&lost_write, start), None);
    }

    #[test]
    fn the_remains_of_an_incomplete_record_do_not_complete_a_later_one() {
        let (start, [before, mut torn], _) = written();
        torn[PAGE_BYTES..][..SECTOR_BYTES].copy_from_slice(&before[PAGE_BYTES..][..SECTOR_BYTES]);
        let (journal, _) = Journal::read(&holding(&torn), start).unwrap();
        let mut later = torn.clone();
        let record = sectors_of(journal.next_start().number, &[3; 9000]);
        later[..PAGE_BYTES + SECTOR_BYTES].copy_from_slice(&record[..PAGE_BYTES + SECTOR_BYTES]);
        later[3 * PAGE_BYTES - SECTOR_BYTES] ^= 1;
        assert_eq!(records(&later, journal.next_start()), Some(Vec::new()));
    }
}
