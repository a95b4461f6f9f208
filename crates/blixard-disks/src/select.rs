//! Selects the disk among the files of an archive, and extracts it. When in doubt it refuses the archive: a wrong part,
//! such as the CD with an appliance's tools, would be imported without an error.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::Seek;

use super::archive::{Archive, Entry};
use super::extents::{self, Extent};
use super::kind::{Role, read_head};
use super::ovf::{self, DiskFile};
use super::qcow2::Flaw;
use super::scratch::{Scratch, UNPACKING, damaged};

/// Number of compressed files and inner archives that are searched for a disk, the largest first.
const PACKED_MAX: usize = 8;
/// Digits after the name of a file that an appliance stores in chunks.
pub(super) const CHUNK_DIGITS: usize = 9;

/// File of the archive, or several that belong together.
struct Candidate {
    name: String,
    role: Role,
    /// Bytes in the archive.
    bytes: u64,
    content: Content,
}

enum Content {
    /// One file, or its chunks.
    Stored(Vec<Entry>),
    Extents(Vec<Extent>),
    Unpacked(File),
}

impl Candidate {
    fn extract(&self, archive: &mut Archive, scratch: &Scratch) -> Result<File, Flaw> {
        match &self.content {
            Content::Unpacked(file) => Ok(file.try_clone()?),
            Content::Extents(list) => extents::join(archive, list, scratch),
            Content::Stored(chunks) => {
                let file = scratch.file()?;
                let mut end = 0;
                for chunk in chunks {
                    end = archive.read(chunk, |content| {
                        scratch.write(UNPACKING, &file, end, content)
                    })?;
                }
                file.set_len(end)?;
                Ok(file)
            }
        }
    }
}

/// Returns the disk of an archive, or `None` if it has none. `unpack` does the same for a packed file in it.
pub(super) fn disk(
    mut archive: Archive,
    scratch: &Scratch,
    unpack: &dyn Fn(File) -> Result<Option<File>, Flaw>,
) -> Result<Option<File>, Flaw> {
    let mut candidates = candidates(&mut archive)?;
    let described = described_disks(&mut archive, &candidates)?;

    // Only its content tells whether a packed file is a disk.
    let mut packed: Vec<_> = candidates
        .iter_mut()
        .filter(|candidate| candidate.role == Role::Packed)
        .collect();
    packed.sort_by_key(|candidate| Reverse(candidate.bytes));
    for candidate in packed.into_iter().take(PACKED_MAX) {
        let Some(mut file) = unpack(candidate.extract(&mut archive, scratch)?)? else {
            continue;
        };
        file.rewind()?;
        candidate.role = Role::of(&candidate.name, &read_head(&mut file)?);
        if candidate.role.rank().is_some() {
            candidate.content = Content::Unpacked(file);
        }
    }

    let Some(chosen) = choose(&candidates, &described)? else {
        return Ok(None);
    };
    let unknown: Vec<&Candidate> = candidates
        .iter()
        .filter(|other| other.role.rank().is_none())
        .collect();
    let unknown_bytes = unknown
        .iter()
        .map(|other| other.bytes)
        .fold(0, u64::saturating_add);
    let largest = unknown
        .iter()
        .max_by_key(|other| other.bytes)
        .map_or("", |other| &other.name);
    let file = chosen.extract(&mut archive, scratch)?;

    // A file that only looks like a raw disk or a CD may be one of the files of an operating system, or lie beside the
    // real disk in an unknown format. So it is refused if the unrecognised files together are larger.
    if chosen.role != Role::Image && unknown_bytes > file.metadata()?.len() {
        return Err(Flaw::Refused(format!(
            "{:?} may be its disk, but most of the archive is other files, such as {largest:?}; unpack it, and import \
             the disk",
            chosen.name
        )));
    }
    Ok(Some(file))
}

/// Groups the files: a descriptor with its extents, and the chunks of one file.
fn candidates(archive: &mut Archive) -> Result<Vec<Candidate>, Flaw> {
    let entries = archive.entries().to_vec();
    let mut candidates = Vec::new();
    let mut extent_names = HashSet::new();
    for descriptor in entries
        .iter()
        .filter(|entry| entry.role == Role::Descriptor)
    {
        let list = extents::list(archive, descriptor)?;
        extent_names.extend(
            list.iter()
                .filter_map(Extent::file)
                .map(|file| file.name.clone()),
        );
        let name = descriptor.name.clone();
        let bytes = descriptor.bytes;
        candidates.push(Candidate {
            name,
            role: Role::Image,
            bytes,
            content: Content::Extents(list),
        });
    }

    let stored = |name: String, chunks: Vec<Entry>| {
        let role = chunks[0].role;
        let bytes = chunks
            .iter()
            .map(|chunk| chunk.bytes)
            .fold(0, u64::saturating_add);
        Candidate {
            name,
            role,
            bytes,
            content: Content::Stored(chunks),
        }
    };
    let mut chunked: BTreeMap<String, BTreeMap<usize, Entry>> = BTreeMap::new();
    for entry in entries
        .into_iter()
        .filter(|entry| !extent_names.contains(&entry.name))
    {
        match chunk_of(&entry.name) {
            Some((name, number)) => drop(
                chunked
                    .entry(name.to_owned())
                    .or_default()
                    .insert(number, entry.clone()),
            ),
            None if entry.role == Role::Descriptor => {}
            None => candidates.push(stored(entry.name.clone(), vec![entry])),
        }
    }

    for (name, chunks) in chunked {
        if let Some(missing) = (0..chunks.len()).find(|number| !chunks.contains_key(number)) {
            return Err(damaged(format!("chunk {missing} of {name:?} is missing")));
        }
        candidates.push(stored(name, chunks.into_values().collect()));
    }
    Ok(candidates)
}

/// Splits a name such as `disk.vmdk.000000001`.
fn chunk_of(name: &str) -> Option<(&str, usize)> {
    let (name, digits) = name
        .rsplit_once('.')
        .filter(|(_, digits)| digits.len() == CHUNK_DIGITS)?;
    Some((name, digits.parse().ok()?))
}

/// Returns the disks that the descriptor of an appliance lists. Fails if the last chunks of one are missing.
fn described_disks(archive: &mut Archive, candidates: &[Candidate]) -> Result<Vec<String>, Flaw> {
    let Some(descriptor) = archive
        .entries()
        .iter()
        .find(|entry| entry.has_ending("ovf"))
        .cloned()
    else {
        return Ok(vec![]);
    };

    let mut names = Vec::new();
    for DiskFile { name, bytes } in ovf::disk_files(&archive.text(&descriptor)?) {
        let name = descriptor.sibling(&name);
        // The size in the descriptor is checked only for a file in chunks. The archive itself has the length of any
        // other file, and a descriptor that was edited later often has an outdated size.
        let is_chunked = archive.entries().iter().all(|entry| entry.name != name);
        let found = candidates
            .iter()
            .find(|candidate| is_chunked && candidate.name == name);
        if found
            .zip(bytes)
            .is_some_and(|(found, bytes)| found.bytes < bytes)
        {
            return Err(damaged(format!("the last chunks of {name:?} are missing")));
        }
        names.push(name);
    }
    Ok(names)
}

/// Returns the only candidate with the highest rank.
fn choose<'a>(
    candidates: &'a [Candidate],
    described: &[String],
) -> Result<Option<&'a Candidate>, Flaw> {
    let disks: Vec<&Candidate> = candidates
        .iter()
        .filter(|candidate| candidate.role.is_disk())
        .collect();
    if disks.len() < described.len() {
        let missing = described
            .iter()
            .find(|name| disks.iter().all(|disk| disk.name != **name));
        return Err(damaged(format!(
            "the appliance's disk {:?} is missing",
            missing.unwrap_or(&described[0])
        )));
    }

    let Some(highest) = candidates
        .iter()
        .filter_map(|candidate| candidate.role.rank())
        .max()
    else {
        return Ok(None);
    };
    let mut best = candidates
        .iter()
        .filter(|candidate| candidate.role.rank() == Some(highest));
    match (best.next(), best.next()) {
        (Some(first), Some(second)) => Err(Flaw::Refused(format!(
            "the archive has several disks, such as {:?} and {:?}; unpack it, and import the one that boots; `blixard vm import` takes a whole appliance",
            first.name, second.name
        ))),
        (first, _) => Ok(first),
    }
}
