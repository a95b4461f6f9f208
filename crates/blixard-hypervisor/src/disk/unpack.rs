//! Finds the disk in a file that a user imports: decompresses the file, takes the disk out of an archive, and converts
//! it to qcow2. Names in archives appear only in messages, and never become paths.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;

use super::convert;
use super::inspect::InspectError;
use super::kind::{Kind, read_head};
use super::qcow2::Flaw;
use super::scratch::{Scratch, damaged};
use crate::process::Converter;

/// Maximum number of archives and compressions around a disk.
const LAYERS_MAX: usize = 4;
const STEP: &str = "unpacking";

/// Returns the disk in a regular file as a temporary file in `folder`, or `None` when the file needs no unpacking and
/// no conversion. Calls `report` with the current step and the bytes that it has written. It blocks.
pub fn unpack_disk(path: &Path, folder: &Path, report: &dyn Fn(&str, u64)) -> Result<Option<File>, InspectError> {
    unpack(path, &Scratch::new(folder, report)).map_err(|flaw| InspectError::new(path, flaw))
}

fn unpack(path: &Path, scratch: &Scratch) -> Result<Option<File>, Flaw> {
    let mut file = File::open(path)?;
    for layer in 0..=LAYERS_MAX {
        let head = read_head(&mut file)?;
        file.rewind()?;
        file = match Kind::of(&head) {
            Some(Kind::Compressed("gzip")) => scratch.copy(STEP, flate2::read::MultiGzDecoder::new(file))?,
            Some(Kind::Compressed(program)) => decompress(program, file, scratch)?,
            Some(Kind::Tar) => disk_in_tar(file, scratch)?,
            Some(Kind::Zip) => disk_in_zip(file, scratch)?,
            kind => {
                let is_unpacked = layer > 0;
                return match convert::options(kind, &head, &file, is_unpacked)? {
                    Some(options) => convert::to_qcow2(file, options, scratch).map(Some),
                    None => Ok(is_unpacked.then_some(file)),
                };
            }
        };
    }
    Err(Flaw::Refused(format!("it is packed more than {LAYERS_MAX} times; unpack it first")))
}

fn decompress(program: &str, file: File, scratch: &Scratch) -> Result<File, Flaw> {
    let (content, output) = io::pipe()?;
    let tool = Converter::start(program, &["-d", "-c"], file, output.into())?;
    let unpacked = scratch.copy(STEP, content)?;
    tool.finish()?.map_err(damaged)?;
    Ok(unpacked)
}

fn disk_in_tar(file: File, scratch: &Scratch) -> Result<File, Flaw> {
    let (mut archive, mut found) = (tar::Archive::new(file), Found::default());
    for entry in archive.entries_with_seek()? {
        let entry = entry.map_err(damaged)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        found.consider(name, entry.size(), entry, scratch)?;
    }
    found.into_file()
}

fn disk_in_zip(file: File, scratch: &Scratch) -> Result<File, Flaw> {
    let (mut archive, mut found) = (zip::ZipArchive::new(file).map_err(damaged)?, Found::default());
    for index in 0..archive.len() {
        let entry = archive.by_index(index).map_err(|error| Flaw::Refused(format!("{error}; unpack it first")))?;
        let name = String::from_utf8_lossy(entry.name_raw()).into_owned();
        found.consider(name, entry.size(), entry, scratch)?;
    }
    found.into_file()
}

/// Entries of an archive that may be its disk. Packed entries count only if no entry is a disk itself.
#[derive(Default)]
struct Found {
    disks: Candidates,
    packed: Candidates,
}

#[derive(Default)]
struct Candidates {
    first: Option<(String, File)>,
    /// Name of another one.
    other: Option<String>,
}

impl Found {
    fn consider(&mut self, name: String, bytes: u64, mut content: impl Read, scratch: &Scratch) -> Result<(), Flaw> {
        let head = read_head(&mut content).map_err(damaged)?;
        let Some(kind) = Kind::of(&head) else { return Ok(()) };
        let candidates = if kind.is_packed() { &mut self.packed } else { &mut self.disks };
        if candidates.first.is_some() {
            candidates.other = Some(name);
            return Ok(());
        }
        let file = scratch.copy(STEP, head.as_slice().chain(content))?;
        if file.metadata()?.len() != bytes {
            return Err(damaged(format!("{name:?} should have {bytes} bytes")));
        }
        candidates.first = Some((name, file));
        Ok(())
    }

    fn into_file(self) -> Result<File, Flaw> {
        let Candidates { first, other } = if self.disks.first.is_some() { self.disks } else { self.packed };
        match (first, other) {
            (Some((_, file)), None) => Ok(file),
            (Some((name, _)), Some(other)) => Err(Flaw::Refused(format!(
                "the archive has several disks, such as {name:?} and {other:?}; unpack it, and import the one that boots"
            ))),
            (None, _) => Err(Flaw::Refused("no disk was found in the archive; unpack it, and import the disk".into())),
        }
    }
}
