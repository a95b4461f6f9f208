//! Finds the current image of publishers whose addresses change with each release, in their own indexes.

use anyhow::Context;
use blixard_core::Architecture;
use serde::Deserialize;
use serde_json::Value;

use crate::address::Address;
use crate::downloader::Downloader;
use crate::http;

const ALPINE_FOLDER: &str = "https://dl-cdn.alpinelinux.org/alpine/latest-stable/releases/cloud/";

/// Publisher with an index of its releases.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Publisher {
    Alpine,
    Fedora,
    Opensuse,
    Ubuntu,
}

/// URL of an image, and its hash or the URL of a list with it.
pub(crate) struct Release {
    pub(crate) url: String,
    pub(crate) checksum: String,
}

impl Publisher {
    pub(crate) async fn current(
        self,
        downloader: &Downloader,
        architecture: Architecture,
    ) -> anyhow::Result<Release> {
        let (index, read): (_, fn(&str, Architecture) -> Option<Release>) = match self {
            Self::Alpine => (ALPINE_FOLDER, alpine),
            Self::Fedora => ("https://fedoraproject.org/releases.json", fedora),
            Self::Opensuse => (
                "https://get.opensuse.org/api/v0/distributions.json",
                opensuse,
            ),
            Self::Ubuntu => ("https://changelogs.ubuntu.com/meta-release-lts", ubuntu),
        };
        let text = http::optional_text(downloader, &Address::parse(index)?, true).await?;
        read(&text, architecture)
            .with_context(|| format!("{index} lists no image of the known form"))
    }
}

/// Parses a version such as `3.24.2`. Previews have words in theirs.
fn numbers(version: &str) -> Option<Vec<u32>> {
    version
        .split('.')
        .map(|number| number.parse().ok())
        .collect()
}

/// Reads the listing of a folder. Until 3.24.1 the names had a prefix and a firmware.
fn alpine(listing: &str, architecture: Architecture) -> Option<Release> {
    let middle = format!("-{}-", architecture.linux_name());
    let firmware = if architecture.is_arm() {
        "uefi-"
    } else {
        "bios-"
    };
    let version = |file: &str| {
        let name = file
            .strip_prefix("generic_")
            .unwrap_or(file)
            .strip_prefix("alpine-")?
            .strip_suffix(".qcow2")?;
        let (release, kind) = name.split_once(&middle)?;
        let build = kind
            .strip_prefix(firmware)
            .unwrap_or(kind)
            .strip_prefix("cloudinit-r")?;
        numbers(&format!("{release}.{build}"))
    };
    let (_, file) = listing
        .split(['"', '<', '>', '/'])
        .filter_map(|file| Some((version(file)?, file)))
        .max()?;
    Some(Release {
        url: format!("{ALPINE_FOLDER}{file}"),
        checksum: format!("{ALPINE_FOLDER}{file}.sha512"),
    })
}

/// Reads a JSON array with an object for each file of each edition.
fn fedora(index: &str, architecture: Architecture) -> Option<Release> {
    let files: Vec<Value> = serde_json::from_str(index).ok()?;
    let ending = format!(".{}.qcow2", architecture.linux_name());
    let images = files.iter().filter_map(|file| {
        let url = file["link"]
            .as_str()
            .filter(|url| url.starts_with("https://"))?;
        let is_image = url.contains("/Fedora-Cloud-Base-Generic-") && url.ends_with(&ending);
        is_image.then_some((
            numbers(file["version"].as_str()?)?,
            url,
            file["sha256"].as_str()?,
        ))
    });
    images.max().map(|(_, url, hash)| Release {
        url: url.to_owned(),
        checksum: hash.to_owned(),
    })
}

/// Reads a JSON object with the versions of each distribution, and their states.
fn opensuse(index: &str, architecture: Architecture) -> Option<Release> {
    let index: Value = serde_json::from_str(index).ok()?;
    let stable = index["Leap"]
        .as_array()?
        .iter()
        .filter(|release| release["state"] == "Stable");
    let versions = stable.filter_map(|release| release["version"].as_str());
    let (_, version) = versions
        .filter_map(|version| Some((numbers(version)?, version)))
        .max()?;

    let folder = format!("https://download.opensuse.org/distribution/leap/{version}/appliances");
    let machine = architecture.linux_name();
    let url = format!("{folder}/Leap-{version}-Minimal-VM.{machine}-Cloud.qcow2");
    Some(Release {
        checksum: format!("{url}.sha256"),
        url,
    })
}

/// Reads a paragraph of fields for each release with long-term support.
fn ubuntu(index: &str, architecture: Architecture) -> Option<Release> {
    let index = index.replace('\r', "");
    let supported = index.split("\n\n").filter_map(|paragraph| {
        let field = |name: &str| {
            paragraph
                .lines()
                .find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
        };
        let [year, month, ..] = numbers(field("Version:")?)?[..] else {
            return None;
        };
        (field("Supported:")? == "1").then_some((year, month, field("Dist:")?))
    });
    let (year, month, code_name) = supported.max()?;

    let folder = format!("https://cloud-images.ubuntu.com/releases/{code_name}/release");
    let url = format!("{folder}/ubuntu-{year}.{month:02}-server-cloudimg-{architecture}.img");
    Some(Release {
        url,
        checksum: format!("{folder}/SHA256SUMS"),
    })
}
