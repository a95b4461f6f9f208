//! Disks and kernels as files: checks and conversion of those from other sources, the overlay that a VM writes to, and
//! the pieces in which a disk is copied. All calls block.
//!
//! Nodes and the command line share this crate, so it also builds for macOS. `blixard-hypervisor` re-exports the items
//! that other programs may rely on.

mod archive;
mod base;
mod boot;
mod chunk_image;
mod convert;
pub mod decoders;
mod efi;
mod error;
mod extents;
mod flatten;
mod foreign;
mod inspect;
mod kernel;
mod kind;
mod length;
pub mod overlay;
mod ovf;
mod piece;
pub mod qcow2;
mod scratch;
mod select;
pub mod tool;
mod unpack;

pub use base::{BaseDisk, DISK_BYTES_MAX, DiskFormat, LAZY_SOCKET, LazyBase};
pub use boot::{BootNeeds, inspect_boot};
pub use chunk_image::{ChunkContent, ChunkImage, ImageCluster};
pub use error::InspectError;
pub use flatten::{flatten, raw_image};
pub use foreign::{ForeignCard, ForeignDisk, ForeignFiles, ForeignVm};
pub use inspect::{DiskFacts, inspect_disk};
pub use kernel::{KernelFormat, inspect_kernel, kernel_architecture};
pub use piece::{
    CHUNK_BYTES, FirmwareFile, FirmwareFiles, Piece, TPM_FILE, VARIABLES_FILE, is_zeros,
};
pub use unpack::unpack_disk;
