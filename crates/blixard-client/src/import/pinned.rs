//! The content that a reference to a registry has now, and the image of the cluster with that content.

use blixard_api::ImageView;
use blixard_containers::Settings;
use blixard_core::{Architecture, ImageName};
use blixard_images::registry::{self, Reference};
use blixard_images::{Downloader, container};

use super::source::name_after;

/// Most characters that an image's name takes from the reference. The rest of the name is for the digits of the
/// container's id.
const STEM_CHARS_MAX: usize = 50;
/// Number of hexadecimal digits of the container's id in an image's name.
const DIGITS: usize = 12;

/// Returns the name that `blixard image import` gives a reference.
pub fn short_name_of(reference: &Reference) -> anyhow::Result<ImageName> {
    let name = reference.short_name();
    name_after(&name[..name.floor_char_boundary(STEM_CHARS_MAX)])
}

/// Present content of a reference.
#[derive(Debug, Clone)]
pub struct Pinned {
    /// Reference that names this content at any later time.
    pub reference: Reference,
    /// Name for an import, which no other content has.
    pub name: ImageName,
    /// Digest of the container's settings.
    pub(crate) id: String,
    /// Folders that the image declares as `VOLUME`.
    pub(crate) volumes: Vec<String>,
}

impl Pinned {
    /// Asks the registry. This downloads no layer.
    pub async fn find(
        downloader: &Downloader,
        reference: &Reference,
        architecture: Architecture,
    ) -> anyhow::Result<Self> {
        let found = registry::find(downloader, reference, architecture).await?;
        let settings = Settings::parse(&found.config)?;
        let id = settings.id().to_string();
        let digits = id.rsplit(':').next().unwrap_or_default();
        Ok(Self {
            reference: reference.pinned_to(&found.digest),
            name: format!("{}-{digits:.DIGITS$}", short_name_of(reference)?).parse()?,
            volumes: settings.volumes(),
            id,
        })
    }

    /// Returns true for an import of this content. An imported container has its id in the kernel's command line. A
    /// containerDisk (a VM disk in a registry) has no command line, so only its name identifies it.
    pub fn is_content_of(&self, image: &ImageView) -> bool {
        container::has_id(&image.manifest, &self.id) || image.name == self.name
    }

    /// Returns true for an import of release 0.4.0, if this content declares a `VOLUME`. That import does not list it.
    pub fn has_volumes_unknown_to(&self, image: &ImageView) -> bool {
        image.manifest.is_container()
            && !image.manifest.lists_container_volumes()
            && !self.volumes.is_empty()
    }

    /// Returns the latest import of this content, which has the newest kernel.
    pub fn newest_among<'a>(&self, images: &'a [ImageView]) -> Option<&'a ImageView> {
        let imports = images.iter().filter(|image| self.is_content_of(image));
        imports.max_by_key(|image| image.added_at)
    }
}
