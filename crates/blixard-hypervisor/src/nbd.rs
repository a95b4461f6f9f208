//! Blocking client of the NBD protocol, for the exports of QEMU. It waits for the reply to each read, but not for the
//! reply to each write.
//!
//! The server may be under the control of a guest, so each length has a limit, and memory grows only with what arrives.

use std::io::{self, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::time::Duration;

pub(crate) const SERVER_MAGIC: &[u8; 8] = b"NBDMAGIC";
pub(crate) const OPTION_MAGIC: &[u8; 8] = b"IHAVEOPT";
pub(crate) const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
pub(crate) const REQUEST_MAGIC: u32 = 0x2560_9513;
pub(crate) const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;
/// Flags of a client that uses the fixed new style of negotiation, without padding.
const CLIENT_FLAGS: u32 = 3;

pub(crate) const OPTION_GO: u32 = 7;
const OPTION_STRUCTURED_REPLY: u32 = 8;
const OPTION_SET_CONTEXTS: u32 = 10;
pub(crate) const OPTION_REPLY_DONE: u32 = 1;
pub(crate) const OPTION_REPLY_ERROR_FROM: u32 = 1 << 31;

const READ: u16 = 0;
pub(crate) const WRITE: u16 = 1;
const FLUSH: u16 = 3;
pub(crate) const WRITE_ZEROES: u16 = 6;
const BLOCK_STATUS: u16 = 7;
/// Flag of a read that makes the server send data instead of holes. QEMU's search for holes races with the guest.
const DO_NOT_FRAGMENT: u16 = 1 << 2;

const REPLY_IS_LAST: u16 = 1;
const REPLY_ERROR_FROM: u16 = 1 << 15;
const REPLY_NONE: u16 = 0;
const REPLY_DATA: u16 = 1;
const REPLY_STATUS: u16 = 5;

/// Longest read. QEMU cannot pause its guest while a reply waits, so each must fit into the buffer of the socket.
const READ_BYTES_MAX: usize = 128 << 10;
/// Most writes and flushes whose replies are outstanding. QEMU keeps the content of each write in memory.
const UNCONFIRMED_MAX: usize = 8;
/// Buffer for the socket of a writable export. With room for a whole write, QEMU takes that write in one go.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// Limits of the replies to one option or request.
const REPLY_BYTES_MAX: usize = 8 << 20;
const REPLY_PARTS_MAX: usize = 16;
/// Time limit of one read or write on the socket of a writable export. A flush of a large disk is the slowest request.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The same limit for read-only exports. While two points of a guest overlap, QEMU 10.0 can stop serving an export
/// until the export is removed.
const READ_ONLY_TIMEOUT: Duration = Duration::from_secs(45);

/// NBD metadata context: a value that the server reports for each range of an export.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Context {
    /// Position of the first image of the chain that has the range, from 1 on. It is 0 if none has it.
    Depth,
    /// Flags, of which [`READS_AS_ZEROS`] is one.
    Allocation,
    /// 1 for a range that the bitmap of the export marks, else 0.
    Dirty,
}

pub(crate) const READS_AS_ZEROS: u32 = 2;

/// Connection to one export.
pub(crate) struct Export<S = UnixStream> {
    stream: BufReader<S>,
    pub(crate) bytes: u64,
    /// Numbers that the server has given to the contexts.
    context_ids: Vec<[u8; 4]>,
    /// Number of writes and flushes whose replies are outstanding.
    unconfirmed: usize,
    /// End of the range of the last write.
    written_until: u64,
}

impl Export {
    pub(crate) fn open(
        stream: UnixStream,
        name: &str,
        bitmap: Option<&str>,
        is_writable: bool,
    ) -> io::Result<Self> {
        let timeout = if is_writable {
            WRITABLE_TIMEOUT
        } else {
            READ_ONLY_TIMEOUT
        };
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        if is_writable {
            // Linux reduces the size to the host's limit.
            rustix::net::sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES)?;
        }
        Self::negotiate(stream, name, bitmap)
    }
}

impl<S: Read + Write> Export<S> {
    pub(crate) fn negotiate(stream: S, name: &str, bitmap: Option<&str>) -> io::Result<Self> {
        let mut export = Self {
            stream: BufReader::new(stream),
            bytes: 0,
            context_ids: Vec::new(),
            unconfirmed: 0,
            written_until: 0,
        };
        if (&export.take()?, &export.take()?) != (SERVER_MAGIC, OPTION_MAGIC) {
            return Err(invalid("greeting"));
        }
        // Skips the server's handshake flags.
        export.take::<2>()?;
        export
            .stream
            .get_mut()
            .write_all(&CLIENT_FLAGS.to_be_bytes())?;
        export.option(OPTION_STRUCTURED_REPLY, &[])?;

        let counted = |text: &str| [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
        // The order is that of `Context`.
        let mut names = vec![
            "qemu:allocation-depth".to_owned(),
            "base:allocation".to_owned(),
        ];
        names.extend(bitmap.map(|bitmap| format!("qemu:dirty-bitmap:{bitmap}")));
        let count = (names.len() as u32).to_be_bytes().into();
        let queries = [
            counted(name),
            count,
            names.iter().flat_map(|name| counted(name)).collect(),
        ];
        let contexts = export.option(OPTION_SET_CONTEXTS, &queries.concat())?;
        for wanted in names {
            let mut offered = contexts
                .iter()
                .filter_map(|reply| reply.split_first_chunk());
            let found = offered.find(|(_, name)| *name == wanted.as_bytes());
            export
                .context_ids
                .push(*found.ok_or_else(|| invalid("list of contexts"))?.0);
        }

        // The two zero bytes ask for no optional information. The server always sends `NBD_INFO_EXPORT`: the type 0 in
        // two bytes, and then the size.
        let information = export.option(OPTION_GO, &[counted(name), vec![0, 0]].concat())?;
        let size = information
            .iter()
            .find_map(|reply| reply.strip_prefix(&[0, 0])?.first_chunk());
        export.bytes =
            u64::from_be_bytes(*size.ok_or_else(|| invalid("description of the export"))?);
        Ok(export)
    }

    /// Returns true if the export has the context [`Context::Dirty`].
    pub(crate) fn has_bitmap(&self) -> bool {
        self.context_ids.len() > Context::Dirty as usize
    }

    pub(crate) fn read(&mut self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut content = vec![0; (range.end - range.start) as usize];
        for (start, part) in range
            .step_by(READ_BYTES_MAX)
            .zip(content.chunks_mut(READ_BYTES_MAX))
        {
            self.send(READ, DO_NOT_FRAGMENT, start..start + part.len() as u64)?;
            let mut unfilled = Some(part);
            self.receive(|export, kind| {
                let part = unfilled
                    .take()
                    .filter(|_| kind == REPLY_DATA)
                    .ok_or_else(|| invalid("data"))?;
                if (export.take()?, export.take()?)
                    != ((part.len() as u32 + 8).to_be_bytes(), start.to_be_bytes())
                {
                    return Err(invalid("data"));
                }
                export.stream.read_exact(part).map_err(ended)
            })?;
            if unfilled.is_some() {
                return Err(invalid("data"));
            }
        }
        Ok(content)
    }

    /// Begins a write. A later write or flush reports its failure. The caller flushes before any other request.
    pub(crate) fn write(&mut self, start: u64, content: &[u8]) -> io::Result<()> {
        self.begin_write(WRITE, start..start + content.len() as u64)?;
        self.stream.get_mut().write_all(content)
    }

    /// Begins a write of zeros, like [`Self::write`].
    pub(crate) fn write_zeros(&mut self, range: Range<u64>) -> io::Result<()> {
        self.begin_write(WRITE_ZEROES, range)
    }

    fn begin_write(&mut self, kind: u16, range: Range<u64>) -> io::Result<()> {
        // QEMU carries requests out in any order, so a write that may overlap an earlier one waits for all of them.
        let may_overlap = range.start < self.written_until;
        self.await_confirmations(if may_overlap { 0 } else { UNCONFIRMED_MAX - 1 })?;
        self.written_until = range.end;
        self.unconfirmed += 1;
        self.send(kind, 0, range)
    }

    /// Begins to make all earlier writes durable. A later write or flush reports its failure.
    pub(crate) fn begin_flush(&mut self) -> io::Result<()> {
        // A flush covers only the writes that the server has confirmed.
        self.await_confirmations(0)?;
        self.unconfirmed += 1;
        self.send(FLUSH, 0, 0..0)
    }

    /// Makes all earlier writes durable. Fails if any of them has failed.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.begin_flush()?;
        self.await_confirmations(0)
    }

    /// Receives replies until at most `remaining` are outstanding.
    fn await_confirmations(&mut self, remaining: usize) -> io::Result<()> {
        while self.unconfirmed > remaining {
            self.receive(|_, _| Err(invalid("reply")))?;
            self.unconfirmed -= 1;
        }
        Ok(())
    }

    /// Calls `each` with consecutive ranges that cover `range`, and with their values in a context.
    pub(crate) fn status(
        &mut self,
        context: Context,
        mut range: Range<u64>,
        mut each: impl FnMut(Range<u64>, u32),
    ) -> io::Result<()> {
        let id = self.context_ids[context as usize];
        while !range.is_empty() {
            self.send(BLOCK_STATUS, 0, range.clone())?;
            let mut extents = Vec::new();
            self.receive(|export, kind| {
                let payload = export.payload()?;
                extents.extend(
                    payload
                        .strip_prefix(&id)
                        .filter(|_| kind == REPLY_STATUS)
                        .unwrap_or_default(),
                );
                Ok(())
            })?;

            let asked_from = range.start;
            for [length, value] in extents.as_chunks::<4>().0.as_chunks::<2>().0 {
                let end = range
                    .end
                    .min(range.start + u64::from(u32::from_be_bytes(*length)));
                if end > range.start {
                    each(range.start..end, u32::from_be_bytes(*value));
                }
                range.start = end;
            }
            if range.start == asked_from {
                return Err(invalid("block status"));
            }
        }
        Ok(())
    }

    /// Sends an option. Returns the content of the replies before the last one.
    fn option(&mut self, option: u32, data: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let head = [option.to_be_bytes(), (data.len() as u32).to_be_bytes()];
        self.stream
            .get_mut()
            .write_all(&[OPTION_MAGIC, head.as_flattened(), data].concat())?;
        let mut replies = Vec::new();
        while replies.len() < REPLY_PARTS_MAX {
            if (self.take()?, self.take()?)
                != (OPTION_REPLY_MAGIC.to_be_bytes(), option.to_be_bytes())
            {
                break;
            }
            match (u32::from_be_bytes(self.take()?), self.payload()?) {
                (OPTION_REPLY_DONE, _) => return Ok(replies),
                (OPTION_REPLY_ERROR_FROM.., text) => {
                    let text = String::from_utf8_lossy(&text);
                    return Err(io::Error::other(format!(
                        "QEMU refuses to export the disk: {text}"
                    )));
                }
                (_, reply) => replies.push(reply),
            }
        }
        Err(invalid("reply to an option"))
    }

    fn send(&mut self, kind: u16, flags: u16, range: Range<u64>) -> io::Result<()> {
        let length = u32::try_from(range.end - range.start).map_err(io::Error::other)?;
        let magic = REQUEST_MAGIC.to_be_bytes();
        let cookie = [0; 8];
        let flags = flags.to_be_bytes();
        let kind = kind.to_be_bytes();
        let start = range.start.to_be_bytes();
        self.stream.get_mut().write_all(
            &[
                &magic[..],
                &flags,
                &kind,
                &cookie,
                &start,
                &length.to_be_bytes(),
            ]
            .concat(),
        )
    }

    /// Receives a reply. `read_part` gets the kind of each part with content, and reads its length and that content.
    fn receive(
        &mut self,
        mut read_part: impl FnMut(&mut Self, u16) -> io::Result<()>,
    ) -> io::Result<()> {
        for _ in 0..REPLY_PARTS_MAX {
            let magic = u32::from_be_bytes(self.take()?);
            let word = self.take::<4>()?;
            let _cookie = self.take::<8>()?;
            match magic {
                SIMPLE_REPLY_MAGIC if word == [0; 4] => return Ok(()),
                SIMPLE_REPLY_MAGIC => return Err(error_of(&word)),
                STRUCTURED_REPLY_MAGIC => {}
                _ => break,
            }

            let flags = u16::from_be_bytes([word[0], word[1]]);
            let kind = u16::from_be_bytes([word[2], word[3]]);
            match kind {
                REPLY_NONE => drop(self.payload()?),
                REPLY_ERROR_FROM.. => return Err(error_of(&self.payload()?)),
                _ => read_part(self, kind)?,
            }
            if flags & REPLY_IS_LAST != 0 {
                return Ok(());
            }
        }
        Err(invalid("reply"))
    }

    /// Reads a length, and that many bytes.
    fn payload(&mut self) -> io::Result<Vec<u8>> {
        let length = u32::from_be_bytes(self.take()?) as usize;
        if length > REPLY_BYTES_MAX {
            return Err(invalid("length"));
        }
        let mut payload = Vec::new();
        let mut content = self.stream.by_ref().take(length as u64);
        if content.read_to_end(&mut payload).map_err(ended)? < length {
            return Err(ended(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(payload)
    }

    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).map_err(ended)?;
        Ok(bytes)
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("QEMU's export of the disk has sent an invalid {what}"),
    )
}

fn ended(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "QEMU has ended"),
        io::ErrorKind::WouldBlock => {
            io::Error::new(io::ErrorKind::TimedOut, "QEMU does not answer")
        }
        _ => error,
    }
}

/// Decodes an error. NBD uses the numbers of Linux.
fn error_of(payload: &[u8]) -> io::Error {
    payload.first_chunk().map_or_else(
        || invalid("error"),
        |code| io::Error::from_raw_os_error(i32::from_be_bytes(*code)),
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ENOSPC: u32 = 28;

    /// Server that replies only when the client waits. It logs `w` for a write, `f` for a flush and `.` for a reply.
    #[derive(Default)]
    struct Server {
        log: String,
        /// Number of the reply that reports a full disk, from 1 on.
        failing_reply: usize,
    }

    impl Read for Server {
        fn read(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
            self.log.push('.');
            let is_failing = self.log.matches('.').count() == self.failing_reply;
            let error = if is_failing { ENOSPC } else { 0 };
            let reply = [SIMPLE_REPLY_MAGIC, error, 0, 0].map(u32::to_be_bytes);
            buffer.write(reply.as_flattened())
        }
    }

    impl Write for Server {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if bytes.starts_with(&REQUEST_MAGIC.to_be_bytes()) {
                let is_flush = bytes[6..8] == FLUSH.to_be_bytes();
                self.log.push(if is_flush { 'f' } else { 'w' });
            }
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn export_of(server: Server) -> Export<Server> {
        Export {
            stream: BufReader::new(server),
            bytes: 1 << 20,
            context_ids: Vec::new(),
            unconfirmed: 0,
            written_until: 0,
        }
    }

    #[test]
    fn writes_wait_only_at_their_limit_or_for_an_overlap_and_a_flush_waits_for_all() {
        let mut export = export_of(Server::default());
        for start in 0..10 {
            export.write(start, &[1]).unwrap();
        }
        assert_eq!(export.stream.get_ref().log, "wwwwwwww.w.w");

        let mut export = export_of(Server::default());
        export.write(0, &[1; 8]).unwrap();
        export.write_zeros(8..16).unwrap();
        export.write(15, &[1; 8]).unwrap();
        export.begin_flush().unwrap();
        export.write(32, &[1; 8]).unwrap();
        export.flush().unwrap();
        assert_eq!(export.stream.get_ref().log, "ww..w.fw..f.");
    }

    #[test]
    fn the_last_flush_fails_if_any_request_has_failed() {
        for failing_reply in 1..=3 {
            let mut export = export_of(Server {
                failing_reply,
                ..Server::default()
            });
            export.begin_flush().unwrap();
            export.write(0, &[1]).unwrap();
            let error = export.flush().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        }
    }
}
