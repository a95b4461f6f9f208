//! Images: the catalog, the names that projects have for images, and the nodes that hold their copies.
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
