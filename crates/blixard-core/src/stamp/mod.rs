//! Stamps, which order the copies of a disk, and the newest stamp that the cluster has heard of. From feature level 5
//! on.
//!
//! `copies` takes the decisions that follow from stamps. These items are no interface for other programs, unless the
//! root of the crate exports them.
//!
//! Uses `cluster`.

mod order;
mod own;
mod record;
mod uptime;

pub use order::{PointStamp, Stamp};
pub use record::{DiskHistory, DiskUse, OwnCopy, StampReport};
pub use uptime::{KeptTime, Uptime};

pub(crate) use own::{is_promotion_interrupted, reread_stamp_in_pool};
