//! Pieces of a point as a stream of bytes, for an export, for a replica, and in the journal of a replica.
//!
//! A frame has a kind (1 byte), a number (8 bytes), a length (4 bytes) and that many bytes; numbers are big-endian. The
//! last frame says whether the point is valid, so a stream that breaks off is never taken for a whole disk.

use std::io;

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

fn frame(kind: u8, number: u64, content: &[u8]) -> Vec<u8> {
    [
        &[kind][..],
        &number.to_be_bytes(),
        &(content.len() as u32).to_be_bytes(),
        content,
    ]
    .concat()
}

/// Returns a frame whose content is compressed, if that saves space.
fn compressed(kind: u8, number: u64, content: &[u8]) -> Vec<u8> {
    if is_incompressible(content) {
        return frame(kind, number, content);
    }
    match compress(content) {
        Ok(packed) if packed.len() < content.len() => frame(kind | COMPRESSED, number, &packed),
        _ => frame(kind, number, content),
    }
}

fn malformed() -> io::Error {
    damaged("the stream of the disk is malformed")
}

/// Encodes a piece. Its content is compressed if that saves space.
///
/// # Errors
/// For a kind of piece that this release does not know.
pub fn encode(piece: &Piece) -> io::Result<Vec<u8>> {
    Ok(match piece {
        Piece::Firmware(FirmwareFile::Variables, content) => compressed(VARIABLES, 0, content),
        Piece::Firmware(FirmwareFile::Tpm, content) => compressed(TPM, 0, content),
        Piece::Disk {
            volume,
            bytes,
            chunks,
            is_incremental,
        } => {
            let content = [
                &chunks.to_be_bytes(),
                volume.as_deref().unwrap_or_default().as_bytes(),
            ]
            .concat();
            frame(
                if *is_incremental { CHANGED_DISK } else { DISK },
                *bytes,
                &content,
            )
        }
        Piece::Data(number, content) => compressed(DATA, *number, content),
        Piece::Zeros(number) => frame(ZEROS, *number, &[]),
        Piece::Part(start, content) => compressed(PART, *start, content),
        _ => return Err(io::Error::other("the piece cannot be sent")),
    })
}

/// Encodes the last frame.
pub fn encode_end(result: &io::Result<()>) -> Vec<u8> {
    match result {
        Ok(()) => frame(END, 0, &[]),
        Err(error) => frame(FAILURE, 0, error.to_string().as_bytes()),
    }
}

/// Decodes the next frame with a function that fills a buffer. Returns `None` at the end of a valid point.
///
/// # Errors
/// When the sender reports a failure, or the stream is cut off or malformed.
pub fn decode(
    read_exact: &mut dyn FnMut(&mut [u8]) -> io::Result<()>,
) -> io::Result<Option<Piece>> {
    let mut kind = [0; 1];
    let mut number = [0; 8];
    let mut length = [0; 4];
    read_exact(&mut kind)?;
    read_exact(&mut number)?;
    read_exact(&mut length)?;
    let number = u64::from_be_bytes(number);
    let length = u32::from_be_bytes(length);
    if u64::from(length) > CHUNK_BYTES {
        return Err(malformed());
    }

    let mut content = vec![0; length as usize];
    read_exact(&mut content)?;
    if kind[0] & COMPRESSED != 0 {
        content = decompress(&content, CHUNK_BYTES).ok_or_else(malformed)?;
    }
    Ok(Some(match kind[0] & !COMPRESSED {
        END => return Ok(None),
        FAILURE => return Err(io::Error::other(String::from_utf8_lossy(&content))),
        VARIABLES => Piece::Firmware(FirmwareFile::Variables, content),
        TPM => Piece::Firmware(FirmwareFile::Tpm, content),
        kind @ (DISK | CHANGED_DISK) => {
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
    }))
}
