//! Tells what the source of an image is: a file, a URL, a name of the library, or an image in a registry.

use std::path::Path;

use anyhow::Context;
use blixard_core::{Architecture, ErrorCode, ImageName};
use blixard_images::registry::Reference;
use blixard_images::{FILE_ENDINGS, ImageError, Library, Remote, without_secrets};

pub(super) fn checksum_without_download() -> ImageError {
    let message = "a checksum is for downloads, and the disk is no URL";
    ImageError::new(ErrorCode::InvalidRequest, message)
}

/// Returns the reference that a source is, unless it is meant as a URL, or as a path that starts in `folder`.
pub fn reference_of(
    source: &str,
    checksum: Option<&str>,
    folder: &Path,
) -> anyhow::Result<Option<Reference>> {
    let first = source.split('/').next().unwrap_or_default();
    if !Reference::is_meant(source) || folder.join(first).exists() {
        return Ok(None);
    }
    if checksum.is_some() {
        let message = "a checksum is for downloads, and the image is in a registry";
        let error = ImageError::new(ErrorCode::InvalidRequest, message)
            .next_step("write its digest after its name, as NAME@sha256:DIGEST");
        return Err(error.into());
    }
    Ok(Some(source.parse()?))
}

/// Returns the download for a URL or for a name of the library, and `None` for the path of a file.
///
/// The future `architecture` is awaited only if the source is a name of the library.
pub async fn locate(
    library: &Library,
    source: &str,
    architecture: impl Future<Output = anyhow::Result<Architecture>>,
) -> anyhow::Result<Option<Remote>> {
    if source.contains("://") {
        return Ok(Some(Remote::at(source)?));
    }

    if let Ok(name) = source.parse()
        && let Some(entry) = library.find(&name).await?
    {
        let entry = entry.for_architecture(&name, architecture.await?);
        return library.remote(&name, &entry).await.map(Some);
    }
    if let Err(error) = std::fs::metadata(source) {
        let message = format!("open {}: {error}", without_secrets(source));
        let error = ImageError::new(ErrorCode::Failed, message).next_step(
            "a URL begins with https://; `blixard image search` lists the names that can be downloaded",
        );
        return Err(error.into());
    }
    Ok(None)
}

/// Checks a source without any download. This finds a file that cannot be opened and a misplaced checksum, but not a
/// wrong URL or name.
pub fn check_source(source: &str, checksum: Option<&str>, folder: &Path) -> anyhow::Result<()> {
    let file = folder.join(source);
    if file.is_file() && checksum.is_some() {
        return Err(checksum_without_download().into());
    }
    let is_reference = reference_of(source, checksum, folder)?.is_some();
    // The names of the library are those of images, and have no slash.
    let is_path = !is_reference && !source.contains("://") && source.parse::<ImageName>().is_err();
    if is_path {
        std::fs::File::open(&file).with_context(|| format!("open {}", file.display()))?;
    }
    Ok(())
}

/// Returns the name for an image from this path.
pub fn name_after(path: &str) -> anyhow::Result<ImageName> {
    // wget keeps the query of a URL in the name of the file.
    let without_query = path.split(['?', '#']).next().unwrap_or(path);
    name_of_file(without_query.rsplit('/').next().unwrap_or(path))
}

/// Returns the name of a file without the endings of formats.
pub fn name_of_file(file: &str) -> anyhow::Result<ImageName> {
    let lower_case = file.to_lowercase();
    let mut stem = lower_case.as_str();
    while let Some((rest, ending)) = stem.rsplit_once('.')
        && FILE_ENDINGS.split(' ').any(|known| known == ending)
    {
        stem = rest;
    }

    let name = stem.replace(
        |letter: char| !letter.is_ascii_alphanumeric() && !"._-".contains(letter),
        "-",
    );
    name.parse().map_err(|_| {
        let message = format!("{file:?} gives no name for the image");
        ImageError::new(ErrorCode::InvalidRequest, message)
            .next_step("give one with --name")
            .into()
    })
}
