//! Lists and reads the files of a tar or zip archive, or of a folder. Each file that is read is checked against its
//! recorded length, and against the manifest of an appliance. Names in archives never become paths.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use sha2::{Digest, Sha256, Sha512};

use super::kind::{Role, read_head};
use super::qcow2::Flaw;
use super::scratch::damaged;

/// Most files in an archive. One with more is a file system and no appliance.
const ENTRIES_MAX: usize = 10_000;
/// Most bytes that are read of a manifest or a descriptor.
pub(super) const TEXT_BYTES_MAX: u64 = 4 << 20;

/// Regular file in an archive.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    index: usize,
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) role: Role,
}

impl Entry {
    fn new(index: usize, name: &[u8], bytes: u64, content: &mut impl Read) -> Result<Self, Flaw> {
        let name = String::from_utf8_lossy(name)
            .trim_start_matches("./")
            .to_owned();
        let role = Role::of(&name, &read_head(content).map_err(damaged)?);
        Ok(Self {
            index,
            name,
            bytes,
            role,
        })
    }

    /// Returns the name in the archive of a file that this one refers to.
    pub(super) fn sibling(&self, name: &str) -> String {
        let folder = self
            .name
            .rfind('/')
            .map_or("", |slash| &self.name[..=slash]);
        format!("{folder}{}", name.trim_start_matches("./"))
    }

    pub(super) fn has_ending(&self, ending: &str) -> bool {
        self.name
            .rsplit_once('.')
            .is_some_and(|(_, own)| own.eq_ignore_ascii_case(ending))
    }
}

enum Container {
    Tar(File),
    Zip(zip::ZipArchive<File>),
    /// A folder by its canonical path. It is never listed.
    Folder(PathBuf),
}

/// Open archive.
pub(super) struct Archive {
    container: Container,
    entries: Vec<Entry>,
    /// Hashes from the manifest of an appliance, by the name of the file.
    hashes: HashMap<String, Vec<u8>>,
}

impl Archive {
    pub(super) fn tar(file: File) -> Result<Self, Flaw> {
        let file_bytes = file.metadata()?.len();
        let mut entries = Vec::new();
        let mut archive = tar::Archive::new(&file);
        for (index, entry) in archive.entries_with_seek()?.enumerate() {
            let mut entry = entry.map_err(damaged)?;
            let name = entry.path_bytes().into_owned();
            let kind = entry.header().entry_type();
            if !kind.is_file() && !kind.is_gnu_sparse() && !kind.is_contiguous() {
                continue;
            }

            // The `tar` crate seeks over the content of files, and takes the end of the input for the end of the
            // archive. So it would not notice a truncated file.
            let stored_bytes = if kind.is_gnu_sparse() {
                entry.header().entry_size()?
            } else {
                entry.size()
            };
            if entry.raw_file_position().saturating_add(stored_bytes) > file_bytes {
                return Err(damaged(format!(
                    "it ends within {:?}",
                    String::from_utf8_lossy(&name)
                )));
            }

            // The `tar` crate would return a sparse file in the PAX format without its holes.
            let mut extensions = entry
                .pax_extensions()
                .map_err(damaged)?
                .into_iter()
                .flatten()
                .flatten();
            if extensions.any(|extension| extension.key_bytes().starts_with(b"GNU.sparse.")) {
                return Err(Flaw::Refused(
                    "it has a sparse file in the PAX format; unpack it first".into(),
                ));
            }
            add(
                &mut entries,
                Entry::new(index, &name, entry.size(), &mut entry)?,
            )?;
        }
        Self::new(Container::Tar(file), entries)
    }

    pub(super) fn zip(file: File) -> Result<Self, Flaw> {
        let mut archive = zip::ZipArchive::new(file).map_err(damaged)?;
        let mut entries = Vec::new();
        for index in 0..archive.len() {
            let mut entry = archive
                .by_index(index)
                .map_err(|error| Flaw::Refused(format!("{error}; unpack it first")))?;
            if entry.is_file() {
                let name = entry.name_raw().to_owned();
                let bytes = entry.size();
                add(&mut entries, Entry::new(index, &name, bytes, &mut entry)?)?;
            }
        }
        Self::new(Container::Zip(archive), entries)
    }

    pub(super) fn folder(path: &Path) -> io::Result<Self> {
        Ok(Self {
            container: Container::Folder(path.canonicalize()?),
            entries: Vec::new(),
            hashes: HashMap::new(),
        })
    }

    fn new(container: Container, entries: Vec<Entry>) -> Result<Self, Flaw> {
        let mut archive = Self {
            container,
            entries,
            hashes: HashMap::new(),
        };
        if let Some(manifest) = archive
            .entries
            .iter()
            .find(|entry| entry.has_ending("mf"))
            .cloned()
        {
            archive.verify_by(&manifest)?;
        }
        Ok(archive)
    }

    /// Takes the hashes of a manifest for the files that are read from now on.
    pub(super) fn verify_by(&mut self, manifest: &Entry) -> Result<(), Flaw> {
        let text = self.text(manifest)?;
        self.hashes = text
            .lines()
            .filter_map(manifest_line)
            .map(|(name, hash)| (manifest.sibling(name), hash))
            .collect();
        Ok(())
    }

    /// Returns the file with this name.
    pub(super) fn find(&self, name: &str) -> Result<Option<Entry>, Flaw> {
        let Container::Folder(folder) = &self.container else {
            return Ok(self
                .entries
                .iter()
                .find(|entry| entry.name == name)
                .cloned());
        };
        let Some(mut file) = open_within(folder, name)? else {
            return Ok(None);
        };
        Entry::new(0, name.as_bytes(), file.metadata()?.len(), &mut file).map(Some)
    }

    /// Opens a file of a folder for use without a copy, after checking its hash if the manifest has one. Returns `None`
    /// for a tar or zip archive, from which the caller has to copy the file.
    pub(super) fn in_place(&mut self, entry: &Entry) -> Result<Option<File>, Flaw> {
        let file = self.file_in_folder(&entry.name)?;
        if file.is_some() && self.hashes.contains_key(&entry.name) {
            self.read(entry, |_| Ok(()))?;
        }
        Ok(file)
    }

    /// Opens a file of a folder, without a check of its content. Returns `None` in an archive.
    pub(super) fn file_in_folder(&self, name: &str) -> Result<Option<File>, Flaw> {
        match &self.container {
            Container::Folder(folder) => open_within(folder, name),
            _ => Ok(None),
        }
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the content of a small file.
    pub(super) fn text(&mut self, entry: &Entry) -> Result<String, Flaw> {
        let mut text = Vec::new();
        self.open(entry, |content| {
            content
                .take(TEXT_BYTES_MAX)
                .read_to_end(&mut text)
                .map_err(damaged)
        })?;
        Ok(decode(&text))
    }

    /// Passes the content of a file to `consume`. Fails afterwards if the content was incomplete or damaged.
    pub(super) fn read<T>(
        &mut self,
        entry: &Entry,
        consume: impl FnOnce(&mut dyn Read) -> Result<T, Flaw>,
    ) -> Result<T, Flaw> {
        let expected = self.hashes.get(&entry.name).cloned();
        self.open(entry, |content| {
            let mut measured = Measured {
                content,
                bytes: 0,
                hasher: expected.as_deref().and_then(Hasher::like),
            };
            let consumed = consume(&mut measured)?;
            io::copy(&mut measured, &mut io::sink()).map_err(damaged)?;

            if measured.bytes != entry.bytes {
                return Err(damaged(format!(
                    "{:?} should have {} bytes",
                    entry.name, entry.bytes
                )));
            }
            match measured.hasher.map(Hasher::finish).zip(expected) {
                Some((found, expected)) if found != expected => Err(damaged(format!(
                    "{:?} has the hash {}, and the manifest lists {}",
                    entry.name,
                    HEXLOWER.encode(&found),
                    HEXLOWER.encode(&expected)
                ))),
                _ => Ok(consumed),
            }
        })
    }

    fn open<T>(
        &mut self,
        entry: &Entry,
        consume: impl FnOnce(&mut dyn Read) -> Result<T, Flaw>,
    ) -> Result<T, Flaw> {
        match &mut self.container {
            Container::Folder(folder) => consume(
                &mut open_within(folder, &entry.name)?.ok_or_else(|| damaged("it has changed"))?,
            ),
            Container::Zip(archive) => {
                consume(&mut archive.by_index(entry.index).map_err(damaged)?)
            }
            Container::Tar(file) => {
                file.rewind()?;
                let mut archive = tar::Archive::new(&*file);
                let found = archive
                    .entries_with_seek()?
                    .nth(entry.index)
                    .ok_or_else(|| damaged("it has changed"))?;
                consume(&mut found.map_err(damaged)?)
            }
        }
    }
}

/// Decodes a descriptor. Bytes of an unknown encoding, as in its comments, do not matter.
pub(super) fn decode(text: &[u8]) -> String {
    // Valid UTF-8 wins over the declared encoding: an editor that converts a file to UTF-8 leaves the declaration as it
    // is.
    if str::from_utf8(text).is_err()
        && let Some(encoding) = declared_encoding(text)
    {
        return encoding.decode(text).0.into_owned();
    }
    blixard_core::decode_text(text).unwrap_or_else(|| String::from_utf8_lossy(text).into_owned())
}

/// Returns the encoding that a `.vmx` file, the descriptor of a VMDK or an XML document declares.
fn declared_encoding(text: &[u8]) -> Option<&'static encoding_rs::Encoding> {
    let lossy = String::from_utf8_lossy(text).to_ascii_lowercase();
    let declaration = lossy.split(['\r', '\n']).map(str::trim).find_map(|line| {
        match line.strip_prefix("<?xml ") {
            Some(attributes) => Some(attributes.split_once("encoding")?.1),
            None => line.trim_start_matches('.').strip_prefix("encoding"),
        }
    })?;
    let label = declaration.split(['"', '\'']).nth(1)?;
    // VMware names some encodings by their code pages.
    let label = match label {
        "windows-936" | "windows-936-2000" => "gbk",
        "windows-949-2000" => "euc-kr",
        "windows-950" => "big5",
        other => other,
    };
    // The declaration was readable as ASCII, so the file is not in UTF-16. UTF-8 has failed already.
    let encoding = encoding_rs::Encoding::for_label(label.as_bytes())?;
    (encoding.is_ascii_compatible() && encoding != encoding_rs::UTF_8).then_some(encoding)
}

/// Opens a regular file below a folder. Fails for a name or a link that leads out of the folder.
fn open_within(folder: &Path, name: &str) -> Result<Option<File>, Flaw> {
    let Ok(path) = folder.join(name).canonicalize() else {
        return Ok(None);
    };
    if !path.starts_with(folder) {
        let advice = "copy the file into that folder, or name the folder that has it";
        return Err(Flaw::Refused(format!(
            "{name:?} leads out of {}; {advice}",
            folder.display()
        )));
    }
    let open = || {
        File::open(&path)
            .map_err(|error| Flaw::Refused(format!("open {}: {error}", path.display())))
    };
    path.is_file().then(open).transpose()
}

/// Adds an entry, unless it is a `._NAME` file, in which macOS stores the attributes of the file `NAME`.
fn add(entries: &mut Vec<Entry>, entry: Entry) -> Result<(), Flaw> {
    if entries.len() >= ENTRIES_MAX {
        return Err(Flaw::Refused(format!(
            "it has more than {ENTRIES_MAX} files; unpack it, and import the disk"
        )));
    }
    if !entry
        .name
        .rsplit('/')
        .next()
        .is_some_and(|file| file.starts_with("._"))
    {
        entries.push(entry);
    }
    Ok(())
}

/// Parses a line such as `SHA256(disk.vmdk)= HASH`.
fn manifest_line(line: &str) -> Option<(&str, Vec<u8>)> {
    let (_algorithm, rest) = line.split_once('(')?;
    let (name, hash) = rest.rsplit_once(')')?;
    Some((
        name,
        HEXLOWER_PERMISSIVE
            .decode(hash.trim().strip_prefix('=')?.trim().as_bytes())
            .ok()?,
    ))
}

enum Hasher {
    Sha1(sha1_smol::Sha1),
    Sha256(Sha256),
    Sha512(Sha512),
}

impl Hasher {
    /// Returns the algorithm whose hashes have the same length.
    fn like(hash: &[u8]) -> Option<Self> {
        match hash.len() {
            20 => Some(Self::Sha1(sha1_smol::Sha1::new())),
            32 => Some(Self::Sha256(Sha256::new())),
            64 => Some(Self::Sha512(Sha512::new())),
            _ => None,
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            Self::Sha1(hasher) => hasher.digest().bytes().to_vec(),
            Self::Sha256(hasher) => hasher.finalize().to_vec(),
            Self::Sha512(hasher) => hasher.finalize().to_vec(),
        }
    }
}

/// Reader that counts and hashes its content.
struct Measured<'a> {
    content: &'a mut dyn Read,
    bytes: u64,
    hasher: Option<Hasher>,
}

impl Read for Measured<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let got = self.content.read(buffer)?;
        self.bytes += got as u64;
        match &mut self.hasher {
            Some(Hasher::Sha1(hasher)) => hasher.update(&buffer[..got]),
            Some(Hasher::Sha256(hasher)) => hasher.update(&buffer[..got]),
            Some(Hasher::Sha512(hasher)) => hasher.update(&buffer[..got]),
            None => {}
        }
        Ok(got)
    }
}
