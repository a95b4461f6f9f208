//! Console log, with a size limit on disk and positions that only grow.
//!
//! A log has at most two files, each named by the position of its first byte: `console-<20 digits>.log`. When the newer
//! file is full, the writer starts a third one and deletes the oldest. A position counts every byte since the vm was
//! created, across rotations and runs, so a reader that keeps its position never sees a byte twice.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Maximum size of a log file. Two files hold some 40,000 lines, and they limit the disk space of a guest that prints
/// without end.
pub const LOG_FILE_BYTES_MAX: u64 = 2 << 20;
/// Number of files that are kept: the current one and the previous one.
const LOG_FILES_MAX: usize = 2;

/// Position in a vm's console log: the number of bytes before it since the vm was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogPosition(pub u64);

/// Range of a log that is still stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSpan {
    /// Position of the oldest byte.
    pub oldest: LogPosition,
    /// Position after the newest byte.
    pub end: LogPosition,
}

/// Part of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogChunk {
    /// Position of the first byte. It is later than requested when older bytes were deleted.
    pub start: LogPosition,
    /// Bytes as the guest wrote them.
    pub bytes: Vec<u8>,
    /// Position at which to continue reading.
    pub next: LogPosition,
}

struct Segment {
    start: u64,
    bytes: u64,
    path: PathBuf,
}

fn segment_path(dir: &Path, start: u64) -> PathBuf {
    dir.join(format!("console-{start:020}.log"))
}

fn segments(dir: &Path) -> io::Result<Vec<Segment>> {
    let mut found: Vec<Segment> = vec![];
    // All names are listed before any length is read. The writer starts a file only when the previous one is full, so
    // every listed file but the newest has its final length.
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        let digits = name
            .to_str()
            .and_then(|name| name.strip_prefix("console-")?.strip_suffix(".log"));
        let Some(start) = digits.and_then(|digits| digits.parse().ok()) else {
            continue;
        };
        match entry.metadata() {
            Ok(meta) => found.push(Segment {
                start,
                bytes: meta.len(),
                path: entry.path(),
            }),
            // The writer can delete the oldest file at any moment.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    found.sort_by_key(|segment| segment.start);
    // After a power loss, an older file may lack its end, and no reader would get past that gap in the positions. So
    // the start of each older file is shifted until the file ends where the next one begins.
    let mut next: Option<u64> = None;
    for segment in found.iter_mut().rev() {
        segment.start = next.map_or(segment.start, |next| next.saturating_sub(segment.bytes));
        next = Some(segment.start);
    }
    Ok(found)
}

/// Writer of a log, used by the guard. Each vm has one.
pub(crate) struct LogWriter {
    dir: PathBuf,
    file: File,
    start: u64,
    bytes: u64,
    file_bytes_max: u64,
}

impl LogWriter {
    /// Continues the log in `dir`, or starts a new one.
    pub(crate) fn open(dir: &Path) -> io::Result<LogWriter> {
        Self::open_limited(dir, LOG_FILE_BYTES_MAX)
    }

    fn open_limited(dir: &Path, file_bytes_max: u64) -> io::Result<LogWriter> {
        let (start, bytes) = segments(dir)?
            .last()
            .map_or((0, 0), |segment| (segment.start, segment.bytes));
        Ok(LogWriter {
            dir: dir.to_owned(),
            file: open_segment(dir, start)?,
            start,
            bytes,
            file_bytes_max,
        })
    }

    /// Appends guest output. After an error (such as a full disk) the bytes are lost, and the next call tries again.
    pub(crate) fn append(&mut self, mut output: &[u8]) -> io::Result<()> {
        while !output.is_empty() {
            if self.bytes >= self.file_bytes_max {
                self.rotate()?;
            }
            let room = usize::try_from(self.file_bytes_max - self.bytes)
                .unwrap_or(usize::MAX)
                .min(output.len());
            let written = self.file.write(&output[..room])?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.bytes += written as u64;
            output = &output[written..];
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let start = self.start + self.bytes;
        self.file = open_segment(&self.dir, start)?;
        self.start = start;
        self.bytes = 0;
        let all = segments(&self.dir)?;
        for old in all.iter().take(all.len().saturating_sub(LOG_FILES_MAX)) {
            fs::remove_file(&old.path)?;
        }
        Ok(())
    }
}

fn open_segment(dir: &Path, start: u64) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(segment_path(dir, start))
}

/// Deletes the log in `dir`, which has no writer.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    let all = segments(dir)?;
    all.iter().try_for_each(|old| fs::remove_file(&old.path))
}

/// Returns the stored range of the log in `dir`.
pub(crate) fn span(dir: &Path) -> io::Result<LogSpan> {
    let all = segments(dir)?;
    let oldest = all.first().map_or(0, |segment| segment.start);
    let end = all
        .last()
        .map_or(0, |segment| segment.start + segment.bytes);
    Ok(LogSpan {
        oldest: LogPosition(oldest),
        end: LogPosition(end),
    })
}

/// Returns the file of the log in `dir` that a writer continues.
pub(crate) fn newest_file(dir: &Path) -> Option<PathBuf> {
    Some(segments(dir).ok()?.pop()?.path)
}

/// Reads at most `bytes_max` bytes of the log in `dir`, starting at a position.
pub(crate) fn read(dir: &Path, from: LogPosition, bytes_max: usize) -> io::Result<LogChunk> {
    let all = segments(dir)?;
    let oldest = all.first().map_or(0, |segment| segment.start);
    let end = all
        .last()
        .map_or(0, |segment| segment.start + segment.bytes);
    let start = from.0.clamp(oldest, end);
    let mut at = start;
    let mut bytes = Vec::new();
    for segment in &all {
        let wanted = (segment.start + segment.bytes)
            .saturating_sub(at)
            .min((bytes_max - bytes.len()) as u64);
        if wanted == 0 || at < segment.start {
            continue;
        }
        let mut file = match File::open(&segment.path) {
            Ok(file) => file,
            // The file was deleted after the folder was listed. Newer files still exist, so the read starts there.
            Err(error) if error.kind() == io::ErrorKind::NotFound && bytes.is_empty() => {
                return read(dir, LogPosition(segment.start + segment.bytes), bytes_max);
            }
            Err(error) => return Err(error),
        };
        file.seek(SeekFrom::Start(at - segment.start))?;
        let got = file.take(wanted).read_to_end(&mut bytes)?;
        at += got as u64;
    }
    Ok(LogChunk {
        start: LogPosition(start),
        bytes,
        next: LogPosition(at),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        /// A reader that keeps up sees exactly the written bytes, however the writes are split and reopened. The disk
        /// never holds more than two full files.
        #[test]
        fn a_reader_that_keeps_up_sees_every_byte(
            pieces in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..90), any::<bool>()), 0..60),
            bytes_max in 1_usize..50,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let mut writer = LogWriter::open_limited(dir.path(), 64).unwrap();
            let mut wrote = vec![];
            let mut seen = vec![];
            let mut at = LogPosition(0);
            for (piece, reopen) in pieces {
                if reopen {
                    writer = LogWriter::open_limited(dir.path(), 64).unwrap();
                }
                writer.append(&piece).unwrap();
                wrote.extend_from_slice(&piece);
                loop {
                    let chunk = read(dir.path(), at, bytes_max).unwrap();
                    prop_assert!(chunk.bytes.len() <= bytes_max);
                    // One piece can be longer than a file, so the reader can fall behind the oldest byte.
                    seen.resize(usize::try_from(chunk.start.0).unwrap(), 0);
                    let start = seen.len();
                    seen.extend_from_slice(&chunk.bytes);
                    prop_assert_eq!(&seen[start..], &wrote[start..start + chunk.bytes.len()]);
                    at = chunk.next;
                    if chunk.bytes.is_empty() {
                        break;
                    }
                }
                prop_assert_eq!(at.0, wrote.len() as u64);
                let kept = span(dir.path()).unwrap();
                prop_assert_eq!(kept.end, at);
                prop_assert!(kept.end.0 - kept.oldest.0 <= 128);
                prop_assert!(segments(dir.path()).unwrap().len() <= LOG_FILES_MAX);
            }
        }
    }

    #[test]
    fn a_reader_at_the_end_of_a_truncated_file_gets_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(segment_path(dir.path(), 0), "before ").unwrap();
        let rest = || read(dir.path(), LogPosition(7), 100).unwrap().bytes;
        assert_eq!(rest(), b"");
        fs::write(segment_path(dir.path(), LOG_FILE_BYTES_MAX), "after").unwrap();
        assert_eq!(rest(), b"before after");
    }

    #[test]
    fn a_truncated_file_leaves_no_gap() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(segment_path(dir.path(), 0), "before ").unwrap();
        fs::write(segment_path(dir.path(), 64), "after").unwrap();
        let kept = span(dir.path()).unwrap();
        assert_eq!((kept.oldest, kept.end), (LogPosition(57), LogPosition(69)));
        let chunk = read(dir.path(), LogPosition(0), 99).unwrap();
        assert_eq!((chunk.start, chunk.next), (kept.oldest, kept.end));
        assert_eq!(chunk.bytes, b"before after");
    }

    #[test]
    fn a_position_beyond_the_end_is_clamped() {
        let dir = tempfile::tempdir().unwrap();
        LogWriter::open(dir.path())
            .unwrap()
            .append(b"hello")
            .unwrap();
        let chunk = read(dir.path(), LogPosition(99), 10).unwrap();
        assert_eq!(
            (chunk.start, chunk.next, chunk.bytes.len()),
            (LogPosition(5), LogPosition(5), 0)
        );
    }
}
