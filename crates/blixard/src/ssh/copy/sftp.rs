//! A client of version 3 of SFTP, as OpenSSH's server speaks it. Many requests may wait for their answers at once.
//!
//! File names are bytes. The libraries for this protocol take them as UTF-8, and so cannot copy every file.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use blixard_runtime::tasks;
use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

const VERSION: u32 = 3;
/// Longest packet that OpenSSH sends.
const PACKET_BYTES_MAX: u32 = 256 << 10;
/// Requests that wait for the connection.
const QUEUE_MAX: usize = 64;

/// Type of a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Op {
    Init = 1,
    Open = 3,
    Close = 4,
    Read = 5,
    Write = 6,
    Lstat = 7,
    Setstat = 9,
    Fsetstat = 10,
    Opendir = 11,
    Readdir = 12,
    Remove = 13,
    Mkdir = 14,
    Realpath = 16,
    Stat = 17,
    Rename = 18,
    Readlink = 19,
    Symlink = 20,
    Extended = 200,
}

/// Types of answers, and codes of a status.
const ANSWER_VERSION: u8 = 2;
const ANSWER_STATUS: u8 = 101;
const STATUS_OK: u32 = 0;
const STATUS_END: u32 = 1;
const STATUS_NO_FILE: u32 = 2;
const STATUS_DENIED: u32 = 3;
const STATUS_FAILURE: u32 = 4;

/// Flags that say which attributes follow.
pub(super) const HAS_SIZE: u32 = 1;
pub(super) const HAS_OWNER: u32 = 2;
pub(super) const HAS_MODE: u32 = 4;
pub(super) const HAS_TIMES: u32 = 8;
pub(super) const HAS_EXTENSIONS: u32 = 1 << 31;

/// A request that is being written.
pub(super) struct Request(Vec<u8>);

impl Request {
    pub(super) fn new(op: Op) -> Self {
        // The length and the id are set when the request is sent.
        Self(vec![0, 0, 0, 0, op as u8, 0, 0, 0, 0])
    }

    pub(super) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.put_u32(bytes.len() as u32);
        self.0.extend(bytes);
        self
    }

    pub(super) fn numbers(mut self, numbers: &[u32]) -> Self {
        numbers.iter().for_each(|number| self.0.put_u32(*number));
        self
    }

    pub(super) fn offset(mut self, offset: u64) -> Self {
        self.0.put_u64(offset);
        self
    }

    fn packet(mut self, id: u32) -> Vec<u8> {
        let len = self.0.len() as u32 - 4;
        self.0[..4].copy_from_slice(&len.to_be_bytes());
        self.0[5..9].copy_from_slice(&id.to_be_bytes());
        self.0
    }
}

/// The unread fields of an answer.
pub(super) struct Fields(Bytes);

impl Fields {
    pub(super) fn number(&mut self) -> io::Result<u32> {
        self.0.try_get_u32().map_err(|_| malformed())
    }

    pub(super) fn size(&mut self) -> io::Result<u64> {
        self.0.try_get_u64().map_err(|_| malformed())
    }

    pub(super) fn bytes(&mut self) -> io::Result<Bytes> {
        let len = self.number()? as usize;
        if len > self.0.len() {
            Err(malformed())
        } else {
            Ok(self.0.split_to(len))
        }
    }
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the guest's SFTP server sent an invalid answer",
    )
}

fn lost() -> io::Error {
    io::Error::new(
        io::ErrorKind::NotConnected,
        "the guest's SFTP server has ended",
    )
}

/// Requests without an answer, by id; `None` when the connection has ended.
type Pending = Mutex<Option<HashMap<u32, oneshot::Sender<(u8, Fields)>>>>;

/// A connection to an SFTP server. Dropping it closes the server's input.
pub(super) struct Sftp {
    requests: mpsc::Sender<Vec<u8>>,
    pending: Arc<Pending>,
    last_id: std::cell::Cell<u32>,
    extensions: Vec<Bytes>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

impl Sftp {
    /// Greets a server.
    pub(super) async fn open(
        mut input: impl AsyncWrite + Unpin + Send + 'static,
        output: impl AsyncRead + Unpin + Send + 'static,
    ) -> io::Result<Self> {
        let mut output = BufReader::with_capacity(PACKET_BYTES_MAX as usize, output);
        input
            // The first packet of each side has the version in place of the request id.
            .write_all(&Request::new(Op::Init).packet(VERSION))
            .await
            .map_err(|_| lost())?;
        let (kind, version, mut fields) = read_packet(&mut output).await?;
        if (kind, version) != (ANSWER_VERSION, VERSION) {
            return Err(malformed());
        }
        // Each extension has a name and a version.
        let extensions = std::iter::from_fn(|| fields.bytes().ok())
            .step_by(2)
            .collect();

        let (requests, mut queue) = mpsc::channel::<Vec<u8>>(QUEUE_MAX);
        let writing = async move {
            while let Some(packet) = queue.recv().await
                && input.write_all(&packet).await.is_ok()
            {}
        };
        let pending = Arc::new(Pending::new(Some(HashMap::new())));
        let waiting = pending.clone();
        let reading = async move {
            while let Ok((kind, id, fields)) = read_packet(&mut output).await {
                let mut waiting = waiting.lock();
                let Some(caller) = waiting.as_mut().and_then(|waiting| waiting.remove(&id)) else {
                    break;
                };
                // The caller may have given up.
                let _ = caller.send((kind, fields));
            }
            waiting.lock().take();
        };
        let tasks = [tasks::spawn(writing), tasks::spawn(reading)].map(AbortOnDropHandle::new);
        Ok(Self {
            requests,
            pending,
            last_id: 0.into(),
            extensions,
            _tasks: tasks,
        })
    }

    /// Begins a request of an extension, if the server has it.
    pub(super) fn extended(&self, name: &str) -> Option<Request> {
        self.extensions
            .iter()
            .any(|known| known == name)
            .then(|| Request::new(Op::Extended).bytes(name.as_bytes()))
    }

    /// Sends a request, and returns the fields of its answer. The end of a file or folder is `UnexpectedEof`, and that of
    /// the connection `NotConnected`.
    pub(super) async fn call(&self, request: Request) -> io::Result<Fields> {
        let id = self.last_id.get().wrapping_add(1);
        self.last_id.set(id);
        let (caller, answer) = oneshot::channel();
        self.pending
            .lock()
            .as_mut()
            .ok_or_else(lost)?
            .insert(id, caller);
        self.requests
            .send(request.packet(id))
            .await
            .map_err(|_| lost())?;

        let (kind, mut fields) = answer.await.map_err(|_| lost())?;
        if kind != ANSWER_STATUS {
            return Ok(fields);
        }
        match fields.number()? {
            // No fields follow, so a caller that expects some fails.
            STATUS_OK => Ok(Fields(Bytes::new())),
            STATUS_END => Err(io::ErrorKind::UnexpectedEof.into()),
            STATUS_NO_FILE => Err(io::Error::new(
                io::ErrorKind::NotFound,
                "no such file or folder",
            )),
            STATUS_DENIED => Err(io::ErrorKind::PermissionDenied.into()),
            STATUS_FAILURE => Err(io::Error::other(
                "the guest gives no reason; its disk may be full or read-only",
            )),
            _ => Err(io::Error::other(String::from_utf8_lossy(&fields.bytes()?))),
        }
    }
}

/// Reads the type of a packet, its id and its other fields.
async fn read_packet(output: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, u32, Fields)> {
    let len = output.read_u32().await.map_err(|_| lost())?;
    if !(5..=PACKET_BYTES_MAX).contains(&len) {
        return Err(malformed());
    }
    let mut packet = vec![0; len as usize];
    output.read_exact(&mut packet).await.map_err(|_| lost())?;
    let mut packet = Bytes::from(packet);
    Ok((packet.get_u8(), packet.get_u32(), Fields(packet)))
}
