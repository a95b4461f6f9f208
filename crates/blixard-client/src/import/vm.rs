//! The client's part of the import of a VM: it uploads the disks, and asks for the VM.
//!
//! The import is an operation of the cluster. The cluster creates the VM and its volumes in one command, and removes
//! the images that are no longer needed, also if this client goes away. `released.rs` serves a cluster below feature
//! level 5, which has no such operation.

mod released;

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use blixard_api::{
    AddImage, BeginVmImport, CreateImportedVm, ImageSource, ImageView, PutDefinition, VmView,
    VolumeState,
};
use blixard_core::{
    ErrorCode, ImageName, Manifest, Mebibytes, OperationId, VmName, VolumeDefinition, VolumeName,
};
use blixard_images::ImageError;

use super::{Importer, Purpose, Step, Upload};

/// Interval at which the state of a new volume is checked.
const POLL: Duration = Duration::from_millis(200);

/// Disk of a VM to import.
pub struct VmDisk {
    /// Volume that the disk becomes, or `None` for the VM's own disk.
    pub volume: Option<VolumeName>,
    /// Size of an empty disk.
    pub bytes: Option<u64>,
}

/// A VM that exists. Its node may still fill its volumes.
pub struct ImportedVm {
    /// The VM.
    pub vm: VmView,
    /// Warnings of the node about the definition.
    pub warnings: Vec<String>,
    volumes: Vec<VolumeName>,
    /// Images that this client has to delete, because the cluster has no operation that does.
    leftover_images: Vec<ImageName>,
}

impl Importer {
    /// Creates a VM with its disks, and sets the image in `request`.
    ///
    /// `open` returns the content of the disk with an index, or `None` for an empty disk. It is called just before each
    /// upload, so only one converted disk takes space. `create_alone` creates the VM in a cluster below feature level 5.
    #[doc(hidden)]
    pub async fn import_vm(
        &self,
        request: &mut PutDefinition,
        disks: &[VmDisk],
        open: impl AsyncFn(usize) -> anyhow::Result<Option<Upload>>,
        create_alone: impl AsyncFnOnce(&PutDefinition) -> anyhow::Result<VmView>,
    ) -> anyhow::Result<ImportedVm> {
        let name = request.definition.name.clone();
        self.check_names(&name, disks).await?;

        let operation = match self.client.begin_vm_import(&BeginVmImport::new(name)).await {
            Ok(operation) => operation.id,
            Err(error) if error.needs_upgrade() => {
                let volumes = self.add_disks(None, request, disks, open).await?;
                return released::create(&self.client, request, volumes, create_alone).await;
            }
            Err(error) => return Err(error.into()),
        };

        let created = async {
            let volumes = self
                .add_disks(Some(operation), request, disks, open)
                .await?;
            self.create(operation, request, volumes).await
        };
        let created = created.await;
        if created.is_err() {
            // This only spares the wait for the operation's deadline, so the first error says more.
            let _ = self.client.cancel_operation(operation).await;
        }
        created
    }

    /// Waits until the VM's node has filled each volume. Returns the first volume that takes longer than `limit`.
    #[doc(hidden)]
    pub async fn await_volumes(
        &self,
        imported: &ImportedVm,
        limit: Duration,
    ) -> anyhow::Result<Option<VolumeName>> {
        for name in &imported.volumes {
            let _step = Step::begin(
                &self.downloader,
                &format!("the host is filling volume {name}"),
            );
            let begun = Instant::now();
            while self.client.volume(name).await?.state == VolumeState::Attaching {
                if begun.elapsed() > limit {
                    return Ok(Some(name.clone()));
                }
                tokio::time::sleep(POLL).await;
            }
        }

        for image in &imported.leftover_images {
            if let Err(error) = self.client.delete_image(image).await {
                self.downloader
                    .note(&format!("note: image {image} stays: {error}"));
            }
        }
        Ok(None)
    }

    /// Fails before the uploads if a name is taken.
    async fn check_names(&self, vm: &VmName, disks: &[VmDisk]) -> anyhow::Result<()> {
        let home = self.client.home_project().await?;
        let vm = vm.in_project(&home);
        let vms = self.client.vms(false).await?;
        if vms.iter().any(|existing| existing.name == vm) {
            bail!(name_taken(&format!("VM named {vm}")));
        }

        let volumes = self.client.volumes().await?;
        for planned in disks.iter().filter_map(|disk| disk.volume.as_ref()) {
            let planned = planned.in_project(&home);
            if volumes.iter().any(|existing| existing.name == planned) {
                bail!(name_taken(&format!("volume named {planned}")));
            }
        }
        Ok(())
    }

    /// Makes an image of each disk. Gives the VM the image of its own disk, and returns the volumes for the others.
    async fn add_disks(
        &self,
        operation: Option<OperationId>,
        request: &mut PutDefinition,
        disks: &[VmDisk],
        open: impl AsyncFn(usize) -> anyhow::Result<Option<Upload>>,
    ) -> anyhow::Result<Vec<VolumeDefinition>> {
        let vm = &mut request.definition;
        let mut volumes = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let image = match open(index).await? {
                Some(content) => Some(self.add_disk(operation, &vm.name, disk, content).await?),
                None => None,
            };
            let Some(name) = &disk.volume else {
                vm.image = image.context("the first disk is empty")?.name;
                continue;
            };

            let bytes = match &image {
                Some(image) => image.manifest.disk().map(|part| part.virtual_bytes),
                None => disk.bytes,
            };
            let bytes = bytes.with_context(|| format!("the size of volume {name} is unknown"))?;
            let mut volume =
                VolumeDefinition::new(name.clone(), Mebibytes(bytes.div_ceil(1 << 20)));
            volume.image = image.map(|image| image.name);
            volume.pool = vm.pool.clone();
            volumes.push(volume);
        }
        Ok(volumes)
    }

    /// Returns the image with the content of a disk. Adds the image, unless the cluster has it.
    async fn add_disk(
        &self,
        operation: Option<OperationId>,
        vm: &VmName,
        disk: &VmDisk,
        content: Upload,
    ) -> anyhow::Result<ImageView> {
        let label = content.name().to_owned();
        let hash = self.upload(content).await?;

        let images = self.client.images().await?;
        for image in &images {
            if matches!(image.manifest, Manifest::Disk(known) if known.part.hash == hash) {
                return Ok(image.clone());
            }
        }

        let (wanted_name, purpose) = match &disk.volume {
            Some(volume) => (volume.as_str(), Purpose::Data),
            None => (vm.as_str(), Purpose::Boot),
        };
        let name = if images
            .iter()
            .any(|image| image.name.as_str() == wanted_name)
        {
            format!("{wanted_name:.40}-{:.8}", hash.to_string()).parse()?
        } else {
            wanted_name.parse()?
        };
        let source = ImageSource::Disk { disk: hash };
        let added = match operation {
            Some(operation) => {
                let request = AddImage { name, source };
                let is_data = purpose == Purpose::Data;
                let added = self.client.add_imported_disk(operation, &request, is_data);
                added.await.map_err(anyhow::Error::from)
            }
            None => self.add(&name, source, purpose).await,
        };
        added.with_context(|| format!("import disk {label}"))
    }

    async fn create(
        &self,
        operation: OperationId,
        request: &PutDefinition,
        volumes: Vec<VolumeDefinition>,
    ) -> anyhow::Result<ImportedVm> {
        let request = CreateImportedVm::new(request.clone(), volumes);
        let defined = self.client.create_imported_vm(operation, &request).await?;
        Ok(ImportedVm {
            vm: defined.vm.context("the node's response has no VM")?,
            warnings: defined.warnings,
            volumes: Vec::from_iter(request.volumes.into_iter().map(|volume| volume.name)),
            leftover_images: Vec::new(),
        })
    }
}

fn name_taken(object: &str) -> ImageError {
    ImageError::new(ErrorCode::Conflict, format!("a {object} exists"))
        .next_step("choose another --name")
}
