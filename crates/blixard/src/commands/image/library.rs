//! The library: names of images that can be downloaded. It is the built-in list, the lists that the user's
//! `images.toml` includes, and that file itself. Later entries replace earlier ones.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_core::ImageName;
use serde::Serialize;

use super::address::Address;
use super::download::{self, Hashes, Remote};
use super::http;
use super::list_file::{self, Entry, List, Located};
use crate::failure::Failure;
use crate::support::contexts::ContextFile;
use crate::support::output::{self, Output, Table};

const BUILT_IN: &str = include_str!("images.toml");
const BUILT_IN_ORIGIN: &str = "the built-in list";
/// Name of the user's list, beside the file of contexts.
const FILE_NAME: &str = "images.toml";

/// Source of the included lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Includes {
    /// Their servers, and the last copy only if that fails.
    Current,
    /// The last copy, and the server only if there is none.
    Cached,
}

fn built_in() -> BTreeMap<ImageName, Entry> {
    list_file::parse(BUILT_IN, BUILT_IN_ORIGIN)
        .expect("a test parses the built-in list")
        .images
}

fn own_path() -> Option<PathBuf> {
    ContextFile::locate().map(|file| file.path().with_file_name(FILE_NAME))
}

fn own_list() -> anyhow::Result<List> {
    let Some(path) = own_path() else {
        return Ok(List::default());
    };
    let origin = path.display().to_string();
    let content = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(List::default()),
        content => content.with_context(|| format!("read {origin}"))?,
    };
    let text = blixard_node::decode_text(&content)
        .ok_or(Failure::usage(format!("{origin} is not text")))?;
    Ok(list_file::parse(&text, &origin)?)
}

async fn load(includes: Includes) -> anyhow::Result<BTreeMap<ImageName, Entry>> {
    let mut images = built_in();
    let own = own_list()?;
    for include in &own.include {
        match included(include, includes).await {
            Ok(list) => images.extend(list.images),
            Err(error) => warn(
                &format!("{}: the included list is left out", include.place),
                &error,
            ),
        }
    }
    images.extend(own.images);
    Ok(images)
}

async fn included(include: &Located, includes: Includes) -> anyhow::Result<List> {
    let address = Address::parse(&include.value)?;
    let origin = address.to_string();
    let copy = download::cache_path("lists", &address).ok();
    let cached = copy
        .as_ref()
        .and_then(|copy| list_file::parse(&std::fs::read_to_string(copy).ok()?, &origin).ok());

    let current = async {
        let text = http::optional_text(&address, false).await?;
        let list = list_file::parse(&text, &origin)?;
        // Without a copy, the list is only downloaded more often.
        let _ = copy.as_ref().map(|copy| write_privately(copy, &text));
        anyhow::Ok(list)
    };
    match cached {
        None => current.await,
        Some(cached) if includes == Includes::Cached => Ok(cached),
        Some(cached) => Ok(current.await.unwrap_or_else(|error| {
            warn(
                &format!(
                    "{}: the last copy of the included list is used",
                    include.place
                ),
                &error,
            );
            cached
        })),
    }
}

/// Replaces a file by one that only the user can read, because the URLs in a list may have passwords.
fn write_privately(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(text.as_bytes())?;
    file.persist(path)?;
    Ok(())
}

fn warn(consequence: &str, error: &anyhow::Error) {
    output::note(&output::clean(&format!(
        "warning: {consequence}: {error:#}"
    )));
}

/// Returns the entry of an image that is to be downloaded.
pub(in crate::commands) async fn find(name: &ImageName) -> anyhow::Result<Option<Entry>> {
    Ok(load(Includes::Current).await?.remove(name))
}

/// Returns the entry with the name of an image that the cluster has. A broken list must not keep its VMs from being
/// created, so it causes only a warning.
pub(in crate::commands) async fn find_imported(name: &ImageName) -> Option<Entry> {
    let images = load(Includes::Cached)
        .await
        .inspect_err(|error| warn("only the built-in list of images is used", error));
    images.unwrap_or_else(|_| built_in()).remove(name)
}

/// Returns the download of an entry.
pub(super) async fn remote(name: &ImageName, entry: &Entry) -> anyhow::Result<Remote> {
    let own = own_path().map_or_else(|| FILE_NAME.to_owned(), |path| path.display().to_string());
    let if_missing = match entry.url.place.starts_with(&own) {
        true => format!(
            "the image has moved: correct its entry in {}",
            entry.url.place
        ),
        false => format!(
            "the image has moved: put its new `url` and `checksum` under [images.\"{name}\"] in {own}"
        ),
    };

    if let Some(publisher) = entry.follow {
        let current = async {
            let release = publisher.current().await?;
            anyhow::Ok((
                Address::parse(&release.url)?,
                Hashes::parse(&release.checksum)?,
            ))
        };
        match current.await {
            Ok((address, hashes)) => {
                output::note(&output::clean(&format!(
                    "the current release of {name} is {}",
                    address.file_name()
                )));
                return Ok(Remote {
                    address,
                    checksum: Some(hashes),
                    if_missing,
                });
            }
            Err(error) => warn(
                &format!("the current release of {name} is unknown, so an older one may be used"),
                &error,
            ),
        }
    }

    let address = Address::parse(&entry.url.value).with_context(|| entry.url.place.clone())?;
    let hashes =
        |checksum: &Located| Hashes::parse(&checksum.value).with_context(|| checksum.place.clone());
    Ok(Remote {
        address,
        checksum: entry.checksum.as_ref().map(hashes).transpose()?,
        if_missing,
    })
}

/// Entry as `blixard image search` shows it, without the secrets of its URLs.
#[derive(Debug, Serialize)]
pub(super) struct Found {
    name: ImageName,
    description: String,
    url: String,
    checksum: Option<String>,
    memory_mib: Option<u64>,
    disk_mib: Option<u64>,
    cloud_init: bool,
}

impl Found {
    fn new((name, entry): (ImageName, Entry)) -> Self {
        let shown = |Located { value, .. }| match Address::parse(&value) {
            Ok(address) => address.to_string(),
            Err(_) if value.contains("://") => crate::support::secrets::without_secrets(&value),
            Err(_) => value,
        };
        let Entry {
            description,
            url,
            checksum,
            memory_mib,
            disk_mib,
            has_cloud_init: cloud_init,
            ..
        } = entry;
        Self {
            name,
            description,
            url: shown(url),
            checksum: checksum.map(shown),
            memory_mib,
            disk_mib,
            cloud_init,
        }
    }
}

/// Returns all entries.
pub(super) async fn all() -> anyhow::Result<Vec<Found>> {
    Ok(load(Includes::Current)
        .await?
        .into_iter()
        .map(Found::new)
        .collect())
}

/// Runs `blixard image search`.
pub(super) async fn search(word: Option<&str>, output: Output) -> anyhow::Result<()> {
    let word = word.unwrap_or_default().to_lowercase();
    let matches = |found: &Found| {
        format!("{} {}", found.name, found.description)
            .to_lowercase()
            .contains(&word)
    };
    let found: Vec<Found> = all().await?.into_iter().filter(matches).collect();

    let text = |found: &Vec<Found>| {
        let mut table = Table::new(&["NAME", "PUBLISHER", "MEMORY", "DISK", "DESCRIPTION"]);
        for Found {
            name,
            description,
            url,
            memory_mib,
            disk_mib,
            ..
        } in found
        {
            let url = reqwest::Url::parse(url).ok();
            let host = url
                .as_ref()
                .and_then(reqwest::Url::host_str)
                .unwrap_or_default();
            let [memory, disk] = [memory_mib, disk_mib]
                .map(|mib| mib.map_or_else(|| "-".to_owned(), output::mebibytes));
            table.row([name, &host, &memory, &disk, description]);
        }
        table.render()
    };
    output.show(&found, text, |found| {
        found.iter().map(|found| found.name.clone()).collect()
    })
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
        }
    }
}
