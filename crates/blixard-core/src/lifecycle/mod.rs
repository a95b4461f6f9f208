//! The life of a VM: its first record, its placement, starts, stops, the reports of its node, and its deletion.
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
