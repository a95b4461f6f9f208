//! `blixard image import`: adds files of this host, or downloads, as an image.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{AddImage, BlobView, Client, ComparedView, ImageSource, ImageView};
use blixard_core::{BlobHash, ImageName};
use clap::Args;
use serde::Serialize;

use super::super::connect::NodeAddress;
use super::super::files::{self, Source};
use super::super::output::{self, Output};
use super::super::progress::{ByteBar, StatusLine};
use super::{download, kind_word, library, name_of};
use crate::failure::{Exit, Failure};

/// Endings of the files of disks, archives and compressed files.
const ENDINGS: &str = "qcow2 img raw iso vmdk vdi vhd vhdx ova box tar zip gz xz zst bz2";

/// Arguments of `blixard image import`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Import {
    /// Set the name of the image: lower-case letters, digits, `.`, `_` and `-`. Default: the name of the file.
    #[arg(long, value_name = "NAME")]
    name: Option<ImageName>,
    /// A bootable disk: qcow2, raw, VMDK, VDI, VHD or VHDX, also compressed or in an archive such as OVA; or an ISO.
    /// Give a file, a URL, a name that `blixard image search` lists, or - for a qcow2 or raw disk on standard input.
    #[arg(value_name = "DISKFILE", required_unless_present = "kernel", conflicts_with = "kernel")]
    disk: Option<PathBuf>,
    /// Verify the download with this SHA-256 or SHA-512 hash, or with the list of hashes at this URL.
    #[arg(long, value_name = "HASH|URL", conflicts_with = "kernel")]
    checksum: Option<String>,
    /// Use this Linux kernel instead of a bootable disk.
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Use this initial ramdisk with the kernel.
    #[arg(long, value_name = "FILE", requires = "kernel", conflicts_with = "disk")]
    initrd: Option<PathBuf>,
    /// Use this root disk with the kernel, in any format of DISKFILE.
    #[arg(long, value_name = "FILE", requires = "kernel", conflicts_with = "disk")]
    root: Option<PathBuf>,
    /// Pass this command line to the kernel.
    #[arg(long, value_name = "TEXT", requires = "kernel", conflicts_with = "disk")]
    cmdline: Option<String>,
    /// Compare with this image: print how much of the new image a node would fetch that already has this one.
    #[arg(long, value_name = "NAME")]
    base: Option<ImageName>,
    #[command(flatten)]
    output: Output,
}

/// New image, and the part of its content that is new.
#[derive(Debug, Serialize)]
struct Imported {
    #[serde(flatten)]
    image: ImageView,
    /// `None` if the image has no disk to compare.
    compared: Option<ComparedView>,
}

pub(super) async fn run(node: NodeAddress, import: Import) -> anyhow::Result<()> {
    let Import { name, disk, checksum, kernel, initrd, root, cmdline, base, output } = import;
    let paths = [&disk, &kernel, &initrd, &root].into_iter().flatten();
    if paths.filter(|path| files::is_stdio(path)).count() > 1 {
        bail!(Failure::usage("only one of the files can be standard input"));
    }
    let given = disk.as_ref().or(kernel.as_ref()).map(|path| path.to_string_lossy().into_owned()).unwrap_or_default();
    let name = name.map_or_else(|| name_after(&given), Ok)?;
    let remote = match disk.as_deref() {
        Some(path) if !files::is_stdio(path) && !path.exists() => library::locate(&given, checksum.as_deref()).await?,
        _ => None,
    };
    if checksum.is_some() && remote.is_none() {
        bail!(Failure::usage("--checksum is for downloads, and the disk is no URL"));
    }
    let download = match remote {
        Some(remote) => {
            // A download takes minutes, so a cluster that cannot be reached is reported before.
            node.ask(async |client| Ok(client.cluster(true).await?)).await?;
            Some(download::fetch(&remote).await?)
        }
        None => None,
    };
    let disk = download.as_ref().map(|download| download.path().to_owned()).or(disk);
    // Opens all files before the first upload, so that a mistyped name is found early.
    let open = async |path: &Option<PathBuf>| match path {
        Some(path) => Source::open(path).await.map(Some),
        None => Ok(None),
    };
    let open_disk = async |path: &Option<PathBuf>| match path {
        Some(path) => Source::open_disk(path).await.map(Some),
        None => Ok(None),
    };
    let (kernel, initrd) = (open(&kernel).await?, open(&initrd).await?);
    let (disk, root) = (open_disk(&disk).await?, open_disk(&root).await?);
    node.ask(async |client| {
        if let Some(base) = &base {
            ensure_comparable(&client.image(base).await?)?;
        }
        let send = async |source: Option<Source>| -> anyhow::Result<Option<BlobHash>> {
            match source {
                Some(source) => Ok(Some(upload(client, source).await?.hash)),
                None => Ok(None),
            }
        };
        let source = match (send(disk).await?, send(kernel).await?) {
            (Some(disk), _) => ImageSource::Disk { disk },
            (None, Some(kernel)) => {
                let (initrd, root) = (send(initrd).await?, send(root).await?);
                ImageSource::Kernel { kernel, initrd, root, cmdline: cmdline.unwrap_or_default() }
            }
            (None, None) => bail!(Failure::usage("name a disk or a kernel to import")),
        };
        let line = StatusLine::start();
        line.set(&format!("the node is checking image {name}"));
        let image = client.add_image(&AddImage { name, source }).await?;
        let compared = match ensure_comparable(&image) {
            Ok(()) => {
                let compared = client.compare_images(&image.name, base.as_ref()).await;
                Some(compared.with_context(|| format!("image {} is imported; compare it", image.name))?)
            }
            // A failed comparison is reported only if the user asked for one.
            Err(error) if base.is_some() => return Err(error.context(format!("image {} is imported", image.name))),
            Err(_) => None,
        };
        drop(line);
        download.into_iter().for_each(download::Download::remove);
        output.show(&Imported { image, compared }, imported_text, |imported| name_of(&imported.image))
    })
    .await
}

/// Downloads the image that the library has under this name, and imports it.
pub(in crate::cli) async fn import_named(client: &Client, name: &ImageName) -> anyhow::Result<()> {
    let Some(remote) = library::locate(name.as_str(), None).await? else {
        let next_step =
            "`blixard image list` shows the images of the cluster, `blixard image search` those to download";
        bail!(Failure::new(Exit::NotFound, format!("there is no image named {name}")).next_step(next_step));
    };
    let download = download::fetch(&remote).await?;
    import_file(client, name, download.path()).await?;
    download.remove();
    Ok(())
}

/// Imports a disk. The same content under the same name is no error.
pub(in crate::cli) async fn import_file(client: &Client, name: &ImageName, file: &Path) -> anyhow::Result<()> {
    let disk = upload(client, Source::open_disk(file).await?).await?.hash;
    client.add_image(&AddImage { name: name.clone(), source: ImageSource::Disk { disk } }).await?;
    Ok(())
}

/// Returns the name for an image from this path or URL: that of the file, without the endings of formats.
pub(in crate::cli) fn name_after(source: &str) -> anyhow::Result<ImageName> {
    let file = source.split(['?', '#']).next().unwrap_or(source).rsplit('/').next().unwrap_or(source).to_lowercase();
    let mut stem = file.as_str();
    while let Some((rest, _)) =
        stem.rsplit_once('.').filter(|(_, ending)| ENDINGS.split(' ').any(|known| known == *ending))
    {
        stem = rest;
    }
    let name = stem.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
    let unusable =
        |_| Failure::usage(format!("{source} gives no name for the image")).next_step("give one with --name");
    Ok(name.parse().map_err(unusable)?)
}

/// Fails if the image has no disk that can be compared with others.
fn ensure_comparable(image: &ImageView) -> anyhow::Result<()> {
    let name = &image.name;
    match image.manifest.disk() {
        Some(disk) if disk.chunks.is_some() => Ok(()),
        Some(_) => bail!(Failure::usage(format!("the disk of image {name} is too large to compare"))),
        None => bail!(Failure::usage(format!("image {name} has no disk to compare"))),
    }
}

fn imported_text(imported: &Imported) -> String {
    let Imported { image, compared } = imported;
    let (kind, size) = (kind_word(image.kind), output::bytes(image.bytes));
    let mut text = format!("image {} is imported: {kind}, {size}, id {}\n", image.name, image.id.short());
    if let Some(ComparedView { base, zero_bytes, known_bytes, fresh_bytes, repeated_bytes }) = compared {
        let fresh = output::bytes(*fresh_bytes);
        let known = match base {
            Some(base) => format!("{fresh} are new, and {} are in {base}", output::bytes(*known_bytes)),
            None => format!("{fresh} are data"),
        };
        let (repeated, zeros) = (output::bytes(*repeated_bytes), output::bytes(*zero_bytes));
        text += &format!("of its disk, {known}; {repeated} are duplicates, and {zeros} are zeros\n");
    }
    text
}

async fn upload(client: &Client, source: Source) -> anyhow::Result<BlobView> {
    let (name, failure) = (source.name().to_owned(), source.failure());
    let bar = ByteBar::start(&name, source.bytes_total());
    let sent = client.upload(source.into_stream(bar.clone())).await;
    bar.remove();
    match (sent, failure.take()) {
        (_, Some(error)) => Err(error).with_context(|| format!("read {name}")),
        (sent, None) => Ok(sent?),
    }
}
