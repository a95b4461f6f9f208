//! `blixard image import`: adds files of this host, downloads, or the content of a registry as an image.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{
    Client, ClientError, ComparedView, ErrorCode, FaultKind, ImageSource, ImageView,
};
use blixard_client::import::{
    Importer, Purpose, Upload, locate, name_after, name_of_file, reference_of, usual_architecture,
};
use blixard_core::{Architecture, BlobHash, ImageName, Manifest, VmName};
use blixard_images::is_url;
use blixard_images::registry::Reference;
use clap::Args;
use serde::Serialize;

use super::super::disk_export;
use super::importer::{importer, open, open_disk, with_exit_code};
use super::{download_part, kind_text, library, name_of};
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::files;
use crate::support::output::{self, Output};
use crate::support::progress::StatusLine;

/// Arguments of `blixard image import`.
#[derive(Debug, Args)]
pub(in crate::commands) struct Import {
    /// Set the name of the image: lower-case letters, digits, `.`, `_` and `-`. Default: the name of the file.
    #[arg(long, value_name = "NAME")]
    name: Option<ImageName>,
    /// A bootable disk: qcow2, raw, VMDK, VDI, VHD or VHDX, also compressed or in an archive such as OVA; or an ISO.
    /// Give a file, a URL, a name that `blixard image search` lists, or - for a qcow2 or raw disk on standard input.
    /// A name such as docker.io/library/nginx is the image of a container in a registry. An archive of `docker save`,
    /// or an OCI layout, is a container too.
    #[arg(value_name = "DISKFILE", required_unless_present_any = ["kernel", "from_vm"], conflicts_with = "kernel")]
    disk: Option<PathBuf>,
    /// Verify the download with this SHA-256 or SHA-512 hash, or with the list of hashes at this URL.
    #[arg(long, value_name = "HASH|URL", conflicts_with = "kernel")]
    checksum: Option<String>,
    /// Download the file here, and upload it. By default, a host of the cluster downloads it if it can.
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
    /// Use the current disk of this VM, and the kernel of the VM's image if the image has one.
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

impl Import {
    fn purpose(&self) -> Purpose {
        if self.data {
            Purpose::Data
        } else {
            Purpose::Boot.on(self.architecture)
        }
    }

    /// Runs an import, and prints its image. An import takes minutes, so `--base` is checked first.
    async fn run_with(
        &self,
        client: &Client,
        import: impl AsyncFnOnce(&Importer) -> anyhow::Result<ImageView>,
    ) -> anyhow::Result<()> {
        if let Some(base) = &self.base {
            ensure_comparable(&client.image(base).await?)?;
        }
        let importer = importer(client).download_here(self.here);
        let image = import(&importer).await.map_err(with_exit_code)?;
        show(client, image, self).await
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

pub(super) async fn run(node: NodeAddress, import: Import) -> anyhow::Result<()> {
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

    if let Some(path) = &import.disk
        && import.checksum.is_none()
        && blixard_containers::is_saved_container(path)
    {
        return from_saved(&node, path, &import).await;
    }

    let remote = match &import.disk {
        // A folder, such as `debian` in the source of a package, does not hide a name of the library.
        Some(path) if !files::is_stdio(path) && (!path.exists() || path.is_dir()) => {
            let architecture = async {
                match import.architecture {
                    Some(chosen) => Ok(chosen),
                    None => node.ask(usual_architecture).await,
                }
            };
            locate(&library(), &given, architecture).await?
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
        return from_files(&node, &name, &import, None).await;
    };
    let remote = remote.with_checksum(import.checksum.as_deref())?;
    node.ask(async |client| {
        // A download takes minutes, so check first that the cluster can be reached.
        client.cluster_without_digest(true).await?;
        let download = async |importer: &Importer| {
            importer
                .import_remote(&name, remote, import.purpose())
                .await
        };
        import.run_with(client, download).await
    })
    .await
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
    let pull = async |importer: &Importer| {
        importer
            .import_reference(&name, reference, import.purpose())
            .await
    };
    node.ask(async |client| import.run_with(client, pull).await)
        .await
}

async fn from_saved(node: &NodeAddress, path: &Path, import: &Import) -> anyhow::Result<()> {
    let name = match &import.name {
        Some(name) => name.clone(),
        None => name_after(&path.to_string_lossy())?,
    };
    let convert =
        async |importer: &Importer| importer.import_saved(&name, path, import.purpose()).await;
    node.ask(async |client| import.run_with(client, convert).await)
        .await
}

/// Exports a VM to temporary files, and imports those.
async fn from_vm(node: &NodeAddress, vm: &VmName, mut import: Import) -> anyhow::Result<()> {
    let name = match &import.name {
        Some(name) => name.clone(),
        None => vm.as_str().parse()?,
    };
    let scratch = files::scratch_folder();
    let folder = tempfile::tempdir_in(&scratch)
        .with_context(|| format!("create a folder in {}", scratch.display()))?;

    node.ask(async |client| {
        let client = &super::client_for(client, vm);
        // An export can take long, so the name is checked before it.
        check_name_is_free(client, &name).await?;
        export_vm(client, vm, folder.path(), &mut import).await
    })
    .await?;
    from_files(node, &name, &import, Some(vm)).await
}

async fn check_name_is_free(client: &Client, name: &ImageName) -> anyhow::Result<()> {
    let images = client.images().await?;
    if images.iter().any(|image| image.name == *name) {
        let failure = Failure::new(Exit::Conflict, format!("an image named {name} exists"));
        bail!(
            failure
                .code(ErrorCode::NameTaken)
                .next_step("choose another --name")
        );
    }
    Ok(())
}

/// Writes the files from which a VM boots into `folder`, and names them in `import` as its flags would.
async fn export_vm(
    client: &Client,
    vm: &VmName,
    folder: &Path,
    import: &mut Import,
) -> anyhow::Result<()> {
    let vm = client.vm(vm).await?;
    let disk = folder.join("disk.qcow2");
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

    // The disk of such a VM does not boot by itself, so the new image needs the kernel of the old image.
    import.root = Some(disk);
    import.cmdline = Some(cmdline);
    let kernel_file = folder.join("kernel");
    download_part(client, &vm.image, ("kernel", kernel), &kernel_file).await?;
    import.kernel = Some(kernel_file);
    if let Some(initrd) = initrd {
        let initrd_file = folder.join("initrd");
        download_part(client, &vm.image, ("initrd", initrd), &initrd_file).await?;
        import.initrd = Some(initrd_file);
    }
    Ok(())
}

/// Open files of an image.
enum Files {
    Disk(Upload),
    Kernel {
        kernel: Upload,
        initrd: Option<Upload>,
        root: Option<Upload>,
        cmdline: String,
    },
}

impl Files {
    async fn open(import: &Import) -> anyhow::Result<Self> {
        if let Some(disk) = &import.disk {
            return Ok(Self::Disk(open_disk(disk).await?));
        }
        let Some(kernel) = &import.kernel else {
            bail!(Failure::usage("name a disk or a kernel to import"));
        };
        Ok(Self::Kernel {
            kernel: open(kernel).await?,
            initrd: match &import.initrd {
                Some(path) => Some(open(path).await?),
                None => None,
            },
            root: match &import.root {
                Some(path) => Some(open_disk(path).await?),
                None => None,
            },
            cmdline: import.cmdline.clone().unwrap_or_default(),
        })
    }

    async fn upload(self, importer: &Importer) -> anyhow::Result<ImageSource> {
        Ok(match self {
            Self::Disk(disk) => ImageSource::Disk {
                disk: importer.upload(disk).await?,
            },
            Self::Kernel {
                kernel,
                initrd,
                root,
                cmdline,
            } => ImageSource::Kernel {
                kernel: importer.upload(kernel).await?,
                initrd: upload_optional(importer, initrd).await?,
                root: upload_optional(importer, root).await?,
                cmdline,
            },
        })
    }
}

async fn upload_optional(
    importer: &Importer,
    file: Option<Upload>,
) -> anyhow::Result<Option<BlobHash>> {
    match file {
        Some(file) => importer.upload(file).await.map(Some),
        None => Ok(None),
    }
}

/// Uploads files of this host, adds the image, and prints it.
async fn from_files(
    node: &NodeAddress,
    name: &ImageName,
    import: &Import,
    source_vm: Option<&VmName>,
) -> anyhow::Result<()> {
    // All files are opened before the first upload, so that a mistyped name is found early.
    let files = Files::open(import).await?;
    let add = async |importer: &Importer| {
        let source = files.upload(importer).await?;
        importer.add(name, source, import.purpose()).await
    };
    node.ask(async |client| {
        // The disk of a project's VM stays in that project.
        let client = match source_vm {
            Some(vm) => super::client_for(client, vm),
            None => client.clone(),
        };
        import.run_with(&client, add).await
    })
    .await
}

/// Compares a new image with the others, and prints it.
async fn show(client: &Client, image: ImageView, import: &Import) -> anyhow::Result<()> {
    let Import { base, output, .. } = import;
    let line = StatusLine::start();
    line.set(&format!("the host is comparing image {}", image.name));
    let compared = match ensure_comparable(&image) {
        Ok(()) => match client.compare_images(&image.name, base.as_ref()).await {
            // A client whose role is limited to a project may import images, but not compare them.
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
        // An image that cannot be compared is an error only if the user has named a base.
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
