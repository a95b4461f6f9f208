//! Creates VMs and replaces their definitions. A definition can name something of almost every other topic.
//!
//! The type of a definition is in `vm/definition.rs`. `operation` creates a VM from a snapshot, a backup or another VM.
//!
//! ```text
//! check.rs      checks a definition against its limits
//! plan.rs       plans the creation or change of a VM, for a dry run and for apply
//! change.rs     applies that plan
//! events.rs     the events of a changed definition
//! update.rs     updates a container to another image, and back
//! missing.rs    fits a restored definition to a cluster that has lost pools or devices
//! released.rs   the commands of releases 0.1.0 and 0.2.0
//! refusal.rs    the refusals of this topic
//! ```
//!
//! Uses `access`, `backup`, `cluster`, `container`, `copies`, `device`, `disk`, `document`, `domain`, `host`, `image`, `job`,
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
