//! Gives guests their CDs, and the limits of their disks.

use anyhow::Context;
use blixard_core::{Hardware, ImageId, Manifest, VmId};
use blixard_hypervisor::{BaseDisk, DiskLimits, GuestError};

use super::Agent;
use super::launch::disk_format;

impl Agent {
    /// Returns the file of an image that is a disk or CD. Fails unless it is complete on this host.
    pub async fn complete_disk(&self, image: ImageId) -> anyhow::Result<BaseDisk> {
        let found = self.inner.raft.read(|state| {
            let image = state.images.get(&image)?;
            Some((image.name.clone(), image.manifest.clone()))
        });
        let Some((name, manifest @ Manifest::Disk(disk))) = found else {
            anyhow::bail!("the image was deleted")
        };
        anyhow::ensure!(
            self.inner.images.is_complete(&manifest).await,
            "the node is still fetching image {name}"
        );
        let path = self
            .inner
            .images
            .path(disk.part.hash)
            .await
            .context("find the image's file")?;
        Ok(BaseDisk {
            path,
            format: disk_format(&disk),
            lazy: None,
        })
    }

    /// Returns the file in each CD drive that a VM lists; `None` for an empty drive. With `implied`, a VM that boots
    /// from a CD image and lists no drives gets one drive with that image.
    pub(super) async fn cds(
        &self,
        vm: VmId,
        implied: bool,
    ) -> anyhow::Result<Vec<Option<BaseDisk>>> {
        let images = self.inner.raft.read(|state| {
            let vm = state.vms.get(&vm)?;
            let drives = &state.definition(vm).hardware.cds;
            if implied && drives.is_empty() && state.boot_mode(vm).cdrom {
                return Some(vec![Some(vm.image())]);
            }
            let listed = drives
                .iter()
                .map(|drive| Some(state.image_in(vm.name.project(), drive.image.as_ref()?)?.id));
            Some(Vec::from_iter(listed))
        });
        let mut cds = Vec::new();
        for image in images.context("the vm no longer exists")? {
            cds.push(match image {
                Some(image) => Some(self.complete_disk(image).await?),
                None => None,
            });
        }
        Ok(cds)
    }

    pub(super) async fn change_cds(&self, vm: VmId) -> Result<(), GuestError> {
        let cds = self.cds(vm, true).await.map_err(std::io::Error::other)?;
        self.blocking(move |driver| driver.change_cds(&vm.to_string(), &cds))
            .await
    }

    pub(super) async fn limit_disks(
        &self,
        vm: VmId,
        hardware: &Hardware,
    ) -> Result<(), GuestError> {
        let mut limits = DiskLimits::default();
        limits.bytes_per_s = hardware.disk_bandwidth.map(|mib| mib.0 << 20);
        limits.operations_per_s = hardware.disk_iops.map(u64::from);
        self.blocking(move |driver| driver.limit_disks(&vm.to_string(), limits))
            .await
    }
}
