//! The settings of an image, which its registry stores as JSON beside the layers.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{Architecture, ContainerSettings};
use blixard_images::ImageError;
use blixard_images::registry::Digest;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use crate::unusable;

/// Most bytes of the folders of `VOLUME`, as a JSON list. The kernel's command line has them in twice that space.
const VOLUMES_BYTES_MAX: usize = 700;

/// Settings that the builder of an image has given it.
#[derive(Debug)]
pub struct Settings {
    id: Digest,
    document: Document,
}

#[derive(Debug, Deserialize)]
struct Document {
    #[serde(default)]
    os: String,
    #[serde(default)]
    architecture: String,
    #[serde(default, deserialize_with = "or_default")]
    config: Process,
    rootfs: RootFs,
}

#[derive(Debug, Deserialize)]
struct RootFs {
    #[serde(default, deserialize_with = "or_default")]
    diff_ids: Vec<Digest>,
}

/// The way to start the workload.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Process {
    #[serde(deserialize_with = "or_default")]
    pub(crate) entrypoint: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) cmd: Vec<String>,
    /// Each variable as `NAME=VALUE`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) env: Vec<String>,
    /// `USER` or `USER:GROUP`, each a name or a number.
    #[serde(deserialize_with = "or_default")]
    pub(crate) user: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) working_dir: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) stop_signal: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) healthcheck: HealthCheck,
    /// Shell, with its arguments, that runs the command line of a `CMD-SHELL` health check.
    #[serde(deserialize_with = "or_default")]
    pub(crate) shell: Vec<String>,
    /// The keys are the folders of `VOLUME`.
    #[serde(deserialize_with = "or_default")]
    volumes: BTreeMap<String, IgnoredAny>,
}

/// Docker's check of a workload. Times are in nanoseconds, and 0 stands for the default.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct HealthCheck {
    /// `CMD` and a program with its arguments, `CMD-SHELL` and a line, or `NONE`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) test: Vec<String>,
    pub(crate) interval: i64,
    pub(crate) timeout: i64,
    pub(crate) start_period: i64,
    pub(crate) start_interval: i64,
    pub(crate) retries: i64,
}

/// Programs in Go write `null` for an empty list.
fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    decoder: D,
) -> Result<T, D::Error> {
    Option::deserialize(decoder).map(Option::unwrap_or_default)
}

impl Settings {
    /// Reads the settings.
    ///
    /// # Errors
    /// When the content has none.
    pub fn parse(content: &[u8]) -> Result<Self, ImageError> {
        let document = serde_json::from_slice(content)
            .map_err(|error| unusable(format!("its settings cannot be read: {error}")))?;
        let settings = Self {
            id: Digest::of(content),
            document,
        };
        if serde_json::json!(settings.volumes()).to_string().len() > VOLUMES_BYTES_MAX {
            return Err(unusable(format!(
                "its folders of VOLUME have more than {VOLUMES_BYTES_MAX} bytes"
            )));
        }
        Ok(settings)
    }

    /// Returns the folders that the image declares as `VOLUME`, each before its subfolders. Folders that cannot have a
    /// volume, such as `/sys/fs/cgroup`, are left out.
    pub fn volumes(&self) -> Vec<String> {
        let mut folders = BTreeSet::new();
        for declared in self.process().volumes.keys() {
            let folder = format!("/{}", declared.trim_matches('/'));
            if ContainerSettings::can_mount_at(&folder) && !folder.contains(char::is_control) {
                folders.insert(folder);
            }
        }
        Vec::from_iter(folders)
    }

    /// Returns the digest of the settings. It covers the content of the layers, but not their compression.
    pub fn id(&self) -> &Digest {
        &self.id
    }

    /// Returns the digest of each layer's archive.
    pub(crate) fn layer_digests(&self) -> &[Digest] {
        &self.document.rootfs.diff_ids
    }

    pub(crate) fn process(&self) -> &Process {
        &self.document.config
    }

    pub(crate) fn check_platform(&self, wanted: Architecture) -> Result<(), ImageError> {
        let Document {
            os, architecture, ..
        } = &self.document;
        if os == "linux"
            && architecture
                .parse::<Architecture>()
                .is_ok_and(|own| own == wanted)
        {
            return Ok(());
        }
        let reason = format!("it has no linux/{wanted}, only [{os:.20}/{architecture:.20}]");
        Err(unusable(reason).next_step("--architecture chooses another one"))
    }
}
