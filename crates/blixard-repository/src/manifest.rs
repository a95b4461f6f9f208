//! The manifest of a point: what it is, and all that a cluster needs to create its VM again.

use std::collections::BTreeMap;
use std::io;

use blixard_core::{
    Architecture, BackupPolicy, BlobHash, BootMode, ConfigFile, DiskFormat, Image, ImageId,
    Manifest, Part, Point, PointId, PointLogin, PoolName, State, UnixMs, Vm, VmDefinition, VmId,
    VmName, VolumeName,
};
use serde::{Deserialize, Serialize};

/// Format of manifests and of repositories. Readers ignore fields that they do not know.
pub(crate) const FORMAT: u32 = 1;

/// Manifest of a complete point.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PointManifest {
    pub(crate) format: u32,
    /// Summary of the point.
    pub point: Point,
    /// True for a backup that a retention may delete.
    pub is_scheduled: bool,
    /// Name under which the hypervisor has recorded the changes after the point.
    pub mark: PointId,
    /// The VM.
    pub vm: Subject,
    /// Hash of the list of chunks, computed like that of a chunk.
    pub(crate) list_hash: BlobHash,
    /// `None` if this point has listed the storage to check that its chunks exist. Otherwise the time of the earlier
    /// point on whose listing it relies (see `write.rs`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) listed_at: Option<UnixMs>,
}

/// The VM of a point, as it was then.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Subject {
    /// Id of the VM.
    pub id: VmId,
    /// Name of the VM.
    pub name: VmName,
    /// A newer release may have written properties that this one does not know. The disk can still be read then.
    definition: serde_json::Value,
    /// Content of its first-boot files.
    pub files: Vec<ConfigFile>,
    /// Its image.
    pub image: Manifest,
    /// Way in which it boots.
    pub boot_mode: BootMode,
    /// Architecture of its image.
    #[serde(default, skip_serializing_if = "Architecture::is_default")]
    pub architecture: Architecture,
    /// Authority for logins that its guest trusts.
    pub login: Option<PointLogin>,
    /// Backup schedule that the VM inherits from a policy. It is raw JSON for the same reason as `definition`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inherited_backup: Option<serde_json::Value>,
    /// Pools of its volumes by their serial numbers, where they differ from that of its own disk.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub volume_pools: BTreeMap<VolumeName, PoolName>,
}

/// A file of an image.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct ImageFile {
    /// Name in the list of chunks.
    pub name: &'static str,
    /// Hash and length.
    pub part: Part,
}

impl PointManifest {
    /// Creates the manifest of a point whose chunks were just read. The store adds the sizes.
    pub fn new(point: Point, mark: PointId, vm: Subject) -> Self {
        Self {
            format: FORMAT,
            point,
            is_scheduled: false,
            mark,
            vm,
            list_hash: BlobHash([0; 32]),
            listed_at: None,
        }
    }
}

impl Subject {
    /// Describes a VM of the state, without its login. Returns `None` if its image is unknown.
    pub fn of(state: &State, vm: &Vm) -> Option<Self> {
        Self::on_image(state, vm, vm.image())
    }

    /// Does the same for a disk that lies on an earlier or later image of the VM.
    #[doc(hidden)]
    pub fn on_image(state: &State, vm: &Vm, image: ImageId) -> Option<Self> {
        let image = state.images.get(&image)?;
        let mut definition = state.definition(vm).into_owned();
        definition.image = state.name_of_image_in(vm.name.project(), image).clone();
        let mut inherited_backup = None;
        if definition.backup.is_none()
            && let Some(policy) = state.backup_policy(vm)
        {
            inherited_backup = Some(serde_json::to_value(policy).ok()?);
        }

        Some(Self {
            id: vm.id,
            name: vm.name.clone(),
            definition: serde_json::to_value(definition).ok()?,
            files: vm.config_files().to_vec(),
            image: image.manifest.clone(),
            boot_mode: state.boot_mode(vm),
            architecture: state.architecture_of_image(vm.image()),
            login: None,
            volume_pools: state.pools_of_volumes(vm),
            inherited_backup,
        })
    }

    /// Returns the definition of the VM.
    ///
    /// # Errors
    /// When it has a property that this release does not know.
    pub fn definition(&self) -> io::Result<VmDefinition> {
        VmDefinition::deserialize(&self.definition).map_err(|error| {
            io::Error::other(format!(
                "a newer release of Blixard has defined the VM ({error}): run that one"
            ))
        })
    }

    /// Returns the scheduled backups that the VM has, by its definition or by a policy.
    ///
    /// # Errors
    /// When they have a property that this release does not know.
    pub fn backup_policy(&self) -> io::Result<Option<BackupPolicy>> {
        match &self.inherited_backup {
            Some(inherited) => Ok(Some(BackupPolicy::deserialize(inherited)?)),
            None => Ok(self.definition()?.backup),
        }
    }

    /// Returns the files of the VM's image.
    pub fn image_files(&self) -> Vec<ImageFile> {
        image_files(&self.image, self.boot_mode.cdrom)
    }

    /// Returns the file of the image that is below the VM's own disk, with its format.
    pub fn base_file(&self) -> Option<(ImageFile, DiskFormat)> {
        if self.boot_mode.cdrom {
            return None;
        }
        let disk = self.image.disk()?;
        Some((self.image_files().pop()?, disk.format))
    }

    /// Finds an image in the cluster that the VM's project has, and whose content equals that of this point's image.
    #[doc(hidden)]
    pub fn image_in<'a>(&self, state: &'a State) -> Option<&'a Image> {
        state.images.values().find(|image| {
            self.has_image(&image.manifest) && state.teams.has_image(self.name.project(), image.id)
        })
    }

    /// Returns true if `image` has the same content as this point's image. Names and indexes of chunks may differ.
    pub fn has_image(&self, image: &Manifest) -> bool {
        image_files(image, self.boot_mode.cdrom) == self.image_files()
            && cmdline(image) == cmdline(&self.image)
    }
}

fn cmdline(image: &Manifest) -> Option<&str> {
    match image {
        Manifest::Kernel { cmdline, .. } => Some(cmdline),
        Manifest::Disk(_) => None,
    }
}

/// Returns the files of an image, with its disk last. That disk is named `image.*` if the VM's own disk is an overlay
/// on it, and `cdrom.*` if it is a CD-ROM.
fn image_files(image: &Manifest, is_cdrom: bool) -> Vec<ImageFile> {
    let mut files = Vec::new();
    if let Manifest::Kernel { kernel, initrd, .. } = image {
        files.push(ImageFile {
            name: "kernel",
            part: *kernel,
        });
        if let Some(initrd) = initrd {
            files.push(ImageFile {
                name: "initrd",
                part: *initrd,
            });
        }
    }
    if let Some(disk) = image.disk() {
        let name = match (is_cdrom, disk.format) {
            (false, DiskFormat::Raw) => "image.raw",
            (false, DiskFormat::Qcow2) => "image.qcow2",
            (true, DiskFormat::Raw) => "cdrom.raw",
            (true, DiskFormat::Qcow2) => "cdrom.qcow2",
        };
        files.push(ImageFile {
            name,
            part: disk.part,
        });
    }
    files
}
