//! Decides whether a node can carry a VM, and chooses a node for each VM.
//!
//! `lifecycle` applies the decision.
//!
//! ```text
//! load.rs       the VMs on a node, and the resources that they reserve
//! pools.rs      the disk space that is needed and left in the pools of a node
//! fit.rs        whether a node can carry a VM, and how well
//! chooser.rs    chooses the cheapest node for one VM after the other
//! schedule.rs   the order of the waiting VMs, their nodes, and the reasons for each choice
//! refusal.rs    the refusals of this topic
//! ```
//!
//! Uses `cluster`, `disk`, `host`, `image`, `pool`, `vm`.

mod chooser;
mod fit;
mod load;
mod pools;
mod refusal;
mod schedule;

pub use fit::Fit;
pub use refusal::{RefusalReason, Resource};
pub use schedule::{NodeVerdict, Verdict};

pub(crate) use fit::{
    breaks_rules, breaks_rules_beside, can_carry, can_grow, can_migrate, can_take_over_as,
    check_labels,
};
pub(crate) use load::Load;
