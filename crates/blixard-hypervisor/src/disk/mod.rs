//! Disks and kernels: checks and conversion of files from other sources, and the overlay that a vm writes to.

mod archive;
pub(crate) mod boot;
mod convert;
mod extents;
mod flatten;
pub(crate) mod foreign;
pub(crate) mod inspect;
pub(crate) mod kernel;
mod kind;
mod length;
pub(crate) mod overlay;
mod ovf;
pub(crate) mod qcow2;
mod scratch;
mod select;
mod unpack;

use std::path::{Path, PathBuf};

pub use boot::{BootNeeds, inspect_boot};
pub use flatten::{flatten, raw_image};
pub use foreign::{ForeignCard, ForeignDisk, ForeignFiles, ForeignVm};
pub use inspect::{DiskFacts, InspectError, inspect_disk};
pub use kernel::{KernelFormat, inspect_kernel};
pub use unpack::unpack_disk;

/// Finds a program: at the given path when it has a slash, otherwise in `PATH`.
pub(crate) fn search_path(program: &Path) -> Option<PathBuf> {
    if program.components().count() > 1 {
        return program.is_file().then(|| program.to_owned());
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|dir| dir.join(program))
        .find(|candidate| candidate.is_file())
}
