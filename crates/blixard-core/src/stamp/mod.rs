//! Stamps, which order the copies of a disk, and the newest stamp that the cluster has heard of. From feature level 5
//! on.
//!
//! `copies` takes the decisions that follow from stamps. These items are no interface for other programs, unless the
//! root of the crate exports them.
//!
//! ```text
//! order.rs    a stamp, and the rules that compare two stamps
//! record.rs   the history that the state has of each disk, and the reports of nodes
//! own.rs      says whether the node of a disk has the newest content
//! uptime.rs   ages that do not depend on the time of day
//! ```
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
