//! `blixard image import`: adds files of this host, downloads, or the content of a registry as an image.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{
    AddImage, BlobView, Client, ClientError, ComparedView, FaultKind, ImageSource, ImageView,
};
use blixard_core::{Architecture, BlobHash, ImageName, Manifest, VmName};
use blixard_images::registry::Reference;
use blixard_images::{Download, Entry, FILE_ENDINGS, Remote, is_url, without_secrets};
use clap::Args;
use serde::Serialize;

use super::super::disk_export;
use super::download::{self, Host};
use super::{download_part, kind_text, library, name_of, pull};
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::files::{self, Source};
use crate::support::output::{self, Output};
use crate::support::progress::{ByteBar, StatusLine};

/// Arguments of `blixard image import`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Import {
    /// Set the name of the image: lower-case letters, digits, `.`, `_` and `-`. Default: the name of the file.
    #[arg(long, value_name = "NAME")]
    name: Option<ImageName>,
    /// A bootable disk: qcow2, raw, VMDK, VDI, VHD or VHDX, also compressed or in an archive such as OVA; or an ISO.
    /// Give a file, a URL, a name that `blixard image search` lists, or - for a qcow2 or raw disk on standard input.
    /// A name such as docker.io/library/nginx is the image of a container in a registry.
    #[arg(value_name = "DISKFILE", required_unless_present_any = ["kernel", "from_vm"], conflicts_with = "kernel")]
    disk: Option<PathBuf>,
    /// Verify the download with this SHA-256 or SHA-512 hash, or with the list of hashes at this URL.
    #[arg(long, value_name = "HASH|URL", conflicts_with = "kernel")]
    checksum: Option<String>,
    /// Download on this host, and upload the file. Without it, a host downloads if it can.
    #[arg(long, conflicts_with = "kernel")]
    here: bool,
    /// Use this Linux kernel instead of a bootable disk.
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Use this initial ramdisk with the kernel.
    #[arg(
        long,
        value_name = "FILE",
        requires = "kernel",
        conflicts_with = "disk"
    )]
    initrd: Option<PathBuf>,
    /// Use this root disk with the kernel, in any format of DISKFILE.
    #[arg(
        long,
        value_name = "FILE",
        requires = "kernel",
        conflicts_with = "disk"
    )]
    root: Option<PathBuf>,
    /// Pass this command line to the kernel.
    #[arg(
        long,
        value_name = "TEXT",
        requires = "kernel",
        conflicts_with = "disk"
    )]
    cmdline: Option<String>,
    /// Use the present disk of this VM, with the kernel of its image if that has one.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["disk", "kernel", "checksum", "initrd", "root", "cmdline"])]
    from_vm: Option<VmName>,
    /// Import a disk or CD that need not boot, for `blixard volume create --image` or `blixard vm cd insert`.
    #[arg(long, conflicts_with = "kernel")]
    data: bool,
    /// Set the architecture of the disk: amd64 or arm64. Default: that of its boot loader. For a container, or a name that
    /// `blixard image search` lists: arm64 if all hosts have that, otherwise amd64.
    #[arg(long, alias = "arch", value_name = "NAME", conflicts_with_all = ["kernel", "from_vm", "data"])]
    architecture: Option<Architecture>,
    /// Compare with this image: print how much of the new image a host would fetch that already has this one.
    #[arg(long, value_name = "NAME")]
    base: Option<ImageName>,
    #[command(flatten)]
    output: Output,
}

/// What an image is imported for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Purpose {
    /// A disk whose boot loader shows its architecture.
    Boot,
    BootOn(Architecture),
    /// Content of a volume or a CD drive.
    Data,
}

impl Purpose {
    /// Adds an image whose files are uploaded.
    pub(in crate::commands) async fn add(
        self,
        client: &Client,
        request: &AddImage,
    ) -> Result<ImageView, ClientError> {
        match self {
            Self::Boot => client.add_image(request).await,
            Self::BootOn(architecture) => client.add_image_for(request, architecture).await,
            Self::Data => client.add_data_image(request).await,
        }
    }

    /// Adds the architecture of a disk that boots, if one is known.
    fn on(self, architecture: Option<Architecture>) -> Self {
        match (self, architecture) {
            (Self::Boot, Some(architecture)) => Self::BootOn(architecture),
            _ => self,
        }
    }
}

impl Import {
    fn purpose(&self) -> Purpose {
        if self.data {
            Purpose::Data
        } else {
            Purpose::Boot.on(self.architecture)
        }
    }

    fn host(&self) -> Host {
        if self.here { Host::Own } else { Host::Node }
    }
}

/// New image, and the part of its content that is new.
#[derive(Debug, Serialize)]
struct Imported {
    #[serde(flatten)]
    image: ImageView,
    /// `None` if the image has no disk to compare.
    compared: Option<ComparedView>,
}

pub(super) async fn run(node: NodeAddress, mut import: Import) -> anyhow::Result<()> {
    if let Some(vm) = import.from_vm.clone() {
        return disk_export::until_interrupted(from_vm(&node, &vm, import)).await;
    }
    let paths = [&import.disk, &import.kernel, &import.initrd, &import.root]
        .into_iter()
        .flatten();
    if paths.filter(|path| files::is_stdio(path)).count() > 1 {
        bail!(Failure::usage(
            "only one of the files can be standard input"
        ));
    }

    let given = import
        .disk
        .as_ref()
        .or(import.kernel.as_ref())
        .map(|path| path.to_string_lossy())
        .unwrap_or_default();
    if import.disk.is_some()
        && let Some(reference) = reference_of(&given, import.checksum.as_deref(), Path::new("."))?
    {
        return from_registry(&node, &reference, &import).await;
    }

    let remote = match &import.disk {
        // A folder, such as `debian` in the source of a package, does not hide a name of the library.
        Some(path) if !files::is_stdio(path) && (!path.exists() || path.is_dir()) => {
            let architecture = async || match import.architecture {
                Some(chosen) => Ok(chosen),
                None => node.ask(usual_architecture).await,
            };
            locate(&given, architecture).await?
        }
        _ => None,
    };
    let name = match (&import.name, &remote) {
        (Some(name), _) => name.clone(),
        (None, Some(remote)) if is_url(&given) => name_of_file(&remote.address.file_name())?,
        (None, Some(_)) => given.parse()?,
        (None, None) => name_after(&given)?,
    };

    let Some(remote) = remote else {
        if import.checksum.is_some() {
            bail!(Failure::usage(
                "--checksum is for downloads, and the disk is no URL"
            ));
        }
        return add(&node, name, &import, None).await;
    };
    let remote = remote.with_checksum(import.checksum.as_deref())?;
    import.architecture = import.architecture.or(remote.architecture);
    let host = import.host();

    let on_node = async |client: &Client| {
        // A download takes minutes, so a cluster that cannot be reached and a wrong base are reported before.
        client.cluster_without_digest(true).await?;
        if let Some(base) = &import.base {
            ensure_comparable(&client.image(base).await?)?;
        }
        let is_imported = download::on_node(client, &name, &remote, import.purpose(), host).await?;
        if is_imported {
            show(client, client.image(&name).await?, &import).await?;
        }
        Ok(is_imported)
    };
    if node.ask(on_node).await? {
        return Ok(());
    }
    download::here(&remote, async |download| {
        add(&node, name, &import, Some(download)).await
    })
    .await
}

/// Returns the reference that a source is, unless it is meant as a URL, or as a path that starts in `folder`.
fn reference_of(
    source: &str,
    checksum: Option<&str>,
    folder: &Path,
) -> anyhow::Result<Option<Reference>> {
    let first = source.split('/').next().unwrap_or_default();
    if !Reference::is_meant(source) || folder.join(first).exists() {
        return Ok(None);
    }
    if checksum.is_some() {
        let failure = Failure::usage("a checksum is for downloads, and the image is in a registry");
        bail!(failure.next_step("write its digest after its name, as NAME@sha256:DIGEST"));
    }
    Ok(Some(source.parse()?))
}

async fn from_registry(
    node: &NodeAddress,
    reference: &Reference,
    import: &Import,
) -> anyhow::Result<()> {
    let name = match &import.name {
        Some(name) => name.clone(),
        None => name_of_file(&reference.short_name())?,
    };
    node.ask(async |client| {
        if let Some(base) = &import.base {
            ensure_comparable(&client.image(base).await?)?;
        }
        let image =
            import_reference(client, &name, reference, import.purpose(), import.host()).await?;
        show(client, image, import).await
    })
    .await
}

async fn import_reference(
    client: &Client,
    name: &ImageName,
    reference: &Reference,
    purpose: Purpose,
    host: Host,
) -> anyhow::Result<ImageView> {
    // A pull takes minutes, so a cluster that cannot be reached is reported before.
    let usual = usual_architecture(client).await?;
    let architecture = match purpose {
        Purpose::BootOn(chosen) => chosen,
        Purpose::Boot | Purpose::Data => usual,
    };
    pull::import(client, name, reference, architecture, purpose, host).await
}

/// Exports a VM to temporary files, and imports those.
async fn from_vm(node: &NodeAddress, vm: &VmName, mut import: Import) -> anyhow::Result<()> {
    let name = import
        .name
        .clone()
        .map_or_else(|| vm.as_str().parse(), Ok)?;
    let scratch = files::scratch_folder();
    let folder = tempfile::tempdir_in(&scratch)
        .with_context(|| format!("create a folder in {}", scratch.display()))?;

    node.ask(async |client| {
        // The disk of a project's VM stays in that project.
        let client = &super::client_for(client, vm);
        if client
            .images()
            .await?
            .iter()
            .any(|image| image.name == name)
        {
            bail!(
                Failure::new(Exit::Conflict, format!("an image named {name} exists"))
                    .next_step("choose another --name")
            );
        }
        let vm = client.vm(vm).await?;
        let disk = folder.path().join("disk.qcow2");
        disk_export::export(client, &vm, (None, None), &disk).await?;
        let image = client.image(&vm.image).await?;
        import.architecture = image.architecture.parse().ok();
        let Manifest::Kernel {
            kernel,
            initrd,
            cmdline,
            ..
        } = image.manifest
        else {
            import.disk = Some(disk);
            return Ok(());
        };

        import.root = Some(disk);
        import.cmdline = Some(cmdline);
        for (word, part, path) in [
            ("kernel", Some(kernel), &mut import.kernel),
            ("initrd", initrd, &mut import.initrd),
        ] {
            if let Some(part) = part {
                download_part(
                    client,
                    &vm.image,
                    (word, part),
                    path.insert(folder.path().join(word)),
                )
                .await?;
            }
        }
        Ok(())
    })
    .await?;
    add(node, name, &import, None).await
}

/// Returns the architecture for which a cluster wants the images of the library.
pub(super) async fn usual_architecture(client: &Client) -> anyhow::Result<Architecture> {
    let cluster = client.cluster_without_digest(true).await?;
    Ok(cluster.architecture.parse().unwrap_or_default())
}

/// Returns the download for a URL or for a name of the library, and none for the path of a file.
async fn locate(
    source: &str,
    architecture: impl AsyncFnOnce() -> anyhow::Result<Architecture>,
) -> anyhow::Result<Option<Remote>> {
    if source.contains("://") {
        return Ok(Some(Remote::at(source)?));
    }

    if let Ok(name) = source.parse()
        && let Some(entry) = library().find(&name).await?
    {
        let entry = entry.for_architecture(&name, architecture().await?);
        return library().remote(&name, &entry).await.map(Some);
    }
    if let Err(error) = std::fs::metadata(source) {
        let next_step = "a URL begins with https://; `blixard image search` lists the names that can be downloaded";
        bail!(
            Failure::new(
                Exit::Failure,
                format!("open {}: {error}", without_secrets(source))
            )
            .next_step(next_step)
        );
    }
    Ok(None)
}

/// Uploads the files, adds the image, and prints it. A download takes the place of the disk.
async fn add(
    node: &NodeAddress,
    name: ImageName,
    import: &Import,
    download: Option<&Download>,
) -> anyhow::Result<()> {
    let Import {
        disk,
        kernel,
        initrd,
        root,
        cmdline,
        base,
        ..
    } = import;

    // Opens all files before the first upload, so that a mistyped name is found early.
    let open = async |path: &Option<PathBuf>| match path {
        Some(path) => Source::open(path).await.map(Some),
        None => Ok(None),
    };
    let open_disk = async |path: &Option<PathBuf>| match path {
        Some(path) => Source::open_disk(path, None).await.map(Some),
        None => Ok(None),
    };
    let kernel = open(kernel).await?;
    let initrd = open(initrd).await?;
    let disk = match download {
        Some(download) => Some(Source::open_disk(download.path(), Some(download.name())).await?),
        None => open_disk(disk).await?,
    };
    let root = open_disk(root).await?;

    node.ask(async |client| {
        if let Some(base) = base {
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
                let initrd = send(initrd).await?;
                let root = send(root).await?;
                ImageSource::Kernel {
                    kernel,
                    initrd,
                    root,
                    cmdline: cmdline.clone().unwrap_or_default(),
                }
            }
            (None, None) => bail!(Failure::usage("name a disk or a kernel to import")),
        };

        let line = StatusLine::start();
        line.set(&format!("the node is checking image {name}"));
        let image = import
            .purpose()
            .add(client, &AddImage { name, source })
            .await?;
        drop(line);
        show(client, image, import).await
    })
    .await
}

/// Compares a new image with the others, and prints it.
async fn show(client: &Client, image: ImageView, import: &Import) -> anyhow::Result<()> {
    let Import { base, output, .. } = import;
    let line = StatusLine::start();
    line.set(&format!("the node is comparing image {}", image.name));
    let compared = match ensure_comparable(&image) {
        Ok(()) => match client.compare_images(&image.name, base.as_ref()).await {
            // The key of a project may import, but not compare.
            Err(ClientError::Fault(fault))
                if fault.kind == FaultKind::Forbidden && base.is_none() =>
            {
                None
            }
            compared => Some(
                compared
                    .with_context(|| format!("image {} is imported; compare it", image.name))?,
            ),
        },
        // A failed comparison is reported only if the user asked for one.
        Err(error) if base.is_some() => {
            return Err(error.context(format!("image {} is imported", image.name)));
        }
        Err(_) => None,
    };
    drop(line);

    output.show(&Imported { image, compared }, imported_text, |imported| {
        name_of(&imported.image)
    })
}

/// Downloads the image of a name of the library, and imports it.
pub(in crate::commands) async fn import_entry(
    client: &Client,
    name: &ImageName,
    entry: Entry,
) -> anyhow::Result<Entry> {
    let entry = entry.for_architecture(name, usual_architecture(client).await?);
    let remote = library().remote(name, &entry).await?;
    import_remote(client, name, &remote, Purpose::Boot).await?;
    Ok(entry)
}

/// Checks an origin of [`import_source`] without any download. Only a path that leads nowhere shows in this way.
pub(in crate::commands) fn check_source(
    source: &str,
    checksum: Option<&str>,
    folder: &Path,
) -> anyhow::Result<()> {
    let file = folder.join(source);
    if file.is_file() && checksum.is_some() {
        bail!(Failure::usage(
            "a checksum is for downloads, and the disk is no URL"
        ));
    }
    let is_reference = reference_of(source, checksum, folder)?.is_some();
    // The names of the library are those of images, and have no slash.
    let is_path = !is_reference && !source.contains("://") && source.parse::<ImageName>().is_err();
    if is_path {
        std::fs::File::open(&file).with_context(|| format!("open {}", file.display()))?;
    }
    Ok(())
}

/// Imports a disk from a URL, a registry, a name of the library, or a path that starts in `folder`.
pub(in crate::commands) async fn import_source(
    client: &Client,
    name: &ImageName,
    source: &str,
    checksum: Option<&str>,
    folder: &Path,
    purpose: Purpose,
) -> anyhow::Result<()> {
    if let Some(reference) = reference_of(source, checksum, folder)? {
        return import_reference(client, name, &reference, purpose, Host::Node)
            .await
            .map(drop);
    }
    let file = folder.join(source);
    let remote = if file.is_file() {
        None
    } else {
        locate(source, async || usual_architecture(client).await).await?
    };
    match (remote, checksum) {
        (None, None) => import_file(client, name, &file, purpose).await,
        (None, Some(_)) => bail!(Failure::usage(
            "a checksum is for downloads, and the disk is no URL"
        )),
        (Some(remote), checksum) => {
            import_remote(client, name, &remote.with_checksum(checksum)?, purpose).await
        }
    }
}

async fn import_remote(
    client: &Client,
    name: &ImageName,
    remote: &Remote,
    purpose: Purpose,
) -> anyhow::Result<()> {
    let purpose = purpose.on(remote.architecture);
    if download::on_node(client, name, remote, purpose, Host::Node).await? {
        return Ok(());
    }
    let import = async |download: &Download| {
        add_disk(
            client,
            name,
            Source::open_disk(download.path(), Some(download.name())).await?,
            purpose,
        )
        .await
    };
    download::here(remote, import).await
}

/// Imports a disk. The same content under the same name is no error.
pub(in crate::commands) async fn import_file(
    client: &Client,
    name: &ImageName,
    file: &Path,
    purpose: Purpose,
) -> anyhow::Result<()> {
    add_disk(client, name, Source::open_disk(file, None).await?, purpose).await
}

async fn add_disk(
    client: &Client,
    name: &ImageName,
    source: Source,
    purpose: Purpose,
) -> anyhow::Result<()> {
    let disk = upload(client, source).await?.hash;
    purpose
        .add(
            client,
            &AddImage {
                name: name.clone(),
                source: ImageSource::Disk { disk },
            },
        )
        .await?;
    Ok(())
}

/// Returns the name for an image from this path.
pub(in crate::commands) fn name_after(path: &str) -> anyhow::Result<ImageName> {
    // wget keeps the query of a URL in the name of the file.
    name_of_file(
        path.split(['?', '#'])
            .next()
            .unwrap_or(path)
            .rsplit('/')
            .next()
            .unwrap_or(path),
    )
}

/// Returns the name of a file without the endings of formats.
fn name_of_file(file: &str) -> anyhow::Result<ImageName> {
    let lower_case = file.to_lowercase();
    let mut stem = lower_case.as_str();
    while let Some((rest, _)) = stem
        .rsplit_once('.')
        .filter(|(_, ending)| FILE_ENDINGS.split(' ').any(|known| known == *ending))
    {
        stem = rest;
    }

    let name = stem.replace(
        |c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c),
        "-",
    );
    let unusable = |_| {
        Failure::usage(format!("{file:?} gives no name for the image"))
            .next_step("give one with --name")
    };
    Ok(name.parse().map_err(unusable)?)
}

/// Fails if the image has no disk that can be compared with others.
fn ensure_comparable(image: &ImageView) -> anyhow::Result<()> {
    let name = &image.name;
    match image.manifest.disk() {
        Some(disk) if disk.chunks.is_some() => Ok(()),
        Some(_) => bail!(Failure::usage(format!(
            "the disk of image {name} is too large to compare"
        ))),
        None => bail!(Failure::usage(format!(
            "image {name} has no disk to compare"
        ))),
    }
}

fn imported_text(imported: &Imported) -> String {
    let Imported { image, compared } = imported;
    let kind = kind_text(image);
    let size = output::bytes(image.bytes);
    let mut text = format!(
        "image {} is imported: {kind}, {size}, id {}\n",
        image.name,
        image.id.short()
    );
    if let Some(ComparedView {
        base,
        zero_bytes,
        known_bytes,
        fresh_bytes,
        repeated_bytes,
    }) = compared
    {
        let fresh = output::bytes(*fresh_bytes);
        let known = match base {
            Some(base) => format!(
                "{fresh} are new, and {} are in {base}",
                output::bytes(*known_bytes)
            ),
            None => format!("{fresh} are data"),
        };
        let repeated = output::bytes(*repeated_bytes);
        let zeros = output::bytes(*zero_bytes);
        text +=
            &format!("of its disk, {known}; {repeated} are duplicates, and {zeros} are zeros\n");
    }
    text
}

pub(in crate::commands) async fn upload(
    client: &Client,
    source: Source,
) -> anyhow::Result<BlobView> {
    let name = source.name().to_owned();
    let failure = source.failure();
    let bar = ByteBar::start(&name, source.bytes_total());
    let offered = match source.regular_file() {
        Some(file) => client
            .offer_file(file, |bytes| bar.add(bytes))
            .await
            .transpose(),
        None => None,
    };
    let sent = match offered {
        Some(read) => read,
        None => client.upload(source.into_stream(bar.clone())).await,
    };
    bar.remove();
    match (sent, failure.take()) {
        (_, Some(error)) => Err(error).with_context(|| format!("read {name}")),
        (sent, None) => Ok(sent?),
    }
}
