//! Finds the disk in a file that a user imports: decompresses the file, takes the disk out of an archive, and converts
//! it to qcow2.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::Path;

use super::InspectError;
use super::archive::Archive;
use super::inspect::inspect_content;
use super::kind::{Kind, read_head};
use super::qcow2::{self, Flaw};
use super::scratch::{Scratch, UNPACKING, damaged};
use super::{convert, select};
use crate::tool::Converter;

/// Maximum number of archives and compressions around a disk.
const LAYERS_MAX: usize = 4;
/// Most bytes after the last member of a gzip file.
const TRAILER_BYTES_MAX: u64 = 1 << 20;

/// Returns the disk in a regular file as a temporary file in `folder`, or `None` when the file needs no unpacking and
/// no conversion. Refuses a file without a whole disk. Calls `report` with the current step and the bytes that it has
/// written. It blocks.
pub fn unpack_disk(
    path: &Path,
    folder: &Path,
    report: &dyn Fn(&str, u64),
) -> Result<Option<File>, InspectError> {
    let prepared = File::open(path)
        .map_err(Flaw::from)
        .and_then(|file| prepare(file, &Scratch::new(folder, report)));
    prepared.map_err(|flaw| InspectError::new(path, flaw))
}

/// Refuses a file to which a QEMU writes. Its content would be from no single instant.
pub(super) fn check_unused(file: &File) -> Result<(), Flaw> {
    /// Byte that QEMU locks while it has the right to write.
    const WRITER_AT: i64 = 101;
    let mut lock = nix::libc::flock {
        l_type: nix::libc::F_WRLCK as _,
        l_whence: nix::libc::SEEK_SET as _,
        l_start: WRITER_AT,
        l_len: 1,
        l_pid: 0,
    };
    // A file system without locks has no writer to report.
    let is_answered = nix::fcntl::fcntl(file, nix::fcntl::F_GETLK(&mut lock)).is_ok();
    if is_answered && i64::from(lock.l_type) != i64::from(nix::libc::F_UNLCK) {
        let text = "a running guest writes to it; shut that guest down first";
        return Err(Flaw::Refused(text.to_owned()));
    }
    Ok(())
}

pub(super) fn prepare(mut file: File, scratch: &Scratch) -> Result<Option<File>, Flaw> {
    check_unused(&file)?;
    let is_packed = matches!(
        Kind::of(&head_of(&mut file)?),
        Some(Kind::Compressed(_) | Kind::Tar | Kind::Zip)
    );
    let no_disk =
        || Flaw::Refused("no disk was found in the archive; unpack it, and import the disk".into());
    let mut file = unpack(file, 0, scratch)?.ok_or_else(no_disk)?;

    let head = head_of(&mut file)?;
    let kind = Kind::of(&head);
    let options = convert::options(kind, &head, &file, is_packed)?;

    // The disk is checked here already, so that a bad disk fails early. The node checks it too, but only after an
    // upload of minutes.
    let bytes = file.metadata()?.len();
    if kind == Some(Kind::Qcow2) {
        let has_compressed_clusters = qcow2::check(&mut file, bytes)?.has_compressed_clusters;
        if has_compressed_clusters {
            file.rewind()?;
            convert::read_clusters(&file, scratch)?;
        }
    } else if options.is_none() || kind == Some(Kind::Raw) {
        inspect_content(&mut file, bytes)?;
    }

    file.rewind()?;
    match options {
        Some(options) => convert::to_qcow2(file, options, scratch).map(Some),
        None => Ok(is_packed.then_some(file)),
    }
}

pub(super) fn head_of(file: &mut File) -> io::Result<Vec<u8>> {
    file.rewind()?;
    let head = read_head(file)?;
    file.rewind()?;
    Ok(head)
}

/// Removes all compressions and archives around a disk. `layers` counts those that have been removed so far. Returns
/// `None` for an archive without a disk.
fn unpack(mut file: File, layers: usize, scratch: &Scratch) -> Result<Option<File>, Flaw> {
    let inner = |file| unpack(file, layers + 1, scratch);
    match Kind::of(&head_of(&mut file)?) {
        Some(Kind::Compressed(_) | Kind::Tar | Kind::Zip) if layers == LAYERS_MAX => {
            Err(Flaw::Refused(format!(
                "it is packed more than {LAYERS_MAX} times; unpack it first"
            )))
        }
        Some(Kind::Compressed("gzip")) => inner(gunzip(file, scratch)?),
        Some(Kind::Compressed(program)) => inner(decompress(program, file, scratch)?),
        Some(Kind::Tar) => select::disk(Archive::tar(file)?, scratch, &inner),
        Some(Kind::Zip) => select::disk(Archive::zip(file)?, scratch, &inner),
        _ => Ok(Some(file)),
    }
}

fn gunzip(file: File, scratch: &Scratch) -> Result<File, Flaw> {
    let mut input = BufReader::new(file);
    let output = scratch.file()?;
    let mut end = 0;
    while input.fill_buf()?.first() == Some(&0x1f) {
        end = scratch.write(
            UNPACKING,
            &output,
            end,
            flate2::bufread::GzDecoder::new(&mut input),
        )?;
    }
    output.set_len(end)?;

    // Tape formats pad the file with zeros, and OpenWrt appends its metadata. Other data may be a damaged member.
    let mut rest = Vec::new();
    input.take(TRAILER_BYTES_MAX).read_to_end(&mut rest)?;
    let is_padding = rest.iter().all(|byte| *byte == 0) && (rest.len() as u64) < TRAILER_BYTES_MAX;
    let is_metadata = rest
        .last_chunk::<16>()
        .is_some_and(|trailer| trailer.starts_with(b"FWx0"));
    if is_padding || is_metadata {
        Ok(output)
    } else {
        Err(damaged("other data follows the compressed data"))
    }
}

fn decompress(program: &str, file: File, scratch: &Scratch) -> Result<File, Flaw> {
    let (content, output) = io::pipe()?;
    let tool = Converter::start(program, &["-d", "-c"], file, output.into())?;
    let unpacked = scratch.copy(UNPACKING, content)?;
    tool.finish()?.map_err(damaged)?;
    Ok(unpacked)
}
