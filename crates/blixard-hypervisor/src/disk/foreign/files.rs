//! Finds the description and the disks of another hypervisor's VM, in an archive or a folder.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};

use serde_json::json;

use super::super::archive::{self, Archive, Entry, TEXT_BYTES_MAX};
use super::super::inspect::InspectError;
use super::super::kind::{Kind, Role};
use super::super::qcow2::Flaw;
use super::super::scratch::{Scratch, UNPACKING, damaged};
use super::super::select::CHUNK_DIGITS;
use super::super::{convert, extents, unpack};
use super::{ForeignDisk, ForeignVm, unescaped};

/// Files that have the disks of a [`ForeignVm`].
pub struct ForeignFiles {
    archive: Archive,
    /// Path of the archive or the folder.
    path: PathBuf,
}

impl ForeignVm {
    /// Reads a description, or an archive with one, and finds the disks. They are in the archive, else in `folder`, else
    /// beside the description; no other file is opened. It blocks.
    pub fn open(path: &Path, folder: Option<&Path>) -> Result<(Self, ForeignFiles), InspectError> {
        open(path, folder).map_err(|flaw| InspectError::new(path, flaw))
    }
}

fn open(path: &Path, folder: Option<&Path>) -> Result<(ForeignVm, ForeignFiles), Flaw> {
    if !path.metadata()?.is_file() {
        return Err(Flaw::Refused(
            "it is no regular file; name the .ova, .ovf, .vmx, .xml or .conf".to_owned(),
        ));
    }
    let mut file = File::open(path)?;
    let (text, description, mut files) = match Kind::of(&unpack::head_of(&mut file)?) {
        Some(Kind::Tar) => in_archive(Archive::tar(file)?, path)?,
        Some(Kind::Zip) => in_archive(Archive::zip(file)?, path)?,
        Some(kind @ Kind::Compressed(_)) => {
            return Err(Flaw::Refused(format!("it is {kind}; unpack it first")));
        }
        Some(Kind::WebPage) | None => beside(&file, path, folder)?,
        Some(kind) => {
            return Err(Flaw::Refused(format!(
                "it is {kind}; `blixard image import` takes a single disk"
            )));
        }
    };

    let mut vm = ForeignVm::parse(&text).map_err(Flaw::Refused)?;
    let mut found = Vec::new();
    for disk in &mut vm.disks {
        let Some(given) = disk.file.take() else {
            continue;
        };
        let name = files.locate(&given, description.as_ref())?;
        if found.contains(&name) {
            let advice = "give their files different names, also in the description";
            return Err(Flaw::Refused(format!(
                "two of its disks would be read from {name:?}; {advice}"
            )));
        }
        // A copy of a block device has a name of its own, and any format.
        disk.is_raw &= given.ends_with(&name) || !name.ends_with(".qcow2");
        disk.is_raw |= name.ends_with(".raw");
        found.push(name.clone());
        disk.file = Some(name);
    }
    Ok((vm, files))
}

/// Text of a description, its entry if it is in an archive, and the other files.
type Opened = (String, Option<Entry>, ForeignFiles);

fn in_archive(mut archive: Archive, path: &Path) -> Result<Opened, Flaw> {
    let with = |ending| {
        Vec::from_iter(
            archive
                .entries()
                .iter()
                .filter(|it| it.has_ending(ending))
                .cloned(),
        )
    };
    let descriptions = ["ovf", "vmx"]
        .into_iter()
        .map(with)
        .find(|found| !found.is_empty())
        .unwrap_or_default();
    let [description] = &descriptions[..] else {
        let count = descriptions.len();
        return Err(Flaw::Refused(format!(
            "it has {count} .ovf or .vmx files, and needs one; unpack it, and name that"
        )));
    };
    check_size(description.bytes)?;
    Ok((
        archive.text(description)?,
        Some(description.clone()),
        ForeignFiles {
            archive,
            path: path.to_owned(),
        },
    ))
}

fn beside(file: &File, path: &Path, folder: Option<&Path>) -> Result<Opened, Flaw> {
    check_size(file.metadata()?.len())?;
    let mut text = Vec::new();
    file.take(TEXT_BYTES_MAX).read_to_end(&mut text)?;

    let folder = folder
        .or(path.parent().filter(|parent| *parent != Path::new("")))
        .unwrap_or(Path::new("."));
    let mut archive = Archive::folder(folder)
        .map_err(|error| Flaw::Refused(format!("open {}: {error}", folder.display())))?;
    let manifest = path.with_extension("mf");
    if let Some(manifest) =
        archive.find(&manifest.file_name().unwrap_or_default().to_string_lossy())?
    {
        archive.verify_by(&manifest)?;
    }
    Ok((
        archive::decode(&text),
        None,
        ForeignFiles {
            archive,
            path: folder.to_owned(),
        },
    ))
}

fn check_size(bytes: u64) -> Result<(), Flaw> {
    let refusal = || {
        Flaw::Refused(format!(
            "the description of a VM has at most {} MiB",
            TEXT_BYTES_MAX >> 20
        ))
    };
    if bytes > TEXT_BYTES_MAX {
        Err(refusal())
    } else {
        Ok(())
    }
}

fn chunk_name(name: &str, index: usize) -> String {
    format!("{name}.{index:0CHUNK_DIGITS$}")
}

impl ForeignFiles {
    /// Returns the name of the file for a disk. Of a path that leads elsewhere, only the last part counts.
    fn locate(&mut self, given: &str, description: Option<&Entry>) -> Result<String, Flaw> {
        let last = given.rsplit('/').next().unwrap_or(given);
        let is_below = !given.starts_with('/') && given.split('/').all(|part| part != "..");
        let names = [given.to_owned(), unescaped(given, '%')]
            .into_iter()
            .filter(|_| is_below);
        let copies = ["", ".raw", ".img", ".qcow2"].map(|ending| format!("{last}{ending}"));
        for name in names.chain(copies) {
            let name =
                description.map_or_else(|| name.clone(), |description| description.sibling(&name));
            if let Some(entry) = self.archive.find(&name)? {
                // A dry run reports missing extents, too.
                if entry.role == Role::Descriptor {
                    extents::list(&mut self.archive, &entry)
                        .map_err(|flaw| of_disk(&name, flaw))?;
                }
                return Ok(name);
            }
            if self.archive.find(&chunk_name(&name, 0))?.is_some() {
                return Ok(name);
            }
        }
        Err(match description {
            Some(_) => damaged(format!("its disk {given:.200} is missing")),
            None => Flaw::Refused(format!(
                "its disk {last:?} is not in {}; copy it there, or name its folder with --disks",
                self.path.display()
            )),
        })
    }

    /// Returns a disk as a raw or qcow2 file, which may be a temporary one in `folder`. Calls `report` with the current
    /// step and the bytes that it has written. It blocks.
    pub fn disk(
        &mut self,
        disk: &ForeignDisk,
        folder: &Path,
        report: &dyn Fn(&str, u64),
    ) -> Result<File, InspectError> {
        let name = disk.file.as_deref().unwrap_or_default();
        let converted = self.convert(name, disk, &Scratch::new(folder, report));
        converted.map_err(|flaw| InspectError::new(&self.path.join(name), flaw))
    }

    fn convert(&mut self, name: &str, disk: &ForeignDisk, scratch: &Scratch) -> Result<File, Flaw> {
        let (mut file, is_raw) = match self.archive.find(name)? {
            Some(entry) if entry.role == Role::Descriptor && !disk.is_raw => {
                let extents = extents::list(&mut self.archive, &entry)?;
                (extents::join(&mut self.archive, &extents, scratch)?, true)
            }
            Some(entry) => match self.archive.in_place(&entry)? {
                Some(file) => (file, disk.is_raw),
                None => (
                    self.archive
                        .read(&entry, |content| scratch.copy(UNPACKING, content))?,
                    disk.is_raw,
                ),
            },
            None => (
                self.join_chunks(name, disk.chunked_bytes, scratch)?,
                disk.is_raw,
            ),
        };

        // Only a raw disk may have any content, such as that of LVM or none at all.
        let converted = if is_raw {
            file.rewind()?;
            Some(convert::to_qcow2(
                file.try_clone()?,
                json!({ "driver": "raw" }),
                scratch,
            )?)
        } else {
            unpack::prepare(file.try_clone()?, scratch)?
        };
        let mut file = converted.unwrap_or(file);
        file.rewind()?;
        Ok(file)
    }

    fn join_chunks(
        &mut self,
        name: &str,
        bytes: Option<u64>,
        scratch: &Scratch,
    ) -> Result<File, Flaw> {
        let (file, mut end, mut index) = (scratch.file()?, 0, 0);
        while let Some(chunk) = self.archive.find(&chunk_name(name, index))? {
            end = self.archive.read(&chunk, |content| {
                scratch.write(UNPACKING, &file, end, content)
            })?;
            index += 1;
        }
        if bytes.is_some_and(|bytes| end < bytes) {
            return Err(damaged(format!("chunk {index} is missing")));
        }
        file.set_len(end)?;
        Ok(file)
    }
}

fn of_disk(name: &str, flaw: Flaw) -> Flaw {
    match flaw {
        Flaw::Refused(reason) => Flaw::Refused(format!("its disk {name:?}: {reason}")),
        read @ Flaw::Read(_) => read,
    }
}
