//! Reads a location of backups from this host, without a cluster.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{BackupFilter, ProgressView};
use blixard_core::{Backup, BackupTarget, PointId};
use blixard_repository::{Pacing, Progress, Repository, Selection};

use super::super::disk_export::{format_of, until_interrupted};
use crate::failure::{Exit, Failure};
use crate::support::progress::NodeBar;

/// Interval at which the bar is updated.
const SHOW_EVERY: std::time::Duration = std::time::Duration::from_millis(100);

/// Runs blocking work on a repository, and shows its progress.
async fn read<T: Send + 'static>(
    target: BackupTarget,
    label: &str,
    work: impl FnOnce(&Repository, &Progress) -> io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let bar = NodeBar::start(label);
    let progress = Progress::new(|| Ok(()));
    let location = target.location.clone();
    let counter = progress.clone();
    let mut working = tokio::task::spawn_blocking(move || {
        let repository = Repository::open_read_only(&target)?;
        repository.pace(Pacing::new(&counter));
        work(&repository, &counter)
    });
    let result = loop {
        match tokio::time::timeout(SHOW_EVERY, &mut working).await {
            Ok(result) => break result?,
            Err(_) => {
                let mut view = ProgressView::default();
                (view.bytes_done, view.bytes_total) = progress.bytes();
                view.delay = progress.delay();
                bar.show(&view);
            }
        }
    };
    result.map_err(|error| {
        let exit = if blixard_repository::is_damage(&error) {
            Exit::Damaged
        } else {
            Exit::Failure
        };
        Failure::new(exit, format!("{location}: {error}")).into()
    })
}

/// Lists backups. With `reads_chunks`, it verifies their content.
pub(super) async fn survey(
    target: BackupTarget,
    filter: &BackupFilter,
    reads_chunks: bool,
) -> anyhow::Result<Vec<Backup>> {
    let mut selection = Selection::default();
    selection.vm = filter.vm.clone();
    selection.backup = filter.backup;
    read(target, "reading", move |repository, progress| {
        let mut backups = Vec::new();
        repository.survey(&selection, reads_chunks, progress, &mut |backup| {
            backups.push(backup);
            Ok(())
        })?;
        Ok(backups)
    })
    .await
}

/// Writes the files of a backup to a new folder, whole or not at all. Returns their paths.
pub(super) async fn extract(
    target: BackupTarget,
    id: PointId,
    folder: &Path,
) -> anyhow::Result<Vec<PathBuf>> {
    if folder.symlink_metadata().is_ok() {
        bail!(
            Failure::usage(format!("{} exists already", folder.display()))
                .next_step("name a new folder")
        );
    }
    let parent = crate::support::replacement::folder_of(folder);
    let temporary = tempfile::tempdir_in(parent)
        .with_context(|| format!("create a folder in {}", parent.display()))?;
    // Only the owner may read the data of a guest.
    std::fs::set_permissions(
        temporary.path(),
        std::os::unix::fs::PermissionsExt::from_mode(0o700),
    )?;

    let into = temporary.path().to_owned();
    let names = until_interrupted(read(target, "extracting", move |repository, progress| {
        write_files(repository, id, &into, progress)
    }))
    .await?;
    std::fs::rename(temporary.path(), folder)
        .with_context(|| format!("create {}", folder.display()))?;
    Ok(names.into_iter().map(|name| folder.join(name)).collect())
}

fn write_files(
    repository: &Repository,
    id: PointId,
    folder: &Path,
    progress: &Progress,
) -> io::Result<Vec<String>> {
    let store = repository
        .find(id)?
        .ok_or_else(|| io::Error::other(format!("backup {id} was deleted")))?
        .store;
    let manifest = store.manifest(id)?;
    let mut names = Vec::new();
    let mut create = |name: &str| {
        names.push(name.to_owned());
        File::create_new(folder.join(name))
    };
    let disk = create("disk0.qcow2")?;

    let mut base = None;
    for file in manifest.vm.image_files() {
        // The image's disk gets no file of its own: it is merged into the VM's disk, unless the VM boots from a CD.
        let under_disk = match manifest.vm.image.disk() {
            Some(disk) if disk.part == file.part && !manifest.vm.boot_mode.cdrom => Some(disk),
            _ => None,
        };
        let mut output = if under_disk.is_some() {
            tempfile::tempfile_in(folder)?
        } else {
            create(file.name)?
        };
        store
            .image_file(&manifest, &file, progress)?
            .try_for_each(|chunk| output.write_all(&chunk?))?;
        match under_disk {
            Some(disk) => {
                base = Some(blixard_disks::raw_image(
                    output,
                    format_of(disk.format),
                    folder,
                )?)
            }
            None => output.sync_all()?,
        }
    }

    let firmware = blixard_disks::flatten(
        base.as_ref(),
        &mut store.pieces(&manifest, &|volume| volume.is_none(), progress)?,
        &disk,
    )?;
    for volume in &manifest.point.volumes {
        let serial = volume.serial.as_str();
        let mut pieces = store.pieces(&manifest, &|wanted| wanted == Some(serial), progress)?;
        blixard_disks::flatten(
            None,
            &mut pieces,
            &create(&format!("volume-{serial}.qcow2"))?,
        )?;
    }

    // This release may be unable to read a definition that a newer release wrote. The disk is then extracted without
    // the definition.
    let definition = match manifest.vm.definition() {
        Ok(definition) => Some(serde_json::to_vec_pretty(&definition)?),
        Err(_) => None,
    };
    let firmware = firmware
        .into_iter()
        .map(|(file, content)| (file.name(), content));
    for (name, content) in firmware.chain(definition.map(|content| ("definition.json", content))) {
        let mut file = create(name)?;
        file.write_all(&content)?;
        file.sync_all()?;
    }
    Ok(names)
}
