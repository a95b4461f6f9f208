//! Finds the description and the disks of another hypervisor's VM, in an archive or a folder.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};

use serde_json::json;

use super::super::InspectError;
use super::super::archive::{self, Archive, Entry, TEXT_BYTES_MAX};
use super::super::boot::{BootSigns, boot_signs};
use super::super::kind::{Kind, Role};
use super::super::qcow2::{Flaw, Header};
use super::super::scratch::{Scratch, UNPACKING, damaged};
use super::super::select::CHUNK_DIGITS;
use super::super::{convert, extents, unpack};
use super::{ForeignDisk, ForeignVm, unescaped};

/// Beginning of a file that `vzdump` has written.
const VZDUMP_MARK: &[u8] = b"VMA\0";

/// Files that have the disks of a [`ForeignVm`].
pub struct ForeignFiles {
    archive: Archive,
    /// Path of the archive or the folder.
    path: PathBuf,
    /// Name and content of the boot disk, if `choose_boot_disk` has already converted it. `disk` then reuses the file.
    boot_disk: Option<(String, File)>,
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
    let head = unpack::head_of(&mut file)?;
    if head.starts_with(VZDUMP_MARK) {
        return Err(Flaw::Refused(
            "it is a backup of Proxmox VE; unpack it there with `vma extract FILE FOLDER`, and give each disk the \
             name that qemu-server.conf has for it"
                .to_owned(),
        ));
    }
    let (text, description, mut files) = match Kind::of(&head) {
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
        // The user may have copied a raw disk or a block device to a file in another format. If `locate` has added
        // `.qcow2` to the name, that ending overrides the description. So does the ending `.raw`.
        disk.is_raw &= given.ends_with(&name) || !name.ends_with(".qcow2");
        disk.is_raw |= name.ends_with(".raw");
        // A running guest is refused before any disk is converted.
        if let Some(mut file) = files.archive.file_in_folder(&name)? {
            unpack::check_unused(&file).map_err(|flaw| of_disk(&name, flaw))?;
            if disk.is_raw && disk.is_device && given.ends_with(&name) && !name.ends_with(".raw") {
                disk.is_raw =
                    is_raw_copy(&mut file, disk.bytes).map_err(|flaw| of_disk(&name, flaw))?;
            }
        }
        found.push(name.clone());
        disk.file = Some(name);
    }
    Ok((vm, files))
}

/// Returns true if the copy of a block device is raw, and false if it is a qcow2 image. A guest can write a qcow2
/// header to its own disk, so only the disk size in the description tells the two cases apart.
fn is_raw_copy(file: &mut File, described_bytes: Option<u64>) -> Result<bool, Flaw> {
    let is_qcow2 = Kind::of(&unpack::head_of(file)?) == Some(Kind::Qcow2);
    if !is_qcow2 || described_bytes == Some(file.metadata()?.len()) {
        return Ok(true);
    }
    if Header::read(file).is_ok_and(|header| Some(header.virtual_bytes) == described_bytes) {
        return Ok(false);
    }
    Err(Flaw::Refused(
        "it stands for a block device, but begins like a qcow2 image; add .qcow2 or .raw to its name".to_owned(),
    ))
}

/// Text of a description, its entry if it is in an archive, and the other files.
type Opened = (String, Option<Entry>, ForeignFiles);

fn in_archive(mut archive: Archive, path: &Path) -> Result<Opened, Flaw> {
    let mut descriptions = entries_ending_in(&archive, "ovf");
    if descriptions.is_empty() {
        descriptions = entries_ending_in(&archive, "vmx");
    }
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
            boot_disk: None,
        },
    ))
}

fn entries_ending_in(archive: &Archive, ending: &str) -> Vec<Entry> {
    let entries = archive.entries().iter();
    entries
        .filter(|entry| entry.has_ending(ending))
        .cloned()
        .collect()
}

fn beside(file: &File, path: &Path, folder: Option<&Path>) -> Result<Opened, Flaw> {
    check_size(file.metadata()?.len())?;
    let mut text = Vec::new();
    file.take(TEXT_BYTES_MAX).read_to_end(&mut text)?;

    let folder = match (folder, path.parent()) {
        (Some(folder), _) => folder,
        (None, Some(parent)) if parent != Path::new("") => parent,
        (None, _) => Path::new("."),
    };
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
            boot_disk: None,
        },
    ))
}

fn check_size(bytes: u64) -> Result<(), Flaw> {
    if bytes > TEXT_BYTES_MAX {
        return Err(Flaw::Refused(format!(
            "the description of a VM has at most {} MiB",
            TEXT_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

fn chunk_name(name: &str, index: usize) -> String {
    format!("{name}.{index:0CHUNK_DIGITS$}")
}

impl ForeignFiles {
    /// Returns the name of the file for a disk, whose path in the description is `given`. If that path is absolute or
    /// contains `..`, only its last component is looked up.
    fn locate(&mut self, given: &str, description: Option<&Entry>) -> Result<String, Flaw> {
        let last = given.rsplit('/').next().unwrap_or(given);
        let is_below = !given.starts_with('/') && given.split('/').all(|part| part != "..");
        let mut names = Vec::new();
        if is_below {
            names.extend([given.to_owned(), unescaped(given, '%')]);
        }
        names.extend(["", ".raw", ".img", ".qcow2"].map(|ending| format!("{last}{ending}")));

        for name in names {
            let name = match description {
                Some(description) => description.sibling(&name),
                None => name,
            };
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

    /// Chooses the boot disk, and moves it to the front of `vm.disks`. It is the disk with the `wanted` name, else the
    /// disk that the description boots from, else the first disk with the strongest signs of an operating system. The
    /// call converts disks like [`Self::disk`], and blocks.
    pub fn choose_boot_disk(
        &mut self,
        vm: &mut ForeignVm,
        wanted: Option<&str>,
        folder: &Path,
        report: &dyn Fn(&str, u64),
    ) -> Result<(), InspectError> {
        let with_files = vm.disks.iter().enumerate();
        let names = Vec::from_iter(
            with_files.filter_map(|(index, disk)| Some((index, disk.file.clone()?))),
        );
        if let Some(wanted) = wanted {
            let found = names
                .iter()
                .find(|(_, name)| name == wanted || name.rsplit('/').next() == Some(wanted));
            let Some((index, _)) = found else {
                let names = Vec::from_iter(names.iter().map(|(_, name)| name.as_str())).join(", ");
                let text = format!("the VM has no disk {wanted:?}; choose one of {names}");
                return Err(InspectError::new(&self.path, Flaw::Refused(text)));
            };
            vm.boot_from(*index);
            return Ok(());
        }
        if vm.has_boot_order || names.len() < 2 {
            return Ok(());
        }

        let mut best = None;
        for (index, name) in names {
            let file = self.disk(&vm.disks[index], folder, report)?;
            let signs = boot_signs(&file)
                .map_err(|error| InspectError::new(&self.path.join(&name), error.into()))?;
            if best.is_none_or(|(_, best_signs)| signs > best_signs) {
                best = Some((index, signs));
            }
            // The converted file is kept only when this disk is sure to be chosen, so that the folder needs room for
            // one disk at a time.
            if signs == BootSigns::System {
                self.boot_disk = Some((name, file));
                break;
            }
        }
        if let Some((index, _)) = best {
            vm.boot_from(index);
        }
        Ok(())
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
        if let Some((_, file)) = self.boot_disk.take_if(|(own, _)| own == name) {
            return Ok(file);
        }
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

        // A disk that is known to be raw may hold anything, such as LVM or no data at all. So it skips
        // `unpack::prepare`, which refuses content that it does not recognise.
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
        let file = scratch.file()?;
        let mut end = 0;
        let mut index = 0;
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
