//! Volumes: their definitions, and their way from one VM to the next.
//!
//! The records are in `disk/volume.rs`, because groups of disks contain volumes.

mod change;

pub(crate) use change::check_definition;
