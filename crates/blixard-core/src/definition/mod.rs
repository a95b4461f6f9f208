//! Creates VMs and replaces their definitions. A definition can name something of almost every other topic.
//!
//! The type of a definition is in `vm/definition.rs`. `operation` creates a VM from a snapshot, a backup or another VM.
//!
//! Uses `access`, `backup`, `cluster`, `container`, `copies`, `device`, `disk`, `document`, `image`, `job`,
//! `lifecycle`, `network`, `placement`, `point`, `pool`, `project`, `vm`, `volume`.

mod change;
mod check;
mod events;
mod missing;
mod plan;
mod refusal;
mod released;
mod update;

pub use plan::DefinitionPlan;

pub(crate) use change::define_vm_by;
pub(crate) use check::definition;
pub(crate) use refusal::DefinitionRefusal;
pub(crate) use released::{change_vm, create_vm};
