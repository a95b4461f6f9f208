//! The library: names of images that can be downloaded. It is the built-in list, the lists that the user's
//! `images.toml` includes, and that file itself. Later entries replace earlier ones.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_core::{Architecture, ImageName, decode_text};
use serde::Serialize;

use crate::address::Address;
use crate::download::{Hashes, Remote};
use crate::downloader::Downloader;
use crate::error::ImageError;
use crate::http;
use crate::list_file::{self, Entry, List, Located};
use crate::secrets::without_secrets;

const BUILT_IN: &str = include_str!("images.toml");
const BUILT_IN_ORIGIN: &str = "the built-in list";

/// Source of the included lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Includes {
    /// Their servers, and the last copy only if that fails.
    Current,
    /// The last copy, and the server only if there is none.
    Cached,
}

fn built_in() -> BTreeMap<ImageName, Entry> {
    let list = list_file::parse(BUILT_IN, BUILT_IN_ORIGIN);
    let mut images = list.expect("a test parses the built-in list").images;
    for entry in images.values_mut() {
        entry.is_built_in = true;
    }
    images
}

/// Returns an entry of the list that each node and each command line has.
pub fn built_in_entry(name: &ImageName) -> Option<Entry> {
    built_in().remove(name)
}

impl Entry {
    /// Returns the built-in entry `NAME-ARCHITECTURE` if there is one, and otherwise this entry. An entry from a user's
    /// list is never replaced.
    pub fn for_architecture(self, name: &ImageName, architecture: Architecture) -> Self {
        let other = format!("{name}-{architecture}").parse().ok();
        let other = other.filter(|_| self.is_built_in);
        other.and_then(|name| built_in_entry(&name)).unwrap_or(self)
    }
}

/// The names that one user or node knows.
pub struct Library {
    downloader: Downloader,
    /// The user's `images.toml`, which need not exist.
    own_file: Option<PathBuf>,
}

impl Library {
    /// Opens the built-in list, together with a user's file.
    pub fn new(downloader: Downloader, own_file: Option<PathBuf>) -> Self {
        Self {
            downloader,
            own_file,
        }
    }

    fn own_list(&self) -> anyhow::Result<List> {
        let Some(path) = &self.own_file else {
            return Ok(List::default());
        };
        let origin = path.display().to_string();
        let content = match std::fs::read(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(List::default());
            }
            content => content.with_context(|| format!("read {origin}"))?,
        };
        let text =
            decode_text(&content).ok_or(ImageError::invalid(format!("{origin} is not text")))?;
        Ok(list_file::parse(&text, &origin)?)
    }

    async fn load(&self, includes: Includes) -> anyhow::Result<BTreeMap<ImageName, Entry>> {
        let mut images = built_in();
        let own = self.own_list()?;
        for include in &own.include {
            match self.included(include, includes).await {
                Ok(list) => images.extend(list.images),
                Err(error) => self.warn(
                    &format!("{}: the included list is left out", include.place),
                    &error,
                ),
            }
        }
        images.extend(own.images);
        Ok(images)
    }

    async fn included(&self, include: &Located, includes: Includes) -> anyhow::Result<List> {
        let address = Address::parse(&include.value)?;
        let origin = address.to_string();
        let copy = self.downloader.path_of("lists", &address).ok();
        let read = |copy| list_file::parse(&std::fs::read_to_string(copy).ok()?, &origin).ok();
        let cached = copy.as_ref().and_then(read);

        let current = async {
            let text = http::optional_text(&self.downloader, &address, false).await?;
            let list = list_file::parse(&text, &origin)?;
            if let Some(copy) = &copy {
                // Without a copy, the list is only downloaded more often.
                let _ = write_privately(copy, &text);
            }
            anyhow::Ok(list)
        };
        match cached {
            None => current.await,
            Some(cached) if includes == Includes::Cached => Ok(cached),
            Some(cached) => Ok(current.await.unwrap_or_else(|error| {
                let place = &include.place;
                self.warn(
                    &format!("{place}: the last copy of the included list is used"),
                    &error,
                );
                cached
            })),
        }
    }

    fn warn(&self, consequence: &str, error: &anyhow::Error) {
        self.downloader
            .note(&format!("warning: {consequence}: {error:#}"));
    }

    /// Returns the entry of an image that is to be downloaded.
    ///
    /// # Errors
    /// When the user's file cannot be read.
    pub async fn find(&self, name: &ImageName) -> anyhow::Result<Option<Entry>> {
        Ok(self.load(Includes::Current).await?.remove(name))
    }

    /// Returns the entry with the name of an image that the cluster has. A broken list must not keep its VMs from being
    /// created, so it causes only a warning.
    pub async fn find_imported(&self, name: &ImageName) -> Option<Entry> {
        match self.load(Includes::Cached).await {
            Ok(mut images) => images.remove(name),
            Err(error) => {
                self.warn("only the built-in list of images is used", &error);
                built_in_entry(name)
            }
        }
    }

    /// Returns the archive from which containers get their kernel, if the user has named one.
    ///
    /// # Errors
    /// When the user's file cannot be read, or its URL cannot be used.
    pub fn debian_mirror(&self) -> anyhow::Result<Option<Address>> {
        let Some(Located { value, place }) = self.own_list()?.debian_mirror else {
            return Ok(None);
        };
        Address::parse(&value).context(place).map(Some)
    }

    /// Returns the registries from which the user allows pulls with plain HTTP.
    ///
    /// # Errors
    /// When the user's file cannot be read.
    pub fn plain_http_registries(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.own_list()?.plain_http_registries)
    }

    /// Returns all entries.
    ///
    /// # Errors
    /// When the user's file cannot be read.
    pub async fn all(&self) -> anyhow::Result<Vec<Found>> {
        let images = self.load(Includes::Current).await?;
        Ok(images.into_iter().map(Found::new).collect())
    }

    /// Returns the download for a URL or a name, with the checksum that a user has given. The architecture chooses among
    /// the entries of a name.
    ///
    /// # Errors
    /// When the source is neither a URL nor a known name, or the checksum is invalid.
    pub async fn locate(
        &self,
        source: &str,
        checksum: Option<&str>,
        architecture: Architecture,
    ) -> anyhow::Result<Remote> {
        if source.contains("://") {
            return Ok(Remote::at(source)?.with_checksum(checksum)?);
        }
        let unknown = || ImageError::invalid("this is no URL, and no name in the catalog");
        let name = source.parse().map_err(|_| unknown())?;
        let entry = self.find(&name).await?.ok_or_else(unknown)?;
        let entry = entry.for_architecture(&name, architecture);
        Ok(self.remote(&name, &entry).await?.with_checksum(checksum)?)
    }

    /// Returns the download of an entry.
    ///
    /// # Errors
    /// When its URL or checksum cannot be used.
    pub async fn remote(&self, name: &ImageName, entry: &Entry) -> anyhow::Result<Remote> {
        let if_missing = self.advice_if_missing(name, entry);
        if let Some(publisher) = entry.follow {
            let current = async {
                let release = publisher
                    .current(&self.downloader, entry.architecture.unwrap_or_default())
                    .await?;
                anyhow::Ok(Remote::at(&release.url)?.with_checksum(Some(&release.checksum))?)
            };
            match current.await {
                Ok(remote) => {
                    let file = remote.address.file_name();
                    self.downloader
                        .note(&format!("the current release of {name} is {file}"));
                    return Ok(Remote {
                        if_missing,
                        architecture: entry.architecture,
                        ..remote
                    });
                }
                Err(error) => self.warn(
                    &format!(
                        "the current release of {name} is unknown, so an older one may be used"
                    ),
                    &error,
                ),
            }
        }

        let address = Address::parse(&entry.url.value).with_context(|| entry.url.place.clone())?;
        let mut checksum = None;
        if let Some(Located { value, place }) = &entry.checksum {
            checksum = Some(Hashes::parse(value).with_context(|| place.clone())?);
        }
        Ok(Remote {
            checksum,
            architecture: entry.architecture,
            if_missing,
            ..Remote::new(address)
        })
    }

    fn advice_if_missing(&self, name: &ImageName, entry: &Entry) -> String {
        let own = match &self.own_file {
            Some(path) => path.display().to_string(),
            None => "images.toml".to_owned(),
        };
        if entry.url.place.starts_with(&own) {
            return format!(
                "the image has moved: correct its entry in {}",
                entry.url.place
            );
        }
        format!(
            "the image has moved: put its new `url` and `checksum` under [images.\"{name}\"] in {own}"
        )
    }
}

/// Replaces a file by one that only the user can read, because the URLs in a list may have passwords.
fn write_privately(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(text.as_bytes())?;
    file.persist(path)?;
    Ok(())
}

/// Entry as `blixard image search` shows it, without the secrets of its URLs.
#[derive(Debug, Serialize)]
pub struct Found {
    /// Its name.
    pub name: ImageName,
    /// The system, for people.
    pub description: String,
    /// URL of the image.
    pub url: String,
    checksum: Option<String>,
    /// Memory that the system needs.
    pub memory_mib: Option<u64>,
    /// Disk that the system needs.
    pub disk_mib: Option<u64>,
    cloud_init: bool,
    built_in: bool,
}

impl Found {
    fn new((name, entry): (ImageName, Entry)) -> Self {
        let shown = |Located { value, .. }| match Address::parse(&value) {
            Ok(address) => address.to_string(),
            Err(_) if value.contains("://") => without_secrets(&value),
            Err(_) => value,
        };
        Self {
            name,
            description: entry.description,
            url: shown(entry.url),
            checksum: entry.checksum.map(shown),
            memory_mib: entry.memory_mib,
            disk_mib: entry.disk_mib,
            cloud_init: entry.has_cloud_init,
            built_in: entry.is_built_in,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_built_in_image_is_verified_over_https_and_has_sizes() {
        let images = built_in();
        assert!(images.contains_key(&"debian".parse().unwrap()));
        for (name, entry) in images {
            assert!(
                entry.url.value.starts_with("https://")
                    && entry.checksum.unwrap().value.starts_with("https://")
            );
            assert!(
                entry.memory_mib >= Some(512) && entry.disk_mib >= Some(4096),
                "{name}"
            );
            let is_for_arm = name.as_str().ends_with("-arm64");
            assert_eq!(
                entry.architecture,
                is_for_arm.then_some(Architecture::Arm64),
                "{name}"
            );
        }
    }

    #[test]
    fn only_built_in_names_follow_the_architecture() {
        let name: ImageName = "debian".parse().unwrap();
        let url = |is_built_in, architecture| {
            let entry = Entry {
                is_built_in,
                ..built_in_entry(&name).unwrap()
            };
            entry.for_architecture(&name, architecture).url.value
        };
        assert!(url(true, Architecture::Arm64).ends_with("-arm64.qcow2"));
        assert!(url(true, Architecture::Amd64).ends_with("-amd64.qcow2"));
        assert!(url(false, Architecture::Arm64).ends_with("-amd64.qcow2"));
    }
}
