//! Reads an image that `docker save`, `podman save` or skopeo has written: an archive, or a folder in the OCI layout.
//!
//! The names in an archive are only keys of a map. In a folder, only `index.json` and files named by a digest are read.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use blixard_core::Architecture;
use blixard_images::registry::{Descriptor, Document, choose};
use serde::Deserialize;

use crate::archive::{self, Archive, EntryKind};
use crate::spool::{Extent, Spool};
use crate::{Container, Settings, unusable};

/// List of images in Docker's format, and in the OCI layout.
const DOCKER_LIST: &str = "manifest.json";
const OCI_INDEX: &str = "index.json";
/// File that marks an OCI layout.
const OCI_MARK: &str = "oci-layout";
/// Most entries of an archive. An image has up to four for each of its layers.
const ENTRIES_MAX: usize = 10_000;
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// Most documents on the way to a manifest. An index may list another index.
const DOCUMENTS_MAX: usize = 4;
const LAYERS_MAX: usize = 200;

/// The files of a saved image.
enum Files {
    Folder(PathBuf),
    Archive {
        spool: Spool,
        extents: BTreeMap<String, Extent>,
    },
}

/// Paths of the parts of one image.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Parts {
    config: String,
    layers: Vec<String>,
}

/// Returns true if a path has a saved container. It reads only the beginning of an archive.
pub fn is_saved_container(path: &Path) -> bool {
    if path.is_dir() {
        return path.join(OCI_MARK).is_file();
    }
    // A pipe or a device can be read only once.
    path.is_file() && File::open(path).is_ok_and(|file| begins_like_image(file).unwrap_or(false))
}

fn begins_like_image(file: File) -> anyhow::Result<bool> {
    let mut archive = Archive::new(archive::decompressed(file)?);
    // An archive of a whole folder begins with that folder.
    for _ in 0..2 {
        let Some(entry) = archive.next_entry()? else {
            break;
        };
        let path = entry.path.trim_start_matches("./");
        let top = path.split('/').next().unwrap_or_default();
        if matches!(top, "" | ".") {
            continue;
        }
        let stem = top.split('.').next().unwrap_or_default();
        let is_digest = stem.len() == 64 && stem.bytes().all(|byte| byte.is_ascii_hexdigit());
        return Ok(is_digest || [DOCKER_LIST, OCI_INDEX, OCI_MARK, "blobs"].contains(&top));
    }
    Ok(false)
}

/// Merges the layers of a saved image. It blocks.
pub(crate) fn merge(
    path: &Path,
    architecture: Architecture,
    scratch: &Path,
) -> anyhow::Result<Container> {
    let files = if path.is_dir() {
        Files::Folder(path.to_owned())
    } else {
        let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
        Files::unpack(file, scratch)?
    };

    let parts = match &files {
        Files::Archive { extents, .. } if extents.contains_key(DOCKER_LIST) => {
            files.parts_of_docker()?
        }
        _ => files.parts_of_oci(architecture)?,
    };
    ensure!(
        parts.layers.len() <= LAYERS_MAX,
        unusable(format!("it has more than {LAYERS_MAX} layers"))
    );

    // The settings have the digest of each layer, which the merge verifies.
    let settings = Settings::parse(&files.document(&parts.config)?)?;
    let mut layers = Vec::new();
    for layer in &parts.layers {
        layers.push(files.open(layer)?);
    }
    Container::merge(settings, layers, scratch)
}

fn several_images() -> anyhow::Error {
    unusable("the file has several images, or none")
        .next_step("save one image")
        .into()
}

fn path_of(descriptor: &Descriptor) -> String {
    format!("blobs/sha256/{}", descriptor.digest().hex())
}

impl Files {
    fn unpack(file: File, scratch: &Path) -> anyhow::Result<Self> {
        let mut archive = Archive::new(archive::decompressed(file)?);
        let mut spool = Spool::create(scratch)?;
        let mut extents = BTreeMap::new();
        let mut links = Vec::new();

        let mut count = 0;
        while let Some(entry) = archive.next_entry()? {
            count += 1;
            ensure!(
                count <= ENTRIES_MAX,
                unusable(format!("its archive has more than {ENTRIES_MAX} entries"))
            );
            let path = entry.path.trim_start_matches("./").to_owned();
            match entry.kind {
                EntryKind::File { bytes } => {
                    extents.insert(path, spool.add(&mut archive, bytes)?);
                }
                EntryKind::Link(target) | EntryKind::HardLink(target) => links.push((path, target)),
                EntryKind::Folder | EntryKind::Special(_) => {}
            }
        }

        // Docker stores a repeated layer as a link from its own folder, such as `../DIGEST/layer.tar`.
        for (path, target) in links {
            let target = target.trim_start_matches("../").trim_start_matches("./");
            if let Some(extent) = extents.get(target).copied() {
                extents.insert(path, extent);
            }
        }
        Ok(Self::Archive { spool, extents })
    }

    fn open(&self, path: &str) -> anyhow::Result<Box<dyn Read + '_>> {
        let missing = || unusable(format!("it lacks the file {path:.100}"));
        match self {
            Self::Folder(folder) => Ok(Box::new(
                File::open(folder.join(path)).with_context(missing)?,
            )),
            Self::Archive { spool, extents } => Ok(Box::new(
                spool.read(*extents.get(path).ok_or_else(missing)?),
            )),
        }
    }

    /// Reads a file of JSON. A longer file is cut, and then fails to decode.
    fn document(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open(path)?
            .take(DOCUMENT_BYTES_MAX)
            .read_to_end(&mut content)?;
        Ok(content)
    }

    fn parts_of_docker(&self) -> anyhow::Result<Parts> {
        let images: Vec<Parts> = serde_json::from_slice(&self.document(DOCKER_LIST)?)
            .map_err(|error| unusable(format!("its {DOCKER_LIST} cannot be read: {error}")))?;
        let [parts] = images.try_into().map_err(|_| several_images())?;
        Ok(parts)
    }

    fn parts_of_oci(&self, architecture: Architecture) -> anyhow::Result<Parts> {
        let mut path = OCI_INDEX.to_owned();
        for _ in 0..DOCUMENTS_MAX {
            match Document::parse(&self.document(&path)?)? {
                Document::Index(entries) => {
                    // Entries without a platform are different images, of which any choice would be a guess.
                    let has_platforms = entries.iter().all(Descriptor::has_platform);
                    if entries.len() > 1 && !has_platforms {
                        return Err(several_images());
                    }
                    path = path_of(choose(&entries, architecture)?);
                }
                Document::Manifest { config, layers } => {
                    return Ok(Parts {
                        config: path_of(&config),
                        layers: layers.iter().map(path_of).collect(),
                    });
                }
            }
        }
        bail!(unusable("its indexes list each other without end"))
    }
}
