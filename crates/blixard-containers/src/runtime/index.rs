//! Downloads packages from a mirror of Debian. The signed file `InRelease` has the hash of the index, and the index has
//! that of each package.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};

use anyhow::{Context, ensure};
use blixard_core::{Architecture, ErrorCode};
use blixard_images::{Download, Downloader, ImageError, Remote, fetch, fetch_text};

use super::signature;
use crate::archive;

const SUITE: &str = "trixie";
/// Debian's stable release key for that suite, whose fingerprint is 41587F7DB8C774BCCF131416762F67A0B2C39DE4.
const RELEASE_KEY: [u8; 32] = [
    0x46, 0x58, 0x75, 0x39, 0x7f, 0x38, 0x28, 0xf2, 0x51, 0x79, 0xd0, 0x0f, 0xfc, 0xce, 0xd6, 0xc4,
    0xf1, 0x44, 0xb6, 0x15, 0xb2, 0xa4, 0x0a, 0x7c, 0x9e, 0xf7, 0x9d, 0x16, 0x1a, 0x9a, 0x5f, 0x4a,
];
/// Key of the kernel among the downloaded packages. Its real name has its version.
pub(super) const KERNEL_PACKAGE: &str = "kernel";
const KERNEL_PREFIX: &str = "linux-image-";

pub(super) struct Mirror<'a> {
    downloader: &'a Downloader,
    url: &'a str,
    architecture: Architecture,
}

/// File of the archive.
#[derive(Debug, Default)]
pub(super) struct Listed {
    path: String,
    bytes: u64,
    pub(super) sha256: String,
}

#[derive(Default)]
struct Package {
    file: Listed,
    depends: String,
}

impl<'a> Mirror<'a> {
    pub(super) fn new(
        downloader: &'a Downloader,
        url: &'a str,
        architecture: Architecture,
    ) -> Self {
        Self {
            downloader,
            url,
            architecture,
        }
    }

    /// Returns the current index of packages, without downloading it.
    pub(super) async fn index(&self) -> anyhow::Result<Listed> {
        let remote = Remote::at(&format!("{}/dists/{SUITE}/InRelease", self.url))?;
        let text = fetch_text(self.downloader, &remote).await?;
        let release = signature::signed_lines(&text, &RELEASE_KEY).ok_or_else(|| {
            ImageError::new(
                ErrorCode::Damaged,
                format!("{} lacks Debian's signature", remote.address),
            )
            .next_step("choose another mirror: `debian_mirror` in images.toml, or `downloads.debian_mirror` on a node")
        })?;
        // The key may also sign a later suite, whose packages have other names.
        ensure!(
            release.contains(&format!("Codename: {SUITE}").as_str()),
            "{} is that of another suite",
            remote.address
        );

        let path = format!("main/binary-{}/Packages.xz", self.architecture);
        let hashes = release
            .iter()
            .skip_while(|line| **line != "SHA256:")
            .skip(1);
        for line in hashes.take_while(|line| line.starts_with(' ')) {
            if let [sha256, bytes, name] = Vec::from_iter(line.split_whitespace())[..]
                && name == path
            {
                return Ok(Listed {
                    path: format!("dists/{SUITE}/{path}"),
                    bytes: bytes.parse()?,
                    sha256: sha256.to_owned(),
                });
            }
        }
        anyhow::bail!("{} does not list {path}", remote.address)
    }

    async fn download(&self, file: &Listed) -> anyhow::Result<Download> {
        let url = format!("{}/{}", self.url, file.path);
        let mut remote = Remote::at(&url)?.with_checksum(Some(&file.sha256))?;
        remote.bytes_max = Some(file.bytes);
        fetch(self.downloader, &remote).await
    }

    /// Downloads packages, and the kernel for virtual machines. Returns the files by the names of their packages.
    pub(super) async fn download_packages(
        &self,
        index: &Listed,
        names: &[&'static str],
    ) -> anyhow::Result<BTreeMap<&'static str, Download>> {
        let index = self.download(index).await?;
        let wanted = names.to_vec();
        let packages = tokio::task::spawn_blocking(move || {
            let packages = read_index(&index, &wanted);
            index.remove();
            packages
        })
        .await??;

        // This package is empty, and depends on the current kernel.
        let pointer = find(
            &packages,
            &format!("{KERNEL_PREFIX}cloud-{}", self.architecture),
        )?;
        let mut needed = pointer.depends.split([' ', ',']);
        let kernel = needed
            .find(|name| name.starts_with(KERNEL_PREFIX))
            .unwrap_or(KERNEL_PREFIX);

        let mut files = BTreeMap::new();
        files.insert(
            KERNEL_PACKAGE,
            self.download(&find(&packages, kernel)?.file).await?,
        );
        for name in names {
            files.insert(*name, self.download(&find(&packages, name)?.file).await?);
        }
        Ok(files)
    }
}

fn find<'a>(packages: &'a BTreeMap<String, Package>, name: &str) -> anyhow::Result<&'a Package> {
    packages
        .get(name)
        .with_context(|| format!("the archive lacks the package {name}"))
}

/// Returns some packages of an index, and all kernels. Of several versions, the index lists the newest one last.
fn read_index(index: &Download, names: &[&str]) -> anyhow::Result<BTreeMap<String, Package>> {
    let mut input = BufReader::new(archive::decompressed(File::open(index.path())?)?);
    let mut packages = BTreeMap::new();
    let mut current = None;
    let mut line = String::new();
    while input
        .read_line(&mut line)
        .context("read the index of packages")?
        > 0
    {
        let (field, value) = line.trim_end().split_once(": ").unwrap_or_default();
        if field == "Package" {
            let is_wanted = names.contains(&value) || value.starts_with(KERNEL_PREFIX);
            current = is_wanted.then(|| value.to_owned());
        } else if let Some(name) = &current {
            let package: &mut Package = packages.entry(name.clone()).or_default();
            match field {
                "Depends" => value.clone_into(&mut package.depends),
                "Filename" => value.clone_into(&mut package.file.path),
                "SHA256" => value.clone_into(&mut package.file.sha256),
                "Size" => package.file.bytes = value.parse()?,
                _ => {}
            }
        }
        line.clear();
    }
    Ok(packages)
}
