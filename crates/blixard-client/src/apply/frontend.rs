//! The steps of an apply that a program with a terminal carries out in its own way: imports of images, and waits.

use std::path::Path;

use anyhow::bail;
use blixard_api::Client;
use blixard_core::{Architecture, ImageName};
use blixard_images::Downloader;
use blixard_images::registry::Reference;

use crate::cluster::ClusterClient;
use crate::error::{Failure, FailureKind};
use crate::import::{Importer, Purpose};
use crate::wait::VmWait;

/// Origin of an image, as a file names it.
#[derive(Debug, Clone, Copy)]
pub struct ImageOrigin<'a> {
    /// A path, a URL, a reference to a registry, or a name of the library of images.
    pub from: &'a str,
    /// Hash of a download, or the URL of a list of hashes.
    pub checksum: Option<&'a str>,
    /// Folder in which a relative path starts.
    pub folder: &'a Path,
}

/// The program that applies a file.
#[allow(
    async_fn_in_trait,
    reason = "no caller sends these futures to another thread"
)]
pub trait Frontend {
    /// Checks that an image can be imported, as far as that shows without a download.
    fn check_image(&self, source: ImageOrigin<'_>) -> anyhow::Result<()>;

    /// Imports an image. `is_data` marks the content of a volume or a CD, which need not boot.
    async fn import_image(
        &self,
        client: &Client,
        name: &ImageName,
        source: ImageOrigin<'_>,
        is_data: bool,
    ) -> anyhow::Result<()>;

    /// Returns the downloader with which a plan asks registries.
    fn downloader(&self) -> Downloader;

    /// Imports an image from a registry.
    async fn pull_image(
        &self,
        client: &Client,
        name: &ImageName,
        reference: &Reference,
        architecture: Architecture,
    ) -> anyhow::Result<()>;

    /// Returns when the user interrupts the program.
    async fn interruption(&self) -> anyhow::Result<()> {
        std::future::pending().await
    }

    /// Waits for a VM.
    async fn wait_for_vm(&self, cluster: &ClusterClient, wait: &VmWait) -> anyhow::Result<()>;
}

/// A program that uses the stable API. Before it applies a file, it imports each image that is not in a registry.
pub(super) struct Unattended;

impl Frontend for Unattended {
    fn check_image(&self, _: ImageOrigin<'_>) -> anyhow::Result<()> {
        let failure = Failure::new(FailureKind::NotFound, "the cluster does not have it");
        bail!(failure.next_step("import it first, or use `blixard apply`"))
    }

    async fn import_image(
        &self,
        _: &Client,
        _: &ImageName,
        source: ImageOrigin<'_>,
        _: bool,
    ) -> anyhow::Result<()> {
        self.check_image(source)
    }

    fn downloader(&self) -> Downloader {
        Downloader::new(|_| {})
    }

    async fn pull_image(
        &self,
        client: &Client,
        name: &ImageName,
        reference: &Reference,
        architecture: Architecture,
    ) -> anyhow::Result<()> {
        Importer::new(client, |_| {})
            .import_reference(name, reference, Purpose::BootOn(architecture))
            .await
            .map(drop)
    }

    async fn wait_for_vm(&self, cluster: &ClusterClient, wait: &VmWait) -> anyhow::Result<()> {
        cluster.run_wait(wait).await.map(drop)
    }
}
