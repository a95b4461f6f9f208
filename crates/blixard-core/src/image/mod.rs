//! Images: the catalog, the names that projects have for images, and the nodes that hold their copies.
//!
//! ```text
//! record.rs        images, their manifests and their prefetches
//! chunks.rs        chunk indexes, by which a node fetches only what it lacks
//! boot.rs          the parts of an image that a boot reads
//! change.rs        the commands about the catalog and the holders
//! events.rs        the events of an import and of a removal
//! names.rs         the names that projects have for images
//! lookup.rs        finds an image, and the way in which it boots
//! users.rs         the VMs and volumes that need an image
//! below_disks.rs   the earlier images that a container still needs
//! copies.rs        the number and the nodes of the copies
//! prefetch.rs      the copies that nodes fetch before they need them
//! cache.rs         the copies that a node may evict
//! refusal.rs       the refusals of this topic
//! ```
//!
//! Uses `cluster`, `disk`, `point`, `stamp`, `vm`.

mod below_disks;
mod boot;
mod cache;
mod change;
pub mod chunks;
mod copies;
mod events;
mod lookup;
mod names;
mod prefetch;
mod record;
mod refusal;
mod users;

pub use boot::{BootRecord, ByteRange};
pub use cache::{Cached, KeepReason};
pub use copies::COPY_LOST_AFTER_MS;
pub use prefetch::{FAILING_AFTER_MS, PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX};
pub use record::{
    DiskFormat, DiskPart, Image, ImageKind, Manifest, Part, Prefetch, PrefetchReason, Starts,
};

pub(crate) use boot::check;
pub(crate) use change::{
    add_image, add_image_for, delete_image, end_prefetch, prefetch, record_boot, release_copy,
    report_copy, want_copy,
};
pub(crate) use chunks::INDEX_BYTES_MAX;
pub(crate) use names::check_name_in;
pub(crate) use prefetch::{SITES_MAX, count_start, prefetches_in_progress};
pub(crate) use refusal::ImageRefusal;
