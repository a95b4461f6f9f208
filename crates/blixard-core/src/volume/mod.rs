//! Volumes: their definitions, and their way from one VM to the next.
//!
//! The records are in `disk/volume.rs`, because groups of disks contain volumes.
//!
//! ```text
//! change.rs    defines and deletes volumes, and applies the reports of nodes
//! refusal.rs   the refusals of this topic
//! ```
//!
//! Uses `cluster`, `disk`, `image`, `placement`, `point`, `pool`, `project`, `stamp`, `vm`.

mod change;
mod refusal;

pub(crate) use change::{
    add_volumes_for, check_definition, check_volumes, define_volume, delete_volume, report_arrival,
    report_made, report_released,
};
pub(crate) use refusal::VolumeRefusal;
