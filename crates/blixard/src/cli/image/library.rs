//! The library: names of images that can be downloaded. It is the built-in list, the lists that the user's
//! `images.toml` includes, and that file itself. Later entries replace earlier ones.

use std::collections::BTreeMap;

use anyhow::Context;
use blixard_core::ImageName;
use serde::{Deserialize, Serialize};

use super::super::context::file::ContextFile;
use super::super::output::{Output, Table};
use super::download;
use crate::failure::Failure;

const BUILT_IN: &str = include_str!("images.toml");
/// Name of the user's list, beside the file of contexts.
const FILE_NAME: &str = "images.toml";

/// Image that can be downloaded.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Remote {
    #[serde(default)]
    description: String,
    pub(super) url: String,
    /// Hash of the file, or URL of a list of hashes.
    pub(super) checksum: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct List {
    /// URLs of further lists. Only the user's own list may have them.
    include: Vec<String>,
    images: BTreeMap<ImageName, Remote>,
}

#[derive(Debug, Serialize)]
struct Entry {
    name: ImageName,
    #[serde(flatten)]
    remote: Remote,
}

fn parse(content: &[u8], origin: &str) -> anyhow::Result<List> {
    let list =
        toml::from_str(&blixard_node::decode_text(content).ok_or(Failure::usage(format!("{origin} is not text")))?);
    Ok(list.map_err(|error| Failure::usage(format!("{origin}: {}", error.message())))?)
}

async fn load() -> anyhow::Result<BTreeMap<ImageName, Remote>> {
    let mut images = parse(BUILT_IN.as_bytes(), "the built-in list")?.images;
    let Some(path) = ContextFile::locate().map(|file| file.path().with_file_name(FILE_NAME)) else { return Ok(images) };
    let own = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(images),
        content => parse(&content.with_context(|| format!("read {}", path.display()))?, &path.display().to_string())?,
    };
    for url in &own.include {
        let content =
            download::small(url).await.with_context(|| format!("read a list that {} includes", path.display()))?;
        images.extend(parse(&content, url)?.images);
    }
    images.extend(own.images);
    Ok(images)
}

/// Returns the download for a URL or for a name of the library, and none for any other text.
pub(super) async fn locate(source: &str, checksum: Option<&str>) -> anyhow::Result<Option<Remote>> {
    let remote = match source.parse::<ImageName>() {
        _ if download::is_url(source) => {
            Some(Remote { description: String::new(), url: source.to_owned(), checksum: None })
        }
        Ok(name) => load().await?.remove(&name),
        Err(_) => None,
    };
    Ok(remote.map(|remote| Remote { checksum: checksum.map(str::to_owned).or(remote.checksum), ..remote }))
}

/// Runs `blixard image search`.
pub(super) async fn search(word: Option<&str>, output: Output) -> anyhow::Result<()> {
    let word = word.unwrap_or_default().to_lowercase();
    let matches = |entry: &Entry| format!("{} {}", entry.name, entry.remote.description).to_lowercase().contains(&word);
    let entries: Vec<Entry> =
        load().await?.into_iter().map(|(name, remote)| Entry { name, remote }).filter(matches).collect();
    let text = |entries: &Vec<Entry>| {
        let mut table = Table::new(&["NAME", "PUBLISHER", "DESCRIPTION"]);
        for Entry { name, remote } in entries {
            let url = reqwest::Url::parse(&remote.url).ok();
            table.row([name, &url.as_ref().and_then(reqwest::Url::host_str).unwrap_or_default(), &remote.description]);
        }
        table.render()
    };
    output.show(&entries, text, |entries| entries.iter().map(|entry| entry.name.clone()).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_built_in_image_is_verified_over_https() {
        let images = parse(BUILT_IN.as_bytes(), "").unwrap().images;
        assert!(images.contains_key(&"debian".parse().unwrap()));
        for (name, remote) in images {
            assert!(remote.url.starts_with("https://") && remote.checksum.unwrap().starts_with("https://"), "{name}");
        }
    }
}
