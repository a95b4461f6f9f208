//! Files of one log: lines of JSON in the order of their numbers, in segments that are named by their first number.
//!
//! Writes are not flushed. A crash may leave part of a line or zeros; readers skip each line that they cannot decode.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

const EXTENSION: &str = "jsonl";
/// Beginning of each line, before its number.
const LINE_START: &[u8] = b"{\"number\":";
/// Number of segments of a full log. The oldest segment is removed as a whole.
const SEGMENTS: u64 = 16;
/// Longest line that is read. The writer's lines are shorter.
const LINE_BYTES_MAX: u64 = 128 << 10;
/// The binary search in `seek` stops at a range of this size. The reader then reads line by line.
const SEARCH_BYTES_MIN: u64 = 4096;

/// Returns the first number and the path of each segment, oldest first.
fn list(folder: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut segments = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let first = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(first) = first
            && path
                .extension()
                .is_some_and(|extension| extension == EXTENSION)
        {
            segments.push((first, path));
        }
    }
    segments.sort();
    Ok(segments)
}

/// Returns the number of a complete line.
fn number_of(line: &[u8]) -> Option<u64> {
    let rest = line.strip_suffix(b"}\n")?.strip_prefix(LINE_START)?;
    let comma = rest.iter().position(|byte| *byte == b',')?;
    str::from_utf8(&rest[..comma]).ok()?.parse().ok()
}

/// Replaces `line` with the next one. Returns false at the end of the file.
fn read_line(file: &mut BufReader<File>, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    Ok(file.take(LINE_BYTES_MAX).read_until(b'\n', line)? > 0)
}

/// Moves to a place shortly before the first line with a number above `after`.
fn seek(file: &mut BufReader<File>, after: u64) -> io::Result<()> {
    let mut low = 0;
    let mut high = file.get_ref().metadata()?.len();
    let mut line = Vec::new();
    while high - low > SEARCH_BYTES_MIN {
        let middle = low.midpoint(high);
        file.seek(SeekFrom::Start(middle))?;
        // The first read gets the end of a line.
        read_line(file, &mut line)?;
        read_line(file, &mut line)?;
        if number_of(&line).is_some_and(|number| number <= after) {
            low = middle
        } else {
            high = middle
        }
    }
    file.seek(SeekFrom::Start(low)).map(drop)
}

/// Reads the lines of a log from a number on.
pub(super) struct Reader {
    later: std::vec::IntoIter<(u64, PathBuf)>,
    file: Option<BufReader<File>>,
    /// Number of the current line, or where the reader began.
    number: u64,
    line: Vec<u8>,
}

impl Reader {
    /// Opens a log before its first line with a number above `after`.
    pub(super) fn open(folder: &Path, after: u64) -> io::Result<Self> {
        let mut segments = list(folder)?;
        // The last segment that begins at or before the number may have later lines.
        let begun = segments.partition_point(|(first, _)| *first <= after);
        segments.drain(..begun.saturating_sub(1));
        Ok(Self {
            later: segments.into_iter(),
            file: None,
            number: after,
            line: Vec::new(),
        })
    }

    /// Moves to the next line and returns its number; `None` at the end.
    pub(super) fn advance(&mut self) -> io::Result<Option<u64>> {
        loop {
            while let Some(file) = &mut self.file {
                if !read_line(file, &mut self.line)? {
                    self.file = None;
                } else if let Some(number) = number_of(&self.line)
                    && number > self.number
                {
                    self.number = number;
                    return Ok(Some(number));
                }
            }
            let Some((first, path)) = self.later.next() else {
                return Ok(None);
            };
            let mut file = match File::open(path) {
                // The writer has removed its oldest segment.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => BufReader::new(file?),
            };
            if first <= self.number {
                seek(&mut file, self.number)?;
            }
            self.file = Some(file);
        }
    }

    /// Returns the JSON of the current line.
    pub(super) fn line(&self) -> &[u8] {
        &self.line
    }
}

/// Returns the highest number in a log, or 0.
pub(super) fn newest(folder: &Path) -> io::Result<u64> {
    let Some((first, path)) = list(folder)?.pop() else {
        return Ok(0);
    };
    let mut file = BufReader::new(File::open(path)?);
    let mut line = Vec::new();
    let mut newest = first;
    seek(&mut file, u64::MAX)?;
    while read_line(&mut file, &mut line)? {
        newest = newest.max(number_of(&line).unwrap_or(0));
    }
    Ok(newest)
}

/// Adds lines to a log, and keeps it within its size.
pub(super) struct Appender {
    folder: PathBuf,
    segment_bytes: u64,
    /// Newest segment and its size. It is opened again after a failure.
    current: Option<(File, u64)>,
}

impl Appender {
    pub(super) fn new(folder: PathBuf, bytes_max: u64) -> Self {
        Self {
            folder,
            segment_bytes: bytes_max / SEGMENTS,
            current: None,
        }
    }

    /// Appends the JSON of a line, with its line end.
    pub(super) fn append(&mut self, number: u64, line: &[u8]) -> io::Result<()> {
        let current = match self.current.take() {
            Some(current) => Some(current),
            None => self.reopen()?,
        };
        let (mut file, bytes) = match current {
            Some((file, bytes)) if bytes + line.len() as u64 <= self.segment_bytes => (file, bytes),
            _ => (self.begin_segment(number)?, 0),
        };
        file.write_all(line)?;
        self.current = Some((file, bytes + line.len() as u64));
        Ok(())
    }

    fn reopen(&self) -> io::Result<Option<(File, u64)>> {
        let Some((_, path)) = list(&self.folder)?.pop() else {
            return Ok(None);
        };
        let mut file = File::options().append(true).open(path)?;
        // Ends a line that a crash or a full disk has left incomplete.
        file.write_all(b"\n")?;
        let bytes = file.metadata()?.len();
        Ok(Some((file, bytes)))
    }

    fn begin_segment(&self, first: u64) -> io::Result<File> {
        fs::create_dir_all(&self.folder)?;
        // Deletes the oldest segments. Counts bytes and not segments, because older segments may have been written
        // under another size limit.
        let mut bytes = self.segment_bytes;
        for (_, path) in list(&self.folder)?.into_iter().rev() {
            bytes += fs::metadata(&path)?.len();
            if bytes > self.segment_bytes * SEGMENTS {
                fs::remove_file(path)?;
            }
        }
        File::options()
            .append(true)
            .create(true)
            .open(self.folder.join(format!("{first:020}.{EXTENSION}")))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn append(log: &mut Appender, number: u64) {
        let text = "x".repeat(usize::try_from(number * 7 % 300).unwrap());
        log.append(
            number,
            format!("{{\"number\":{number},\"message\":\"{text}\"}}\n").as_bytes(),
        )
        .unwrap();
    }

    fn numbers(folder: &Path, after: u64) -> Vec<u64> {
        let mut reader = Reader::open(folder, after).unwrap();
        std::iter::from_fn(|| reader.advance().unwrap()).collect()
    }

    #[test]
    fn a_log_keeps_its_newest_lines_within_its_size() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Appender::new(dir.path().to_owned(), 320 << 10);
        (1..=5000).for_each(|number| append(&mut log, 2 * number));
        let bytes: u64 = list(dir.path())
            .unwrap()
            .iter()
            .map(|(_, path)| fs::metadata(path).unwrap().len())
            .sum();
        assert!((280 << 10..=320 << 10).contains(&bytes), "{bytes}");
        let kept = numbers(dir.path(), 0);
        assert_eq!(kept, (kept[0]..=10_000).step_by(2).collect::<Vec<_>>());
        assert_eq!(newest(dir.path()).unwrap(), 10_000);
        for after in (kept[0]..10_050).step_by(37) {
            let mut reader = Reader::open(dir.path(), after).unwrap();
            assert_eq!(
                reader.advance().unwrap(),
                kept.iter().copied().find(|number| *number > after),
                "{after}"
            );
        }
    }

    #[test]
    fn lines_before_and_after_a_crash_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Appender::new(dir.path().to_owned(), 16 << 20);
        let mut log = open();
        (1..=100).for_each(|number| append(&mut log, number));
        log.append(
            101,
            &[&b"{\"number\":101,\"mess"[..], &[0; 20_000]].concat(),
        )
        .unwrap();
        assert_eq!(newest(dir.path()).unwrap(), 100);
        let mut log = open();
        (102..=200).for_each(|number| append(&mut log, number));
        for after in [0, 99, 100, 150] {
            assert_eq!(
                numbers(dir.path(), after),
                (after + 1..=200)
                    .filter(|number| *number != 101)
                    .collect::<Vec<_>>()
            );
        }
    }
}
