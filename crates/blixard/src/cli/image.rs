//! `blixard image`: the images that vms boot from.

mod cache;
mod explain;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_core::{BlobHash, DiskFormat, DiskPart, ImageKind, ImageName, Manifest, NodeId, Part};
use blixard_api::{AddImage, BlobView, Client, ComparedView, ImageSource, ImageView};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::confirmation::Confirmation;
use super::connect::NodeAddress;
use super::files::{self, Sink, Source};
use super::output::{self, Output, Table};
use super::progress::{ByteBar, StatusLine};
use super::values;
use crate::failure::{Exit, Failure};

/// Commands of `blixard image`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Add an image to the cluster: a bootable disk, or a Linux kernel with its files.
    #[command(after_help = "Examples:
  blixard image import --name debian debian-12.qcow2
  blixard image import --name debian-2 debian-12.7.qcow2 --base debian
  zcat disk.raw.gz | blixard image import --name appliance -
  blixard image import --name tiny --kernel vmlinuz --initrd initrd.gz --cmdline \"console=ttyS0\"")]
    Import(Import),
    /// List the images.
    #[command(after_help = "Examples:
  blixard image list
  blixard image list -o yaml")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show an image: its parts, the nodes that store it, and the vms that use it.
    #[command(after_help = "Examples:
  blixard image show debian")]
    Show {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        #[command(flatten)]
        output: Output,
    },
    /// Fetch an image to a node in advance. The transfer has priority over redundant copies, but not over images that a
    /// vm waits for.
    #[command(after_help = "Examples:
  blixard image fetch debian --node 3
  blixard image fetch debian --node 3 --deadline 30m
  blixard transfer list                    show the progress")]
    Fetch {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        /// The node that fetches it. Default: the node that answers the command.
        #[arg(long, value_name = "N", value_parser = values::node_id)]
        node: Option<NodeId>,
        /// Cancel the fetch after this time, as in 90s, 30m or 2h. The time also counts while the node restarts.
        #[arg(long, value_name = "DURATION", value_parser = values::duration)]
        deadline: Option<Duration>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the images on each node: their size, the limit (`cache.max`), the last use of each, and why it stays or
    /// when it is evicted.
    #[command(after_help = "Examples:
  blixard image cache
  blixard image cache --node 3 -o json")]
    Cache {
        /// Show only this node.
        #[arg(long, value_name = "N", value_parser = values::node_id)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the copies of an image, complete or in transfer, with the reason for each.
    #[command(after_help = "Examples:
  blixard image explain debian")]
    Explain {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        #[command(flatten)]
        output: Output,
    },
    /// Pin an image on a node: it is never evicted. If the node has no copy, it fetches one.
    #[command(after_help = "Examples:
  blixard image pin debian --node 3")]
    Pin(OnNode),
    /// Unpin an image on a node. It is evicted when it is not needed there and space runs out.
    #[command(after_help = "Examples:
  blixard image unpin debian --node 3")]
    Unpin(OnNode),
    /// Verify copies of an image: read them and compare the hashes. Damaged parts are fetched again from other nodes.
    #[command(after_help = "Examples:
  blixard image verify debian                 verify every copy
  blixard image verify debian --node 3

The exit code is 13 while a copy is damaged and no other node has the content.")]
    Verify {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        /// Verify only the copy on this node.
        #[arg(long, value_name = "N", value_parser = values::node_id)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete content that no image uses from a node at once, and print the freed size. Nodes also do this themselves,
    /// soon after an image is deleted or evicted.
    #[command(after_help = "Examples:
  blixard image gc
  blixard image gc --node 3")]
    Gc {
        /// The node. Default: the node that answers the command.
        #[arg(long, value_name = "N", value_parser = values::node_id)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete an image. Fails while a vm uses it.
    #[command(after_help = "Examples:
  blixard image delete debian")]
    Delete {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        #[command(flatten)]
        output: Output,
    },
    /// Write a part of an image to a file.
    #[command(after_help = "Examples:
  blixard image export debian -o debian.qcow2
  blixard image export tiny --part kernel -o vmlinuz
  blixard image export debian -o - | gzip > debian.gz")]
    Export {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        /// Select the part. Required for an image with several parts.
        #[arg(long, value_enum)]
        part: Option<PartName>,
        /// The file to write, or - for standard output.
        #[arg(short = 'o', long = "output", value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Arguments that name an image and a node.
#[derive(Debug, Args)]
pub(super) struct OnNode {
    /// The name of the image.
    #[arg(value_name = "NAME")]
    name: ImageName,
    /// The node. Default: the node that answers the command.
    #[arg(long, value_name = "N", value_parser = values::node_id)]
    node: Option<NodeId>,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard image import`.
#[derive(Debug, Args)]
pub(super) struct Import {
    /// Set the name of the image: lower-case letters, digits, `.`, `_` and `-`.
    #[arg(long, value_name = "NAME")]
    name: ImageName,
    /// A bootable disk: qcow2, raw, VMDK, VDI, VHD or VHDX, also compressed or in an archive such as OVA. Or - for a
    /// qcow2 or raw disk on standard input.
    #[arg(value_name = "DISKFILE", required_unless_present = "kernel", conflicts_with = "kernel")]
    disk: Option<PathBuf>,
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

/// Part of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum PartName {
    /// The disk of a disk image.
    Disk,
    /// The kernel.
    Kernel,
    /// The initial ramdisk.
    Initrd,
    /// The root disk of a kernel image.
    Root,
}

impl PartName {
    fn word(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Kernel => "kernel",
            Self::Initrd => "initrd",
            Self::Root => "root",
        }
    }
}

/// Runs `blixard image`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Import(import) => import_image(node, import).await,
        Verb::List { output } => {
            let names = |images: &Vec<ImageView>| images.iter().map(|image| image.name.clone()).collect();
            node.ask(async |client| output.show(&client.images().await?, |images| images_text(images), names)).await
        }
        Verb::Show { name, output } => {
            node.ask(async |client| output.show(&client.image(&name).await?, image_text, name_of)).await
        }
        Verb::Fetch { name, node: target, deadline, output } => {
            node.ask(async |client| {
                let target = client.fetch_image(&name, target, deadline).await?;
                let answer = serde_json::json!({ "image": name, "node": target });
                let text =
                    format!("node {target} fetches image {name}, unless it has a copy; see `blixard transfer list`\n");
                output.show(&answer, |_| text, |_| vec![name.clone()])
            })
            .await
        }
        Verb::Cache { node: shown, output } => node.ask(async |client| cache::show(client, shown, output).await).await,
        Verb::Explain { name, output } => node.ask(async |client| explain::show(client, &name, output).await).await,
        Verb::Pin(OnNode { name, node: target, output }) => {
            node.ask(async |client| cache::pin(client, &name, target, true, output).await).await
        }
        Verb::Unpin(OnNode { name, node: target, output }) => {
            node.ask(async |client| cache::pin(client, &name, target, false, output).await).await
        }
        Verb::Verify { name, node: target, output } => {
            node.ask(async |client| cache::verify(client, &name, target, output).await).await
        }
        Verb::Gc { node: target, output } => {
            node.ask(async |client| cache::collect(client, target, output).await).await
        }
        Verb::Delete { name, output } => {
            node.ask(async |client| {
                client.delete_image(&name).await?;
                let answer = serde_json::json!({ "deleted": name });
                output.show(&answer, |_| format!("image {name} is deleted\n"), |_| vec![name.clone()])
            })
            .await
        }
        Verb::Export { name, part, file, confirmation } => {
            if !files::is_stdio(&file) && file.is_file() {
                confirmation.ask(&format!("{} exists. Replace it?", file.display())).await?;
            }
            node.ask(async |client| export(client, &name, part, &file).await).await
        }
    }
}

async fn import_image(node: NodeAddress, import: Import) -> anyhow::Result<()> {
    let Import { name, disk, kernel, initrd, root, cmdline, base, output } = import;
    let paths = [&disk, &kernel, &initrd, &root].into_iter().flatten();
    if paths.filter(|path| files::is_stdio(path)).count() > 1 {
        bail!(Failure::usage("only one of the files can be standard input"));
    }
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
        output.show(&Imported { image, compared }, imported_text, |imported| name_of(&imported.image))
    })
    .await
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

async fn export(client: &Client, name: &ImageName, part: Option<PartName>, file: &Path) -> anyhow::Result<()> {
    let image = client.image(name).await?;
    let parts = parts(&image.manifest);
    let words = || output::list(parts.iter().map(|(part, _)| part.word()));
    let (part, content) = match (part, parts.as_slice()) {
        (None, [only]) => *only,
        (None, _) => {
            bail!(Failure::usage(format!("image {name} has several parts: choose one with --part ({})", words())))
        }
        (Some(part), parts) => match parts.iter().find(|(known, _)| *known == part) {
            Some(found) => *found,
            None => {
                let message = format!("image {name} has no part {}: it has {}", part.word(), words());
                bail!(Failure::new(Exit::NotFound, message));
            }
        },
    };
    let sink = Sink::open(file).await?;
    let stream = Box::pin(client.export_image(name, part.word()).await?);
    let bar = ByteBar::start(&format!("{name} {}", part.word()), Some(content.bytes));
    let written = sink.write_all(stream, content.bytes, &bar).await;
    bar.remove();
    written.with_context(|| format!("export the {} of image {name}", part.word()))
}

/// Returns the parts of an image, in the order in which all output lists them.
fn parts(manifest: &Manifest) -> Vec<(PartName, Part)> {
    match manifest {
        Manifest::Disk(disk) => vec![(PartName::Disk, disk.part)],
        Manifest::Kernel { kernel, initrd, root, .. } => {
            let initrd = initrd.map(|initrd| (PartName::Initrd, initrd));
            let root = root.map(|root| (PartName::Root, root.part));
            [Some((PartName::Kernel, *kernel)), initrd, root].into_iter().flatten().collect()
        }
    }
}

fn name_of(image: &ImageView) -> Vec<ImageName> {
    vec![image.name.clone()]
}

pub(super) fn kind_word(kind: ImageKind) -> &'static str {
    match kind {
        ImageKind::Disk => "disk",
        ImageKind::Kernel => "kernel",
    }
}

/// Returns the nodes that store an image, and marks those that are unreachable.
fn holders(image: &ImageView) -> Vec<String> {
    let marked = |node: &NodeId| match image.unreachable.contains(node) {
        true => format!("{node} (unreachable)"),
        false => node.to_string(),
    };
    image.holders.iter().map(marked).collect()
}

fn images_text(images: &[ImageView]) -> String {
    let mut table = Table::new(&["NAME", "KIND", "SIZE", "ID", "HELD BY", "FETCHED BY", "USED BY", "AGE"]);
    for image in images {
        let used = match image.used_by.len() {
            0 => "-".to_owned(),
            1 => "1 vm".to_owned(),
            many => format!("{many} vms"),
        };
        table.row([
            &image.name,
            &kind_word(image.kind),
            &output::bytes(image.bytes),
            &image.id.short(),
            &output::list(holders(image)),
            &output::list(&image.wanted),
            &used,
            &output::age(image.added_at),
        ]);
    }
    table.render()
}

fn image_text(image: &ImageView) -> String {
    let nodes = |nodes: &[String]| match nodes {
        [] => "none".to_owned(),
        [node] => format!("node {node}"),
        nodes => format!("nodes {}", output::list(nodes)),
    };
    let wanted: Vec<String> = image.wanted.iter().map(ToString::to_string).collect();
    let mut table = Table::of_pairs();
    table.row([&"name", &image.name]);
    table.row([&"id", &image.id]);
    table.row([&"kind", &kind_word(image.kind)]);
    table.row([&"size", &output::bytes(image.bytes)]);
    for (name, part) in parts(&image.manifest) {
        table.row([&name.word(), &format!("{}, blake3 {}", output::bytes(part.bytes), part.hash)]);
    }
    if let Some(DiskPart { format, virtual_bytes, .. }) = image.manifest.disk() {
        let format = match format {
            DiskFormat::Raw => "raw",
            DiskFormat::Qcow2 => "qcow2",
        };
        table.row([&"guest's disk", &format!("{}, {format}", output::bytes(virtual_bytes))]);
    }
    if let Manifest::Kernel { cmdline, .. } = &image.manifest {
        table.row([&"command line", cmdline]);
    }
    table.row([&"held by", &nodes(&holders(image))]);
    table.row([&"fetched by", &nodes(&wanted)]);
    table.row([&"used by", &output::list(&image.used_by)]);
    if let Some(boot) = &image.boot {
        let ranges = if boot.places == 1 { "1 range".to_owned() } else { format!("{} ranges", boot.places) };
        let end = if boot.is_whole { "" } else { ", recorded in part" };
        table.row([&"read at boot", &format!("{} in {ranges}{end}", output::bytes(boot.bytes))]);
    }
    table.row([&"added", &format!("{} ago", output::age(image.added_at))]);
    table.render()
}
