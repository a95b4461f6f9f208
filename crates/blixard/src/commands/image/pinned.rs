//! The image of a VM as a user names it: an image of the cluster, or a reference to a container image in a registry. A
//! reference is pinned to the content that it has now.

use std::str::FromStr;

use blixard_api::{Client, ClientError, ErrorCode};
use blixard_client::import::{FailureOnNode, Pinned, Purpose, short_name_of, usual_architecture};
use blixard_client::internal::apply::{forget_reference, record_reference};
use blixard_core::{Architecture, ImageName, VmDefinition};
use blixard_images::registry::Reference;

use super::importer::{importer, with_exit_code};
use super::library::downloader;
use crate::failure::Failure;
use crate::support::output;

/// Characters for the number of a further import of the same content, with its hyphen.
const NUMBER_CHARS: usize = 4;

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
            Self::Reference(reference) => short_name_of(reference),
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
        let content = Pinned::find(&downloader(), reference, architecture).await?;
        if let Some(image) = content.newest_among(&client.images().await?) {
            if content.has_volumes_unknown_to(image) {
                return self.provide_with_new_runtime(client, architecture).await;
            }
            return Ok(image.name.clone());
        }
        pull(client, &content.name, &content.reference, architecture).await
    }

    /// Like [`Self::provide`], but imports the content again, which gives it the present kernel and tools.
    pub(in crate::commands) async fn provide_with_new_runtime(
        &self,
        client: &Client,
        architecture: Architecture,
    ) -> anyhow::Result<ImageName> {
        let Self::Reference(reference) = self else {
            return Err(Failure::usage(
                "--new-runtime needs a reference, such as docker.io/library/postgres:17",
            )
            .into());
        };
        let content = Pinned::find(&downloader(), reference, architecture).await?;
        let images = client.images().await?;
        let Some(newest) = content.newest_among(&images) else {
            return pull(client, &content.name, &content.reference, architecture).await;
        };

        // The name of an import may have all 63 characters, so the number takes the place of the last digits.
        let stem = content.name.as_str();
        let stem = &stem[..stem.len() - NUMBER_CHARS];
        let mut number = 2;
        while images
            .iter()
            .any(|image| image.name.as_str() == format!("{stem}-{number}"))
        {
            number += 1;
        }
        let name: ImageName = format!("{stem}-{number}").parse()?;

        let purpose = Purpose::BootOn(architecture);
        match importer(client)
            .import_reference(&name, &content.reference, purpose)
            .await
        {
            Ok(image) => Ok(image.name),
            // The name is free, so the cluster has exactly these bytes.
            Err(error) if is_conflict(&error) => {
                output::note(&format!(
                    "note: image {} has the present runtime",
                    newest.name
                ));
                Ok(newest.name.clone())
            }
            Err(error) => Err(with_exit_code(error)),
        }
    }

    /// Gives a VM the image that [`Self::provide`] has returned, and records a reference for `blixard image outdated`.
    pub(in crate::commands) fn give_to(&self, vm: &mut VmDefinition, image: ImageName) {
        vm.image = image;
        match self {
            Self::Name(_) => forget_reference(vm),
            Self::Reference(reference) => record_reference(vm, reference),
        }
    }
}

fn is_conflict(error: &anyhow::Error) -> bool {
    if let Some(failure) = error.downcast_ref::<FailureOnNode>() {
        return failure.code == ErrorCode::Conflict;
    }
    error
        .downcast_ref::<ClientError>()
        .is_some_and(|error| error.code() == ErrorCode::Conflict)
}

/// Imports an image from a registry, and returns its name.
pub(in crate::commands) async fn pull(
    client: &Client,
    name: &ImageName,
    reference: &Reference,
    architecture: Architecture,
) -> anyhow::Result<ImageName> {
    let image = importer(client)
        .import_reference(name, reference, Purpose::BootOn(architecture))
        .await;
    Ok(image.map_err(with_exit_code)?.name)
}
