//! Exports block nodes of a QEMU, and reads or writes the content of a disk.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use rustix::fs::Advice;

use super::{Pieces, Sink, Source};
use crate::folder::{Folder, POINT_SOCKET};
use crate::nbd::{Context, Export, READS_AS_ZEROS};
use crate::point::{CHUNK_BYTES, Piece, Tracking, is_zeros};
use crate::qmp::Session;
use crate::qmp::commands::{BlockExportAdd, Getfd, NbdServerStart, ServerAddress};
use crate::spec::DISK_BYTES_MAX;

/// Chunks whose status is queried at once.
const WINDOW_CHUNKS: u64 = 256;
/// Bytes after which the host is asked to write them to its disk.
const WRITE_BACK_BYTES: usize = 8 << 20;

/// Starts QEMU's server.
pub(super) fn start_server(monitor: &mut Session, folder: &Folder) -> io::Result<()> {
    // QEMU gets its own descriptor of the socket, and ours is closed on return. If ours stayed open, a connection would
    // wait for a QEMU that has ended, instead of failing.
    let listener = folder.listen(POINT_SOCKET)?;
    monitor.execute_with_fd(
        &Getfd {
            fdname: POINT_SOCKET,
        },
        listener.as_fd(),
    )?;
    monitor
        .execute(&NbdServerStart {
            addr: ServerAddress::Fd { str: POINT_SOCKET },
        })
        .map(drop)
}

pub(super) fn id_of(node: &str) -> String {
    format!("export-{node}")
}

/// Exports a node with a bitmap of its disk, and connects to it.
pub(super) fn connect(
    monitor: &mut Session,
    folder: &Folder,
    node: &str,
    bitmap: Option<&str>,
    writable: bool,
) -> io::Result<Export> {
    let id = id_of(node);
    let node_name = node.to_owned();
    let bitmaps = bitmap.into_iter().map(str::to_owned).collect();
    monitor.execute(&BlockExportAdd {
        protocol: "nbd",
        id,
        node_name,
        writable,
        allocation_depth: true,
        bitmaps,
    })?;
    Export::open(folder.connect(POINT_SOCKET)?, node, bitmap, writable)
}

/// Returns the bytes of a chunk in a disk of this size.
fn range_of(chunk: u64, disk_bytes: u64) -> Range<u64> {
    let start = chunk.saturating_mul(CHUNK_BYTES);
    start..start.saturating_add(CHUNK_BYTES).min(disk_bytes)
}

/// Sends a disk to `sink`, with the content that the export's bitmap marks. Without a bitmap, it sends each chunk that
/// is at least partly allocated in the top `own_layers` images of the backing chain.
pub(super) fn read_disk(
    export: &mut Export,
    source: &Source,
    own_layers: u32,
    tracking: Option<&Tracking>,
    sink: Sink<'_>,
) -> io::Result<()> {
    let bytes = export.bytes;
    let is_incremental = export.has_bitmap();
    if bytes > DISK_BYTES_MAX {
        return Err(io::Error::other(format!(
            "QEMU reports a disk of {bytes} bytes"
        )));
    }
    let extra = tracking.and_then(|tracking| tracking.extra_chunks.get(&source.volume));

    // The first piece announces the number of chunks, so a first pass counts them. The second pass finds the ranges
    // again, so that only the ranges of one window are in memory.
    let all = bytes.div_ceil(CHUNK_BYTES);
    let mut windows = Vec::new();
    let mut wanted_bytes = 0;
    for window in (0..all)
        .step_by(WINDOW_CHUNKS as usize)
        .map(|first| first..all.min(first + WINDOW_CHUNKS))
    {
        let ranges = wanted_ranges(export, &window, own_layers, extra)?;
        wanted_bytes += ranges
            .iter()
            .map(|range| range.end - range.start)
            .sum::<u64>();
        if !ranges.is_empty() {
            windows.push(window);
        }
    }
    let volume = source.volume.clone();
    let chunks = wanted_bytes.div_ceil(CHUNK_BYTES);
    sink(Piece::Disk {
        volume,
        bytes,
        chunks,
        is_incremental,
    })?;

    for window in windows {
        let has_data = matching(export, Context::Allocation, &window, |flags| {
            flags & READS_AS_ZEROS == 0
        })?;
        for range in wanted_ranges(export, &window, own_layers, extra)? {
            let chunk = range.start / CHUNK_BYTES;
            let piece = if range != range_of(chunk, bytes) {
                Piece::Part(range.start, export.read(range)?)
            } else if has_data[(chunk - window.start) as usize] {
                let content = export.read(range)?;
                if is_zeros(&content) {
                    Piece::Zeros(chunk)
                } else {
                    Piece::Data(chunk, content)
                }
            } else {
                Piece::Zeros(chunk)
            };
            sink(piece)?;
        }
    }
    Ok(())
}

/// Returns the bytes in some chunks that the receiver needs: those that the export's bitmap marks, or else the chunks
/// that the disk's own layers have a part of, and the `extra` chunks.
fn wanted_ranges(
    export: &mut Export,
    chunks: &Range<u64>,
    own_layers: u32,
    extra: Option<&BTreeSet<u64>>,
) -> io::Result<Vec<Range<u64>>> {
    if export.has_bitmap() {
        return marked_ranges(export, chunks);
    }

    let is_own = matching(export, Context::Depth, chunks, |depth| {
        (1..=own_layers).contains(&depth)
    })?;
    let mut ranges = Vec::new();
    for (chunk, is_own) in chunks.clone().zip(is_own) {
        if is_own || extra.is_some_and(|extra| extra.contains(&chunk)) {
            ranges.push(range_of(chunk, export.bytes));
        }
    }
    Ok(ranges)
}

/// Returns the bytes in some chunks that the export's bitmap marks. No range has parts of two chunks.
fn marked_ranges(export: &mut Export, chunks: &Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let bytes = chunks.start * CHUNK_BYTES..export.bytes.min(chunks.end * CHUNK_BYTES);
    export.status(Context::Dirty, bytes, |mut range, is_marked| {
        while is_marked == 1 && !range.is_empty() {
            let end = range
                .end
                .min((range.start + 1).next_multiple_of(CHUNK_BYTES));
            match ranges.last_mut() {
                Some(last) if last.end == range.start && !last.end.is_multiple_of(CHUNK_BYTES) => {
                    last.end = end
                }
                _ => ranges.push(range.start..end),
            }
            range.start = end;
        }
    })?;
    Ok(ranges)
}

/// Writes pieces of content to the export of a file, and flushes them at the end and at an interval. Returns the first
/// piece of another kind.
pub(super) fn write_content(
    export: &mut Export,
    file: &File,
    pieces: Pieces<'_>,
    flush_every: Duration,
) -> io::Result<Option<Piece>> {
    std::thread::scope(|scope| {
        // At `DONTNEED`, Linux starts to write the file's dirty pages, and drops its clean pages from the cache. So the
        // disk works between the flushes, and the guests of this host keep their cached pages. The call blocks while
        // the disk is busy, so it has a thread of its own. It is only advice, so errors are ignored.
        let (write_back, requests) = mpsc::sync_channel(1);
        std::thread::Builder::new()
            .name("write-back".into())
            .spawn_scoped(scope, move || {
                for () in requests {
                    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
                }
            })?;
        write_pieces(export, pieces, flush_every, &write_back)
    })
}

fn outside_disk() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a piece is outside its disk")
}

/// Returns the bytes of a chunk that a piece names. Fails if the disk has no such chunk.
fn checked_range_of(chunk: u64, disk_bytes: u64) -> io::Result<Range<u64>> {
    let range = range_of(chunk, disk_bytes);
    if range.is_empty() {
        return Err(outside_disk());
    }
    Ok(range)
}

fn write_pieces(
    export: &mut Export,
    pieces: Pieces<'_>,
    flush_every: Duration,
    write_back: &SyncSender<()>,
) -> io::Result<Option<Piece>> {
    let bytes = export.bytes;
    let mut flushed_at = Instant::now();
    let mut cached_bytes = 0;
    loop {
        if flushed_at.elapsed() >= flush_every {
            // This flush only keeps the progress of a long copy, so the copy does not wait for it.
            export.begin_flush()?;
            flushed_at = Instant::now();
        }
        if cached_bytes >= WRITE_BACK_BYTES && write_back.try_send(()).is_ok() {
            cached_bytes = 0;
        }

        let (start, content) = match pieces.next().transpose()? {
            Some(Piece::Data(chunk, content)) => (checked_range_of(chunk, bytes)?.start, content),
            Some(Piece::Part(start, content)) if start < bytes => (start, content),
            Some(Piece::Part(..)) => return Err(outside_disk()),
            Some(Piece::Zeros(chunk)) => {
                export.write_zeros(checked_range_of(chunk, bytes)?)?;
                continue;
            }
            other => return export.flush().map(|()| other),
        };
        export.write(start, &content)?;
        cached_bytes += content.len();
    }
}

/// Returns for each chunk whether a part of it has a value that `matches`.
///
/// The status is queried twice. For a running guest, QEMU looks at the scratch file first and at the disk next. If the
/// guest writes in between, the answer describes the new content instead of the point. The old content is in the
/// scratch file from then on, so the second query describes the point.
fn matching(
    export: &mut Export,
    context: Context,
    chunks: &Range<u64>,
    matches: impl Fn(u32) -> bool,
) -> io::Result<Vec<bool>> {
    let mut found = vec![false; (chunks.end - chunks.start) as usize];
    let bytes = chunks.start * CHUNK_BYTES..export.bytes.min(chunks.end * CHUNK_BYTES);
    for _ in 0..2 {
        export.status(context, bytes.clone(), |range, value| {
            if matches(value) {
                let first = range.start / CHUNK_BYTES;
                let end = range.end.div_ceil(CHUNK_BYTES);
                found[(first - chunks.start) as usize..(end - chunks.start) as usize].fill(true);
            }
        })?;
    }
    Ok(found)
}
