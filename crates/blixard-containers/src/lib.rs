//! Turns the image of a container into an ordinary image: a kernel, an initial ramdisk and a root disk.
//!
//! ```text
//! layers ─► archive.rs ─► layer.rs ─► tree.rs ─┬─► ext4.rs ─► root disk
//!                            └► spool.rs ──────┤
//! settings ─► settings.rs ─► workload.rs ──────┤
//! Debian's archive ─► runtime/ ────────────────┴─► kernel and initial ramdisk
//! ```
//!
//! `pull.rs` takes these steps, for the command line and for a node. `saved.rs` reads the layers from a file.
//!
//! Layers are hostile input. No name in them ever becomes a path on this host: the tree is in memory, and the content
//! of all files is in one temporary file without a name. The same layers and runtime always give the same bytes.
//!
//! This crate is a part of `blixard-node` and of the program `blixard`. Its items may change in any release.

mod archive;
pub mod decoders;
mod ext4;
mod layer;
mod pull;
mod runtime;
mod saved;
mod settings;
mod spool;
mod tree;
mod users;
mod workload;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;

use anyhow::{Context, ensure};
use blixard_core::Architecture;
use blixard_images::registry::unusable;

pub use pull::{Content, Pull};
pub use runtime::{INIT_SCRIPTS, Runtime};
pub use saved::is_saved_container;
pub use settings::Settings;
use spool::Spool;
use tree::{Kind, Tree};

/// Folder in which a containerDisk of KubeVirt has its disk.
const DISK_FOLDER: &str = "disk";

/// The merged layers of an image.
struct Container {
    settings: Settings,
    tree: Tree,
    spool: Spool,
}

impl Container {
    /// Merges layers, from the lowest up. Temporary files go to the folder `scratch`. It blocks.
    ///
    /// # Errors
    /// When a layer is damaged or exceeds a limit, or the folder is full.
    fn merge(settings: Settings, layers: Vec<impl Read>, scratch: &Path) -> anyhow::Result<Self> {
        ensure!(
            layers.len() == settings.layer_digests().len(),
            unusable("its manifest and its settings list different layers")
        );

        let mut spool = Spool::create(scratch)?;
        let mut tree = Tree::default();
        for (index, (file, digest)) in layers.into_iter().zip(settings.layer_digests()).enumerate()
        {
            layer::apply_verified(file, digest, &mut tree, &mut spool)
                .with_context(|| format!("layer {}", index + 1))?;
        }
        Ok(Self {
            settings,
            tree,
            spool,
        })
    }

    /// Returns a copy of the disk if this is a containerDisk, whose only file with content is in `/disk`. It blocks.
    ///
    /// # Errors
    /// When the copy cannot be written.
    fn enclosed_disk(&self) -> anyhow::Result<Option<File>> {
        let mut files = self.tree.walk().filter_map(|step| match step.inode.kind {
            Kind::File(extent) if extent.bytes > 0 => Some((step.parent, extent)),
            _ => None,
        });
        let (Some((parent, extent)), None) = (files.next(), files.next()) else {
            return Ok(None);
        };
        if self.tree.find(DISK_FOLDER) != Some(parent) {
            return Ok(None);
        }

        let mut disk = self.spool.further_file(extent.bytes)?;
        io::copy(&mut self.spool.read(extent), &mut disk).context("copy the disk")?;
        disk.rewind()?;
        Ok(Some(disk))
    }

    /// Checks that the workload can start on an architecture. A caller learns that before it downloads a runtime.
    ///
    /// # Errors
    /// When the image is for another platform, or lacks its user.
    fn check(&self, architecture: Architecture) -> anyhow::Result<()> {
        self.settings.check_platform(architecture)?;
        workload::assignments(&self.settings, &self.tree, &self.spool).map(drop)
    }

    /// Writes the root disk, in the format raw. It blocks.
    ///
    /// # Errors
    /// When ext4 cannot hold one of the files, or the folder for temporary files is full.
    fn root_disk(mut self, runtime: &Runtime) -> anyhow::Result<File> {
        let settings = workload::assignments(&self.settings, &self.tree, &self.spool)?;
        let system = runtime.system(&settings, &mut self.spool)?;
        ext4::write(&system, &self.tree, &self.spool)
    }
}
