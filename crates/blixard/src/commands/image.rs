//! `blixard image`: the images that VMs boot from.

mod cache;
pub(super) mod dashboard;
mod explain;
mod import;
mod importer;
mod library;
mod outdated;
mod pinned;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::{Client, ImageView};
use blixard_core::{DiskFormat, DiskPart, ImageKind, ImageName, Manifest, NodeId, Part};
use clap::{Args, Subcommand, ValueEnum};

use crate::failure::{Exit, Failure};
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::files::{self, Sink};
use crate::support::output::{self, Output, OutputOrFile, Table};
use crate::support::progress::ByteBar;
use crate::support::replacement;
use crate::support::values;
use crate::support::{hosts, listing};
pub(super) use blixard_client::import::{Purpose, check_source, name_after};
pub(super) use importer::{import_entry, import_file, import_source, importer};
pub(super) use library::{downloader, library};
pub(super) use pinned::{ImageArgument, pull};

/// Commands of `blixard image`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Add an image to the cluster: a bootable disk, the image of a container, or a Linux kernel with its files.
    #[command(after_help = "Examples:
  blixard image import debian
  blixard image import https://example.org/disk.qcow2 --checksum https://example.org/SHA256SUMS
  blixard image import docker.io/library/nginx
  blixard image import --name debian debian-12.qcow2
  blixard image import --name debian-2 debian-12.7.qcow2 --base debian
  blixard image import --name golden --from-vm prepared
  zcat disk.raw.gz | blixard image import --name appliance -
  blixard image import --name tiny --kernel vmlinuz --initrd initrd.gz --cmdline \"console=ttyS0\"")]
    Import(import::Import),
    /// List the cloud images of distributions that `blixard image import` and `blixard run` download by name.
    #[command(after_help = "Examples:
  blixard image search
  blixard image search debian")]
    Search {
        /// List only images with this word in their name or description.
        #[arg(value_name = "WORD")]
        word: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// List the containers whose tag has newer content in its registry.
    #[command(after_help = "Examples:
  blixard image outdated")]
    Outdated {
        #[command(flatten)]
        output: Output,
    },
    /// List the images.
    #[command(after_help = "Examples:
  blixard image list
  blixard image list -o yaml")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show an image: its parts, the hosts that store it, and the VMs that use it.
    #[command(after_help = "Examples:
  blixard image show debian")]
    Show {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        #[command(flatten)]
        output: Output,
    },
    /// Fetch an image to a host in advance. The transfer has priority over redundant copies, but not over images that a
    /// VM waits for.
    #[command(after_help = "Examples:
  blixard image fetch debian --host 3
  blixard image fetch debian --host 3 --deadline 30m
  blixard transfer list                    show the progress")]
    Fetch {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        /// The host that fetches it. Default: the host that answers the command.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
        node: Option<NodeId>,
        /// Cancel the fetch after this time, as in 90s, 30m or 2h. The time also counts while the host restarts.
        #[arg(long, value_name = "TIME", value_parser = values::duration)]
        deadline: Option<Duration>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the image cache of each host: its limit (`cache.max`), the size and last use of each image, and why the
    /// image is kept or when it will be evicted.
    #[command(after_help = "Examples:
  blixard image cache
  blixard image cache --host 3 -o json")]
    Cache {
        /// Show only this host.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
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
    /// Pin an image on a host, so that the image is never evicted. If the host has no copy, the host fetches one.
    #[command(after_help = "Examples:
  blixard image pin debian --host 3")]
    Pin(OnNode),
    /// Unpin an image on a host. The image can then be evicted when the host does not need it and space runs out.
    #[command(after_help = "Examples:
  blixard image unpin debian --host 3")]
    Unpin(OnNode),
    /// Verify copies of an image: read them and compare the hashes. Damaged parts are fetched again from other hosts.
    #[command(after_help = "Examples:
  blixard image verify debian                 verify every copy
  blixard image verify debian --host 3

The exit code is 13 while a copy is damaged and no other host has the content.")]
    Verify {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        /// Verify only the copy on this host.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete content that no image uses from a host at once, and print the freed size. Hosts also do this themselves,
    /// soon after an image is deleted or evicted.
    #[command(after_help = "Examples:
  blixard image gc
  blixard image gc --host 3")]
    Gc {
        /// The host. Default: the host that answers the command.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete images that no VM uses.
    #[command(after_help = "Examples:
  blixard image delete debian")]
    Delete {
        /// The names of the images.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<ImageName>,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Write a part of an image to a file.
    #[command(after_help = "Examples:
  blixard image export debian debian.qcow2
  blixard image export tiny --part kernel vmlinuz
  blixard image export debian - | gzip > debian.gz")]
    Export {
        /// The name of the image.
        #[arg(value_name = "NAME")]
        name: ImageName,
        /// Select the part. Required for an image with several parts.
        #[arg(long, value_enum)]
        part: Option<PartName>,
        /// The file to write or replace, or - for standard output.
        #[arg(value_name = "FILE", required_unless_present = "format_or_file")]
        file: Option<PathBuf>,
        #[command(flatten)]
        output: OutputOrFile,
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
    /// The host. Default: the host that answers the command.
    #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
    node: Option<NodeId>,
    #[command(flatten)]
    output: Output,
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
        Verb::Import(import) => import::run(node, import).await,
        Verb::Search { word, output } => library::search(word.as_deref(), output).await,
        Verb::Outdated { output } => {
            node.ask(async |client| outdated::run(client, output).await)
                .await
        }
        Verb::List { output } => {
            let images = node.ask(async |client| Ok(client.images().await?)).await?;
            let images = listing::sorted(images, |image| image.name.as_str());
            output.show(
                &images,
                |images| images_text(images),
                |images| images.iter().map(|image| image.name.clone()).collect(),
            )
        }
        Verb::Show { name, output } => {
            node.ask(async |client| output.show(&client.image(&name).await?, image_text, name_of))
                .await
        }
        Verb::Fetch {
            name,
            node: target,
            deadline,
            output,
        } => {
            node.ask(async |client| {
                let target = client.fetch_image(&name, target, deadline).await?;
                let answer = serde_json::json!({ "image": name, "node": target });
                let text = format!(
                    "{} fetches image {name}, unless it has a copy; \
                     see `blixard transfer list`\n",
                    hosts::mention(target)
                );
                output.show(&answer, |_| text, |_| vec![name.clone()])
            })
            .await
        }
        Verb::Cache {
            node: shown,
            output,
        } => {
            node.ask(async |client| cache::show(client, shown, output).await)
                .await
        }
        Verb::Explain { name, output } => {
            node.ask(async |client| explain::show(client, &name, output).await)
                .await
        }
        Verb::Pin(OnNode {
            name,
            node: target,
            output,
        }) => {
            node.ask(async |client| cache::pin(client, &name, target, true, output).await)
                .await
        }
        Verb::Unpin(OnNode {
            name,
            node: target,
            output,
        }) => {
            node.ask(async |client| cache::pin(client, &name, target, false, output).await)
                .await
        }
        Verb::Verify {
            name,
            node: target,
            output,
        } => {
            node.ask(async |client| cache::verify(client, &name, target, output).await)
                .await
        }
        Verb::Gc {
            node: target,
            output,
        } => {
            node.ask(async |client| cache::collect(client, target, output).await)
                .await
        }
        Verb::Delete {
            names,
            confirmation,
            output,
        } => {
            node.ask(async |client| {
                listing::for_each(&names, async |name| {
                    delete(client, name, confirmation, output).await
                })
                .await
            })
            .await
        }
        Verb::Export {
            name,
            part,
            file,
            output,
            confirmation,
        } => {
            let (file, output) = output.with(file)?;
            let file = file.context("name the file to write")?;
            let target = if files::is_stdio(&file) {
                file.clone()
            } else {
                replacement::named_file(&file, confirmation).await?
            };
            let bytes = node
                .ask(async |client| export(client, &name, part, &target).await)
                .await?;
            output.show_written(&file, bytes)
        }
    }
}

async fn delete(
    client: &Client,
    name: &ImageName,
    confirmation: Confirmation,
    output: Output,
) -> anyhow::Result<()> {
    let question = format!(
        "This erases image {name} on all hosts. A VM in the trash needs its image. Delete?"
    );
    confirmation.ask(&question).await?;
    client.delete_image(name).await?;
    let answer = serde_json::json!({ "deleted": name });
    output.show(
        &answer,
        |_| format!("image {name} is deleted\n"),
        |_| vec![name],
    )
}

/// Writes a part of an image to a file, and returns its size.
async fn export(
    client: &Client,
    name: &ImageName,
    part: Option<PartName>,
    file: &Path,
) -> anyhow::Result<u64> {
    let image = client.image(name).await?;
    let parts = parts(&image.manifest);
    let part_words = output::list(parts.iter().map(|(part, _)| part.word()));
    let (part, content) = match (part, parts.as_slice()) {
        (None, [only]) => *only,
        (None, _) => {
            bail!(Failure::usage(format!(
                "image {name} has several parts: choose one with --part ({part_words})"
            )))
        }
        (Some(part), parts) => match parts.iter().find(|(known, _)| *known == part) {
            Some(found) => *found,
            None => {
                let message = format!(
                    "image {name} has no part {}: it has {part_words}",
                    part.word()
                );
                bail!(Failure::new(Exit::NotFound, message));
            }
        },
    };
    download_part(client, name, (part.word(), content), file).await?;
    Ok(content.bytes)
}

/// Returns a client that finds and imports images in the project of a VM. An admin's import without a project would
/// give the image to all projects.
pub(super) fn client_for(client: &Client, vm: &blixard_core::VmName) -> Client {
    let project = vm.project_name();
    if project.is_default() {
        return client.clone();
    }
    client.clone().in_project(Some(&project))
}

/// Writes a part of an image to a file. `word` is the name of the part in the API, such as `disk` or `kernel`.
pub(super) async fn download_part(
    client: &Client,
    name: &ImageName,
    (word, part): (&str, Part),
    file: &Path,
) -> anyhow::Result<()> {
    let sink = Sink::open(file)?;
    let stream = Box::pin(client.export_image(name, word).await?);
    let bar = ByteBar::start(&format!("{name} {word}"), Some(part.bytes));
    let written = sink.write_all(stream, part.bytes, &bar).await;
    bar.remove();
    written.with_context(|| format!("export the {word} of image {name}"))
}

/// Returns the parts of an image, in the order in which all output lists them.
fn parts(manifest: &Manifest) -> Vec<(PartName, Part)> {
    match manifest {
        Manifest::Disk(disk) => vec![(PartName::Disk, disk.part)],
        Manifest::Kernel {
            kernel,
            initrd,
            root,
            ..
        } => {
            let mut parts = vec![(PartName::Kernel, *kernel)];
            if let Some(initrd) = initrd {
                parts.push((PartName::Initrd, *initrd));
            }
            if let Some(root) = root {
                parts.push((PartName::Root, root.part));
            }
            parts
        }
    }
}

fn name_of(image: &ImageView) -> Vec<ImageName> {
    vec![image.name.clone()]
}

/// Names the kind of an image, and its architecture unless that is the default.
fn kind_text(image: &ImageView) -> String {
    with_architecture(kind_word(image.kind), &image.architecture)
}

/// Appends an architecture to a text, unless it is the default.
pub(super) fn with_architecture(text: &str, architecture: &str) -> String {
    if architecture == blixard_core::Architecture::default().to_string() {
        text.to_owned()
    } else {
        format!("{text} for {}", output::clean(architecture))
    }
}

pub(super) fn kind_word(kind: ImageKind) -> &'static str {
    match kind {
        ImageKind::Disk => "disk",
        ImageKind::Kernel => "kernel",
    }
}

/// Returns the nodes that store an image, and marks those that are unreachable.
fn holders(image: &ImageView) -> Vec<String> {
    let mut names = Vec::new();
    for node in &image.holders {
        let name = hosts::name(*node);
        if image.unreachable.contains(node) {
            names.push(format!("{name} (unreachable)"));
        } else {
            names.push(name);
        }
    }
    names
}

fn images_text(images: &[ImageView]) -> String {
    let mut table = Table::new(&[
        "NAME",
        "KIND",
        "SIZE",
        "ID",
        "HELD BY",
        "FETCHED BY",
        "USED BY",
        "AGE",
    ]);
    for image in images {
        let used = match image.used_by.len() {
            0 => "-".to_owned(),
            1 => "1 VM".to_owned(),
            many => format!("{many} VMs"),
        };
        table.row([
            &image.name,
            &kind_text(image),
            &output::bytes(image.bytes),
            &image.id.short(),
            &output::list(holders(image)),
            &hosts::names(&image.wanted),
            &used,
            &output::age(image.added_at),
        ]);
    }
    table.render()
}

fn list_or_none(names: &[String]) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    output::list(names)
}

fn image_text(image: &ImageView) -> String {
    let wanted: Vec<String> = image.wanted.iter().copied().map(hosts::name).collect();
    let mut table = Table::of_pairs();
    table.row([&"name", &image.name]);
    table.row([&"id", &image.id]);
    table.row([&"kind", &kind_word(image.kind)]);
    table.row([&"architecture", &image.architecture]);
    table.row([&"size", &output::bytes(image.bytes)]);
    for (name, part) in parts(&image.manifest) {
        table.row([
            &name.word(),
            &format!("{}, blake3 {}", output::bytes(part.bytes), part.hash),
        ]);
    }
    if let Some(DiskPart {
        format,
        virtual_bytes,
        ..
    }) = image.manifest.disk()
    {
        let format = match format {
            DiskFormat::Raw => "raw",
            DiskFormat::Qcow2 => "qcow2",
        };
        table.row([
            &"guest's disk",
            &format!("{}, {format}", output::bytes(virtual_bytes)),
        ]);
    }
    if let Manifest::Kernel { cmdline, .. } = &image.manifest {
        table.row([&"command line", cmdline]);
    }
    table.row([&"held by", &list_or_none(&holders(image))]);
    table.row([&"fetched by", &list_or_none(&wanted)]);
    table.row([&"used by", &output::list(&image.used_by)]);
    if let Some(boot) = &image.boot {
        let ranges = if boot.places == 1 {
            "1 range".to_owned()
        } else {
            format!("{} ranges", boot.places)
        };
        let end = if boot.is_whole {
            ""
        } else {
            ", recorded in part"
        };
        table.row([
            &"read at boot",
            &format!("{} in {ranges}{end}", output::bytes(boot.bytes)),
        ]);
    }
    table.row([&"added", &format!("{} ago", output::age(image.added_at))]);
    table.render()
}
