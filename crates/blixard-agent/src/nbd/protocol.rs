//! Part of the NBD protocol that a hypervisor needs to read a disk: the fixed newstyle handshake with one export,
//! simple replies, and reads.
//!
//! The client is a hypervisor, which a guest may have compromised. So the length of each message is limited before the
//! message is read, and a violation of the protocol ends the connection.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// Maximum length of a read. The client learns it in the handshake. Each read in progress takes at most this much
/// memory.
pub(super) const READ_BYTES_MAX: u32 = 1 << 20;
/// Maximum length of an option. It contains the name of an export, which is ignored, and the list of information that
/// the client wants.
const OPTION_BYTES_MAX: u32 = 8 << 10;
/// Maximum number of options in a handshake.
const OPTIONS_MAX: usize = 32;
/// Time limit for the handshake. A client on the same host takes milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

const SERVER_MAGIC: u64 = 0x4e42_444d_4147_4943;
const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;

const HANDSHAKE_FIXED: u16 = 1;
const HANDSHAKE_NO_ZEROES: u16 = 2;
/// Flags of the export: the flags are valid, and the export is read-only.
const EXPORT_FLAGS: u16 = 1 | 2;

const OPTION_EXPORT_NAME: u32 = 1;
const OPTION_ABORT: u32 = 2;
const OPTION_INFO: u32 = 6;
const OPTION_GO: u32 = 7;

const OPTION_REPLY_ACK: u32 = 1;
const OPTION_REPLY_INFO: u32 = 3;
const OPTION_REPLY_UNSUPPORTED: u32 = (1 << 31) + 1;
const OPTION_REPLY_INVALID: u32 = (1 << 31) + 3;

const INFO_EXPORT: u16 = 0;
const INFO_BLOCK_SIZE: u16 = 3;

const COMMAND_READ: u16 = 0;
const COMMAND_WRITE: u16 = 1;
const COMMAND_DISCONNECT: u16 = 2;

/// Reason why a request fails, with the error numbers of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NbdError {
    /// The content is not available.
    Io,
    /// The request is malformed, or a read-only disk does not support it.
    Invalid,
}

impl NbdError {
    fn number(self) -> u32 {
        match self {
            Self::Io => 5,
            Self::Invalid => 22,
        }
    }
}

/// Request of a client after the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// Read bytes of the disk.
    Read {
        /// Identifies the reply for the client.
        cookie: u64,
        /// Offset of the first byte.
        offset: u64,
        /// Number of bytes.
        length: u32,
    },
    /// Request that is answered with an error.
    Refused {
        /// Identifies the reply for the client.
        cookie: u64,
    },
    /// End the connection.
    Disconnect,
}

fn protocol_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Agrees with a client on an export of this size. Returns true if the client continues to read content, and false if
/// it only wanted information.
///
/// # Errors
/// When the client disconnects, takes too long, or violates the protocol.
pub(super) async fn handshake(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    export_bytes: u64,
) -> io::Result<bool> {
    timeout(HANDSHAKE_TIMEOUT, negotiate(stream, export_bytes)).await?
}

async fn negotiate(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    export_bytes: u64,
) -> io::Result<bool> {
    stream.write_u64(SERVER_MAGIC).await?;
    stream.write_u64(OPTION_MAGIC).await?;
    stream
        .write_u16(HANDSHAKE_FIXED | HANDSHAKE_NO_ZEROES)
        .await?;
    let flags = stream.read_u32().await?;
    if flags & !u32::from(HANDSHAKE_FIXED | HANDSHAKE_NO_ZEROES) != 0 {
        return Err(protocol_error(
            "the client set flags that the server did not offer",
        ));
    }
    for _ in 0..OPTIONS_MAX {
        if stream.read_u64().await? != OPTION_MAGIC {
            return Err(protocol_error("expected an option"));
        }
        let option = stream.read_u32().await?;
        let length = stream.read_u32().await?;
        if length > OPTION_BYTES_MAX {
            return Err(protocol_error("the option is too long"));
        }
        let mut data = vec![0; length as usize];
        stream.read_exact(&mut data).await?;
        match option {
            OPTION_EXPORT_NAME => {
                stream.write_u64(export_bytes).await?;
                stream.write_u16(EXPORT_FLAGS).await?;
                if flags & u32::from(HANDSHAKE_NO_ZEROES) == 0 {
                    stream.write_all(&[0; 124]).await?;
                }
                return Ok(true);
            }
            OPTION_INFO | OPTION_GO if is_export_request(&data) => {
                let mut export = INFO_EXPORT.to_be_bytes().to_vec();
                export.extend(export_bytes.to_be_bytes());
                export.extend(EXPORT_FLAGS.to_be_bytes());
                reply_to_option(stream, option, OPTION_REPLY_INFO, &export).await?;
                let mut sizes = INFO_BLOCK_SIZE.to_be_bytes().to_vec();
                // Minimum, preferred and maximum block size.
                for bytes in [1, 4096, READ_BYTES_MAX] {
                    sizes.extend(bytes.to_be_bytes());
                }
                reply_to_option(stream, option, OPTION_REPLY_INFO, &sizes).await?;
                reply_to_option(stream, option, OPTION_REPLY_ACK, &[]).await?;
                if option == OPTION_GO {
                    return Ok(true);
                }
            }
            OPTION_INFO | OPTION_GO => {
                reply_to_option(stream, option, OPTION_REPLY_INVALID, &[]).await?
            }
            OPTION_ABORT => {
                reply_to_option(stream, option, OPTION_REPLY_ACK, &[]).await?;
                return Ok(false);
            }
            _ => reply_to_option(stream, option, OPTION_REPLY_UNSUPPORTED, &[]).await?,
        }
    }
    Err(protocol_error("too many options"))
}

/// Returns true if the data of an option consists of a name, which may be any, and a list of the information that the
/// client wants.
fn is_export_request(data: &[u8]) -> bool {
    let Some((length, rest)) = data.split_first_chunk::<4>() else {
        return false;
    };
    let Some(rest) = rest.get(u32::from_be_bytes(*length) as usize..) else {
        return false;
    };
    let Some((count, rest)) = rest.split_first_chunk::<2>() else {
        return false;
    };
    rest.len() == usize::from(u16::from_be_bytes(*count)) * 2
}

async fn reply_to_option(
    stream: &mut (impl AsyncWrite + Unpin),
    option: u32,
    kind: u32,
    data: &[u8],
) -> io::Result<()> {
    stream.write_u64(OPTION_REPLY_MAGIC).await?;
    stream.write_u32(option).await?;
    stream.write_u32(kind).await?;
    stream
        .write_u32(u32::try_from(data.len()).map_err(io::Error::other)?)
        .await?;
    stream.write_all(data).await
}

/// Reads the next request. Returns `None` if the client has disconnected.
///
/// # Errors
/// When the client disconnects within a request, sends something else, or sends a write.
pub(super) async fn read_request(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<Request>> {
    let mut head = [0; 28];
    if stream.read(&mut head[..1]).await? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut head[1..]).await?;
    let mut fields = &head[..];
    let magic = fields.read_u32().await?;
    let flags = fields.read_u16().await?;
    let command = fields.read_u16().await?;
    let cookie = fields.read_u64().await?;
    let offset = fields.read_u64().await?;
    let length = fields.read_u32().await?;
    if magic != REQUEST_MAGIC {
        return Err(protocol_error("expected a request"));
    }
    Ok(Some(match command {
        COMMAND_READ if flags == 0 && (1..=READ_BYTES_MAX).contains(&length) => Request::Read {
            cookie,
            offset,
            length,
        },
        // The bytes to be written follow, and would be read as requests.
        COMMAND_WRITE => return Err(protocol_error("write request for a read-only disk")),
        COMMAND_DISCONNECT => Request::Disconnect,
        _ => Request::Refused { cookie },
    }))
}

/// Writes the reply to a request: its content, or an error.
///
/// # Errors
/// When the client has disconnected.
pub(super) async fn reply(
    stream: &mut (impl AsyncWrite + Unpin),
    cookie: u64,
    content: Result<&[u8], NbdError>,
) -> io::Result<()> {
    let mut head = [0; 16];
    head[..4].copy_from_slice(&REPLY_MAGIC.to_be_bytes());
    if let Err(error) = content {
        head[4..8].copy_from_slice(&error.number().to_be_bytes());
    }
    head[8..].copy_from_slice(&cookie.to_be_bytes());
    stream.write_all(&head).await?;
    if let Ok(content) = content {
        stream.write_all(content).await?;
    }
    stream.flush().await
}

/// Reads everything that a client sends, and answers each request with an error.
///
/// # Errors
/// When the client violates the protocol.
pub async fn answer_with_errors(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    if !handshake(client, 1 << 30).await? {
        return Ok(());
    }
    loop {
        match read_request(client)
            .await?
            .ok_or_else(|| protocol_error("the client disconnected without a disconnect request"))?
        {
            Request::Read { length, .. } if length > READ_BYTES_MAX => {
                return Err(protocol_error("the read is too long"));
            }
            Request::Read { cookie, .. } | Request::Refused { cookie } => {
                reply(client, cookie, Err(NbdError::Invalid)).await?;
            }
            Request::Disconnect => return Ok(()),
        }
    }
}
