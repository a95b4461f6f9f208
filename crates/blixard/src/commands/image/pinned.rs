//! The image of a VM as a user names it: an image of the cluster, or a reference to a container image in a registry. A
//! reference is pinned to the content that it has now.

use std::str::FromStr;

use blixard_api::Client;
use blixard_client::import::{Purpose, name_after, usual_architecture};
use blixard_containers::Settings;
use blixard_core::{Architecture, ImageName, Manifest};
use blixard_images::container;
use blixard_images::registry::{self, Reference};

use super::importer::{importer, with_exit_code};
use super::library::downloader;

/// Maximum number of characters that an image's name takes from the reference. The rest of the name is for the digits
/// of the container's id.
const STEM_CHARS_MAX: usize = 50;
/// Number of hexadecimal digits of the container's id in an image's name.
const DIGITS: usize = 12;

#[derive(Debug, Clone)]
pub(in crate::commands) enum ImageArgument {
    Name(ImageName),
    Reference(Reference),
}

impl FromStr for ImageArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if Reference::is_meant(text) {
            let reference = text.parse::<Reference>();
            return reference
                .map(Self::Reference)
                .map_err(|error| error.to_string());
        }
        let hint = match text.contains([':', '/']) {
            true => {
                "; the image of a container begins with its registry, as in docker.io/library/postgres:17"
            }
            false => "",
        };
        let name = text.parse::<ImageName>();
        name.map(Self::Name)
            .map_err(|error| format!("{error}{hint}"))
    }
}

impl ImageArgument {
    /// Returns the name or, for a reference, the name that `blixard image import` gives it.
    pub(in crate::commands) fn short_name(&self) -> anyhow::Result<ImageName> {
        match self {
            Self::Name(name) => Ok(name.clone()),
            Self::Reference(reference) => {
                let name = reference.short_name();
                name_after(&name[..name.floor_char_boundary(STEM_CHARS_MAX)])
            }
        }
    }

    /// Returns the name of the image in the cluster. Imports the present content of a reference, unless the cluster has
    /// that content. The default architecture is that of the hosts.
    pub(in crate::commands) async fn provide(
        &self,
        client: &Client,
        architecture: Option<Architecture>,
    ) -> anyhow::Result<ImageName> {
        let reference = match self {
            Self::Name(name) => return Ok(name.clone()),
            Self::Reference(reference) => reference,
        };
        let architecture = match architecture {
            Some(chosen) => chosen,
            None => usual_architecture(client).await?,
        };
        let downloader = downloader();
        let found = registry::find(&downloader, reference, architecture).await?;
        let id = Settings::parse(&found.config)?.id().to_string();
        let digits = id.rsplit(':').next().unwrap_or_default();
        let name: ImageName = format!("{}-{digits:.DIGITS$}", self.short_name()?).parse()?;

        let wanted = container::cmdline(&id);
        let mut images = client.images().await?;
        // Find earlier imports of this content. An imported container has its id in the kernel's command line. A
        // containerDisk (a VM disk in a registry) has no command line, so only its name identifies it.
        images.retain(|image| has_cmdline(&image.manifest, &wanted) || image.name == name);
        // Prefer the latest import, which has the newest kernel.
        if let Some(newest) = images.into_iter().max_by_key(|image| image.added_at) {
            return Ok(newest.name);
        }

        let pinned = reference.pinned_to(&found.digest);
        let purpose = Purpose::BootOn(architecture);
        let image = importer(client)
            .import_reference(&name, &pinned, purpose)
            .await;
        Ok(image.map_err(with_exit_code)?.name)
    }
}

fn has_cmdline(manifest: &Manifest, wanted: &str) -> bool {
    matches!(manifest, Manifest::Kernel { cmdline, .. } if cmdline == wanted)
}
