//! The life of a VM: its first record, its placement, starts, stops, the reports of its node, and its deletion.
//!
//! ```text
//! creation.rs     puts the record of a new or changed VM into the state
//! change.rs       starts, stops and places VMs, and records the reports of nodes
//! deletion.rs     deletes a VM
//! successors.rs   the updates of containers at feature level 4
//! events.rs       the events of a start, a stop or a deletion
//! ```
//!
//! Uses `attachment`, `copies`, `disk`, `host`, `image`, `migration`, `network`, `placement`, `point`, `pool`, `stamp`,
//! `vm`, `volume`.

mod change;
mod creation;
mod deletion;
mod events;
mod successors;

pub(crate) use change::{report_vm, restart_vm, start_vm, stop_vm};
pub(crate) use creation::add_vm;
pub(crate) use deletion::{delete_vm, forget_vm};
pub(crate) use successors::check_successor;
