//! The documents of a registry: an index lists a manifest for each platform, and a manifest lists layers. Docker's
//! formats and those of the Open Container Initiative differ only in their media types.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use blixard_core::{Architecture, ErrorCode};
use data_encoding::HEXLOWER;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use crate::error::ImageError;

pub(super) const MEDIA_TYPES: [&str; 4] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];
/// Media types of the settings of a container. Charts and signatures have others.
const CONFIG_TYPES: [&str; 2] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
];
/// Docker runs no image with more than 128 layers. Each layer holds a file open.
const LAYERS_MAX: usize = 200;
/// Most platforms that a message names.
const SHOWN_PLATFORMS_MAX: usize = 20;
const ALGORITHM: &str = "sha256:";

/// SHA-256 hash that names content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Digest(String);

impl Digest {
    /// Returns the digest of some content.
    pub fn of(content: &[u8]) -> Self {
        Self::finish(Sha256::new_with_prefix(content))
    }

    /// Returns the digest of the content that a hasher has got.
    pub fn finish(hasher: Sha256) -> Self {
        Self(HEXLOWER.encode(&hasher.finalize()))
    }

    /// Returns the hash in hexadecimal digits.
    pub fn hex(&self) -> &str {
        &self.0
    }
}

impl FromStr for Digest {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.strip_prefix(ALGORITHM) {
            Some(hex) if hex.len() == 64 && HEXLOWER.decode(hex.as_bytes()).is_ok() => {
                Ok(Self(hex.to_owned()))
            }
            _ => Err("a digest is no SHA-256 hash"),
        }
    }
}

impl TryFrom<String> for Digest {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ALGORITHM}{}", self.0)
    }
}

/// Link to a manifest, to settings or to a layer.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    media_type: String,
    pub(super) digest: Digest,
    pub(super) size: u64,
    platform: Option<Platform>,
}

impl Descriptor {
    /// Returns the digest of the content.
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns true if an index names the platform of this entry.
    pub fn has_platform(&self) -> bool {
        self.platform.is_some()
    }
}

#[derive(Debug, Deserialize)]
struct Platform {
    os: String,
    architecture: String,
    #[serde(default)]
    variant: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawDocument {
    schema_version: u32,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

/// Answer of a registry for a tag or a digest.
#[derive(Debug)]
pub enum Document {
    /// The image for several platforms.
    Index(Vec<Descriptor>),
    /// The image for one platform.
    Manifest {
        /// Its settings.
        config: Descriptor,
        /// Its layers, from the lowest up.
        layers: Vec<Descriptor>,
    },
}

/// Returns the error for an image that no further attempt can import.
pub fn unusable(reason: impl fmt::Display) -> ImageError {
    ImageError::new(
        ErrorCode::Conflict,
        format!("the image cannot be used: {reason}"),
    )
}

impl Document {
    /// Reads an index or a manifest.
    ///
    /// # Errors
    /// When the content is neither, or describes no container.
    pub fn parse(content: &[u8]) -> Result<Self, ImageError> {
        let raw: RawDocument = serde_json::from_slice(content)
            .map_err(|error| unusable(format!("the registry has sent no manifest: {error}")))?;
        if raw.schema_version != 2 {
            let reason = format!("its manifest has the version {}", raw.schema_version);
            return Err(unusable(reason).next_step("push it again with a current tool"));
        }

        let layers = raw.layers.unwrap_or_default();
        match (raw.manifests, raw.config) {
            (Some(entries), None) => Ok(Self::Index(entries)),
            (None, Some(config)) if !CONFIG_TYPES.contains(&config.media_type.as_str()) => {
                Err(unusable(format!(
                    "it is no container, but of the type {:.100}",
                    config.media_type
                )))
            }
            (None, Some(_)) if layers.len() > LAYERS_MAX => {
                Err(unusable(format!("it has more than {LAYERS_MAX} layers")))
            }
            (None, Some(config)) => Ok(Self::Manifest { config, layers }),
            _ => Err(unusable("it is neither an index nor a manifest")),
        }
    }
}

/// Returns the entry of an index for an architecture. Among variants, the lowest wins, because it runs on the most
/// CPUs.
///
/// # Errors
/// When no entry fits.
pub fn choose(
    entries: &[Descriptor],
    architecture: Architecture,
) -> Result<&Descriptor, ImageError> {
    let wanted = architecture.to_string();
    let fitting = entries.iter().filter(|entry| match &entry.platform {
        Some(platform) => platform.os == "linux" && platform.architecture == wanted,
        // An entry without a platform may fit: only the image's settings name its platform.
        None => true,
    });
    let best = fitting.min_by_key(|entry| {
        let variant = entry
            .platform
            .as_ref()
            .map(|platform| platform.variant.as_str());
        (variant.is_none(), variant)
    });

    best.ok_or_else(|| {
        // Attestations have the platform unknown/unknown.
        let platforms = entries.iter().filter_map(|entry| entry.platform.as_ref());
        let names = platforms
            .filter(|platform| platform.os != "unknown")
            .map(|platform| format!("{:.20}/{:.20}", platform.os, platform.architecture));
        let names = BTreeSet::from_iter(names);
        let names = Vec::from_iter(names.into_iter().take(SHOWN_PLATFORMS_MAX));
        unusable(format!(
            "it has no linux/{wanted}, only [{}]",
            names.join(", ")
        ))
        .next_step("--architecture chooses another one")
    })
}
