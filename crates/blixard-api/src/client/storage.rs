//! Requests about volumes and replicas. [`ClientError`] describes the errors of all of them.

use blixard_core::{GroupName, VmName, VolumeName};
use http::Method;

use super::{Client, ClientError};
use crate::views::{FailOver, FailoverView, MountsView, PutVolume, ReplicaView, VolumeView};

pub(super) fn path_of(group: &GroupName) -> String {
    match group.vm() {
        Some(vm) => format!("/v1/vms/{vm}"),
        None => format!("/v1/volumes/{}", group.as_str()),
    }
}

impl Client {
    /// Lists the volumes.
    pub async fn volumes(&self) -> Result<Vec<VolumeView>, ClientError> {
        self.get("/v1/volumes").await
    }

    /// Returns a volume.
    pub async fn volume(&self, name: &VolumeName) -> Result<VolumeView, ClientError> {
        self.get(&format!("/v1/volumes/{name}")).await
    }

    /// Creates or changes a volume. The definition of a VM attaches it.
    pub async fn put_volume(
        &self,
        name: &VolumeName,
        request: &PutVolume,
    ) -> Result<VolumeView, ClientError> {
        self.call(Method::PUT, &format!("/v1/volumes/{name}"), Some(request))
            .await
    }

    /// Creates an image for CD drives and volumes from an uploaded disk, which need not boot.
    pub async fn add_data_image(
        &self,
        request: &crate::AddImage,
    ) -> Result<crate::ImageView, ClientError> {
        self.call(Method::POST, "/v1/images?data=true", Some(request))
            .await
    }

    /// Creates an image for an architecture from an uploaded disk, whatever its boot loader shows.
    pub async fn add_image_for(
        &self,
        request: &crate::AddImage,
        architecture: blixard_core::Architecture,
    ) -> Result<crate::ImageView, ClientError> {
        let path = format!("/v1/images?architecture={architecture}");
        self.call(Method::POST, &path, Some(request)).await
    }

    /// Deletes a volume that no VM has, with its replicas.
    pub async fn delete_volume(&self, name: &VolumeName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/volumes/{name}"), None::<&()>)
            .await
    }

    /// Asks a guest where it has mounted a volume.
    pub async fn mounts(
        &self,
        vm: &VmName,
        volume: &VolumeName,
    ) -> Result<MountsView, ClientError> {
        self.get(&format!("/v1/vms/{vm}/mounts?volume={volume}"))
            .await
    }

    /// Takes a volume that is being detached from its guest, even while it is mounted.
    pub async fn unplug(&self, vm: &VmName, volume: &VolumeName) -> Result<(), ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{vm}/unplug?volume={volume}"),
            None::<&()>,
        )
        .await
    }

    /// Asks the nodes for the replicas of a VM or volume.
    pub async fn replicas(&self, of: &GroupName) -> Result<Vec<ReplicaView>, ClientError> {
        self.get(&format!("{}/replicas", path_of(of))).await
    }

    /// Says what the loss of some nodes would do. Each is a node's number or a zone.
    pub async fn what_if(&self, lose: &[String]) -> Result<crate::WhatIfView, ClientError> {
        self.get(&format!(
            "/v1/cluster/what-if?lose={}",
            super::documents::escaped(&lose.join(","))
        ))
        .await
    }

    /// Lists the copies of a VM whose disks are lost, and begins its recovery if the request is confirmed.
    pub async fn recover_vm(
        &self,
        vm: &blixard_core::VmName,
        request: &crate::RecoverVm,
    ) -> Result<crate::VmRecoveryView, ClientError> {
        let path = format!("/v1/vms/{vm}/recover");
        self.call(Method::POST, &path, Some(request)).await
    }

    /// Continues a VM or volume from one of its replicas.
    pub async fn fail_over(
        &self,
        of: &GroupName,
        request: &FailOver,
    ) -> Result<FailoverView, ClientError> {
        self.call(
            Method::POST,
            &format!("{}/failover", path_of(of)),
            Some(request),
        )
        .await
    }
}
