//! Pieces of a point as a stream of bytes, for an export, for a replica, and in the journal of a replica.
//!
//! A frame has a kind (1 byte), a number (8 bytes), a length (4 bytes) and that many bytes; numbers are big-endian. The
//! last frame says whether the point is valid, so a stream that breaks off is never taken for a whole disk.

use std::io::{self, Write};

use blixard_disks::{CHUNK_BYTES, FirmwareFile, Piece};

use crate::compression::{compress, decompress, is_incompressible};
use crate::damaged;

const END: u8 = 0;
const FAILURE: u8 = 1;
const VARIABLES: u8 = 2;
const DISK: u8 = 3;
const DATA: u8 = 4;
const ZEROS: u8 = 5;
const CHANGED_DISK: u8 = 6;
const PART: u8 = 7;
const TPM: u8 = 8;
/// Bit of the kind of a frame whose content is compressed with zstd.
const COMPRESSED: u8 = 0x80;
/// Length of the kind, the number and the length of a frame.
const HEAD_BYTES: usize = 13;

fn malformed() -> io::Error {
    damaged("the stream of the disk is malformed")
}

/// A piece in its encoded form. Content that is not compressed moves between a piece and its frame without a copy.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Frame {
    kind: u8,
    number: u64,
    content: Vec<u8>,
}

impl Frame {
    fn new(kind: u8, number: u64, content: Vec<u8>) -> Self {
        Self {
            kind,
            number,
            content,
        }
    }

    /// Returns a frame whose content is compressed, if that saves space.
    fn compressed(kind: u8, number: u64, content: Vec<u8>) -> Self {
        if !is_incompressible(&content)
            && let Ok(packed) = compress(&content)
            && packed.len() < content.len()
        {
            return Self::new(kind | COMPRESSED, number, packed);
        }
        Self::new(kind, number, content)
    }

    /// Encodes a piece.
    ///
    /// # Errors
    /// For a kind of piece that this release does not know.
    pub fn of(piece: Piece) -> io::Result<Self> {
        Ok(match piece {
            Piece::Firmware(FirmwareFile::Variables, content) => {
                Self::compressed(VARIABLES, 0, content)
            }
            Piece::Firmware(FirmwareFile::Tpm, content) => Self::compressed(TPM, 0, content),
            Piece::Disk {
                volume,
                bytes,
                chunks,
                is_incremental,
            } => {
                let kind = if is_incremental { CHANGED_DISK } else { DISK };
                let serial = volume.unwrap_or_default();
                let content = [&chunks.to_be_bytes(), serial.as_bytes()].concat();
                Self::new(kind, bytes, content)
            }
            Piece::Data(number, content) => Self::compressed(DATA, number, content),
            Piece::Zeros(number) => Self::new(ZEROS, number, Vec::new()),
            Piece::Part(start, content) => Self::compressed(PART, start, content),
            _ => return Err(io::Error::other("the piece cannot be sent")),
        })
    }

    /// Reads the next frame with a function that fills a buffer. Returns `None` at the end of a valid point.
    ///
    /// # Errors
    /// When the sender reports a failure, the stream is cut off, or the frame is too long.
    pub fn read(
        read_exact: &mut dyn FnMut(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<Option<Self>> {
        let mut head = [0; HEAD_BYTES];
        read_exact(&mut head)?;
        let [kind, number @ .., _, _, _, _] = head;
        let [_, _, _, _, _, _, _, _, _, length @ ..] = head;
        let length = u32::from_be_bytes(length);
        if u64::from(length) > CHUNK_BYTES {
            return Err(malformed());
        }

        let mut content = vec![0; length as usize];
        read_exact(&mut content)?;
        let frame = Self::new(kind, u64::from_be_bytes(number), content);
        match frame.plain_kind() {
            END => frame.into_plain_content().map(|_| None),
            FAILURE => {
                let reason = frame.into_plain_content()?;
                Err(io::Error::other(String::from_utf8_lossy(&reason)))
            }
            _ => Ok(Some(frame)),
        }
    }

    fn plain_kind(&self) -> u8 {
        self.kind & !COMPRESSED
    }

    fn into_plain_content(self) -> io::Result<Vec<u8>> {
        if self.kind & COMPRESSED == 0 {
            return Ok(self.content);
        }
        decompress(&self.content, CHUNK_BYTES).ok_or_else(malformed)
    }

    /// Returns true for the frame of a [`Piece::Firmware`].
    pub fn is_firmware(&self) -> bool {
        matches!(self.plain_kind(), VARIABLES | TPM)
    }

    /// Returns true for the frame of a [`Piece::Disk`].
    pub fn is_disk(&self) -> bool {
        matches!(self.plain_kind(), DISK | CHANGED_DISK)
    }

    /// Returns true for the frame of a [`Piece::Data`].
    pub fn is_data(&self) -> bool {
        self.plain_kind() == DATA
    }

    /// Returns true for the frame of a [`Piece::Part`] without content.
    pub fn is_empty_part(&self) -> bool {
        self.kind == PART && self.content.is_empty()
    }

    /// Decodes the frame.
    ///
    /// # Errors
    /// When the frame is malformed.
    pub fn into_piece(self) -> io::Result<Piece> {
        let kind = self.plain_kind();
        let number = self.number;
        let content = self.into_plain_content()?;
        Ok(match kind {
            VARIABLES => Piece::Firmware(FirmwareFile::Variables, content),
            TPM => Piece::Firmware(FirmwareFile::Tpm, content),
            DISK | CHANGED_DISK => {
                let (chunks, serial) = content.split_first_chunk().ok_or_else(malformed)?;
                let volume = match serial {
                    [] => None,
                    serial => Some(String::from_utf8_lossy(serial).into_owned()),
                };
                Piece::Disk {
                    volume,
                    bytes: number,
                    chunks: u64::from_be_bytes(*chunks),
                    is_incremental: kind == CHANGED_DISK,
                }
            }
            DATA => Piece::Data(number, content),
            ZEROS => Piece::Zeros(number),
            PART => Piece::Part(number, content),
            _ => return Err(malformed()),
        })
    }

    fn head(&self) -> Vec<u8> {
        let length = (self.content.len() as u32).to_be_bytes();
        [&[self.kind][..], &self.number.to_be_bytes(), &length].concat()
    }

    /// Returns the bytes of the frame as its head and its content.
    pub fn into_parts(self) -> [Vec<u8>; 2] {
        [self.head(), self.content]
    }

    /// Writes the bytes of the frame.
    ///
    /// # Errors
    /// When the writer fails.
    pub fn write_to(&self, writer: &mut dyn Write) -> io::Result<()> {
        writer.write_all(&self.head())?;
        writer.write_all(&self.content)
    }
}

/// Encodes a piece. Its content is compressed if that saves space.
///
/// # Errors
/// For a kind of piece that this release does not know.
pub fn encode(piece: &Piece) -> io::Result<Vec<u8>> {
    Ok(Frame::of(piece.clone())?.into_parts().concat())
}

/// Encodes the last frame.
pub fn encode_end(result: &io::Result<()>) -> Vec<u8> {
    let frame = match result {
        Ok(()) => Frame::new(END, 0, Vec::new()),
        Err(error) => Frame::new(FAILURE, 0, error.to_string().into_bytes()),
    };
    frame.into_parts().concat()
}

/// Decodes the next frame with a function that fills a buffer. Returns `None` at the end of a valid point.
///
/// # Errors
/// When the sender reports a failure, or the stream is cut off or malformed.
pub fn decode(
    read_exact: &mut dyn FnMut(&mut [u8]) -> io::Result<()>,
) -> io::Result<Option<Piece>> {
    Frame::read(read_exact)?.map(Frame::into_piece).transpose()
}
