//! Reads the log of one disk, which QEMU's filter `blklogwrites` writes to an NBD export.
//!
//! The log is a sequence of sectors. Each change has a header sector, which the content of a write follows. The filter
//! has made the change on the disk before it writes the log, and waits for the reply.
//!
//! A guest may have compromised QEMU. So each length has a limit, and a violation of the protocol ends the connection.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::Range;

use blixard_core::stream::{DiskChange, IoResult};

use crate::nbd::{
    OPTION_GO, OPTION_MAGIC, OPTION_REPLY_DONE, OPTION_REPLY_ERROR_FROM, OPTION_REPLY_MAGIC,
    REQUEST_MAGIC, SERVER_MAGIC, SIMPLE_REPLY_MAGIC, WRITE, WRITE_ZEROES,
};

/// Size of a sector of the log, which is the filter's default.
const SECTOR_BYTES: u32 = 512;
/// Longest request: a header, and 1 MiB of content. QEMU sends a longer write in parts, one after the other.
const REQUEST_BYTES_MAX: u32 = SECTOR_BYTES + (1 << 20);
/// Size of the export. The log only grows, and never reaches this end.
const EXPORT_BYTES: u64 = 1 << 62;
/// Flags of the export: they are valid, and it takes writes of zeros. It offers no flush, which would cost each flush of
/// the guest a further request.
const EXPORT_FLAGS: u16 = 1 | 1 << 6;
/// Unit in which a disk frees a discarded range. The rest of such a range keeps its content.
const CLUSTER_BYTES: u64 = 64 << 10;
const OPTIONS_MAX: usize = 8;
const OPTION_BYTES_MAX: u32 = 1024;
/// Most writes of which only a part has arrived. A refused write leaves such a rest behind, so the oldest is dropped.
const UNFINISHED_MAX: usize = 4096;

const OPTION_REPLY_INFO: u32 = 3;
const DISCONNECT: u16 = 2;
const NO_SPACE: u32 = 28;

const FLAG_FLUSH: u64 = 1;
const FLAG_DISCARD: u64 = 1 << 2;

/// Request of QEMU.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Request<'a> {
    /// Identifies the reply for QEMU.
    pub(super) cookie: [u8; 8],
    /// `None` for a request that only maintains the log.
    pub(super) change: Option<DiskChange<'a>>,
}

/// Part of a write that has yet to arrive.
struct Rest {
    offset: u64,
    bytes: u64,
}

/// Reader of the requests on one connection.
pub(super) struct LogReader<S> {
    socket: S,
    content: Vec<u8>,
    /// The rests of writes, by the offset in the log at which each continues.
    unfinished: BTreeMap<u64, Rest>,
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("QEMU has sent {what}"))
}

fn take<const N: usize>(socket: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Agrees with QEMU on the export.
pub(super) fn handshake(mut socket: impl Read + Write) -> io::Result<()> {
    // The flags offer the fixed new style of negotiation, without padding.
    socket.write_all(&[&SERVER_MAGIC[..], OPTION_MAGIC, &[0, 3]].concat())?;
    take::<4>(&mut socket)?;

    for _ in 0..OPTIONS_MAX {
        let magic = take(&mut socket)?;
        let option = u32::from_be_bytes(take(&mut socket)?);
        let length = u32::from_be_bytes(take(&mut socket)?);
        if magic != *OPTION_MAGIC || length > OPTION_BYTES_MAX {
            return Err(invalid("an invalid option"));
        }
        socket.read_exact(&mut vec![0; length as usize])?;

        if option == OPTION_GO {
            return describe_export(&mut socket);
        }
        let unsupported = OPTION_REPLY_ERROR_FROM + 1;
        socket.write_all(&option_reply(option, unsupported, &[]))?;
    }
    Err(invalid("too many options"))
}

fn describe_export(socket: &mut impl Write) -> io::Result<()> {
    // Each piece of information begins with its kind.
    let mut export = vec![0, 0];
    export.extend(EXPORT_BYTES.to_be_bytes());
    export.extend(EXPORT_FLAGS.to_be_bytes());
    let mut block_sizes = vec![0, 3];
    for bytes in [SECTOR_BYTES, 4096, REQUEST_BYTES_MAX] {
        block_sizes.extend(bytes.to_be_bytes());
    }

    socket.write_all(&option_reply(OPTION_GO, OPTION_REPLY_INFO, &export))?;
    socket.write_all(&option_reply(OPTION_GO, OPTION_REPLY_INFO, &block_sizes))?;
    socket.write_all(&option_reply(OPTION_GO, OPTION_REPLY_DONE, &[]))
}

fn option_reply(option: u32, kind: u32, content: &[u8]) -> Vec<u8> {
    let mut reply = Vec::from(OPTION_REPLY_MAGIC.to_be_bytes());
    for number in [option, kind, content.len() as u32] {
        reply.extend(number.to_be_bytes());
    }
    reply.extend(content);
    reply
}

/// Encodes a reply. At "no space", QEMU pauses the guest and shows it no error.
pub(super) fn reply(cookie: [u8; 8], result: IoResult) -> [u8; 16] {
    let mut reply = [0; 16];
    reply[..4].copy_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
    if result == IoResult::Refused {
        reply[4..8].copy_from_slice(&NO_SPACE.to_be_bytes());
    }
    reply[8..].copy_from_slice(&cookie);
    reply
}

impl<S: Read> LogReader<S> {
    pub(super) fn new(socket: S) -> Self {
        Self {
            socket,
            content: Vec::new(),
            unfinished: BTreeMap::new(),
        }
    }

    /// Reads the next request. Returns `None` when QEMU ends the connection.
    pub(super) fn next(&mut self) -> io::Result<Option<Request<'_>>> {
        let socket = &mut self.socket;
        let magic = u32::from_be_bytes(take(socket)?);
        let _flags = take::<2>(socket)?;
        let command = u16::from_be_bytes(take(socket)?);
        let cookie = take(socket)?;
        let log_offset = u64::from_be_bytes(take(socket)?);
        let length = u32::from_be_bytes(take(socket)?);
        if magic != REQUEST_MAGIC || log_offset > EXPORT_BYTES {
            return Err(invalid("an invalid request"));
        }

        let change = match command {
            DISCONNECT => return Ok(None),
            // The header of these zeros has already described them.
            WRITE_ZEROES => None,
            WRITE if (SECTOR_BYTES..=REQUEST_BYTES_MAX).contains(&length) => {
                self.read_change(log_offset, length as usize)?
            }
            _ => return Err(invalid("a request that no log needs")),
        };
        Ok(Some(Request { cookie, change }))
    }

    fn read_change(
        &mut self,
        log_offset: u64,
        length: usize,
    ) -> io::Result<Option<DiskChange<'_>>> {
        if self.content.len() < length {
            self.content.resize(length, 0);
        }
        self.socket.read_exact(&mut self.content[..length])?;
        let mut content = &self.content[..length];
        // The first sector only counts the changes.
        if log_offset == 0 {
            return Ok(None);
        }

        let rest = match self.unfinished.remove(&log_offset) {
            Some(rest) => rest,
            None => {
                let (range, flags) = read_header(content)?;
                content = &content[SECTOR_BYTES as usize..];
                if content.is_empty() {
                    return change_without_content(&range, flags);
                }
                range
            }
        };

        let Some(missing_bytes) = rest.bytes.checked_sub(content.len() as u64) else {
            return Err(invalid("more content than its header names"));
        };
        if missing_bytes > 0 {
            let later = Rest {
                offset: rest.offset + content.len() as u64,
                bytes: missing_bytes,
            };
            self.unfinished.insert(log_offset + length as u64, later);
            if self.unfinished.len() > UNFINISHED_MAX {
                self.unfinished.pop_first();
            }
        }
        let offset = rest.offset;
        Ok(Some(DiskChange::Write { offset, content }))
    }
}

/// Reads requests up to the one that ends the connection. Returns the ranges that they change.
pub(crate) fn changed_ranges(requests: &[u8]) -> io::Result<Vec<Range<u64>>> {
    let mut reader = LogReader::new(requests);
    let mut ranges = Vec::new();
    while let Some(request) = reader.next()? {
        match request.change {
            Some(DiskChange::Write { offset, content }) => {
                ranges.push(offset..offset + content.len() as u64);
            }
            Some(DiskChange::Zeros { offset, length }) => {
                ranges.push(offset..offset + u64::from(length));
            }
            Some(DiskChange::Flush) | None => {}
        }
    }
    Ok(ranges)
}

/// Returns the range and the flags in a header sector. Its numbers are little-endian.
fn read_header(mut sector: &[u8]) -> io::Result<(Rest, u64)> {
    let first_sector = u64::from_le_bytes(take(&mut sector)?);
    let sectors = u64::from_le_bytes(take(&mut sector)?);
    let flags = u64::from_le_bytes(take(&mut sector)?);

    let sector_bytes = u64::from(SECTOR_BYTES);
    // No request of QEMU is longer than 2 GiB.
    if first_sector > EXPORT_BYTES / sector_bytes || sectors > u64::from(u32::MAX / SECTOR_BYTES) {
        return Err(invalid("a range beyond any disk"));
    }
    let range = Rest {
        offset: first_sector * sector_bytes,
        bytes: sectors * sector_bytes,
    };
    Ok((range, flags))
}

fn change_without_content(range: &Rest, flags: u64) -> io::Result<Option<DiskChange<'static>>> {
    let mut start = range.offset;
    let mut end = range.offset + range.bytes;
    match flags {
        FLAG_FLUSH => return Ok(Some(DiskChange::Flush)),
        FLAG_DISCARD => {
            start = start.next_multiple_of(CLUSTER_BYTES);
            end -= end % CLUSTER_BYTES;
        }
        0 => {}
        _ => return Err(invalid("a change of an unknown kind")),
    }
    if start >= end {
        return Ok(None);
    }
    Ok(Some(DiskChange::Zeros {
        offset: start,
        length: (end - start) as u32,
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn request(log_offset: u64, content: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0x25, 0x60, 0x95, 0x13, 0, 0, 0, 1, 9, 9, 9, 9, 9, 9, 9, 9];
        bytes.extend(log_offset.to_be_bytes());
        bytes.extend((content.len() as u32).to_be_bytes());
        bytes.extend(content);
        bytes
    }

    fn header(sector: u64, sectors: u64, flags: u64) -> Vec<u8> {
        let mut header = [sector, sectors, flags].map(u64::to_le_bytes).concat();
        header.resize(512, 0);
        header
    }

    #[test]
    fn the_parts_of_a_write_may_have_other_changes_between_them() {
        let zeros = |offset, length| Some(DiskChange::Zeros { offset, length });
        let write = |offset, content| Some(DiskChange::Write { offset, content });
        // This content looks like the header of a flush.
        let second_part = header(0, 0, 1);
        let cases = [
            (
                request(512, &[header(8, 2, 0), vec![1; 512]].concat()),
                write(4096, &[1; 512][..]),
            ),
            (request(2048, &header(0, 0, 1)), Some(DiskChange::Flush)),
            (request(0, &header(7, 1, 2)), None),
            (request(1536, &second_part), write(4608, &second_part[..])),
            (request(2560, &header(1, 3, 0)), zeros(512, 1536)),
            (request(4608, &header(1, 300, 4)), zeros(65_536, 65_536)),
            (request(5120, &header(1, 200, 4)), None),
        ];

        let bytes = Vec::from_iter(cases.iter().flat_map(|(bytes, _)| bytes.clone()));
        let mut reader = LogReader::new(&bytes[..]);
        for (_, expected) in &cases {
            assert_eq!(reader.next().unwrap().unwrap().change, *expected);
        }
    }

    #[test]
    fn a_log_that_contradicts_itself_ends_the_connection() {
        for content in [
            [header(0, 1, 0), vec![0; 1024]].concat(),
            header(u64::MAX, 1, 0),
            header(0, u64::MAX, 4),
            header(0, 1, 64),
            vec![0; 8],
        ] {
            let bytes = request(512, &content);
            let error = LogReader::new(&bytes[..]).next().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
