//! Writes the disk of a VM to a qcow2 file of this host. The node sends only what differs from the image.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, ImageView, VmView};
use blixard_core::{DiskFormat, SnapshotName, VmName, VolumeName};
use blixard_disks::{FirmwareFile, FirmwareFiles, Piece};
use blixard_repository::{Progress, stream};
use clap::Args;
use futures::StreamExt;
use tempfile::NamedTempFile;
use tokio::io::AsyncReadExt;
use tokio_util::io::StreamReader;

use super::image::download_part;
use crate::failure::{Exit, Failure};
use crate::support::files;
use crate::support::interrupt;
use crate::support::output::{self, Output};
use crate::support::progress::NodeBar;
use crate::support::replacement::folder_of;

/// Arguments of `blixard vm export-disk`.
#[derive(Debug, Args)]
pub(super) struct ExportDisk {
    /// The name of the VM.
    #[arg(value_name = "NAME")]
    name: VmName,
    /// The qcow2 file to create.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Export this snapshot instead of the present disk.
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<SnapshotName>,
    /// Export this volume of the VM instead of its own disk.
    #[arg(long, value_name = "VOLUME")]
    volume: Option<VolumeName>,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(client: &Client, args: ExportDisk) -> anyhow::Result<()> {
    let ExportDisk {
        name,
        file,
        snapshot,
        volume,
        output,
    } = args;
    if files::is_stdio(&file) {
        let failure = Failure::usage("-: a qcow2 file cannot be written to a pipe");
        bail!(failure.next_step("name a new file"));
    }
    let firmware_paths = FirmwareFile::ALL
        .iter()
        .map(|kind| firmware_path(&file, *kind));
    for path in firmware_paths.chain([file.clone()]).rev() {
        if path.symlink_metadata().is_ok() {
            let failure = Failure::usage(format!("{}: it exists already", path.display()));
            bail!(failure.next_step("name a new file"));
        }
    }

    let vm = client.vm(&name).await?;
    let firmware = until_interrupted(export(
        client,
        &vm,
        (snapshot.as_ref(), volume.as_ref()),
        &file,
    ))
    .await?;

    let mut written = vec![file.clone()];
    for (kind, content) in firmware {
        let path = firmware_path(&file, kind);
        // The state of a TPM has the guest's secrets.
        let created = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path);
        created
            .and_then(|mut file| file.write_all(&content))
            .with_context(|| format!("write {}", path.display()))?;
        written.push(path);
    }
    let names: Vec<String> = written
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    let text = format!("VM {name}: wrote {}\n", output::clean(&names.join(" and ")));
    output.show(
        &serde_json::json!({ "files": names }),
        |_| text,
        |_| names.clone(),
    )
}

/// Returns the path of a firmware file beside an exported disk.
fn firmware_path(disk: &Path, kind: FirmwareFile) -> PathBuf {
    let mut path = disk.as_os_str().to_owned();
    path.push(format!(".{}", kind.name()));
    path.into()
}

/// Ends work at Ctrl-C, so that it removes its temporary files.
pub(super) async fn until_interrupted<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let interrupted = interrupt::listen()?;
    tokio::select! {
        done = work => done,
        () = interrupted => bail!(Failure::new(Exit::Interrupted, "interrupted")),
    }
}

/// Creates the file with a VM's disk or volume, whole or not at all. Returns its firmware files.
pub(super) async fn export(
    client: &Client,
    vm: &VmView,
    (snapshot, volume): (Option<&SnapshotName>, Option<&VolumeName>),
    path: &Path,
) -> anyhow::Result<FirmwareFiles> {
    let folder = folder_of(path);
    let file = NamedTempFile::new_in(folder)
        .with_context(|| format!("create a file in {}", folder.display()))?;
    let mut earlier_image = None;
    if let (Some(name), None) = (snapshot, volume) {
        let mut snapshots = client.points(&vm.name).await?.snapshots.into_iter();
        let found = snapshots.find(|snapshot| snapshot.name == *name);
        earlier_image = found.and_then(|snapshot| snapshot.image);
    }

    // The image comes first, because a running guest's writes take extra space on its node during the export.
    let base = if vm.options.boot_mode.cdrom || volume.is_some() {
        None
    } else {
        let image = earlier_image.as_ref().unwrap_or(&vm.image);
        let reader = &super::image::client_for(client, &vm.name);
        raw_image(reader, &reader.image(image).await?, folder).await?
    };

    let frames = match (snapshot, &earlier_image) {
        (Some(snapshot), Some(image)) => {
            let frames = client.export_snapshot_on(&vm.name, snapshot, image).await?;
            frames.left_stream()
        }
        _ => {
            let frames = client.export_disk(&vm.name, snapshot, volume).await?;
            frames.right_stream()
        }
    };
    let mut frames = StreamReader::new(Box::pin(frames));
    let runtime = tokio::runtime::Handle::current();
    let output = file.as_file().try_clone()?;
    let bar = NodeBar::start("disk");
    let progress = Progress::new(|| Ok(()));
    let write = move || {
        let mut read_exact = |buffer: &mut [u8]| {
            let read = runtime.block_on(frames.read_exact(buffer));
            read.map(drop).map_err(|error| {
                io::Error::other(format!("the connection to the host was lost: {error}"))
            })
        };
        let count = |piece: Piece| {
            progress.count(&piece)?;
            let (bytes_done, bytes_total) = progress.bytes();
            bar.set(bytes_done, bytes_total);
            Ok(piece)
        };
        let mut pieces = std::iter::from_fn(|| stream::decode(&mut read_exact).transpose())
            .map(|piece| piece.and_then(count));
        blixard_disks::flatten(base.as_ref(), &mut pieces, &output)
    };
    let firmware = tokio::task::spawn_blocking(write)
        .await?
        .with_context(|| format!("export the disk of VM {}", vm.name))?;
    file.persist_noclobber(path)
        .with_context(|| format!("create {}", path.display()))?;
    Ok(firmware)
}

/// Downloads the disk of an image, if it has one, to a temporary file with the bytes that a guest reads.
async fn raw_image(
    client: &Client,
    image: &ImageView,
    folder: &Path,
) -> anyhow::Result<Option<File>> {
    let Some(disk) = image.manifest.disk() else {
        return Ok(None);
    };
    let downloads = tempfile::tempdir_in(folder)
        .with_context(|| format!("create a folder in {}", folder.display()))?;
    let part = if image.kind == blixard_core::ImageKind::Disk {
        "disk"
    } else {
        "root"
    };
    let path = downloads.path().join(part);
    download_part(client, &image.name, (part, disk.part), &path).await?;

    let file = File::open(path)?;
    let folder = folder.to_owned();
    drop(downloads);
    let raw = tokio::task::spawn_blocking(move || {
        blixard_disks::raw_image(file, format_of(disk.format), &folder)
    })
    .await?
    .with_context(|| format!("read image {}", image.name))?;
    Ok(Some(raw))
}

pub(super) fn format_of(format: DiskFormat) -> blixard_disks::DiskFormat {
    match format {
        DiskFormat::Raw => blixard_disks::DiskFormat::Raw,
        DiskFormat::Qcow2 => blixard_disks::DiskFormat::Qcow2,
    }
}
